//! Errors of `hsm-proxy dev`.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

/// An error from `hsm-proxy dev`.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DevError {
    /// The user's configuration is invalid.
    #[error(transparent)]
    Config(#[from] crate::config::ConfigError),
    /// The configuration is a directory, or a pipe, which can be read only once.
    #[error("--config {}: name a regular file, which can be read again", .0.display())]
    NotAFile(PathBuf),
    /// The hosts of a site don't fit into one certificate.
    #[error("can't issue one certificate for the hosts of {site}: {source}; split the site")]
    Hosts { site: String, source: hsm_certs::InvalidCertificateName },
    /// A site or route would serve the state directory.
    #[error(
        "a `files:` directory would serve the keys and passwords in {}; choose a --state-dir \
         outside it",
        .0.display()
    )]
    StateExposed(PathBuf),
    /// Another command was given a state directory that is not in use.
    #[error("no `hsm-proxy dev` of this user runs with the state directory {}", .0.display())]
    NotRunning(PathBuf),
    /// Another command ran before the first certificates were issued.
    #[error("{} does not exist: wait until `hsm-proxy dev` is ready, or restart it", .0.display())]
    NotProvisioned(PathBuf),
    /// The state directory can't be created or accessed.
    #[error("can't store state in {}: {source}; choose another --state-dir", .path.display())]
    StateDir { path: PathBuf, source: std::io::Error },
    /// A file in the state directory can't be read or written.
    #[error("can't use {}: {source}", .path.display())]
    Io { path: PathBuf, source: std::io::Error },
    /// The path is too long for a Unix socket.
    #[error("{} is too long for a Unix socket (at most {limit} bytes): choose a shorter \
             --state-dir", .path.display())]
    PathTooLong {
        path: PathBuf,
        /// The maximum length in bytes.
        limit: usize,
    },
    /// Another `hsm-proxy dev` runs in this directory.
    #[error("process {pid} is already using this directory ({} is locked): stop it, or choose \
             another --state-dir", .lock.display())]
    InUse {
        /// The lock file.
        lock: PathBuf,
        /// The PID of the lock holder.
        pid: String,
    },
    /// The address is in use or not local.
    #[error(
        "can't listen on {address}: {source}; choose another --listen, port 0 selects a free one"
    )]
    Listen { address: SocketAddr, source: std::io::Error },
    /// The system's random generator failed.
    #[error("the system random number generator failed")]
    NoRandomness,
    /// `hsm-engine` was not found.
    #[error("hsm-engine is neither beside {} nor on PATH: put it there; in a clone of the source \
             code `cargo xtask dev` builds everything", .exe_dir.display())]
    NoEngineProgram {
        /// The directory of the current executable.
        exe_dir: PathBuf,
    },
    /// The engines did not start.
    #[error("the engines are not up: {reason}; their log is {}", .log.display())]
    EnginesNotUp {
        reason: String,
        /// The engines' log file.
        log: PathBuf,
    },
    /// An engine request failed during provisioning.
    #[error("{step}: {source}")]
    Engine {
        /// The step that failed, such as "logging in".
        step: &'static str,
        source: keycore_client::Error,
    },
    /// A key that was found by its label may exist outside the engines.
    #[error(
        "the key {0} was imported or is extractable, so it is not certified: choose another \
             --state-dir"
    )]
    ImportedOrExtractableKey(keycore_wire::KeyLabel),
    /// A certificate could not be issued.
    #[error("can't issue the certificate: {0}")]
    Certificate(#[from] hsm_certs::Error),
    /// The proxy itself could not start.
    #[error("{0}")]
    Proxy(Box<dyn std::error::Error + Send + Sync>),
}

impl DevError {
    pub(super) fn io(path: &Path, source: std::io::Error) -> Self {
        Self::Io { path: path.to_owned(), source }
    }

    pub(super) fn proxy(error: impl std::error::Error + Send + Sync + 'static) -> Self {
        Self::Proxy(Box::new(error))
    }

    /// Returns a `map_err` adapter for engine client errors.
    pub(super) fn engine(step: &'static str) -> impl FnOnce(keycore_client::Error) -> Self {
        move |source| Self::Engine { step, source }
    }
}
