//! Fatal errors and their exit statuses.

use std::io;

use crate::config::LoadError;
use crate::etcd::EtcdConfigError;
use crate::tls::TlsError;

/// `EX_USAGE` of sysexits.h: the command line or the configuration must be corrected.
const CONFIG: u8 = 64;

/// `EX_SOFTWARE` of sysexits.h: the configuration is valid, but something that it names can't be
/// used.
const SOFTWARE: u8 = 70;

/// The program can't start.
#[derive(Debug, thiserror::Error)]
pub(crate) enum StartError {
    #[error(transparent)]
    Config(#[from] LoadError),
    #[error("[etcd]: {0}")]
    Etcd(#[from] EtcdConfigError),
    #[error(transparent)]
    Tls(#[from] TlsError),
    #[error("{context}: {source}")]
    System { context: &'static str, source: io::Error },
    #[error("the engines would have no shared store: {}", .0.join("\n  and: "))]
    CheckFailed(Vec<String>),
    /// The `remove` command did not delete the cluster from the shared store.
    #[error("{0}")]
    RemoveFailed(String),
}

impl StartError {
    /// Returns the exit status, which distinguishes configuration errors from other failures.
    pub(crate) fn exit_code(&self) -> u8 {
        match self {
            Self::Config(_) | Self::Etcd(_) => CONFIG,
            _ => SOFTWARE,
        }
    }

    /// For `map_err` on a system call.
    pub(crate) fn system(context: &'static str) -> impl FnOnce(io::Error) -> Self {
        move |source| Self::System { context, source }
    }
}
