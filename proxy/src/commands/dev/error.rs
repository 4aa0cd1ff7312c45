use std::net::SocketAddr;
use std::path::{Path, PathBuf};

/// Why `hsm-proxy dev` could not start.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DevError {
    /// The state directory can't be made or entered.
    #[error("can't store state in {}: {source}; choose another --state-dir", .path.display())]
    StateDir {
        /// Which directory.
        path: PathBuf,
        /// The cause.
        source: std::io::Error,
    },
    /// A file of the state directory can't be used.
    #[error("can't use {}: {source}", .path.display())]
    Io {
        /// The file.
        path: PathBuf,
        /// The cause.
        source: std::io::Error,
    },
    /// The path is too long for a Unix socket.
    #[error("{} is too long for a Unix socket (at most {limit} bytes): choose a shorter \
             --state-dir", .path.display())]
    PathTooLong {
        /// The socket's path.
        path: PathBuf,
        /// The length of the longest path, in bytes.
        limit: usize,
    },
    /// Another `hsm-proxy dev` runs in this directory.
    #[error("process {pid} already runs here ({} is locked): stop it, or choose another \
             --state-dir", .lock.display())]
    InUse {
        /// The lock file.
        lock: PathBuf,
        /// The id of the process that has the lock.
        pid: String,
    },
    /// The address is taken, or not this machine's.
    #[error(
        "can't listen on {address}: {source}; choose another --listen, port 0 selects a free one"
    )]
    Listen {
        /// The address.
        address: SocketAddr,
        /// The cause.
        source: std::io::Error,
    },
    /// The system's random generator failed.
    #[error("the system random number generator failed")]
    NoRandomness,
    /// There is no engine program.
    #[error("hsm-engine is neither beside {} nor on PATH: put it there; in a clone of the source \
             code `cargo xtask dev` builds everything", .beside.display())]
    NoEngineProgram {
        /// This program's directory.
        beside: PathBuf,
    },
    /// The engines did not come up.
    #[error("the engines are not up: {reason}; their log is {}", .log.display())]
    EnginesNotUp {
        /// What happened instead.
        reason: String,
        /// The engines' log file.
        log: PathBuf,
    },
    /// The engines refused something while the cluster was being set up.
    #[error("{doing}: {source}")]
    Engine {
        /// What was being done.
        doing: &'static str,
        /// The client's error.
        source: keycore_client::Error,
    },
    /// A key that was found by its label may exist outside the engines.
    #[error(
        "the key {0} was imported or is extractable, so it is not certified: choose another \
             --state-dir"
    )]
    UnconfinedKey(keycore_wire::KeyLabel),
    /// A certificate could not be made.
    #[error("making the certificate: {0}")]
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

    /// For `map_err` on the engine client's calls.
    pub(super) fn engine(doing: &'static str) -> impl FnOnce(keycore_client::Error) -> Self {
        move |source| Self::Engine { doing, source }
    }
}
