//! The messages between the parent and its child. Both run the same executable, so there are no
//! versions.
//!
//! The parent sends [`Settings`], and then pairs of an id and a [`Call`]. It closes its half of the
//! connection to stop the child.

use std::path::PathBuf;
use std::time::Duration;

use keycore_link::device::KeyReference;
use keycore_wire::{KeyAlgorithm, SignMechanism};
use serde::{Deserialize, Serialize};

use crate::failure::Fault;
use crate::pin::PinRecords;

/// The label of the key that the link creates for unsealing if the operator names none.
pub(crate) const UNSEAL_KEY_LABEL: &str = "hsm-unseal";

/// The child's part of the configuration, apart from its environment.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Settings {
    pub(crate) uri: String,
    pub(crate) pin_file: Option<PathBuf>,
    /// The PIN or the AWS credentials file to use if the file can't be read.
    pub(crate) last_good_login: Option<Vec<u8>>,
    pub(crate) pin_records: PinRecords,
    pub(crate) sessions: u16,
    /// How often to try again to open the sessions that the device refused.
    pub(crate) session_retry_interval: Duration,
    /// How long the child may take to finish its calls and finalize the library.
    pub(crate) exit_timeout: Duration,
    /// How long the parent waits for a new key.
    pub(crate) generate_timeout: Duration,
    /// How long the parent waits for calls that neither sign nor generate.
    pub(crate) search_timeout: Duration,
    /// Whether to create the token if it does not exist.
    pub(crate) creates_token: bool,
}

/// An operation of the device. Each can be repeated safely.
#[derive(Serialize, Deserialize)]
pub(crate) enum Call {
    Sign(SignRequest),
    Generate {
        key: KeyReference,
        algorithm: KeyAlgorithm,
    },
    Describe {
        key: String,
    },
    Destroy {
        key: KeyReference,
    },
    Identify,
    ListTemporaryKeys,
    CreateWrappingKey {
        label: String,
    },
    Wrap {
        key: String,
        context: String,
        secret: Vec<u8>,
    },
    Unwrap {
        key: String,
        context: String,
        wrapped: Wrapped,
    },
    /// Keeps an idle login alive, and detects one that has expired.
    Probe,
    /// Closes one session, so that another child can open it. The child opens none for `pause`.
    ReleaseSession {
        pause: Duration,
    },
}

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct SignRequest {
    pub(crate) key: KeyReference,
    pub(crate) algorithm: KeyAlgorithm,
    pub(crate) mechanism: SignMechanism,
    /// Whether `data` is the digest instead of the message.
    pub(crate) prehashed: bool,
    #[serde(with = "serde_bytes")]
    pub(crate) data: Vec<u8>,
}

/// The result of a [`Call`].
#[derive(Clone, Serialize, Deserialize)]
pub(crate) enum Reply {
    Signature(#[serde(with = "serde_bytes")] Vec<u8>),
    Key(KeyDescription),
    Identity(Option<String>),
    Labels(Vec<String>),
    WrappingKey(String),
    Wrapped(Wrapped),
    Secret(Vec<u8>),
    Done,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct KeyDescription {
    pub(crate) key: KeyReference,
    /// The SubjectPublicKeyInfo, if the device reveals it.
    pub(crate) spki: Option<Vec<u8>>,
    pub(crate) extractable: Option<bool>,
}

/// A secret that only the device can decrypt.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Wrapped {
    pub(crate) method: WrapMethod,
    pub(crate) ciphertext: Vec<u8>,
    /// The permanent name of the key that has just wrapped it, if that may differ from the user's.
    pub(crate) key: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum WrapMethod {
    AesCbc,
    RsaOaepSha256,
    RsaOaepSha1,
    AwsKms,
}

#[derive(Serialize, Deserialize)]
pub(crate) enum FromChild {
    /// The first message. After an error, the child exits.
    Started(Result<DeviceInfo, Fault>),
    /// The new number of sessions, after the child has opened or released some.
    Sessions(u16),
    Finished(u64, Result<Reply, Fault>),
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct DeviceInfo {
    pub(crate) description: String,
    /// The mechanisms that the device lists. They are only displayed, since lists are often wrong.
    pub(crate) mechanisms: Vec<String>,
    /// The number of open sessions.
    pub(crate) sessions: u16,
}
