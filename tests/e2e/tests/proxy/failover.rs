//! Killing or freezing an engine under load makes no handshake fail.
//!
//! This has fewer rounds than the drill in the documentation. `hsm-loadtest drill` can do more.

use std::net::TcpStream;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use hsm_e2e::{Program, ProxyProcess, Stack, Upstream, address, binary, run, tool, wait};
use rustix::process::Signal;

fn drill(stack: &Stack, arguments: &[&str]) {
    let report = run(Command::new(binary("hsm-loadtest"))
        .args(["drill", "--connect", &stack.address().to_string(), "--concurrency", "64"])
        .arg("--state-dir")
        .arg(stack.state_dir())
        // Other tests may starve the new engine.
        .args(["--max-restart", "30s"])
        .args(arguments));
    println!("{}{}", report.stdout, report.stderr);
    report.success();
}

#[test]
fn killing_an_engine_loses_no_handshake() {
    let stack = Stack::start();
    for victim in ["0", "1", "0"] {
        drill(&stack, &["--kill", victim, "--at", "50%", "--count", "2000", "--max-latency", "5s"]);
    }
}

#[test]
fn a_proxy_without_failover_fails_the_drill() {
    let stack = Stack::start();
    let directory = tempfile::tempdir().unwrap();
    let second_engine = format!(", {:?}", stack.engine_socket(1));
    let proxy = ProxyProcess::start_with(&stack, directory.path(), "respond:200", |text, _| {
        text.replace(&second_engine, "")
    });
    let mut curl = stack.curl(&tool::require("curl"));
    curl.arg(format!("https://localhost:{}/", proxy.address.port()));
    for fault in [&["--freeze", "0", "--for", "100ms"][..], &["--kill", "0"]] {
        wait::eventually("the proxy signs", || run(&mut curl).code == Some(0));
        // The fault comes between the two handshakes, so neither of them notices it.
        let report = run(Command::new(binary("hsm-loadtest"))
            .args(["drill", "--connect", &proxy.address.to_string(), "--at", "50%"])
            .args(["--count", "2", "--rate", "0.5", "--max-latency", "30s", "--max-restart", "30s"])
            .args(fault)
            .arg("--state-dir")
            .arg(stack.state_dir()));
        let output = report.stdout + &report.stderr;
        assert_eq!(report.code, Some(1), "{output}");
        // On a starved machine, the second handshake already fails.
        let reasons = ["no failover", "1 handshakes failed"];
        assert!(reasons.iter().any(|reason| output.contains(reason)), "{output}");
    }
}

#[test]
fn an_engine_that_the_proxy_does_not_use_fails_the_drill() {
    let stack = Stack::start();
    let directory = tempfile::tempdir().unwrap();
    let first_engine = format!("{:?}, ", stack.engine_socket(0));
    let proxy = ProxyProcess::start_with(&stack, directory.path(), "respond:200", |text, _| {
        text.replace(&first_engine, "")
    });
    let load = |address: std::net::SocketAddr, arguments: &[&str]| {
        let mut command = Command::new(binary("hsm-loadtest"));
        command.args(arguments).args(["--connect", &address.to_string(), "--ca"]).arg(stack.ca());
        command
    };
    // Meanwhile, the engine signs with the same key for another proxy.
    let others = ["handshakes", "--rate", "20", "--duration", "5min"];
    let _others = Program::start(&mut load(stack.address(), &others));
    let engine = stack.engine_pid(0);
    let report = run(load(proxy.address, &["drill", "--kill", "0"])
        .arg("--state-dir")
        .arg(stack.state_dir()));
    assert_eq!(report.code, Some(1), "{report:?}");
    assert!(report.stderr.contains("engine 0 signed none"), "{report:?}");
    assert_eq!(stack.engine_pid(0), engine);
}

#[test]
fn dev_exits_if_its_supervisor_is_killed() {
    let mut stack = Stack::start();
    let pid = std::fs::read_to_string(stack.state_dir().join("run/supervisor.pid")).unwrap();
    drop(hsm_e2e::Orphan(pid.trim().parse().unwrap()));
    assert!(stack.proxy().wait(wait::DEFAULT_TIMEOUT) > Some(0));
}

#[test]
fn freezing_an_engine_loses_no_handshake() {
    let stack = Stack::start();
    // The latency limit is high because this may be a debug build on a busy machine. Without
    // failover, a frozen engine would delay a handshake indefinitely.
    drill(
        &stack,
        &["--stop", "0", "--at", "50%", "--for", "2s", "--count", "2000", "--max-latency", "5s"],
    );
}

#[test]
fn with_both_engines_down_open_connections_survive_and_the_proxy_recovers() {
    let curl = tool::require("curl");
    let upstream = Upstream::start();
    let stack = Stack::in_front_of(&upstream.url());
    let mut stream = keep_alive(&stack);
    request(&mut stream);

    // Freeze the engines: the supervisor would restart killed ones at once.
    let engines = [stack.signal_engine(0, Signal::STOP), stack.signal_engine(1, Signal::STOP)];
    let thaw = Thaw(engines);
    request(&mut stream);
    let started = Instant::now();
    let refused = run(stack.curl(&curl).arg(stack.url("/")));
    assert_ne!(refused.code, Some(0), "a handshake must fail without an engine");
    assert!(!refused.stderr.contains("alert"), "browsers don't retry: {}", refused.stderr);
    assert!(
        started.elapsed() < Duration::from_secs(15),
        "the handshake failed only after {:?}",
        started.elapsed()
    );
    request(&mut stream);

    drop(thaw);
    wait::until("new handshakes succeed again", wait::DEFAULT_TIMEOUT, || {
        (run(stack.curl(&curl).arg(stack.url("/"))).code == Some(0)).then_some(())
    });
    request(&mut stream);
}

#[test]
fn handshakes_recover_after_both_engines_are_killed() {
    let curl = tool::require("curl");
    let stack = Stack::start();
    for replica in [0, 1] {
        stack.signal_engine(replica, Signal::KILL);
    }
    wait::until("new handshakes succeed again", wait::DEFAULT_TIMEOUT, || {
        (run(stack.curl(&curl).arg(stack.url("/"))).code == Some(0)).then_some(())
    });
}

#[test]
#[ignore = "slow"]
fn the_example_server_survives_a_frozen_and_a_killed_engine() {
    let curl = tool::require("curl");
    let stack = Stack::start();
    let [address] = address::free();
    let _server = Program::start(
        Command::new(binary("hyper-server"))
            .arg(address.to_string())
            .args(["localhost.pem", "run"].map(|name| stack.state_dir().join(name)))
            .arg("web")
            .arg(stack.password_file("web")),
    );
    address::await_port("the example", address);
    let get = || run(stack.curl(&curl).arg(format!("https://localhost:{}/", address.port())));
    let assert_serves = || {
        std::thread::scope(|scope| {
            for _ in 0..8 {
                scope.spawn(|| assert_eq!(get().success(), "Hello\n"));
            }
        });
    };
    assert_serves();
    // Each fault moves the connections to the other engine, which is the next victim.
    for replica in [0, 1] {
        let _thaw = Thaw([stack.signal_engine(replica, Signal::STOP); 2]);
        assert_serves();
    }
    let killed = stack.signal_engine(0, Signal::KILL);
    assert_serves();

    wait::eventually("the engine restarts", || stack.engine_pid(0) != killed);
    let _thaw = Thaw([0, 1].map(|replica| stack.signal_engine(replica, Signal::STOP)));
    assert_ne!(get().code, Some(0), "a handshake must fail without an engine");
}

struct Thaw([i32; 2]);

impl Drop for Thaw {
    fn drop(&mut self) {
        for pid in self.0 {
            if let Some(pid) = rustix::process::Pid::from_raw(pid) {
                let _may_have_exited = rustix::process::kill_process(pid, Signal::CONT);
            }
        }
    }
}

type TlsStream = rustls::StreamOwned<rustls::ClientConnection, TcpStream>;

fn keep_alive(stack: &Stack) -> TlsStream {
    let client =
        hsm_e2e::tls::client().with_root_certificates(roots(&stack.ca())).with_no_client_auth();
    let name = "localhost".try_into().unwrap();
    let connection = rustls::ClientConnection::new(Arc::new(client), name).unwrap();
    let socket = TcpStream::connect(stack.address()).unwrap();
    socket.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
    rustls::StreamOwned::new(connection, socket)
}

fn roots(ca: &Path) -> rustls::RootCertStore {
    use rustls_pki_types::pem::PemObject;
    let mut roots = rustls::RootCertStore::empty();
    roots.add(rustls_pki_types::CertificateDer::from_pem_file(ca).unwrap()).unwrap();
    roots
}

fn request(stream: &mut TlsStream) {
    use std::io::{Read, Write};
    stream.write_all(b"GET / HTTP/1.1\r\nhost: localhost\r\n\r\n").unwrap();
    let mut response = Vec::new();
    let mut byte = [0];
    while !response.ends_with(b"\r\n\r\n") {
        stream.read_exact(&mut byte).unwrap();
        response.push(byte[0]);
    }
    let head = String::from_utf8(response).unwrap();
    assert!(head.starts_with("HTTP/1.1 200"), "{head}");
    let length = head
        .lines()
        .find_map(|line| {
            line.to_ascii_lowercase().strip_prefix("content-length:")?.trim().parse::<usize>().ok()
        })
        .expect("a length");
    let mut body = vec![0; length];
    stream.read_exact(&mut body).unwrap();
}

#[test]
fn a_proxy_that_starts_before_its_engines_serves_when_they_come() {
    let curl = tool::require("curl");
    let directory = tempfile::tempdir().unwrap();
    let state = directory.path().join("state");
    let mut first =
        Stack::start_with(hsm_e2e::StackOptions { state_dir: Some(state.clone()), to: None });
    first.proxy().signal(Signal::TERM);
    first.proxy().wait(Duration::from_secs(20));
    drop(first);

    let [address] = address::free();
    let upstream = Upstream::start();
    let configuration = format!(
        "[proxy]\nlisten = [\"{address}\"]\n[hsm]\n\
         engines = [\"{run}/engine-0.sock\", \"{run}/engine-1.sock\"]\n\
         user = \"web\"\npassword-file = \"{state}/secrets/web-password\"\n\
         [timeouts]\nsign = '50s'\nhandshake = '60s'\n\
         [[site]]\nhost = \"localhost\"\ncert = \"{state}/localhost.pem\"\nto = \"{to}\"\n",
        run = state.join("run").display(),
        state = state.display(),
        to = upstream.url(),
    );
    let file = directory.path().join("proxy.toml");
    std::fs::write(&file, configuration).unwrap();
    let _proxy =
        Program::start(Command::new(binary("hsm-proxy")).arg("run").arg("--config").arg(&file));
    address::await_port("the proxy", address);

    let mut engines = Program::start(
        Command::new(binary("hsm-engine"))
            .args(["run", "--config"])
            .arg(state.join("engine.toml"))
            .stdin(Stdio::null()),
    );
    let url = format!("https://localhost:{}/", address.port());
    wait::until("a handshake succeeds", wait::DEFAULT_TIMEOUT, || {
        let response = run(Command::new(&curl)
            .args(["--silent", "--max-time", "10", "--noproxy", "*", "--cacert"])
            .arg(state.join("ca.pem"))
            .arg(&url));
        (response.code == Some(0)).then_some(())
    });
    let checked = run(Command::new(binary("hsm-proxy")).arg("check").arg("--config").arg(&file));
    println!("{}", checked.stdout);
    checked.success();
    // The proxy must not use a site's key as a client certificate for upstreams.
    let state = state.display();
    let upstream_table = format!(
        "\n[[upstream]]\nname = \"inner\"\nservers = [\"https://localhost:1\"]\n\
         tls-ca = \"{state}/ca.pem\"\nclient-cert = \"{state}/localhost.pem\"\n"
    );
    std::fs::write(&file, std::fs::read_to_string(&file).unwrap() + &upstream_table).unwrap();
    let checked = run(Command::new(binary("hsm-proxy")).arg("check").arg("--config").arg(&file));
    assert_ne!(checked.code, Some(0), "{}", checked.stdout);
    assert!(checked.stdout.contains("does not have the usage tls-client"), "{}", checked.stdout);
    engines.signal(Signal::TERM);
    engines.wait(Duration::from_secs(20));
}
