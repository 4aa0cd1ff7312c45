//! Errors that prevent a configuration from being served.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;

use crate::certs::chain::ChainError;
use crate::certs::client_auth::ClientAuthError;
use crate::certs::selection::NeverChosen;
use crate::config::ConfigError;
use crate::http::policy::ErrorPageError;
use crate::observe::traces::TracesError;
use crate::outgoing::trust::TrustError;
use crate::signing::keys::KeyError;

/// An error that prevents a proxy from starting or reloading.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// A site's certificate can't be used.
    #[error("site {site}: {source}")]
    Chain {
        /// The site's first host.
        site: String,
        /// The cause.
        source: ChainError,
    },
    /// A site's key can't be used.
    #[error("site {site}: {source}")]
    Key {
        /// The site's first host.
        site: String,
        /// The cause.
        source: KeyError,
    },
    /// A setting of a site or of one of its routes can't be used.
    #[error("site {site}: {source}")]
    Site {
        /// The site's first host.
        site: String,
        /// The cause.
        source: Box<dyn std::error::Error + Send + Sync>,
    },
    /// A site's client authentication settings are invalid.
    #[error("site {site}: {source}")]
    ClientAuth {
        /// The site's first host.
        site: String,
        /// The cause.
        source: ClientAuthError,
    },
    /// A site has a certificate that would never be selected for any client.
    #[error("site {site}: {}: {source}", .path.display())]
    Certificates {
        /// The site's first host.
        site: String,
        /// The redundant certificate's file.
        path: PathBuf,
        /// The cause.
        source: NeverChosen,
    },
    /// A site's error pages can't be used.
    #[error("site {site}: error-pages: {source}")]
    ErrorPage {
        /// The site's first host.
        site: String,
        /// The cause.
        source: ErrorPageError,
    },
    /// An upstream's TLS settings can't be loaded.
    #[error("upstream {upstream}: {source}")]
    Upstream {
        /// The upstream's name, or the URL of its only server.
        upstream: String,
        /// The cause.
        source: TrustError,
    },
    /// A TCP address can't be bound.
    #[error("can't listen on {address}: {source}{}", listen_hint(.source, "-ltnp"))]
    Listen {
        /// The address.
        address: SocketAddr,
        /// The cause.
        source: io::Error,
    },
    /// A site has `cert = "cluster"`, but the key source has no engines.
    #[error("site {site}: cert = \"cluster\" needs keys that are in engines")]
    NoCluster {
        /// The site's name.
        site: String,
    },
    /// A UDP address for HTTP/3 can't be bound.
    #[error("proxy.http3: can't listen on {address} (UDP): {source}{}",
            listen_hint(.source, "-lunp"))]
    ListenUdp {
        /// The address.
        address: SocketAddr,
        /// The cause.
        source: io::Error,
    },
    /// The access log can't be opened.
    #[error("[log] access: can't open {}: {source}", .path.display())]
    AccessLog {
        /// The file.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// Trace export can't be set up.
    #[error("[traces] {0}")]
    Traces(#[from] TracesError),
    /// The PID file can't be written.
    #[error("can't write {}: {source}", .path.display())]
    PidFile {
        /// The file.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// The controller's configuration is invalid, or conflicts with the proxy's own file.
    #[error(transparent)]
    Document(ConfigError),
    /// The documents that the previous process has stored can't be read.
    #[error("control.state-dir: can't read {}: {source}", .path.display())]
    StoredDocuments {
        /// The file.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// A reload adds or removes `[control]`.
    #[error("adding or removing [control] requires a restart")]
    ControlChanged,
    /// A file that all sites share can't be used.
    #[error("{0}")]
    NewFile(String),
    /// An edit names files or directories that can't be used. Each text has a path and the cause.
    #[error("{}", first_few(.0))]
    Unusable(Vec<String>),
    /// A new entry of `include` loads nothing, and a file that was included no longer is.
    #[error(
        "include: \"{pattern}\" matches no file with content, so {} would be dropped, with its \
         sites, routes and their restrictions. A reload rejects that, but a restart would \
         drop it. Correct the pattern. Only if you want to drop all that, remove the old pattern \
         in an edit of its own",
        .dropped.display()
    )]
    EmptyInclude {
        /// The new entry.
        pattern: String,
        /// One of the files.
        dropped: PathBuf,
    },
    /// The new process of an upgrade can't use a file with which the running one serves.
    #[error("{0}; the running process still serves it, so repair this first")]
    Upgrade(String),
    /// TLS can't be set up.
    #[error("TLS: {0}")]
    Tls(rustls::Error),
}

/// Joins the first of `reasons`, so that thousands of them still give a readable message.
fn first_few(reasons: &[String]) -> String {
    const MAX_LISTED: usize = 3;
    let listed = reasons[..reasons.len().min(MAX_LISTED)].join("; ");
    match reasons.len().saturating_sub(MAX_LISTED) {
        0 => listed,
        more => format!("{listed}; `hsm-proxy check` lists {more} more"),
    }
}

/// Returns a hint to append to a bind error.
fn listen_hint(error: &io::Error, ss_options: &str) -> String {
    match error.kind() {
        io::ErrorKind::AddrInUse => {
            format!(
                ": another program is using the port; `ss {ss_options}` shows which. If it is this \
                 proxy, with another IP address, the change needs a restart"
            )
        }
        io::ErrorKind::AddrNotAvailable => {
            ": this machine has no such address; `ip address` lists its addresses".to_owned()
        }
        io::ErrorKind::PermissionDenied => {
            ": the service lacks permission (systemd: AmbientCapabilities=CAP_NET_BIND_SERVICE)"
                .to_owned()
        }
        _ => String::new(),
    }
}

impl StartError {
    /// Returns [`Self::Unusable`] if there are any `reasons`.
    pub(super) fn require_usable(reasons: Vec<String>) -> Result<(), Self> {
        if reasons.is_empty() { Ok(()) } else { Err(Self::Unusable(reasons)) }
    }

    /// Whether the cause is the configuration or a file that it refers to, rather than the state of
    /// the system. [`Self::Unusable`] can be either: a read may have timed out.
    pub fn is_configuration(&self) -> bool {
        matches!(
            self,
            Self::Site { .. }
                | Self::ErrorPage { .. }
                | Self::Chain { .. }
                | Self::NoCluster { .. }
                | Self::ClientAuth { .. }
                | Self::Key { .. }
                | Self::Certificates { .. }
                | Self::Upstream { .. }
                | Self::Traces(_)
                | Self::Document(_)
                | Self::ControlChanged
                | Self::EmptyInclude { .. }
                | Self::Upgrade(_)
        )
    }
}
