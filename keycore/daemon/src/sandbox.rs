//! What a replica gives up for good before it serves: every file and system call that it does not
//! need for using keys and answering its clients.
//!
//! | means | when | what stays allowed |
//! |---|---|---|
//! | landlock | before the first thread and the first secret | files below the directories of the configuration; no TCP but to listen at the port of `listen-tcp`, no signals and no abstract sockets to other processes |
//! | seccomp | when everything is open, before `ready` | the system calls in [`syscalls`]; no new sockets, no connections, no programs, no other processes' memory |
//!
//! An attacker who runs code in the engine through some bug can still use the keys that are in
//! memory, but can't send them anywhere: there is no network, no program to start, and no file
//! outside of the engine's own. The supervisor is not confined: it holds no key and has to start
//! programs.

use std::io;
use std::path::{Path, PathBuf};

use crate::config::{Config, Sandbox};

mod files;
mod syscalls;

/// Files that the cryptographic library reads: random numbers, and the count of how often the
/// machine was restored from a snapshot. If the second exists and can't be opened, each random
/// number costs a new seed (AWS-LC, `vm_ube_detect.c`).
const RANDOMNESS: [&str; 2] = ["/dev/urandom", "/dev/sysgenid"];

/// The files and the port that a replica needs, as its configuration says.
#[derive(Debug, PartialEq, Eq)]
struct Needs {
    /// Directories in which everything is allowed except running a program.
    write: Vec<PathBuf>,
    /// Files and directories that are read.
    read: Vec<PathBuf>,
    /// The port that is listened on.
    port: Option<u16>,
}

impl Needs {
    fn of(config: &Config, index: u16) -> Self {
        let credentials = std::env::var_os("CREDENTIALS_DIRECTORY").map(PathBuf::from);
        let read = [config.unseal_file.clone(), credentials].into_iter().flatten();
        Self {
            write: [&config.state_dir, &config.socket_dir]
                .into_iter()
                .chain(&config.backup.directory)
                .cloned()
                .collect(),
            read: read.chain(RANDOMNESS.map(PathBuf::from)).collect(),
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
        level => tolerate(level, "landlock", files::confine(&Needs::of(config, index))),
    }
}

/// Whether a replica could confine itself as its configuration demands. Doesn't confine this
/// process.
///
/// # Errors
///
/// As [`confine_files`] and [`confine_system_calls`].
pub(crate) fn check(config: &Config) -> Result<(), SandboxError> {
    if config.sandbox != Sandbox::Required {
        return Ok(());
    }
    // Landlock confines a thread, and this one ends at once.
    let needs = Needs::of(config, 0);
    let landlock = std::thread::spawn(move || files::confine(&needs)).join();
    let landlock = landlock.unwrap_or_else(|panic| std::panic::resume_unwind(panic));
    tolerate(config.sandbox, "landlock", landlock)?;
    tolerate(config.sandbox, "seccomp", syscalls::is_supported())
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
        level => tolerate(level, "seccomp", syscalls::confine()),
    }
}

fn tolerate(
    level: Sandbox,
    means: &'static str,
    outcome: Result<(), Gap>,
) -> Result<(), SandboxError> {
    match (outcome, level) {
        (Ok(()), _) => Ok(()),
        (Err(gap), Sandbox::Required) => Err(SandboxError { means, gap }),
        (Err(gap), _) => {
            tracing::error!("this engine is less confined than it should be: {means}: {gap}");
            Ok(())
        }
    }
}

/// The sandbox is required, but one of its mechanisms can't be applied.
#[derive(Debug, thiserror::Error)]
#[error("the engine can't be confined by {means}, and sandbox = \"required\": {gap}")]
pub(crate) struct SandboxError {
    means: &'static str,
    gap: Gap,
}

/// Why a sandbox is not complete.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Gap {
    #[error("the kernel does not have it, or only a part")]
    Unsupported,
    #[error(
        "the kernel does not have it: `cat /sys/kernel/security/lsm` has to name landlock, which \
         the boot parameter lsm= can leave out, and \
         a container's seccomp profile can deny"
    )]
    NoLandlock,
    #[error("it is on, and {0} is still possible")]
    Leaky(&'static str),
    #[error(transparent)]
    Landlock(#[from] landlock::RulesetError),
    #[error(transparent)]
    Seccomp(#[from] seccompiler::Error),
    #[error(transparent)]
    Filter(#[from] seccompiler::BackendError),
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// Whether a file that the configuration does not name can still be read. If so, the sandbox does
/// not work.
fn can_read(path: &Path) -> bool {
    std::fs::File::open(path).is_ok()
}

#[cfg(test)]
mod tests;
