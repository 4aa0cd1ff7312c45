//! Tests the lockdown as in a rootless container: the process has the capability to lock memory,
//! which has no effect in a user namespace, and there is a limit.

#![allow(clippy::unwrap_used)]

use std::process::Command;

use keycore_secmem::lockdown::{Measure, lock_down_process};

/// Set in the process that runs in the container.
const IN_NAMESPACE_ENV: &str = "KEYCORE_TEST_IN_USER_NAMESPACE";
/// How much memory may be locked there, in KiB.
const MEMLOCK_LIMIT_KIB: u32 = 8 * 1024;

/// Locks down this process, then allocates more memory than may be locked.
#[test]
#[ignore = "helper"]
fn lock_down_and_allocate() {
    assert!(std::env::var_os(IN_NAMESPACE_ENV).is_some(), "another test starts this one");
    let lockdown = lock_down_process();
    assert!(
        lockdown.gaps.iter().any(|failure| failure.measure == Measure::LockedMemory),
        "{lockdown:?}"
    );
    let mut large = Vec::new();
    large.try_reserve_exact(64 << 20).unwrap();
    large.resize(64 << 20, 1_u8);
    assert_eq!(large.iter().map(|&byte| u64::from(byte)).sum::<u64>(), 64 << 20);
}

#[test]
#[ignore = "needs user-namespaces"]
fn capability_in_a_user_namespace_does_not_lock_memory() {
    let run = |program: &[&str]| {
        let mut command = Command::new("unshare");
        command.args(["--user", "--map-root-user", "sh", "-c"]);
        command
            .arg(format!("ulimit -l {MEMLOCK_LIMIT_KIB} && exec \"$@\""))
            .arg("sh")
            .args(program)
            .env(IN_NAMESPACE_ENV, "1");
        command.output()
    };
    let test_binary = std::env::current_exe().unwrap();
    let output =
        run(&[test_binary.to_str().unwrap(), "--ignored", "--exact", "lock_down_and_allocate"])
            .unwrap();
    let stdout = String::from_utf8_lossy(&output.stdout);
    assert!(
        output.status.success() && stdout.contains("1 passed"),
        "{stdout}{}",
        String::from_utf8_lossy(&output.stderr)
    );
}
