//! If the proxy is the first process of a container, another one can replace it, and the container
//! continues to run.

use std::process::Command;
use std::time::Duration;

use hsm_e2e::front::configuration;
use hsm_e2e::{ProxyProcess, Stack, Upstream, address, binary, tool, wait};
use rustix::process::{Pid, Signal, kill_process};

use crate::upgrade::{Transfers, accepts_alone};

/// The processes that a process has started or adopted.
fn children(pid: i32) -> Vec<i32> {
    let tasks = std::fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
    let lists = tasks.filter_map(|task| std::fs::read_to_string(task.path().join("children")).ok());
    lists
        .flat_map(|list| list.split(' ').filter_map(|pid| pid.parse().ok()).collect::<Vec<_>>())
        .collect()
}

#[test]
#[ignore = "needs privileged"]
fn a_container_outlives_the_process_that_it_began_with() {
    let curl = tool::require("curl");
    tool::require_privileged();
    let upstream = Upstream::start();
    let directory = tempfile::tempdir().unwrap();
    let stack = Stack::start();
    let mut container = Command::new("unshare");
    container.args(["--pid", "--fork", "--kill-child", "--mount-proc"]).arg(binary("hsm-proxy"));
    let [address] = address::free();
    let mut proxy = ProxyProcess::start_with_command(
        container,
        address,
        &stack,
        directory.path(),
        &upstream.url(),
    );
    let unshare_pid = proxy.program().pid().as_raw_pid();
    let [init_pid] = children(unshare_pid)[..] else { panic!("one process is in the container") };
    let signal = |signal| kill_process(Pid::from_raw(init_pid).unwrap(), signal).unwrap();

    // Twice, because the second new process is not a child of the first process.
    for _ in 0..2 {
        signal(Signal::USR2);
        assert!(proxy.next_message().starts_with("MAINPID="), "another process takes over");
        wait::until(
            "one process serves, and PID 1 is still running",
            Duration::from_secs(60),
            || (children(init_pid).len() == 1 && wait::is_running(init_pid)).then_some(()),
        );
        assert!(proxy.get(&stack, &curl).contains("/hello"));
    }
    signal(Signal::TERM);
    assert_eq!(proxy.program().wait(Duration::from_secs(60)), Some(0));
}

#[test]
#[ignore = "needs privileged, iproute2"]
fn signals_reach_the_serving_process_while_its_parent_finishes_transfers() {
    tool::require_privileged();
    let upstream = Upstream::start();
    let directory = tempfile::tempdir().unwrap();
    let stack = Stack::start();
    let mut container = Command::new("unshare");
    container.args(["--pid", "--fork", "--kill-child", "--mount-proc"]).arg(binary("hsm-proxy"));
    let [tls, plain] = address::free();
    let to = upstream.url();
    let text = configuration(&stack, &directory.path().join("localhost.pem"), tls, &to);
    let text = text.replace("[hsm]", &format!("plain-listen = ['{plain}']\n[hsm]"));
    let text = format!("{text}[[site]]\nhost = '*'\nplain = 'serve'\nto = '{to}'\n");
    let mut proxy = ProxyProcess::run(container, tls, &stack, directory.path(), &text);
    let unshare_pid = proxy.program().pid().as_raw_pid();
    let [init_pid] = children(unshare_pid)[..] else { panic!("one process is in the container") };
    let signal = |signal| kill_process(Pid::from_raw(init_pid).unwrap(), signal).unwrap();

    let mut transfers = Vec::new();
    let mut serving = init_pid;
    for _ in 0..3 {
        signal(Signal::USR2);
        assert!(proxy.next_message().starts_with("MAINPID="), "another process takes over");
        [serving] = children(serving).try_into().unwrap();
        wait::eventually("the previous process drains", || accepts_alone(plain, serving));
        transfers.push(Transfers::start(plain, &upstream));
    }
    signal(Signal::TERM);
    assert_eq!(proxy.next_message(), "STOPPING=1");
    for transfer in transfers {
        assert_eq!(transfer.finish(), [true; 2]);
    }
    assert_eq!(proxy.program().wait(Duration::from_secs(60)), Some(0));
}
