//! Fatal errors and their exit statuses.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;

use keycore_engine::{OpenError, UnsealError};

use crate::config::LoadError;
use crate::sandbox::SandboxError;

/// `EX_USAGE` of sysexits.h: the command line or the configuration must be corrected.
pub(crate) const CONFIG: u8 = 64;

/// `EX_UNAVAILABLE` of sysexits.h: `store status` has found an outage.
const UNAVAILABLE: u8 = 69;

/// `EX_SOFTWARE` of sysexits.h: the configuration is valid, but something that it names can't be
/// used.
pub(crate) const SOFTWARE: u8 = 70;

/// `EX_TEMPFAIL` of sysexits.h: the cluster has changed in a way that requires restarting this
/// process.
pub(crate) const RESTART: u8 = 75;

/// Exits the process if the thread that holds it panics. Without the threads that follow the store
/// and receive updates from other machines, deleted keys would remain usable. Without the audit
/// writer, signatures would go unrecorded.
pub(crate) struct ExitOnPanic;

impl Drop for ExitOnPanic {
    fn drop(&mut self) {
        if std::thread::panicking() {
            std::process::exit(i32::from(SOFTWARE));
        }
    }
}

/// The program can't start or can't continue.
#[derive(Debug, thiserror::Error)]
pub(crate) enum StartError {
    // Configuration errors.
    #[error(transparent)]
    Config(#[from] LoadError),
    #[error("replica {index} is not among the {replicas} of the configuration")]
    NoSuchReplica { index: u16, replicas: u16 },

    #[error(
        "{path} has no [cluster]: the engines need it to listen for hsm-store-link",
        path = path.display()
    )]
    NoCluster { path: PathBuf },
    #[error(
        "{path} is a copy of a store that several machines share, and the configuration has \
         no [cluster]: without updates from the other machines, deleted keys would remain \
         usable here",
        path = path.display()
    )]
    SharedWithoutCluster { path: PathBuf },

    // Errors in the environment: directories, sockets and locks.
    #[error(
        "{path} is accessible to other users (mode {mode:04o}); run: chmod {expected_mode:04o} \
         {quoted}",
        path = path.display(),
        quoted = keycore_files::shell_path(path)
    )]
    TooOpen { path: PathBuf, mode: u32, expected_mode: u32 },
    #[error(
        "{path} belongs to user {owner}, and the engine runs as user {engine}; run it as the \
         owner, or chown it",
        path = path.display()
    )]
    ForeignOwner { path: PathBuf, owner: u32, engine: u32 },
    #[error("{path} is not a directory", path = path.display())]
    NotADirectory { path: PathBuf },
    #[error("can't {action} {path}: {source}", path = path.display())]
    Path { action: &'static str, path: PathBuf, source: io::Error },
    #[error("{path} is in use by another process, which is listening on it", path = path.display())]
    SocketInUse { path: PathBuf },
    #[error("can't listen at {address}: {source}; see listen-tcp")]
    Listen { address: SocketAddr, source: io::Error },
    #[error("{role} is already running{holder}: it holds {path}", path = path.display())]
    Running { role: String, holder: String, path: PathBuf },

    // Unseal secret errors.
    #[error(
        "no unseal secret: set unseal-file in the configuration, or $CREDENTIALS_DIRECTORY with a \
         file `unseal`"
    )]
    NoUnsealFile,
    #[error(
        "systemd has no unseal secret: the file that LoadCredential= of the unit names, usually \
         /etc/hsm-engine/unseal, is missing or empty"
    )]
    EmptyUnsealCredential,
    #[error("the unseal secret in {path} has {length} bytes; it must have {min} to \
             {max}", path = path.display())]
    UnsealLength { path: PathBuf, length: usize, min: usize, max: usize },

    // Store, audit log, engine and system errors.
    #[error("can't keep the unseal secret in locked memory: {0}")]
    Memory(#[from] keycore_secmem::SecmemError),
    #[error(transparent)]
    Store(#[from] keycore_store::StoreError),
    #[error(transparent)]
    Audit(#[from] keycore_audit::file::OpenError),
    #[error(transparent)]
    Record(#[from] keycore_audit::AuditError),
    #[error(
        "{description}. Records were deleted or replaced, or the store and the logs are from \
         different times. Keep {directory} as evidence, and put missing segments back if you have \
         them. To continue without them, set accept-audit-loss = {setting} above the first table \
         of the engine's configuration: the loss is then recorded",
        directory = directory.display()
    )]
    AuditMismatch { description: String, setting: String, directory: PathBuf },
    #[error(
        "the store has an anchor for the audit log of replica {replica}, but {directory} has no \
         such log. Put it back; otherwise the engine reports the accept-audit-loss setting that it \
         needs once it has the unseal secret or shares",
        directory = directory.display()
    )]
    AuditMissing { replica: u16, directory: PathBuf },
    #[error(
        "{path} was deleted while engines use it, and a restarted engine would have no keys: move \
         it back, or see \"A deleted store\" in audit-log.md before you restart the service",
        path = path.display()
    )]
    StoreDeleted { path: PathBuf },
    #[error(
        "the disk of {path} is full, so the engine would refuse to sign; see \"The disk is full\" \
         in audit-log.md before you delete anything there",
        path = path.display()
    )]
    DiskFull { path: PathBuf },
    #[error("can't open the engine: {0}")]
    Engine(#[from] OpenError),
    #[error("can't open the engine: {source}; note on the unseal secret: {hint}")]
    WrongUnseal { source: OpenError, hint: &'static str },
    #[error("{context}: {source}")]
    System { context: &'static str, source: io::Error },
    #[error(transparent)]
    Sandbox(#[from] SandboxError),
    #[error(
        "{path} leads out of state-dir, which the sandbox denies; use a mount instead of a \
         symbolic link",
        path = path.display()
    )]
    OutsideSandbox { path: PathBuf },
    #[error("{0}")]
    CommandFailed(String),
    #[error("this machine can't use the shared store")]
    Unhealthy,
    #[error(
        "the unseal secret does not open this machine's copy of the cluster. If the secret was \
         changed while this machine was off, the copy is older than the change: start \
         hsm-store-link, then the engines. Otherwise use the cluster's secret, byte for byte"
    )]
    WrongUnsealForCopy,
    #[error("no replica could start; see the log")]
    NoReplica,
    #[error("the check failed: {}", list(.0))]
    CheckFailed(Vec<Self>),
}

impl StartError {
    /// Returns the exit status, which distinguishes configuration errors from other failures.
    pub(crate) fn exit_code(&self) -> u8 {
        match self {
            Self::Config(_)
            | Self::NoSuchReplica { .. }
            | Self::NoCluster { .. }
            | Self::SharedWithoutCluster { .. } => CONFIG,
            Self::Unhealthy => UNAVAILABLE,
            _ => SOFTWARE,
        }
    }

    /// Wraps an error from opening the engine. `hint` explains how the file's format may have
    /// altered the unseal secret.
    pub(crate) fn from_open_error(source: OpenError, hint: Option<&'static str>) -> Self {
        match (&source, hint) {
            (OpenError::Unseal(UnsealError::WrongSecret), Some(hint)) => {
                Self::WrongUnseal { source, hint }
            }
            _ => Self::Engine(source),
        }
    }

    /// Whether the unseal secret did not open the cluster.
    pub(crate) fn is_wrong_secret(&self) -> bool {
        matches!(
            self,
            Self::WrongUnseal { .. } | Self::Engine(OpenError::Unseal(UnsealError::WrongSecret))
        )
    }

    /// Adapts a wrong-secret error for a copy of a shared store, which may predate the current
    /// secret.
    pub(crate) fn for_shared_copy(self) -> Self {
        match self {
            Self::Engine(_) if self.is_wrong_secret() => Self::WrongUnsealForCopy,
            other => other,
        }
    }

    /// For `map_err` on an operation that concerns a path.
    pub(crate) fn io(
        action: &'static str,
        path: impl Into<PathBuf>,
    ) -> impl FnOnce(io::Error) -> Self {
        let path = path.into();
        move |source| Self::Path { action, path, source }
    }

    /// For `map_err` on a system call that concerns no path.
    pub(crate) fn system(context: &'static str) -> impl FnOnce(io::Error) -> Self {
        move |source| Self::System { context, source }
    }
}

/// Puts each error on a line of its own.
fn list(errors: &[StartError]) -> String {
    errors.iter().map(ToString::to_string).collect::<Vec<_>>().join("\n  and: ")
}
