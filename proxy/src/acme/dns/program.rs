//! Changes a record by running the operator's program, which calls the DNS provider's API.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use hsm_certs::DnsName;
use rustix::fs::{MemfdFlags, memfd_create};
use rustix::process::{Pid, Signal, kill_process_group};

use super::Action;
use crate::acme::error::AcmeError;

const TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Number of bytes from the end of the program's stderr to include in the error message.
const STDERR_TAIL_LEN: usize = 200;

/// Returns a guard, and a function that returns true until the guard is dropped.
pub(super) fn cancel_on_drop() -> (Arc<()>, impl Fn() -> bool + Send) {
    let guard = Arc::new(());
    let weak = Arc::downgrade(&guard);
    (guard, move || weak.strong_count() > 0)
}

/// Runs the program with the arguments of lego's `exec` provider. Blocks. The program is killed
/// once `is_active` returns false, so that it does not delay the proxy's shutdown.
pub(super) fn run(
    path: &Path,
    action: Action,
    name: &DnsName,
    value: &str,
    is_active: impl Fn() -> bool,
) -> Result<(), AcmeError> {
    let started = Instant::now();
    let verb = if action == Action::Add { "present" } else { "cleanup" };
    let mut command = Command::new(path);
    command.args([verb, &format!("{name}."), value]).env_remove("NOTIFY_SOCKET");
    run_to_completion(command, || is_active() && started.elapsed() < TIMEOUT)
        .map_err(|error| AcmeError::Dns(format!("dns-program {verb}: {error}")))
}

fn run_to_completion(mut command: Command, may_run: impl Fn() -> bool) -> io::Result<()> {
    // Not a pipe, because a background process that the program starts would keep it open.
    let stderr_file = File::from(memfd_create("dns-program", MemfdFlags::CLOEXEC)?);
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(stderr_file.try_clone()?);
    let mut child = command.process_group(0).spawn()?;
    let status = loop {
        if let Some(status) = child.try_wait()? {
            break status;
        }
        if !may_run() {
            kill_process_group(Pid::from_child(&child), Signal::KILL)?;
            child.wait()?;
            return Err(io::Error::other(format!(
                "it was killed after the timeout of {TIMEOUT:?}"
            )));
        }
        std::thread::sleep(POLL_INTERVAL);
    };
    if status.success() {
        return Ok(());
    }
    let mut tail = [0; STDERR_TAIL_LEN];
    let length = stderr_file
        .read_at(&mut tail, stderr_file.metadata()?.len().saturating_sub(STDERR_TAIL_LEN as u64))?;
    let stderr = String::from_utf8_lossy(&tail[..length]);
    Err(io::Error::other(format!("{status}: {}", stderr.trim())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_program_that_fails_is_quoted_and_one_that_hangs_is_killed() {
        let outcome = |script: &str, may_run: bool| {
            let mut command = Command::new("sh");
            command.args(["-c", script]);
            run_to_completion(command, || may_run).map_err(|error| error.to_string())
        };
        assert_eq!(outcome("seq 100000; seq 100000 >&2", true), Ok(()));
        let error = outcome("seq 1000 >&2; echo no token >&2; exit 3", true).unwrap_err();
        assert!(error.starts_with("exit status: 3") && error.ends_with("no token"), "{error}");
        assert!(error.len() < 250, "{error}");
        assert_eq!(
            outcome("sleep 1000", false).unwrap_err(),
            "it was killed after the timeout of 120s"
        );
    }
}
