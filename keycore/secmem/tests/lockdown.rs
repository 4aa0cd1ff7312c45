//! Tests the lockdown of a process. This file has a single test, because the lockdown can't be
//! undone.

#![allow(clippy::unwrap_used)]

use keycore_secmem::lockdown::{Measure, lock_down_process};

/// The value of a line of /proc/thread-self/status.
fn status(field: &str) -> String {
    let status = std::fs::read_to_string("/proc/thread-self/status").unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix(field)).unwrap();
    line.trim_start_matches(':').trim().to_owned()
}

#[test]
fn process_is_locked_down_and_failures_are_reported() {
    let lockdown = lock_down_process();
    let missing = |measure| lockdown.gaps.iter().any(|failure| failure.measure == measure);

    assert!(!missing(Measure::NotDumpable) && !missing(Measure::NoCoreLimit), "{lockdown:?}");
    assert!(!missing(Measure::NoNewPrivileges), "{lockdown:?}");
    let dumpable = rustix::process::dumpable_behavior().unwrap();
    assert_eq!(dumpable, rustix::process::DumpableBehavior::NotDumpable);
    assert_eq!(rustix::process::getrlimit(rustix::process::Resource::Core).current, Some(0));
    assert_eq!(status("NoNewPrivs"), "1");
    if !missing(Measure::LockedMemory) {
        // Memory that is used from now on is locked.
        let touched = vec![1u8; 4 << 20];
        let locked: u64 = status("VmLck").split(' ').next().unwrap().parse().unwrap();
        assert!(locked * 1024 >= touched.len() as u64, "only {locked} KiB are locked");
    }
    for failure in &lockdown.gaps {
        assert!(failure.to_string().contains("failed"), "{failure}");
    }
    assert_eq!(lock_down_process(), lockdown, "a second call changes nothing");
}
