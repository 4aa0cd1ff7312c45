//! Request errors. Each API maps their kinds to its own error names and status codes.

use keycore_client::Error as ClientError;
use keycore_wire::{Blame, RefusalCode};

pub(crate) type Result<T> = core::result::Result<T, Error>;

#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub(crate) struct Error {
    pub(crate) kind: Kind,
    /// The message for the client. It never contains plaintext.
    pub(crate) message: String,
    /// The error from the engines. It may contain socket paths, so it is only logged.
    cause: Option<Box<ClientError>>,
}

impl Error {
    pub(crate) fn refusal(&self) -> Option<RefusalCode> {
        match self.cause.as_deref() {
            Some(ClientError::Refused(refusal)) => Some(refusal.code),
            _ => None,
        }
    }

    /// Replaces the message for the client.
    pub(crate) fn with_message(self, message: &str) -> Self {
        Self { message: message.to_owned(), ..self }
    }

    /// Returns whether an engine refused because a key is not in the state that the gateway
    /// assumed.
    pub(crate) fn is_key_state_mismatch(&self) -> bool {
        use RefusalCode::{KeyDisabled, KeyNotSuitable, KeyPendingDeletion, NotFound};
        matches!(self.refusal(), Some(KeyDisabled | KeyPendingDeletion | KeyNotSuitable | NotFound))
    }

    /// Returns whether the engines were unable to serve the request.
    pub(crate) fn is_outage(&self) -> bool {
        self.kind.is_cluster_error() && self.cause.is_some()
    }

    /// Makes `KeyNotSuitable` non-retryable. Use it for decryption and verification: rotation never
    /// removes those usages, so stale metadata can't be the cause.
    pub(crate) fn no_retry_if_key_lacks_usage(self) -> Self {
        match self.refusal() {
            Some(RefusalCode::KeyNotSuitable) => Self { cause: None, ..self },
            _ => self,
        }
    }

    /// Returns whether an update hit a conflict or lost its engine, and can be retried.
    pub(crate) fn is_interrupted_change(&self) -> bool {
        self.refusal() == Some(RefusalCode::ChangedMeanwhile)
            || matches!(self.cause.as_deref(), Some(ClientError::OutcomeUnknown { .. }))
    }

    pub(crate) fn log_message(&self) -> String {
        self.cause.as_ref().map_or_else(|| self.message.clone(), ToString::to_string)
    }
}

impl From<ClientError> for Error {
    fn from(cause: ClientError) -> Self {
        let kind = match &cause {
            ClientError::Refused(refusal) => Kind::from_refusal(refusal.code),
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
        Kind::Internal.error(error.to_string())
    }
}

impl From<aws_lc_rs::error::Unspecified> for Error {
    fn from(_: aws_lc_rs::error::Unspecified) -> Self {
        Kind::Internal.error("The cryptographic library has failed.")
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Kind {
    // Authentication and authorization. The order matters: see `is_authentication_error`.
    NoCredentials,
    IncompleteSignature,
    UnknownClient,
    WrongRequestSignature,
    AccessDenied,
    // Malformed requests.
    UnknownOperation,
    WrongMethod,
    InvalidJson,
    Invalid,
    TooLarge,
    Unsupported,
    InvalidAlias,
    InvalidArn,
    InvalidGrantToken,
    InvalidImportToken,
    ExpiredImportToken,
    InvalidMarker,
    InvalidTag,
    MalformedPolicy,
    // Errors about the requested resource.
    NotFound,
    UnknownKeyStore,
    AlreadyExists,
    Disabled,
    WrongState,
    WrongUsage,
    WrongKey,
    WrongKeyMaterial,
    WrongCiphertext,
    WrongSignature,
    WrongMac,
    LimitReached,
    DryRun,
    // Cluster errors. These must come last: see `is_cluster_error`.
    Throttled,
    Timeout,
    Internal,
}

impl Kind {
    /// Creates an error of this kind. The message is truncated, because it may quote the request.
    pub(crate) fn error(self, message: impl Into<String>) -> Error {
        let mut message = message.into();
        message.truncate(message.floor_char_boundary(1024));
        Error { kind: self, message, cause: None }
    }

    pub(crate) fn is_authentication_error(self) -> bool {
        self < Self::AccessDenied
    }

    pub(crate) fn is_cluster_error(self) -> bool {
        self >= Self::Throttled
    }

    fn from_refusal(code: RefusalCode) -> Self {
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

/// Extends [`Result`] with a conversion of one expected error kind to `None`.
pub(crate) trait ResultExt<T> {
    fn none_if(self, kind: Kind) -> Result<Option<T>>;
}

impl<T> ResultExt<T> for Result<T> {
    fn none_if(self, kind: Kind) -> Result<Option<T>> {
        match self {
            Err(error) if error.kind == kind => Ok(None),
            other => other.map(Some),
        }
    }
}
