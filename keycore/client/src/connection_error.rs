//! Errors that close a connection, and their classification for callers.

use core::fmt;
use std::io::{self, ErrorKind};
use std::time::Duration;

use keycore_wire::{Refusal, RefusalCode};
use rustls::AlertDescription;

use crate::endpoint::Endpoint;
use crate::identity::IdentityError;
use crate::session::ProtocolError;

/// The reason why a connection was closed or could not be opened.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ConnectionError {
    #[error("can't connect: {0}")]
    Connect(io::Error),
    #[error("the connection broke: {0}")]
    Io(io::Error),
    #[error("the engine closed the connection")]
    Closed,
    #[error("{}", protocol_message(.0))]
    Protocol(#[from] ProtocolError),
    #[error("no answer to {waiting_for} within {} ms", .after.as_millis())]
    Timeout { waiting_for: &'static str, after: Duration },
    #[error("no reply, and the engine is not in contact with the shared store")]
    Stalled,
    #[error("login refused: {0}")]
    Login(Refusal),
    #[error("{0}")]
    Identity(IdentityError),
    #[error(
        "a remote engine can't see the uid, so it needs a password or a session from a local engine"
    )]
    NoLocalSession,
    #[error("the engine's request limits don't allow a login")]
    NoCapacity,
    #[error("the engine was removed from the pool")]
    Removed,
}

impl ConnectionError {
    /// Describes this error for the callers of a client.
    pub(crate) fn to_failure(&self, endpoint: &Endpoint) -> EngineFailure {
        let kind = self.kind();
        let endpoint = endpoint.clone();
        if kind == FailureKind::NotAdmitted {
            let summary = "this machine was removed, or is not admitted".to_owned();
            return EngineFailure { endpoint, kind, reason: format!("{summary}: {self}"), summary };
        }
        EngineFailure { endpoint, kind, reason: self.to_string(), summary: self.summary() }
    }

    fn kind(&self) -> FailureKind {
        let error = match self {
            Self::Connect(error) | Self::Io(error) => error,
            Self::Closed => return FailureKind::Closed,
            Self::Login(_) => return FailureKind::LoginRefused,
            Self::Protocol(ProtocolError::HelloRefused(refusal))
                if refusal.code == RefusalCode::PermissionDenied =>
            {
                return FailureKind::UidNotAllowed;
            }
            _ => return FailureKind::Other,
        };
        let tls_error = error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>());
        match (error.kind(), tls_error) {
            (_, Some(rustls::Error::InvalidCertificate(_))) => FailureKind::UntrustedCertificate,
            (_, Some(rustls::Error::AlertReceived(AlertDescription::CertificateRevoked))) => {
                FailureKind::NotAdmitted
            }
            (_, Some(rustls::Error::AlertReceived(_))) => FailureKind::TlsAlert,
            (ErrorKind::ConnectionReset | ErrorKind::BrokenPipe, _) => FailureKind::Closed,
            _ if matches!(self, Self::Io(_)) => FailureKind::Other,
            (ErrorKind::ConnectionRefused | ErrorKind::NotFound, _) => FailureKind::NotListening,
            (ErrorKind::PermissionDenied, _) => FailureKind::PermissionDenied,
            _ => FailureKind::Unreachable,
        }
    }

    /// Returns a short message: `can't connect: Connection refused (os error 111)` becomes
    /// `connection refused`.
    fn summary(&self) -> String {
        let (text, code) = match self {
            Self::Connect(error) if let Some(code) = error.raw_os_error() => {
                (error.to_string(), code)
            }
            Self::Io(error) if let Some(code) = error.raw_os_error() => (self.to_string(), code),
            _ => return self.to_string(),
        };
        text.trim_end_matches(&format!(" (os error {code})")).to_lowercase()
    }
}

/// The reason why an engine could not be used.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EngineFailure {
    /// The engine's address.
    pub endpoint: Endpoint,
    /// The kind of the failure. Match on this, because the wording of `reason` may change.
    pub kind: FailureKind,
    /// The reason, on one line.
    pub reason: String,
    /// A short form of the reason, such as `connection refused`.
    pub summary: String,
}

impl EngineFailure {
    /// Creates a failure whose reason is also its summary.
    pub fn new(endpoint: Endpoint, kind: FailureKind, reason: impl Into<String>) -> Self {
        let reason = reason.into();
        Self { endpoint, kind, summary: reason.clone(), reason }
    }
}

impl fmt::Display for EngineFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.endpoint, self.reason)
    }
}

/// The kind of failure that keeps a client from using an engine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FailureKind {
    /// The socket does not exist, or the connection was refused.
    NotListening,
    /// The operating system does not let this process connect.
    PermissionDenied,
    /// Connecting failed for another reason, such as an unknown host name.
    Unreachable,
    /// The engine accepted the connection, and closed it.
    Closed,
    /// The engine does not allow the uid of this process.
    UidNotAllowed,
    /// The engine's certificate failed verification.
    UntrustedCertificate,
    /// The client's certificate is valid, but its machine was removed or is not admitted.
    NotAdmitted,
    /// The engine sent another TLS alert, usually because it rejects the client certificate.
    TlsAlert,
    /// The engine refused the login.
    LoginRefused,
    /// Any other failure, such as a timeout.
    Other,
}

/// Describes a protocol error. An engine that refuses the hello is not broken.
fn protocol_message(error: &ProtocolError) -> String {
    match error {
        ProtocolError::HelloRefused(refusal) if refusal.code == RefusalCode::PermissionDenied => {
            format!("access denied: {refusal}")
        }
        ProtocolError::HelloRefused(_) | ProtocolError::IncompatibleRelease(_) => error.to_string(),
        _ => format!("broken engine: {error}"),
    }
}

#[cfg(test)]
#[cfg(unix)]
mod tests {
    use rustix::io::Errno;
    use rustls::CertificateError;

    use super::ConnectionError::{Closed, Connect, Io, Login, Protocol, Timeout};
    use super::*;

    #[test]
    fn each_error_has_its_kind() {
        let tls = |error: rustls::Error| io::Error::new(ErrorKind::InvalidData, error);
        let alert = rustls::Error::AlertReceived(AlertDescription::UnknownCA);
        let revoked = rustls::Error::AlertReceived(AlertDescription::CertificateRevoked);
        // The engine's text must not affect the kind.
        let refusal = |code| Refusal::new(code, Connect(Errno::CONNRESET.into()).to_string());
        let hello = |code| Protocol(ProtocolError::HelloRefused(refusal(code)));
        let localized = io::Error::new(
            ErrorKind::ConnectionRefused,
            "127.0.0.1:1: Verbindungsaufbau abgelehnt",
        );
        for (error, kind) in [
            (Connect(Errno::NOENT.into()), FailureKind::NotListening),
            (Connect(Errno::CONNREFUSED.into()), FailureKind::NotListening),
            (Connect(localized), FailureKind::NotListening),
            (Connect(Errno::ACCESS.into()), FailureKind::PermissionDenied),
            (Connect(Errno::HOSTUNREACH.into()), FailureKind::Unreachable),
            (Connect(ErrorKind::TimedOut.into()), FailureKind::Unreachable),
            (Connect(Errno::CONNRESET.into()), FailureKind::Closed),
            (Io(Errno::CONNRESET.into()), FailureKind::Closed),
            (Io(Errno::PIPE.into()), FailureKind::Closed),
            (Closed, FailureKind::Closed),
            (Connect(tls(CertificateError::Expired.into())), FailureKind::UntrustedCertificate),
            (Io(tls(alert)), FailureKind::TlsAlert),
            (Io(tls(revoked)), FailureKind::NotAdmitted),
            (hello(RefusalCode::PermissionDenied), FailureKind::UidNotAllowed),
            (hello(RefusalCode::UnsupportedVersion), FailureKind::Other),
            (Login(refusal(RefusalCode::BadCredentials)), FailureKind::LoginRefused),
            (Io(Errno::CONNREFUSED.into()), FailureKind::Other),
            (Timeout { waiting_for: "a ping", after: Duration::ZERO }, FailureKind::Other),
        ] {
            assert_eq!(error.kind(), kind, "{error}");
        }
    }

    #[test]
    fn a_summary_omits_the_error_number() {
        for (error, expected) in [
            (Connect(Errno::CONNREFUSED.into()), "connection refused"),
            (Io(Errno::PIPE.into()), "the connection broke: broken pipe"),
            (Login(Refusal::new(RefusalCode::BadCredentials, "No")), "login refused: No"),
        ] {
            assert_eq!(error.summary(), expected);
        }
    }
}
