//! Errors that close a connection, and their classification for callers.
//!
//! The released types `EngineFailure` and `EngineStatus` can't gain a field, so they carry an error
//! as text. Only this module reads that text.

use std::io::{self, ErrorKind};
use std::time::Duration;

use keycore_wire::{Refusal, RefusalCode};

use crate::identity::IdentityError;
use crate::session::ProtocolError;

const CONNECT: &str = "can't connect: ";
const BROKEN: &str = "the connection broke: ";
const CLOSED: &str = "the engine closed the connection";
const ACCESS_DENIED: &str = "access denied: ";
const LOGIN_REFUSED: &str = "login refused: ";

/// The reason why a connection was closed or could not be opened.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ConnectionError {
    #[error("{CONNECT}{0}")]
    Connect(io::Error),
    #[error("{BROKEN}{0}")]
    Io(io::Error),
    #[error("{CLOSED}")]
    Closed,
    #[error("{}", protocol_message(.0))]
    Protocol(#[from] ProtocolError),
    #[error("no answer to {waiting_for} within {} ms", .after.as_millis())]
    Timeout { waiting_for: &'static str, after: Duration },
    #[error("no reply, and the engine is not in contact with the shared store")]
    Stalled,
    #[error("{LOGIN_REFUSED}{0}")]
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

/// The kind of failure that keeps a client from using an engine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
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
    /// The engine sent a TLS alert, usually because it rejects the client certificate.
    TlsAlert,
    /// The engine refused the login.
    LoginRefused,
    /// Any other failure, such as a timeout.
    Other,
}

impl FailureKind {
    /// Classifies the message of a [`ConnectionError`].
    pub(crate) fn from_message(message: &str) -> Self {
        let connect_error = message.strip_prefix(CONNECT);
        let Some(error) = connect_error.or_else(|| message.strip_prefix(BROKEN)) else {
            return match message {
                CLOSED => Self::Closed,
                _ if message.starts_with(ACCESS_DENIED) => Self::UidNotAllowed,
                _ if message.starts_with(LOGIN_REFUSED) => Self::LoginRefused,
                _ => Self::Other,
            };
        };
        match split_os_error(error).map(|(_, kind)| kind) {
            Some(ErrorKind::ConnectionReset | ErrorKind::BrokenPipe) => Self::Closed,
            None if error.starts_with("invalid peer certificate") => Self::UntrustedCertificate,
            None if error.starts_with("received fatal alert") => Self::TlsAlert,
            _ if connect_error.is_none() => Self::Other,
            Some(ErrorKind::ConnectionRefused | ErrorKind::NotFound) => Self::NotListening,
            Some(ErrorKind::PermissionDenied) => Self::PermissionDenied,
            _ => Self::Unreachable,
        }
    }
}

/// Shortens the message of a [`ConnectionError`]: `can't connect: Connection refused (os error
/// 111)` becomes `connection refused`.
pub(crate) fn summary(message: &str) -> String {
    match split_os_error(message) {
        Some((error, _)) => error.strip_prefix(CONNECT).unwrap_or(error).to_lowercase(),
        None => message.to_owned(),
    }
}

/// Splits off the number that ends the message of an operating system error. The description before
/// it depends on the system and its locale.
fn split_os_error(message: &str) -> Option<(&str, ErrorKind)> {
    let (description, code) = message.strip_suffix(')')?.rsplit_once(" (os error ")?;
    Some((description, io::Error::from_raw_os_error(code.parse().ok()?).kind()))
}

/// Describes a protocol error. An engine that refuses the hello is not broken.
fn protocol_message(error: &ProtocolError) -> String {
    match error {
        ProtocolError::HelloRefused(refusal) if refusal.code == RefusalCode::PermissionDenied => {
            format!("{ACCESS_DENIED}{refusal}")
        }
        ProtocolError::HelloRefused(_) => error.to_string(),
        _ => format!("broken engine: {error}"),
    }
}

#[cfg(test)]
#[cfg(unix)]
mod tests {
    use rustix::io::Errno;
    use rustls::{AlertDescription, CertificateError};

    use super::ConnectionError::{Closed, Connect, Io, Login, Protocol, Timeout};
    use super::*;

    #[test]
    fn the_kind_of_each_error_is_recovered_from_its_message() {
        let tls = |error: rustls::Error| io::Error::new(ErrorKind::InvalidData, error);
        let alert = rustls::Error::AlertReceived(AlertDescription::UnknownCA);
        // The engine's text must not affect the kind.
        let refusal = |code| Refusal::new(code, Connect(Errno::CONNRESET.into()).to_string());
        let hello = |code| Protocol(ProtocolError::HelloRefused(refusal(code)));
        let localized = io::Error::other(format!(
            "127.0.0.1:1: Verbindungsaufbau abgelehnt (os error {})",
            Errno::CONNREFUSED.raw_os_error()
        ));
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
            (hello(RefusalCode::PermissionDenied), FailureKind::UidNotAllowed),
            (hello(RefusalCode::UnsupportedVersion), FailureKind::Other),
            (Login(refusal(RefusalCode::BadCredentials)), FailureKind::LoginRefused),
            (Io(Errno::CONNREFUSED.into()), FailureKind::Other),
            (Timeout { waiting_for: "a ping", after: Duration::ZERO }, FailureKind::Other),
        ] {
            assert_eq!(FailureKind::from_message(&error.to_string()), kind, "{error}");
        }
    }

    #[test]
    fn a_summary_omits_the_error_number() {
        for (error, expected) in [
            (Connect(Errno::CONNREFUSED.into()), "connection refused"),
            (Io(Errno::PIPE.into()), "the connection broke: broken pipe"),
            (Login(Refusal::new(RefusalCode::BadCredentials, "No")), "login refused: No"),
        ] {
            assert_eq!(summary(&error.to_string()), expected);
        }
    }
}
