use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;

use crate::certs::chain::ChainError;
use crate::certs::choice::NeverChosen;
use crate::certs::client_auth::ClientAuthError;
use crate::http::policy::ErrorPageError;
use crate::observe::traces::TracesError;
use crate::outgoing::trust::TrustError;
use crate::signing::keys::KeyError;

/// Why a proxy can't start.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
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
    /// The settings for the certificates of a site's clients can't be used.
    #[error("site {site}: {source}")]
    ClientAuth {
        /// The site's first host.
        site: String,
        /// The cause.
        source: ClientAuthError,
    },
    /// A site has a certificate that no client would get.
    #[error("site {site}: {}: {source}", .path.display())]
    Certificates {
        /// The site's first host.
        site: String,
        /// The certificate that is of no use.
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
    /// The certificates of an upstream's servers can't be verified.
    #[error("upstream {upstream}: {source}")]
    Upstream {
        /// Its name, or its only server.
        upstream: String,
        /// The cause.
        source: TrustError,
    },
    /// An address can't be listened on.
    #[error("can't listen on {address}: {source}{}", way_to_listen(.source))]
    Listen {
        /// The address.
        address: SocketAddr,
        /// The cause.
        source: io::Error,
    },
    /// A site's certificates are in the cluster, and the keys are not.
    #[error("site {site}: cert = \"cluster\" needs keys that are in engines")]
    NoCluster {
        /// The site's name.
        site: String,
    },
    /// An address can't be listened on by UDP, for HTTP/3.
    #[error("proxy.http3: can't listen on {address} by UDP: {source}{}",
            way_to_listen(.source).replace("ss -ltnp", "ss -lunp"))]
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
    /// Nothing can be sent to the collector of traces.
    #[error("[traces] {0}")]
    Traces(#[from] TracesError),
    /// The process id can't be written.
    #[error("can't write {}: {source}", .path.display())]
    PidFile {
        /// The file.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// TLS can't be set up.
    #[error("TLS: {0}")]
    Tls(rustls::Error),
}

/// Returns what to do if an address can't be listened on.
fn way_to_listen(error: &io::Error) -> &'static str {
    match error.kind() {
        io::ErrorKind::AddrInUse => ": another program has the port, `ss -ltnp` shows which",
        io::ErrorKind::AddrNotAvailable => {
            ": this machine has no such address, `ip address` shows those that it has"
        }
        io::ErrorKind::PermissionDenied => {
            ": the service lacks permission (systemd: AmbientCapabilities=CAP_NET_BIND_SERVICE)"
        }
        _ => "",
    }
}

impl StartError {
    /// Whether the configuration, or a file that it names, has to change. Otherwise the state of
    /// the system is the cause.
    pub fn is_configuration(&self) -> bool {
        matches!(
            self,
            Self::ErrorPage { .. }
                | Self::Chain { .. }
                | Self::NoCluster { .. }
                | Self::ClientAuth { .. }
                | Self::Key { .. }
                | Self::Certificates { .. }
                | Self::Upstream { .. }
                | Self::Traces(_)
        )
    }
}
