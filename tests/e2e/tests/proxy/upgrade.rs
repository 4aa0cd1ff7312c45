//! A new process replaces the proxy, and clients don't notice.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::os::fd::OwnedFd;
use std::process::Command;
use std::time::Duration;

use hsm_e2e::front::{configuration, replace};
use hsm_e2e::{
    Load, Orphan, ProxyProcess, Stack, Upstream, address, binary, run, self_signed, tool, wait,
};
use rustix::process::Signal;

#[test]
fn another_process_takes_over_under_load_and_one_that_fails_does_not() {
    let stack = Stack::start();
    let directory = tempfile::tempdir().unwrap();
    let upstream = Upstream::start();
    let mut proxy = ProxyProcess::start(&stack, directory.path(), &upstream.url());
    let load = Load::start(proxy.address, &stack.ca());
    load.await_progress();

    proxy.program().signal(Signal::USR2);
    let second = Orphan(proxy.successor());
    assert_eq!(
        proxy.program().wait(Duration::from_secs(30)),
        Some(0),
        "the old process drains and exits"
    );
    load.await_progress();

    // A new process that can't start: the old one continues.
    let good = configuration(&stack, &proxy.certificate, proxy.address, &upstream.url());
    replace(&proxy.file, good.replace("localhost.pem", "missing.pem"));
    second.signal(Signal::USR2);
    let message = proxy.await_reload(); // the running process also sees the file
    assert!(message.contains("except for files"), "{message}");
    load.await_progress();
    assert!(wait::is_running(second.0));

    replace(&proxy.file, good);
    assert_eq!(proxy.await_reload(), "READY=1\nSTATUS=reloaded");
    second.signal(Signal::USR2);
    let third = Orphan(proxy.successor());
    second.await_exit();
    load.await_progress();
    load.end();
    third.signal(Signal::TERM);
    assert_eq!(proxy.next_message(), "STOPPING=1");
    third.await_exit();
    assert!(TcpStream::connect(proxy.address).is_err(), "the port must be closed");
}

/// A download and an upload through one process, both stopped halfway.
pub(crate) struct Transfers {
    download: TcpStream,
    upload: TcpStream,
}

impl Transfers {
    /// More than the sockets buffer.
    const DOWNLOAD: u64 = 64 << 20;

    pub(crate) fn start(address: SocketAddr, upstream: &Upstream) -> Self {
        let requests = upstream.requests();
        let [download, upload] = [
            format!("GET /bytes/{} HTTP/1.1\r\nHost: a\r\n\r\n", Self::DOWNLOAD),
            "POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 2\r\n\r\n1".to_owned(),
        ]
        .map(|request| {
            let mut stream = TcpStream::connect(address).unwrap();
            stream.set_read_timeout(Some(Duration::from_secs(30))).unwrap();
            stream.write_all(request.as_bytes()).unwrap();
            stream
        });
        wait::eventually("both requests arrive", || upstream.requests() == requests + 2);
        Self { download, upload }
    }

    /// Returns whether the download and the upload succeed.
    pub(crate) fn finish(mut self) -> [bool; 2] {
        let downloaded = io::copy(&mut self.download.take(Self::DOWNLOAD), &mut io::sink());
        let mut response = String::new();
        let _ =
            self.upload.write_all(b"2").and_then(|()| self.upload.read_to_string(&mut response));
        [downloaded.is_ok_and(|length| length == Self::DOWNLOAD), response.ends_with("2 bytes\n")]
    }
}

#[test]
#[ignore = "needs iproute2"]
fn transfers_survive_three_upgrades_and_no_old_process_outlives_the_service() {
    let stack = Stack::start();
    let directory = tempfile::tempdir().unwrap();
    let upstream = Upstream::start();
    let [plain] = address::free();
    let to = upstream.url();
    let mut proxy = ProxyProcess::start_with(&stack, directory.path(), &to, |text, _| {
        let text = text.replace("[hsm]", &format!("plain-listen = ['{plain}']\n[hsm]"));
        format!("{text}[[site]]\nhost = '*'\nplain = 'serve'\nto = '{to}'\n")
    });
    let mut transfers = vec![Transfers::start(plain, &upstream)];
    proxy.program().signal(Signal::USR2);
    let mut successors = vec![Orphan(proxy.successor())];
    for index in 0..3 {
        // Until its predecessor has stopped accepting, either could get the transfers.
        wait::eventually("the previous process drains", || {
            accepts_alone(plain, successors[index].0)
        });
        transfers.push(Transfers::start(plain, &upstream));
        successors[index].signal(Signal::USR2);
        successors.push(Orphan(proxy.successor()));
    }
    assert_eq!(proxy.program().wait(Duration::from_secs(30)), Some(0), "the oldest ends first");
    let mut transfers = transfers.into_iter().map(Transfers::finish);
    assert_eq!(transfers.next(), Some([false; 2]));
    assert_eq!(transfers.next(), Some([true; 2]));
    successors[0].await_exit();

    // A stop gives them its usual time.
    successors[3].signal(Signal::TERM);
    assert_eq!(proxy.next_message(), "STOPPING=1");
    assert_eq!(transfers.next(), Some([true; 2]));

    successors[3].signal(Signal::KILL);
    successors.iter().for_each(Orphan::await_exit);
    assert_eq!(transfers.next(), Some([false; 2]));
}

/// Whether no other process has the listener at this address open.
pub(crate) fn accepts_alone(address: SocketAddr, pid: i32) -> bool {
    let filter = format!("sport = :{}", address.port());
    let listeners = run(Command::new(tool::require("ss")).args(["-Hltnp", &filter])).success();
    listeners.matches("pid=").count() == listeners.matches(&format!("pid={pid},")).count()
}

#[test]
fn the_last_good_certificate_is_handed_to_the_new_process() {
    let openssl = tool::require("openssl");
    let stack = Stack::start();
    let directory = tempfile::tempdir().unwrap();
    let upstream = Upstream::start();
    let mut proxy = ProxyProcess::start(&stack, directory.path(), &upstream.url());
    // No engine has its key.
    let (_key, renewed) = self_signed(&openssl, directory.path(), "renewed");
    replace(&proxy.certificate, std::fs::read(renewed).unwrap());
    let message = proxy.await_reload();
    assert!(message.contains("except for files"), "{message}");

    proxy.program().signal(Signal::USR2);
    let second = Orphan(proxy.successor());
    assert_eq!(proxy.program().wait(Duration::from_secs(30)), Some(0));
    // These clients trust only the former certificate.
    let load = Load::start(proxy.address, &stack.ca());
    load.await_progress();
    load.end();
    second.signal(Signal::TERM);
    second.await_exit();
}

#[test]
fn the_socket_of_a_stream_is_handed_to_the_new_process() {
    let curl = tool::require("curl");
    let stack = Stack::start();
    let directory = tempfile::tempdir().unwrap();
    let upstream = Upstream::start();
    let [listen] = address::free();
    let to = upstream.url();
    let mut proxy = ProxyProcess::start_with(&stack, directory.path(), &to, |text, _| {
        format!(
            "{text}[[stream]]\nlisten = ['{listen}']\nhost = 'localhost'\ncert = '{}'\n\
             to = '{}'\nalpn = ['http/1.1']\n",
            stack.state_dir().join("localhost.pem").display(),
            to.replace("http:", "tcp:")
        )
    });
    proxy.program().signal(Signal::USR2);
    // It could not bind the port itself while the old process has it.
    let second = Orphan(proxy.successor());
    assert_eq!(proxy.program().wait(Duration::from_secs(30)), Some(0));
    proxy.address = listen;
    proxy.get(&stack, &curl);
    second.signal(Signal::TERM);
    second.await_exit();
}

#[test]
fn the_health_of_upstreams_is_handed_to_the_new_process() {
    let curl = tool::require("curl");
    let stack = Stack::start();
    let directory = tempfile::tempdir().unwrap();
    let [closed, admin] = address::free();
    let mut proxy = ProxyProcess::start_with(&stack, directory.path(), "app", |text, _| {
        let text = text.replace("[hsm]", &format!("admin-listen = '{admin}'\n[hsm]"));
        format!(
            "{text}[[upstream]]\nname = 'app'\nservers = ['http://{closed}']\nretries = 0\n\
             max-failures = 1\neject = '5m'\n"
        )
    });
    let get = |url: String| run(stack.curl(&curl).arg(url)).success();
    get(format!("https://localhost:{}/", proxy.address.port()));
    proxy.program().signal(Signal::USR2);
    let second = Orphan(proxy.successor());
    assert_eq!(proxy.program().wait(Duration::from_secs(30)), Some(0));
    let metrics = get(format!("http://{admin}/metrics"));
    assert!(metrics.contains("state=\"ejected\"} 1\n"), "{metrics}");
    second.signal(Signal::TERM);
    second.await_exit();
}

/// The running child process of a process.
fn child_of(parent: i32) -> Option<i32> {
    let processes = std::fs::read_dir("/proc")
        .unwrap()
        .filter_map(|entry| entry.ok()?.file_name().into_string().ok());
    processes.filter_map(|name| name.parse().ok()).find(|pid: &i32| {
        // proc_pid_stat(5): the parent is the second field after the name, which is in parentheses.
        let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
        let fields = stat.rsplit_once(") ").map(|(_, fields)| fields.split(' '));
        fields.and_then(|mut fields| fields.nth(1)?.parse().ok()) == Some(parent)
    })
}

#[test]
fn sigterm_during_an_upgrade_also_stops_the_new_process() {
    let stack = Stack::start();
    let directory = tempfile::tempdir().unwrap();
    let upstream = Upstream::start();
    let mut proxy = ProxyProcess::start(&stack, directory.path(), &upstream.url());
    // The new process takes over once an engine can sign.
    for replica in [0, 1] {
        stack.signal_engine(replica, Signal::STOP);
    }
    proxy.program().signal(Signal::USR2);
    let pid = proxy.program().pid().as_raw_nonzero().get();
    let second = wait::until("starting a new process", Duration::from_secs(30), || child_of(pid));
    let second = Orphan(second);
    proxy.program().signal(Signal::TERM);
    assert_eq!(proxy.next_message(), "STOPPING=1");
    for replica in [0, 1] {
        stack.signal_engine(replica, Signal::CONT);
    }
    assert_eq!(
        proxy.program().wait(Duration::from_secs(30)),
        Some(0),
        "the old process drains and exits"
    );
    second.await_exit();
    assert!(TcpStream::connect(proxy.address).is_err(), "the port must be closed");
}

#[test]
fn the_installer_stops_waiting_for_a_new_process_that_has_exited() {
    let script = include_str!("../../../../deploy/packaging/after-install.sh");
    let (functions, _) = script.split_once("\nmake_users\n").unwrap();
    let directory = tempfile::tempdir().unwrap();
    let [program, file] = ["hsm-proxy", "proxy.toml"].map(|name| directory.path().join(name));
    let [plain] = address::free();
    let site = "[[site]]\nhost = '*'\nplain = 'serve'\nto = 'respond:200'";
    replace(&file, format!("[proxy]\nplain-listen = ['{plain}']\nworkers = 1\n{site}"));
    let install = |source: &std::path::Path| {
        run(Command::new("install").arg(source).arg(&program)).success();
    };
    install(&binary("hsm-proxy"));
    let proxy =
        hsm_e2e::Program::start(Command::new(&program).args(["run", "--config"]).arg(&file));
    wait::eventually("the proxy handles signals", || {
        run(Command::new(binary("hsm-proxy")).args(["reload", "--config"]).arg(&file)).code
            == Some(0)
    });
    install("/bin/false".as_ref());
    let functions = functions.replace("/usr/bin", directory.path().to_str().unwrap());
    let pid = proxy.pid().as_raw_nonzero();
    let script = format!(
        "{functions}
        systemctl() {{ if [ $1 = show ]; then echo {pid}; else kill -USR2 {pid}; fi; }}
        sleep() {{ echo poll; command sleep $1; }}
        renew hsm-proxy"
    );
    let output = run(Command::new("sh").args(["-c", &script]));
    assert!(output.code == Some(1) && output.stdout.lines().count() < 200, "{output:?}");
}

#[test]
fn a_service_manager_may_hold_the_socket() {
    let curl = tool::require("curl");
    let stack = Stack::start();
    let directory = tempfile::tempdir().unwrap();
    let upstream = Upstream::start();
    let listener = TcpListener::bind(("127.0.0.1", 0)).unwrap();
    let address = listener.local_addr().unwrap();
    // As sd_listen_fds(3) requires: descriptor 3, and the process's own id.
    let mut command = Command::new("sh");
    command.args(["-c", "LISTEN_PID=$$ LISTEN_FDS=1 exec \"$0\" \"$@\" 3<&0 0</dev/null"]);
    command.arg(binary("hsm-proxy")).stdin(OwnedFd::from(listener.try_clone().unwrap()));
    let mut proxy = ProxyProcess::start_with_command(
        command,
        address,
        &stack,
        directory.path(),
        &upstream.url(),
    );
    proxy.get(&stack, &curl);

    // While it is restarted, clients wait in the kernel's queue.
    proxy.program().signal(Signal::TERM);
    assert_eq!(proxy.program().wait(Duration::from_secs(30)), Some(0));
    assert!(TcpStream::connect(address).is_ok());
    drop(listener);
}
