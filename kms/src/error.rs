//! Why a request fails. Each API has its own names and statuses for the kinds.

use keycore_client::Error as ClientError;
use keycore_wire::{Blame, RefusalCode};

pub(crate) type Result<T> = core::result::Result<T, Error>;

#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub(crate) struct Error {
    pub(crate) kind: Kind,
    /// For the client. It never quotes plaintext.
    pub(crate) message: String,
    /// What the engines said. It may name their sockets, so it is for the log only.
    cause: Option<Box<ClientError>>,
}

impl Error {
    pub(crate) fn refusal(&self) -> Option<RefusalCode> {
        match self.cause.as_deref() {
            Some(ClientError::Refused(refusal)) => Some(refusal.code),
            _ => None,
        }
    }

    /// The same error with other words for the client.
    pub(crate) fn saying(self, message: &str) -> Self {
        Self { message: message.to_owned(), ..self }
    }

    /// Whether an engine's view of a key differs from the gateway's.
    pub(crate) fn is_disagreement(&self) -> bool {
        use RefusalCode::{KeyDisabled, KeyNotSuitable, KeyPendingDeletion, NotFound};
        matches!(self.refusal(), Some(KeyDisabled | KeyPendingDeletion | KeyNotSuitable | NotFound))
    }

    /// Whether the engines could not serve the request.
    pub(crate) fn is_outage(&self) -> bool {
        self.kind.is_of_cluster() && self.cause.is_some()
    }

    /// For a usage that no rotation takes away: if a version lacks it, no further attempt helps.
    pub(crate) fn final_if_unsuitable(self) -> Self {
        match self.refusal() {
            Some(RefusalCode::KeyNotSuitable) => Self { cause: None, ..self },
            _ => self,
        }
    }

    /// Whether a change met another one or lost its engine, and may be made anew.
    pub(crate) fn is_interrupted_change(&self) -> bool {
        self.refusal() == Some(RefusalCode::ChangedMeanwhile)
            || matches!(self.cause.as_deref(), Some(ClientError::OutcomeUnknown { .. }))
    }

    pub(crate) fn for_operators(&self) -> String {
        self.cause.as_ref().map_or_else(|| self.message.clone(), ToString::to_string)
    }
}

impl From<ClientError> for Error {
    fn from(cause: ClientError) -> Self {
        let kind = match &cause {
            ClientError::Refused(refusal) => Kind::of(refusal.code),
            ClientError::DeadlineExceeded => Kind::Timeout,
            ClientError::TooManyWaiting => Kind::Throttled,
            ClientError::TooLarge { .. } => Kind::TooLarge,
            _ => Kind::Internal,
        };
        let message = match (&cause, kind) {
            (_, Kind::Internal) => {
                "The HSM is not available; see the gateway's log for the cause.".into()
            }
            (ClientError::Refused(refusal), _) => refusal.to_string(),
            _ => cause.to_string(),
        };
        Self { kind, message, cause: Some(Box::new(cause)) }
    }
}

impl From<hsm_kms_records::UnreadableRecord> for Error {
    fn from(error: hsm_kms_records::UnreadableRecord) -> Self {
        Kind::Internal.because(error.to_string())
    }
}

impl From<aws_lc_rs::error::Unspecified> for Error {
    fn from(_: aws_lc_rs::error::Unspecified) -> Self {
        Kind::Internal.because("The cryptographic library has failed.")
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Kind {
    // Who asks.
    NoCredentials,
    IncompleteSignature,
    UnknownClient,
    WrongRequestSignature,
    AccessDenied,
    // The form of the request.
    UnknownOperation,
    WrongMethod,
    NotJson,
    Invalid,
    TooLarge,
    NotOffered,
    InvalidAlias,
    InvalidGrantToken,
    InvalidMarker,
    InvalidTag,
    MalformedPolicy,
    // What it asks for.
    NotFound,
    AlreadyExists,
    Disabled,
    WrongState,
    WrongUsage,
    WrongKey,
    WrongCiphertext,
    WrongSignature,
    WrongMac,
    LimitReached,
    DryRun,
    // The cluster.
    Throttled,
    Timeout,
    Internal,
}

impl Kind {
    /// Messages quote names from the request, which can have any length.
    pub(crate) fn because(self, message: impl Into<String>) -> Error {
        let mut message = message.into();
        message.truncate(message.floor_char_boundary(1024));
        Error { kind: self, message, cause: None }
    }

    pub(crate) fn is_of_authentication(self) -> bool {
        self < Self::AccessDenied
    }

    pub(crate) fn is_of_cluster(self) -> bool {
        self >= Self::Throttled
    }

    fn of(code: RefusalCode) -> Self {
        use RefusalCode as Code;
        match code {
            Code::NotFound => Self::NotFound,
            Code::AlreadyExists => Self::AlreadyExists,
            Code::KeyDisabled => Self::Disabled,
            Code::KeyNotSuitable | Code::MechanismNotOffered => Self::WrongUsage,
            Code::DecryptionFailed => Self::WrongCiphertext,
            Code::WrongSignature => Self::WrongSignature,
            Code::WrongInput | Code::Malformed => Self::Invalid,
            Code::LimitReached => Self::LimitReached,
            Code::Overloaded | Code::TooManyInFlight | Code::ChangedMeanwhile => Self::Throttled,
            Code::QuorumRequired => Self::WrongState,
            other if other.blame() == Blame::Content => Self::WrongState,
            _ => Self::Internal,
        }
    }
}

/// Turns one expected kind of error into `None`.
pub(crate) trait Except<T> {
    fn except(self, kind: Kind) -> Result<Option<T>>;
}

impl<T> Except<T> for Result<T> {
    fn except(self, kind: Kind) -> Result<Option<T>> {
        match self {
            Err(error) if error.kind == kind => Ok(None),
            other => other.map(Some),
        }
    }
}
