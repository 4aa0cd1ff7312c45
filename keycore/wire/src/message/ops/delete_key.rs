//! The `DeleteKey` operation.

use serde::{Deserialize, Serialize};

use crate::ids::KeyId;
use crate::message::description::{Approved, AuditDescription, Described, TextBuilder};
use crate::message::request::Done;

/// Permanently deletes one of the user's keys on all replicas. Refused with `NotFound` if there is
/// no such key, and with `AttributeFixed` for any version of a key that retains its old versions.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct DeleteKey {
    /// The key. It is named by its id, so that no other key is deleted by mistake.
    pub key: KeyId,
}

impl Described for DeleteKey {
    type Reply = Done;

    fn about<'a>(&'a self, _reply: Option<&Self::Reply>) -> AuditDescription<'a> {
        AuditDescription::key(self.key)
    }
}

impl Approved for DeleteKey {
    fn approval<'a>(&'a self, builder: TextBuilder<'a>) -> TextBuilder<'a> {
        builder.line("key", self.key)
    }
}
