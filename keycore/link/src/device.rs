//! The messages between an engine and `hsm-device-link`, on a Unix socket at which the engine
//! listens.
//!
//! Messages are framed like those of the store's link ([`frame`](crate::frame)). The link connects,
//! and both sides send `Hello`. The link then sends its [`Status`], again after every change and at
//! least every [`STATUS_INTERVAL`]. It answers each request once, in any order. No message contains
//! a secret.

use core::time::Duration;
use std::path::{Path, PathBuf};

use keycore_wire::{DeviceName, KeyAlgorithm, SignMechanism};
use serde::{Deserialize, Serialize};

/// The protocol version, which must be the same on both sides.
pub const VERSION: u16 = 1;

/// The id of an [`Answer::Done`] that a link of 0.8.0 sends before its first status. Engines ignore
/// it.
pub const EXTENSIONS_ID: u64 = u64::MAX;

/// The start of an id that holds a public key.
const PUBLIC_KEY_PREFIX: &[u8] = b"\0public key\0";

/// The maximum message length in bytes. The longest message to sign fits.
pub const MAX_MESSAGE: usize = 256 << 10;

/// The maximum number of requests that a device works on at once.
pub const MAX_SESSIONS: u16 = 256;

/// The maximum length in bytes of a [`KeyReference`]'s id, and of its label.
pub const MAX_REFERENCE: usize = 256;

/// The longest time between two [`Status`] messages.
pub const STATUS_INTERVAL: Duration = Duration::from_secs(1);

/// The time within which the link answers a request other than [`Request::Sign`]. A small device
/// needs minutes to generate an RSA key.
pub const MANAGEMENT_TIMEOUT: Duration = Duration::from_secs(300);

/// Returns the socket at which a replica accepts the links of all its devices. `directory` is the
/// one with the clients' sockets.
pub fn socket_path(directory: &Path, replica: u16) -> PathBuf {
    directory.join(format!("device-{replica}.sock"))
}

/// Whether this is the label of a key that `hsm-device-link check` generates.
pub fn is_temporary_label(label: &str) -> bool {
    label.strip_prefix("hsm-check-").is_some_and(|random| {
        random.len() == 12 && random.bytes().all(|digit| digit.is_ascii_hexdigit())
    })
}

/// A message from an engine to the link.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum FromEngine {
    /// The answer to the link's `Hello`.
    Hello {
        /// [`VERSION`].
        version: u16,
        /// The replica's index on its machine.
        replica: u16,
    },
    /// Sent instead of `Hello`, with the reason. The engine then closes the connection.
    Rejected(String),
    /// A request for the device.
    Request {
        /// The request id, which the answer repeats.
        id: u64,
        /// The request.
        request: Request,
    },
    /// A signature by this key did not verify. The link discards its cached answers, and restarts
    /// the device's library before it serves the key again.
    WrongSignature(KeyReference),
}

/// A message from the link to an engine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum FromLink {
    /// The first message.
    Hello {
        /// [`VERSION`].
        version: u16,
        /// The device that this link serves.
        device: DeviceName,
    },
    /// The current state of the device.
    Status(Status),
    /// The answer to a request.
    Answer {
        /// The request id.
        id: u64,
        /// The answer.
        result: Result<Answer, Failure>,
    },
}

/// An operation of a device. All of them can be repeated safely.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Request {
    /// Signs. The answer is [`Answer::Signature`], within [`Status::sign_timeout`].
    Sign {
        /// The private key.
        key: KeyReference,
        /// Its type and size.
        algorithm: KeyAlgorithm,
        /// `RsaPkcs1`, `RsaPss`, or `Ecdsa` with DER encoding.
        mechanism: SignMechanism,
        /// Whether `data` is the digest instead of the message.
        prehashed: bool,
        /// The message or its digest.
        #[serde(with = "serde_bytes")]
        data: Vec<u8>,
    },
    /// Generates a key pair that can only sign and is not extractable, unless the device has this
    /// key already. The answer is [`Answer::Key`]. Later requests use the same reference.
    Generate {
        /// A unique id of 16 bytes, and a unique label of at most 40 ASCII characters.
        key: KeyReference,
        /// RSA, P-256, P-384 or P-521.
        algorithm: KeyAlgorithm,
    },
    /// Finds exactly one existing private key. The answer is [`Answer::Key`]. A key that unseals
    /// the cluster is refused.
    Describe {
        /// A PKCS#11 URI (RFC 7512), or the id, ARN or alias of a KMS key.
        uri: String,
    },
    /// Destroys a key from `Generate`, or one from `ListTemporaryKeys`. The answer is
    /// [`Answer::Done`] if the device had the key, and otherwise [`Failure::NotFound`].
    Destroy {
        /// The key. A temporary key has only its label.
        key: KeyReference,
    },
    /// Asks which token, or account and region, the link uses. The answer is [`Answer::Identity`].
    Identify,
    /// Lists the keys that `hsm-device-link check` has left. The answer is [`Answer::Labels`].
    ListTemporaryKeys,
}

/// Identifies a key within its device, on every machine and across restarts.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct KeyReference {
    /// `CKA_ID`, or the ARN of an adopted KMS key. Empty if the key has only a label.
    #[serde(with = "serde_bytes")]
    pub id: Vec<u8>,
    /// `CKA_LABEL`. It may be empty.
    pub label: String,
}

impl KeyReference {
    /// Returns the reference for signing with a key that has only a label. `spki` selects the key
    /// if others have the same label.
    pub fn with_public_key(label: String, spki: &[u8]) -> Self {
        Self { id: [PUBLIC_KEY_PREFIX, spki].concat(), label }
    }

    /// Returns the SubjectPublicKeyInfo of a reference from [`Self::with_public_key`].
    pub fn public_key(&self) -> Option<&[u8]> {
        self.id.strip_prefix(PUBLIC_KEY_PREFIX)
    }

    /// Returns the request that finds this key, in every kind of device.
    pub fn describe_request(&self) -> Request {
        let attribute = |name: &str, value: &[u8]| {
            let escaped: String = value.iter().map(|byte| format!("%{byte:02X}")).collect();
            (!value.is_empty()).then(|| format!("{name}={escaped}"))
        };
        let attributes = [attribute("object", self.label.as_bytes()), attribute("id", &self.id)];
        let path = attributes.into_iter().flatten().collect::<Vec<_>>().join(";");
        Request::Describe { uri: format!("pkcs11:{path}") }
    }
}

/// The result of a successful request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Answer {
    /// The signature; in DER for ECDSA.
    Signature(#[serde(with = "serde_bytes")] Vec<u8>),
    /// The key that was generated or found.
    Key {
        /// The reference for later requests.
        key: KeyReference,
        /// The DER SubjectPublicKeyInfo; `None` if the device does not reveal it.
        spki: Option<Vec<u8>>,
        /// Whether a copy may exist outside the device: `CKA_EXTRACTABLE` is true, or
        /// `CKA_NEVER_EXTRACTABLE` is false. `None` if the device does not say.
        extractable: Option<bool>,
    },
    /// The request succeeded.
    Done,
    /// One line that is different for each token; `None` if the link has no device for keys.
    Identity(Option<String>),
    /// The labels of keys.
    Labels(Vec<String>),
}

/// Why a request failed. Each has a one-line reason, of which clients see about 200 bytes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Failure {
    /// The queue is full, or the device throttles requests.
    #[error("{0}")]
    Busy(String),
    /// The device is down or locked, or did not answer in time.
    #[error("{0}")]
    Unavailable(String),
    /// The device has no such key.
    #[error("{0}")]
    NotFound(String),
    /// The device can't serve this request, so a retry would not help. Examples are an unsupported
    /// mechanism, an ambiguous URI and a device without space for another key.
    #[error("{0}")]
    Refused(String),
}

/// The state of a device, and the link's limits for it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Status {
    /// A description for people: `SoftHSM v2, token "prod"`.
    pub description: String,
    /// Why requests would fail now; `None` if the device is usable. While the link restarts the
    /// library and queues requests, this stays `None`.
    pub problem: Option<String>,
    /// Problems that don't prevent signing, such as a failure to unseal.
    pub warnings: Vec<String>,
    /// Whether the keys are known to exist only on this machine, as with a TPM.
    pub is_machine_bound: bool,
    /// The number of requests that the device works on at once, up to [`MAX_SESSIONS`]. It is 0 if
    /// the link only unseals.
    pub sessions: u16,
    /// How long a signature may wait for its turn.
    pub max_wait: Duration,
    /// The time within which the link answers [`Request::Sign`], including waiting and retries.
    pub sign_timeout: Duration,
    /// How often the link has restarted the device's library.
    pub restarts: u64,
    /// Why the device counts as down although it accepts requests: it has not been opened yet, or
    /// all recent signatures have failed. Another key may still work.
    pub signing_problem: Option<String>,
}
