//! The `FindKey` operation.

use serde::{Deserialize, Serialize};

use crate::ids::{KeyId, SpkiSha256};
use crate::message::description::{AuditDescription, Described};
use crate::message::ops::generate_key::KeyInfo;
use crate::names::KeyLabel;

/// Selects one of the caller's keys.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum KeySelector {
    /// By its id.
    Id(KeyId),
    /// By its label.
    Label(KeyLabel),
    /// By its public key, which is how the key of a certificate is found.
    SpkiSha256(SpkiSha256),
}

/// Finds one of the user's keys. Refused with `NotFound` if there is none, or if it is another
/// user's.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct FindKey {
    /// The key.
    pub key: KeySelector,
}

impl Described for FindKey {
    type Reply = KeyInfo;

    fn about<'a>(&'a self, _reply: Option<&Self::Reply>) -> AuditDescription<'a> {
        AuditDescription::selected(&self.key)
    }
}
