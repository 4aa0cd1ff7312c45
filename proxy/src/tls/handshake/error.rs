//! Handshake errors, and their categories in logs and metrics.

use std::io;

use rustls::{
    AlertDescription, CertificateError, InvalidMessage, NamedGroup, PeerIncompatible,
    PeerMisbehaved,
};

use crate::certs::client_auth::ListError;
use crate::certs::directory::LookupError;
use crate::labels::labels;
use crate::metrics::HandshakeResult;
use crate::peers::handshake_timer::Expired;
use crate::peers::postgres::PreambleError;
use crate::peers::proxy_protocol::HeaderError;

/// Why a handshake failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum HandshakeError {
    /// `timeouts.handshake` has passed.
    #[error("not finished within timeouts.handshake")]
    TimedOut,
    /// The client was slow while connections were scarce, or during a drain.
    #[error("not finished in time, while connections were scarce or the proxy was stopping")]
    Evicted,
    /// The client disconnected, or the network failed.
    #[error("the client disconnected: {0}")]
    Disconnected(io::Error),
    /// The connection closed before its first byte of TLS, as that of a health check does.
    #[error("the client disconnected without sending any TLS")]
    Empty,
    /// The PROXY protocol header is missing or invalid.
    #[error("{0}")]
    ProxyHeader(HeaderError),
    /// The client sent no SNI name.
    #[error("the client sent no server name (no SNI)")]
    NoName,
    /// The client asks for a name that no site has.
    #[error("there is no such site")]
    UnknownName,
    /// A stream's `allow` or `deny` refuses the client.
    #[error("the stream does not admit the client's address")]
    Denied,
    /// The client of a stream offers only HTTP.
    #[error("the client offers only HTTP (ALPN), and this is a stream")]
    HttpClient,
    /// The site's first certificate is still being ordered.
    #[error("the site has no certificate yet")]
    NoCertificate,
    /// The site's certificate was looked up and can't be served.
    #[error("no certificate: {0}")]
    Lookup(LookupError),
    /// The site has too many handshakes waiting for signatures.
    #[error(
        "too many of the site's handshakes wait for signatures: it is overloaded, or \
         limits.signature-queue is reached"
    )]
    SigningBudget,
    /// No engine signed.
    #[error("{}", signer_error(.0))]
    NoSignature(io::Error),
    /// Client and proxy have no version or cipher suite in common, or the client speaks no TLS.
    #[error("{}", tls_error(.0))]
    Tls(rustls::Error),
    /// A client of TLS 1.2 has refused a certificate whose curve it had not offered.
    #[error(
        "the client sent the alert {alert:?}, and has not offered {curve:?}, the curve of the \
         certificate: for such clients of TLS 1.2, the site needs a P-256 or RSA key"
    )]
    MissingCurve { curve: NamedGroup, alert: AlertDescription },
    /// The client violated the QUIC protocol.
    #[error("QUIC: {0}")]
    Quic(quinn_proto::TransportErrorCode),
    /// The client speaks HTTP without TLS.
    #[error("the client sent plain HTTP to a TLS port")]
    PlainHttp,
    /// A PostgreSQL client did not ask for TLS, or did so incorrectly.
    #[error("{0}")]
    Postgres(PreambleError),
    /// The client's TLS is too old.
    #[error("the client offers {0} at most, but the minimum is TLS 1.2")]
    OldVersion(&'static str),
    /// No memory for a stack.
    #[error("can't allocate a stack for the handshake: {0}")]
    NoStack(io::Error),
}

/// Returns rustls's message, or a clearer one.
fn tls_error(error: &rustls::Error) -> String {
    if is_invalid_sni(error) {
        return "invalid SNI: the client must send one host name, without a port (with hey, add \
                `-host NAME`)"
            .to_owned();
    }
    if let rustls::Error::InvalidCertificate(CertificateError::Other(other)) = error
        && let Some(webpki::Error::UnsupportedCertVersion) = other.0.downcast_ref()
    {
        return "the client's certificate is not of X.509 version 3: issue it again with an \
                extension, such as extendedKeyUsage=clientAuth"
            .to_owned();
    }
    if let rustls::Error::InvalidCertificate(CertificateError::Other(other)) = error
        && let Some(error) = other.0.downcast_ref::<ListError>()
    {
        return error.to_string();
    }
    error.to_string()
}

/// Whether rustls rejected the server name. It does so before a site can be selected.
fn is_invalid_sni(error: &rustls::Error) -> bool {
    matches!(
        error,
        rustls::Error::PeerMisbehaved(PeerMisbehaved::ServerNameMustContainOneHostName)
            | rustls::Error::InvalidMessage(InvalidMessage::InvalidServerName)
    )
}

/// Returns the signer's message without the text that rustls puts around it.
fn signer_error(error: &io::Error) -> String {
    match error.get_ref().and_then(|inner| inner.downcast_ref()) {
        Some(rustls::Error::General(message)) => message.clone(),
        _ => format!("no signature: {error}"),
    }
}

impl From<Expired> for HandshakeError {
    fn from(expired: Expired) -> Self {
        match expired {
            Expired::Timeout => Self::TimedOut,
            Expired::Evicted => Self::Evicted,
        }
    }
}

impl From<HeaderError> for HandshakeError {
    fn from(error: HeaderError) -> Self {
        match error {
            HeaderError::Disconnected(_) => Self::Empty,
            error => Self::ProxyHeader(error),
        }
    }
}

impl From<PreambleError> for HandshakeError {
    fn from(error: PreambleError) -> Self {
        match error {
            PreambleError::Disconnected(_) => Self::Empty,
            error => Self::Postgres(error),
        }
    }
}

impl HandshakeError {
    /// Converts an error from tokio-rustls, which is either a TLS error or an I/O error.
    pub(super) fn from_io(error: io::Error) -> Self {
        match error.downcast::<rustls::Error>() {
            Ok(tls) => Self::Tls(tls),
            Err(error) => Self::Disconnected(error),
        }
    }

    /// Returns the kind of the failure.
    pub(crate) fn category(&self) -> Category {
        match self {
            Self::TimedOut | Self::Evicted => Category::TimedOut,
            Self::Disconnected(_) | Self::Empty => Category::ClientGone,
            Self::ProxyHeader(_) => Category::ProxyHeader,
            Self::NoName => Category::NoSni,
            Self::UnknownName => Category::UnknownSite,
            Self::Denied => Category::Denied,
            Self::HttpClient => Category::Alpn,
            Self::NoCertificate | Self::Lookup(_) => Category::NoCertificate,
            Self::SigningBudget => Category::SigningBudget,
            Self::NoSignature(_) => Category::NoSignature,
            Self::NoStack(_) => Category::NoStack,
            Self::Tls(error) => Category::from_rustls(error),
            Self::MissingCurve { .. } => Category::NothingInCommon,
            Self::Quic(_) => Category::BrokenTls,
            Self::PlainHttp | Self::Postgres(_) => Category::NotTls,
            Self::OldVersion(_) => Category::Version,
        }
    }
}

/// A failed handshake, as the metrics count it.
impl From<&HandshakeError> for HandshakeResult {
    fn from(error: &HandshakeError) -> Self {
        match error {
            HandshakeError::TimedOut | HandshakeError::Evicted => Self::TimedOut,
            HandshakeError::Disconnected(_) => Self::ClientGone,
            HandshakeError::Empty => Self::Empty,
            HandshakeError::ProxyHeader(_) => Self::ProxyHeader,
            HandshakeError::NoName | HandshakeError::UnknownName => Self::UnknownSite,
            HandshakeError::NoCertificate | HandshakeError::Lookup(_) => Self::NoCertificate,
            HandshakeError::Denied => Self::Denied,
            HandshakeError::SigningBudget => Self::SigningBudget,
            HandshakeError::NoSignature(_) => Self::NoSignature,
            HandshakeError::Tls(error) if is_invalid_sni(error) => Self::UnknownSite,
            HandshakeError::Tls(_)
            | HandshakeError::MissingCurve { .. }
            | HandshakeError::Quic(_)
            | HandshakeError::HttpClient
            | HandshakeError::PlainHttp
            | HandshakeError::Postgres(_)
            | HandshakeError::OldVersion(_) => Self::NotTls,
            HandshakeError::NoStack(_) => Self::NoStack,
        }
    }
}

labels! {
    /// Kinds of failed handshakes, as the log names them. `docs/tls.md` lists them.
    pub(crate) enum Category {
        TimedOut = "timed-out",
        ClientGone = "client-gone",
        ProxyHeader = "proxy-header",
        NoSni = "no-sni",
        InvalidSni = "invalid-sni",
        UnknownSite = "unknown-site",
        Denied = "denied",
        NotTls = "not-tls",
        Version = "version",
        NothingInCommon = "nothing-in-common",
        Alpn = "alpn",
        ClientRefused = "client-refused",
        ClientCertificate = "client-certificate",
        BrokenTls = "broken-tls",
        NoCertificate = "no-certificate",
        SigningBudget = "signing-budget",
        NoSignature = "no-signature",
        NoStack = "no-stack",
        Internal = "internal",
    }
}

impl Category {
    /// Whether the fault lies with the proxy or the engines, and not with the client or the
    /// network.
    pub(super) fn is_server_fault(self) -> bool {
        matches!(
            self,
            Self::NoCertificate
                | Self::SigningBudget
                | Self::NoSignature
                | Self::NoStack
                | Self::Internal
        )
    }

    fn from_rustls(error: &rustls::Error) -> Self {
        use rustls::Error;
        match error {
            error if is_invalid_sni(error) => Self::InvalidSni,
            // Not a TLS record: HTTP sent to the wrong port, or a port scanner.
            Error::InvalidMessage(
                InvalidMessage::InvalidContentType | InvalidMessage::UnknownProtocolVersion,
            ) => Self::NotTls,
            Error::InappropriateMessage { .. } | Error::InappropriateHandshakeMessage { .. } => {
                Self::BrokenTls
            }
            Error::AlertReceived(
                AlertDescription::CloseNotify | AlertDescription::UserCanceled,
            ) => Self::ClientGone,
            Error::AlertReceived(_) => Self::ClientRefused,
            Error::PeerIncompatible(reason) => match reason {
                PeerIncompatible::SupportedVersionsExtensionRequired
                | PeerIncompatible::ServerDoesNotSupportTls12Or13
                | PeerIncompatible::ServerTlsVersionIsDisabledByOurConfig
                | PeerIncompatible::Tls12NotOffered
                | PeerIncompatible::Tls12NotOfferedOrEnabled
                | PeerIncompatible::Tls13RequiredForQuic => Self::Version,
                _ => Self::NothingInCommon,
            },
            Error::NoApplicationProtocol => Self::Alpn,
            Error::NoCertificatesPresented
            | Error::UnsupportedNameType
            | Error::InvalidCertificate(_)
            | Error::InvalidCertRevocationList(_) => Self::ClientCertificate,
            Error::InvalidMessage(_)
            | Error::PeerMisbehaved(_)
            | Error::DecryptError
            | Error::PeerSentOversizedRecord
            | Error::InvalidEncryptedClientHello(_)
            | Error::HandshakeNotComplete => Self::BrokenTls,
            _ => Self::Internal,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn signer_message_is_not_wrapped_twice() {
        let message = "no signature: the engine refused: no such key";
        let error =
            io::Error::new(io::ErrorKind::InvalidData, rustls::Error::General(message.to_owned()));
        assert_eq!(HandshakeError::NoSignature(error).to_string(), message);
        let error = HandshakeError::NoSignature(io::ErrorKind::TimedOut.into());
        assert_eq!(error.to_string(), "no signature: timed out");
    }

    #[test]
    fn the_manual_lists_exactly_the_categories_that_exist() {
        let manual = include_str!("../../../../docs/tls.md");
        let (_, section) = manual.split_once("## Failed handshakes\n").unwrap();
        let section = section.split("\n#").next().unwrap();
        let listed: Vec<_> = section
            .lines()
            .filter_map(|line| line.strip_prefix("| `")?.split('`').next())
            .collect();
        assert_eq!(listed, Category::ALL.map(Category::label));
    }
}
