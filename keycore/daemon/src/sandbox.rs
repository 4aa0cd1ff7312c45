//! Before it serves, a replica permanently drops access to every file and system call that it does
//! not need to use keys and answer clients.
//!
//! - **Landlock** is applied before the first thread starts and the first secret is read. It allows
//!   files below `state-dir` and `socket-dir`, and listening on the port of `listen-tcp`. It denies
//!   all other TCP, and signals and abstract sockets to other processes.
//! - **seccomp** is applied once everything is open, before `ready`. It allows the system calls in
//!   [`syscalls`]: no new sockets, connections or programs, and no other process's memory.
//!
//! An attacker who achieves code execution in the engine can still use the keys in memory, but
//! can't open connections, start programs or access files other than the engine's own. The
//! supervisor is not confined: it holds no key and has to start programs.

use std::io;
use std::path::{Path, PathBuf};

use crate::config::{Config, Sandbox};

mod files;
mod syscalls;

/// Files that AWS-LC reads: random numbers, and a counter of VM snapshot restores. If the second
/// exists but can't be opened, AWS-LC reseeds for every random number (`vm_ube_detect.c`).
const RANDOMNESS_FILES: [&str; 2] = ["/dev/urandom", "/dev/sysgenid"];

/// The files and the port that a replica needs, derived from its configuration.
#[derive(Debug, PartialEq, Eq)]
struct Policy {
    /// Directories in which everything is allowed except running a program.
    write: Vec<PathBuf>,
    /// Files and directories that are read.
    read: Vec<PathBuf>,
    /// The port that is listened on.
    port: Option<u16>,
}

impl Policy {
    fn new(config: &Config, index: u16) -> Self {
        let credentials = std::env::var_os("CREDENTIALS_DIRECTORY").map(PathBuf::from);
        let read = [config.unseal_file.clone(), credentials].into_iter().flatten();
        Self {
            write: vec![config.state_dir.clone(), config.socket_dir.clone()],
            read: read.chain(RANDOMNESS_FILES.map(PathBuf::from)).collect(),
            port: config.tcp_address(index).map(|address| address.port()),
        }
    }
}

/// Confines this thread, and every one that it starts from now on, to the files that a replica
/// needs. Must be called before any other thread is started and after the directories were created.
///
/// # Errors
///
/// If the sandbox is required and the kernel has no landlock.
pub(crate) fn confine_files(config: &Config, index: u16) -> Result<(), SandboxError> {
    match config.sandbox {
        Sandbox::Off => {
            tracing::warn!("sandbox = \"off\": this engine is not confined");
            Ok(())
        }
        level => enforce_level(level, "landlock", files::confine(&Policy::new(config, index))),
    }
}

/// Checks that a replica could confine itself as its configuration requires. Doesn't confine this
/// process.
///
/// # Errors
///
/// As [`confine_files`] and [`confine_system_calls`].
pub(crate) fn check(config: &Config) -> Result<(), SandboxError> {
    if config.sandbox != Sandbox::Required {
        return Ok(());
    }
    // Landlock applies per thread, so test it on a temporary one.
    let policy = Policy::new(config, 0);
    let landlock = std::thread::spawn(move || files::confine(&policy)).join();
    let landlock = landlock.unwrap_or_else(|panic| std::panic::resume_unwind(panic));
    enforce_level(config.sandbox, "landlock", landlock)?;
    enforce_level(config.sandbox, "seccomp", syscalls::is_supported())
}

/// Checks that `paths` would still be readable in the sandbox. A symbolic link may lead out of it.
///
/// # Errors
///
/// The first path that would not.
pub(crate) fn check_reachable(config: &Config, mut paths: Vec<PathBuf>) -> Result<(), PathBuf> {
    if config.sandbox == Sandbox::Off {
        return Ok(());
    }
    paths.retain(|path| (path.is_dir() || path.is_file()) && can_read(path));
    let policy = Policy::new(config, 0);
    let hidden = std::thread::spawn(move || {
        files::confine(&policy).ok()?;
        paths.into_iter().find(|path| !can_read(path))
    });
    hidden.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)).map_or(Ok(()), Err)
}

/// Restricts the system calls of this process, in all of its threads. Must be called when all files
/// and sockets are open.
///
/// # Errors
///
/// If the sandbox is required and the kernel has no seccomp.
pub(crate) fn confine_system_calls(config: &Config) -> Result<(), SandboxError> {
    match config.sandbox {
        Sandbox::Off => Ok(()),
        level => enforce_level(level, "seccomp", syscalls::confine()),
    }
}

/// Restricts the backup helper to the system calls of a replica.
pub(crate) fn confine_helper() {
    // The replica applies the same filters, and reports a failure.
    let _best_effort = syscalls::confine();
}

fn enforce_level(
    level: Sandbox,
    mechanism: &'static str,
    outcome: Result<(), ConfineError>,
) -> Result<(), SandboxError> {
    match (outcome, level) {
        (Ok(()), _) => Ok(()),
        (Err(cause), Sandbox::Required) => Err(SandboxError { mechanism, cause }),
        (Err(cause), _) => {
            tracing::error!("this engine is less confined than it should be: {mechanism}: {cause}");
            Ok(())
        }
    }
}

/// The sandbox is required, but one of its mechanisms can't be applied.
#[derive(Debug, thiserror::Error)]
#[error("the engine can't be confined by {mechanism}, and sandbox = \"required\": {cause}")]
pub(crate) struct SandboxError {
    mechanism: &'static str,
    cause: ConfineError,
}

/// The reason why a sandbox mechanism is not in effect.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ConfineError {
    #[error("the kernel does not fully support it")]
    Unsupported,
    #[error(
        "the kernel does not support it: /sys/kernel/security/lsm must list landlock; check the \
         boot parameter lsm= and, in a container, the seccomp profile"
    )]
    NoLandlock,
    #[error("it is enabled, but {0} is still possible")]
    Ineffective(&'static str),
    #[error(transparent)]
    Landlock(#[from] landlock::RulesetError),
    #[error(transparent)]
    Seccomp(#[from] seccompiler::Error),
    #[error(transparent)]
    Filter(#[from] seccompiler::BackendError),
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// Whether `path` can be opened. Used on a forbidden file to verify the sandbox.
fn can_read(path: &Path) -> bool {
    std::fs::File::open(path).is_ok()
}

#[cfg(test)]
mod tests;
