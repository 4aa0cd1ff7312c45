//! Without free descriptors or threads, a reload or upgrade either works or fails with a reason.
//! Each test raises the limit one step at a time, so that every allocation fails once.

use std::fs::{self, File};
use std::process::Command;

use hsm_e2e::front::{configuration, replace};
use hsm_e2e::{Orphan, ProxyProcess, Stack, address, binary, run, tool, wait};
use rustix::process::{Resource, Rlimit, Signal, getrlimit, prlimit};

#[test]
#[ignore = "slow"]
fn a_shortage_of_descriptors_ends_no_proxy() {
    sweep(Command::new(binary("hsm-proxy")), Resource::Nofile, "fd");
}

#[test]
#[ignore = "needs privileged"]
fn a_shortage_of_threads_ends_no_proxy() {
    // The limit counts the threads of the real uid, and does not apply to root's capabilities.
    let mut command = Command::new("setpriv");
    command.arg(format!("--ruid={}", 100_000 + std::process::id()));
    command.arg("--bounding-set=-sys_admin,-sys_resource").arg(binary("hsm-proxy"));
    sweep(command, Resource::Nproc, "task");
}

/// `listing` is the directory in `/proc/PID` with an entry for each unit of the resource.
fn sweep(mut command: Command, resource: Resource, listing: &str) {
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
    let set_limit = |limit| prlimit(Some(pid), resource, limit).map(drop);
    let original = getrlimit(resource);
    let limits = || {
        let used = fs::read_dir(format!("/proc/{pid}/{listing}")).unwrap().count() as u64;
        (used..used + 100).map(|limit| Rlimit { current: Some(limit), ..original })
    };

    let failures = limits().position(|limit| {
        set_limit(limit).unwrap();
        replace(&proxy.file, text.replacen("listen = [", &format!("listen = ['{second}', "), 1));
        let reload =
            run(Command::new(binary("hsm-proxy")).args(["reload", "--config"]).arg(&proxy.file));
        let has_reloaded = reload.code == Some(0);
        assert!(has_reloaded || reload.stderr.contains("os error"), "{reload:?}\n{}", log());
        has_reloaded
    });
    assert!(failures > Some(0), "{}", log());
    set_limit(original).unwrap();
    proxy.address = second;
    proxy.get(&stack, &curl);

    for (attempt, limit) in limits().enumerate() {
        set_limit(limit).unwrap();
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
        let _has_exited = set_limit(original);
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
