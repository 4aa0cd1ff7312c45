//! The `ZeroizeKeys` operation.

use serde::{Deserialize, Serialize};

use crate::message::description::{Approved, AuditDescription, Described, TextBuilder};
use crate::names::UserName;

/// Permanently deletes all of a user's objects and keys on all replicas, even keys that are not
/// `destroyable`. Requires the admin role. A retry deletes whatever is left.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ZeroizeKeys {
    /// The user.
    pub user: UserName,
}

impl Described for ZeroizeKeys {
    type Reply = Zeroized;

    fn about<'a>(&'a self, _reply: Option<&Self::Reply>) -> AuditDescription<'a> {
        AuditDescription::user(&self.user)
    }
}

impl Approved for ZeroizeKeys {
    fn approval<'a>(&'a self, builder: TextBuilder<'a>) -> TextBuilder<'a> {
        let user = &self.user;
        builder.line("user", user).line(
            "effect",
            format_args!("all keys of {user} are deleted for good, destroyable or not"),
        )
    }
}

/// The result of deleting a user's keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Zeroized {
    /// Number of keys that this request deleted.
    pub keys: u64,
}
