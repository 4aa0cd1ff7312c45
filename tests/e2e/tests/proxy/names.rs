//! The proxy follows the addresses of upstream names, through the system resolver.

use std::fs::{self, File};
use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, Ordering::Relaxed};
use std::thread;

use hsm_e2e::front::{configuration, replace};
use hsm_e2e::{Program, ProxyProcess, Stack, address, binary, run, tool, wait};
use rustix::process::{Signal, geteuid};
use tempfile::TempDir;

/// A proxy whose upstream is `app.test`. It has its own `/etc`, and resolves only from `hosts`.
struct Setup {
    proxy: ProxyProcess,
    stack: Stack,
    directory: TempDir,
    admin: SocketAddr,
    /// The port of all servers.
    port: u16,
}

impl Setup {
    fn start(hosts: &[&str], upstream_lines: &str) -> Self {
        let stack = Stack::start();
        let directory = tempfile::tempdir().unwrap();
        let etc = directory.path().join("etc");
        fs::create_dir(&etc).unwrap();
        fs::write(etc.join("nsswitch.conf"), "hosts: files\n").unwrap();
        fs::write(etc.join("host.conf"), "multi on\n").unwrap();
        fs::write(etc.join("hosts"), hosts_file(hosts)).unwrap();
        let [listen, admin, servers] = address::free();
        let port = servers.port();
        let text = configuration(&stack, &directory.path().join("localhost.pem"), listen, "app")
            .replace("[hsm]", &format!("admin-listen = '{admin}'\nworkers = 2\n[hsm]"));
        let text = format!(
            "{text}[[upstream]]\nname = 'app'\nservers = ['http://app.test:{port}']\n\
             balance = 'round-robin'\n{upstream_lines}\n\
             [[passthrough]]\nhost = 'relayed.test'\nto = 'tcp://app.test:{port}'\n\
             [timeouts]\nsign = '50s'\nhandshake = '60s'\n"
        );
        let mut command = Command::new("unshare");
        command.args((!geteuid().is_root()).then_some("--map-root-user"));
        command.args(["--mount", "sh", "-c", "mount --bind \"$0\" /etc && exec \"$@\""]);
        command.arg(etc).arg(binary("hsm-proxy"));
        command.stderr(File::create(directory.path().join("log")).unwrap());
        let proxy = ProxyProcess::run(command, listen, &stack, directory.path(), &text);
        let setup = Self { proxy, stack, directory, admin, port };
        setup.await_metric("hsm_proxy_ready 1\n");
        setup
    }

    fn set_hosts(&self, hosts: &[&str]) {
        replace(&self.directory.path().join("etc/hosts"), hosts_file(hosts));
    }

    fn reload(&mut self) {
        self.proxy.program().signal(Signal::HUP);
        assert_eq!(self.proxy.await_reload(), "READY=1\nSTATUS=reloaded");
    }

    /// Starts a server at `127.0.0.HOST` that answers with `host`. Returns its status code.
    fn serve(&self, host: u8) -> Arc<AtomicU16> {
        let listener = TcpListener::bind(SocketAddr::from(([127, 0, 0, host], self.port))).unwrap();
        let status = Arc::new(AtomicU16::new(200));
        let shared = Arc::clone(&status);
        thread::spawn(move || {
            for stream in listener.incoming().map_while(Result::ok) {
                let status = Arc::clone(&shared);
                thread::spawn(move || answer(&stream, &status, host));
            }
        });
        status
    }

    fn curl(&self) -> Command {
        self.stack.curl(&tool::require("curl"))
    }

    /// Sends four requests over one connection, and returns the sorted characters of the responses.
    fn answers(&self) -> String {
        let url = format!("https://localhost:{}/[1-4]", self.proxy.address.port());
        let mut answers = run(self.curl().args(["--fail", &url])).success().into_bytes();
        answers.sort_unstable();
        String::from_utf8(answers).unwrap()
    }

    fn metrics(&self) -> String {
        run(self.curl().arg(format!("http://{}/metrics", self.admin))).success()
    }

    fn await_metric(&self, line: &str) {
        wait::eventually(line, || self.metrics().contains(line));
    }

    fn await_server(&self, metric: &str, value: u8) {
        let labels = format!("upstream=\"app\",server=\"http://app.test:{}\"", self.port);
        self.await_metric(&format!("hsm_proxy_upstream_{metric}{{{labels}}} {value}\n"));
    }

    fn await_address(&self, host: &str, state: &str) {
        self.await_metric(&format!("address=\"{host}:{}\",state=\"{state}\"}} 1\n", self.port));
    }

    fn log(&self) -> String {
        fs::read_to_string(self.directory.path().join("log")).unwrap()
    }

    fn await_log(&self, text: &str) {
        wait::eventually(text, || self.log().contains(text));
    }
}

fn hosts_file(addresses: &[&str]) -> String {
    addresses.iter().map(|address| format!("{address} app.test\n")).collect()
}

fn answer(mut stream: &TcpStream, status: &AtomicU16, host: u8) {
    for _ in BufReader::new(stream).lines().map_while(Result::ok).filter(String::is_empty) {
        let status = status.load(Relaxed);
        let response = format!("HTTP/1.1 {status} Text\r\nContent-Length: 1\r\n\r\n{host}");
        let _ = stream.write_all(response.as_bytes());
    }
}

#[test]
#[ignore = "needs namespaces"]
fn requests_follow_the_answers_and_the_health_of_each_address() {
    let lines = "resolve-interval = '100ms'\nhealth-check = 'http:/'\nhealth-interval = '50ms'\n\
                 health-timeout = '60s'";
    let mut setup = Setup::start(&[], lines);
    let statuses = [2, 3].map(|host| setup.serve(host));
    setup.await_server("up", 0);

    // The old server keeps running after a switch, and its connection stays open.
    for (host, answers) in [("127.0.0.2", "2222"), ("127.0.0.3", "3333")] {
        setup.set_hosts(&[host]);
        setup.await_address(host, "up");
        assert_eq!(setup.answers(), answers);
    }
    setup.set_hosts(&["127.0.0.2", "127.0.0.3"]);
    setup.await_address("127.0.0.2", "up");
    assert_eq!(setup.answers(), "2233");

    statuses[0].store(503, Relaxed);
    setup.await_address("127.0.0.2", "down");
    setup.await_log(&format!("address=127.0.0.2:{} reason=unexpected status 503", setup.port));
    setup.await_server("up", 1);
    let status = run(setup.curl().arg(format!("http://{}/status.json", setup.admin))).json();
    assert_eq!(status["servers"][0]["failing-addresses"], 1);
    assert_eq!(setup.answers(), "3333");

    // A failed lookup keeps the addresses and their health, also through a reload.
    setup.await_log("DNS lookup succeeded again");
    setup.set_hosts(&[]);
    setup.await_server("lookup_failed", 1);
    setup.reload();
    assert_eq!(setup.answers(), "3333");
    setup.await_log("DNS lookup failed");
}

#[test]
#[ignore = "needs namespaces"]
fn a_reload_looks_up_names_and_an_unused_address_family_is_no_failure() {
    let mut setup = Setup::start(&["::1", "127.0.0.2"], "resolve-interval = '1h'\nretries = 0");
    setup.serve(2);
    for _ in 0..4 {
        assert_eq!(setup.answers(), "2222");
    }
    setup.await_address("[::1]", "standby");
    setup.await_server("up", 1);
    let log = setup.log();
    assert!(!log.contains("request failed") && !log.contains("ejected"), "{log}");

    setup.serve(3);
    setup.set_hosts(&["127.0.0.3"]);
    // A reload can join a lookup that started before the change.
    wait::eventually("a reload finds the new address", || {
        setup.reload();
        setup.metrics().contains("address=\"127.0.0.3:")
    });
    assert_eq!(setup.answers(), "3333");

    // A passthrough follows the name too.
    let listener = TcpListener::bind(("127.0.0.4", setup.port)).unwrap();
    listener.set_nonblocking(true).unwrap();
    setup.set_hosts(&["127.0.0.4"]);
    setup.reload();
    let target = format!("::{}", setup.proxy.address);
    let mut clients = Vec::new();
    wait::eventually("the connection is passed through", || {
        let arguments = ["--no-show-error", "--connect-to", &target, "https://relayed.test/"];
        clients.push(Program::start(setup.curl().args(arguments)));
        listener.accept().is_ok()
    });
}
