//! Without free descriptors or threads, a reload or upgrade either works or fails with a reason.
//! Each test raises the limit one step at a time, so that every allocation fails once.

use std::fs::{self, File};
use std::io::{Read, Write};
use std::net::TcpStream;
use std::os::unix::process::CommandExt;
use std::process::Command;

use hsm_e2e::front::{configuration, replace};
use hsm_e2e::{Orphan, Program, ProxyProcess, Stack, address, binary, run, tool, wait};
use rustix::process::{Pid, Resource, Rlimit, Signal, getrlimit, prlimit};

#[test]
#[ignore = "slow"]
fn a_shortage_of_descriptors_ends_no_proxy() {
    let original = getrlimit(Resource::Nofile);
    sweep(Command::new(binary("hsm-proxy")), "fd", |pid, limit| {
        let limit = Rlimit { current: limit.or(original.current), ..original };
        let _has_exited = prlimit(Some(pid), Resource::Nofile, limit);
    });
}

#[test]
#[ignore = "slow"]
fn idle_connections_give_their_descriptors_to_new_visitors() {
    let stack = Stack::start();
    let directory = tempfile::tempdir().unwrap();
    let [tls, plain] = address::free();
    let certificate = directory.path().join("localhost.pem");
    let settings = format!("workers = 2\nplain-listen = ['{plain}']\n[hsm]");
    let text = configuration(&stack, &certificate, tls, "respond:200").replace("[hsm]", &settings);
    let mut command = Command::new("prlimit");
    command.arg("--nofile=200").arg(binary("hsm-proxy"));
    let _proxy = ProxyProcess::run(command, tls, &stack, directory.path(), &text);
    let visit = |mut stream: &TcpStream| {
        stream.write_all(b"HEAD / HTTP/1.1\r\nHost: localhost\r\n\r\n").ok()?;
        let mut head = Vec::new();
        while !head.ends_with(b"\r\n\r\n") {
            let mut byte = [0];
            stream.read_exact(&mut byte).ok()?;
            head.extend(byte);
        }
        Some(())
    };
    let mut visitors = Vec::new();
    for number in 0..500 {
        let stream = TcpStream::connect(plain).unwrap();
        // Less than `timeouts.idle`, which would free the descriptors too.
        stream.set_read_timeout(Some(std::time::Duration::from_secs(30))).unwrap();
        assert!(visit(&stream).is_some(), "visitor {number}");
        visitors.push(stream);
    }
    let open = visitors.iter().filter_map(visit).count();
    assert!(open > 100, "only {open} connections were kept");
}

#[test]
#[ignore = "variant of a_shortage_of_descriptors_ends; needs privileged"]
fn a_shortage_of_threads_ends_no_proxy() {
    const MAX_THREADS: u64 = 60;
    // The limit counts the threads of the real uid, and does not apply to root's capabilities.
    let uid = 100_000 + std::process::id();
    let mut command = Command::new("prlimit");
    command.args([&format!("--nproc={MAX_THREADS}"), "setpriv", &format!("--ruid={uid}")]);
    command.arg("--bounding-set=-sys_admin,-sys_resource").arg(binary("hsm-proxy"));
    let mut others = Vec::new();
    sweep(command, "task", |_, limit| {
        let count = limit.map_or(0, |limit| MAX_THREADS - limit) as usize;
        others
            .resize_with(count, || Program::start(Command::new("/bin/sleep").arg("300").uid(uid)));
    });
}

/// `listing` is the directory in `/proc/PID` with an entry for each unit of the resource.
fn sweep(mut command: Command, listing: &str, mut set_limit: impl FnMut(Pid, Option<u64>)) {
    let curl = tool::require("curl");
    let stack = Stack::start();
    let directory = tempfile::tempdir().unwrap();
    let log_file = directory.path().join("log");
    let log = || fs::read_to_string(&log_file).unwrap();
    let [first, second, admin] = address::free();
    let certificate = directory.path().join("localhost.pem");
    let settings = format!("workers = 2\nhttp3 = true\nadmin-listen = '{admin}'\n[hsm]");
    let text =
        configuration(&stack, &certificate, first, "respond:200").replace("[hsm]", &settings);
    command.stderr(File::create(&log_file).unwrap());
    let mut proxy = ProxyProcess::run(command, first, &stack, directory.path(), &text);
    // Nobody reads the notifications.
    fs::remove_file(directory.path().join("notify")).unwrap();
    proxy.get(&stack, &curl);
    let pid = proxy.program().pid();
    let limits = || {
        let count = |_| {
            std::thread::sleep(std::time::Duration::from_millis(20));
            fs::read_dir(format!("/proc/{pid}/{listing}")).unwrap().count() as u64
        };
        // Some are used only briefly.
        let used = (0..20).map(count).min().unwrap();
        used..used + 100
    };

    let failures = limits().position(|limit| {
        set_limit(pid, Some(limit));
        replace(&proxy.file, text.replacen("listen = [", &format!("listen = ['{second}', "), 1));
        let reload =
            run(Command::new(binary("hsm-proxy")).args(["reload", "--config"]).arg(&proxy.file));
        let has_reloaded = reload.code == Some(0);
        assert!(has_reloaded || reload.stderr.contains("os error"), "{reload:?}\n{}", log());
        has_reloaded
    });
    assert!(failures > Some(0), "{}", log());
    set_limit(pid, None);
    proxy.address = second;
    proxy.get(&stack, &curl);

    for (attempt, limit) in limits().enumerate() {
        set_limit(pid, Some(limit));
        proxy.program().signal(Signal::USR2);
        let successor = wait::until("the upgrade ends", wait::DEFAULT_TIMEOUT, || {
            let is_running = wait::is_running(pid.as_raw_pid());
            let log = log();
            let successor = log.split_once("successor=").and_then(|it| it.1.split_once('\n'));
            let successor = successor.map(|(pid, _)| Orphan(pid.parse().unwrap()));
            assert!(is_running || successor.is_some(), "{log}");
            (successor.is_some() || log.matches("upgrade failed").count() > attempt)
                .then_some(successor)
        });
        set_limit(pid, None);
        if successor.is_some() {
            assert!(attempt > 0, "the limit has no effect");
            assert_eq!(proxy.program().wait(wait::DEFAULT_TIMEOUT), Some(0), "{}", log());
        }
        // The connections go to both workers.
        (0..4).for_each(|_| drop(proxy.get(&stack, &curl)));
        if successor.is_some() {
            return;
        }
    }
    panic!("no upgrade has succeeded: {}", log());
}
