//! Operations that rotate a key and list session keys.

use serde::{Deserialize, Serialize};

use crate::ids::{IdempotencyKey, KeyId};
use crate::message::description::{
    Approved, AuditDescription, Described, TextBuilder, describe_without_details,
};
use crate::message::ops::generate_key::KeyInfo;

/// Replaces one of the user's keys by a new one of the same type, attributes, label and shares.
/// Retries are handled as in `GenerateKey`.
///
/// The old key loses its label, and no longer signs, encrypts or wraps. For `grace_secs` it still
/// verifies, decrypts, unwraps and derives. It also signs TLS handshakes, for certificates that
/// still use it. Then it is deleted.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct RotateKey {
    /// Identifies this request, so that a retry has no second effect.
    pub idempotency_key: IdempotencyKey,
    /// The key; it has to be `local`, `token`, `modifiable` and `destroyable`.
    pub key: KeyId,
    /// How long the old key is kept.
    pub grace_secs: u32,
}

impl Described for RotateKey {
    type Reply = KeyInfo;

    fn about<'a>(&'a self, reply: Option<&Self::Reply>) -> AuditDescription<'a> {
        let old = self.key;
        let grace = self.grace_secs;
        let target = reply.map_or(old, |new| new.id);
        AuditDescription::key(target).with_details(format_args!("replaces {old} for {grace} s"))
    }
}

impl Approved for RotateKey {
    fn approval<'a>(&'a self, builder: TextBuilder<'a>) -> TextBuilder<'a> {
        builder.line("key", self.key).line("grace", format_args!("{} seconds", self.grace_secs))
    }
}

/// Maximum number of keys of one session, unless the engine is configured otherwise.
pub const MAX_SESSION_KEYS: usize = 2048;

/// Maximum number of keys that fit in a [`SessionKeyList`].
pub const MAX_SESSION_KEY_LIST: usize = 512;

/// Lists this session's keys: those created without `token`, which are deleted when the session
/// ends. Refused with `LimitReached` if they don't fit in the reply.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct ListSessionKeys;

/// The keys of one session.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SessionKeyList {
    /// At most [`MAX_SESSION_KEY_LIST`].
    pub keys: Vec<KeyInfo>,
}

describe_without_details! {
    ListSessionKeys => SessionKeyList;
}
