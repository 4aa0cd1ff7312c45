//! Upgrades as PID 1 of a container. The kernel kills all other processes in the container when PID
//! 1 exits, so it must outlive its successors.

use std::io;
use std::process::id;

use rustix::process::{Pid, Signal, WaitOptions, kill_process, wait};
use tokio::signal::unix::{self, SignalKind, signal};
use tokio::task::JoinSet;

/// The signals forwarded to successors, which are all those that the proxy handles.
const FORWARDED_SIGNALS: [(SignalKind, Signal); 5] = [
    (SignalKind::terminate(), Signal::TERM),
    (SignalKind::interrupt(), Signal::INT),
    (SignalKind::hangup(), Signal::HUP),
    (SignalKind::user_defined1(), Signal::USR1),
    (SignalKind::user_defined2(), Signal::USR2),
];

/// Whether this process is PID 1.
pub(crate) fn is_pid1() -> bool {
    id() == 1
}

/// Forwards signals to the successors and reaps them, then returns the last exit code that is not
/// 0. An old process may exit after the serving one.
///
/// # Errors
///
/// Fails if the SIGCHLD handler can't be installed.
pub(crate) async fn supervise_successors() -> io::Result<i32> {
    let mut sigchld = signal(SignalKind::child())?;
    // Dropping the set aborts its tasks.
    let mut forwarders = JoinSet::new();
    for (kind, sent) in FORWARDED_SIGNALS {
        if let Ok(received) = signal(kind) {
            forwarders.spawn(forward(received, sent));
        }
    }
    let mut code = 0;
    loop {
        // One SIGCHLD may stand for several exits.
        loop {
            match wait(WaitOptions::NOHANG) {
                Ok(Some((_, status))) => {
                    let by_signal = status.terminating_signal().map(|signal| 128 + signal);
                    code = status.exit_status().or(by_signal).filter(|&it| it != 0).unwrap_or(code);
                }
                Ok(None) => break,
                Err(_) => return Ok(code),
            }
        }
        sigchld.recv().await;
    }
}

/// Sends `sent` to all successors whenever `received` fires. Old processes ignore all but a stop.
async fn forward(mut received: unix::Signal, sent: Signal) {
    while received.recv().await.is_some() {
        for successor in successors() {
            // It may have just exited.
            let _ = kill_process(successor, sent);
        }
    }
}

/// Returns this process's children, including adopted orphans, and the proxies below them. The
/// serving process is the child of an old one for as long as that drains.
fn successors() -> Vec<Pid> {
    let name = |pid: Pid| std::fs::read(format!("/proc/{}/comm", pid.as_raw_nonzero())).ok();
    let mut all = children(Pid::INIT);
    let mut next = 0;
    while let Some(&parent) = all.get(next) {
        all.extend(children(parent).into_iter().filter(|&child| name(child) == name(Pid::INIT)));
        next += 1;
    }
    all
}

fn children(parent: Pid) -> Vec<Pid> {
    let threads = std::fs::read_dir(format!("/proc/{}/task", parent.as_raw_nonzero()));
    let threads = threads.into_iter().flatten().flatten();
    let lists =
        threads.filter_map(|thread| std::fs::read_to_string(thread.path().join("children")).ok());
    let pids = lists.flat_map(|list| {
        list.split_whitespace()
            .filter_map(|pid| Pid::from_raw(pid.parse().ok()?))
            .collect::<Vec<_>>()
    });
    pids.collect()
}
