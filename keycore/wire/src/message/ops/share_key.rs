//! Operations for sharing keys between users.

use serde::{Deserialize, Deserializer, Serialize};

use crate::ids::KeyId;
use crate::list::at_most;
use crate::message::description::{
    Approved, AuditDescription, Described, TextBuilder, describe_without_details,
};
use crate::message::ops::list_keys::KeyPage;
use crate::message::request::Done;
use crate::names::UserName;

/// Maximum number of users that a key is shared with.
pub const MAX_SHARES: usize = 64;

/// Lets another crypto user use one of the user's keys, but not change, share or delete it. Sending
/// it twice has no further effect.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ShareKey {
    /// The key.
    pub key: KeyId,
    /// The user who may use it.
    pub with: UserName,
}

impl Described for ShareKey {
    type Reply = Done;

    fn about<'a>(&'a self, _reply: Option<&Self::Reply>) -> AuditDescription<'a> {
        AuditDescription::key(self.key).with_details(format_args!("with {}", self.with))
    }
}

impl Approved for ShareKey {
    fn approval<'a>(&'a self, builder: TextBuilder<'a>) -> TextBuilder<'a> {
        builder.line("key", self.key).line("with", &self.with)
    }
}

/// Stops sharing a key with another user.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct UnshareKey {
    /// The key.
    pub key: KeyId,
    /// The user who may no longer use it.
    pub with: UserName,
}

impl Described for UnshareKey {
    type Reply = Done;

    fn about<'a>(&'a self, _reply: Option<&Self::Reply>) -> AuditDescription<'a> {
        AuditDescription::key(self.key).with_details(format_args!("with {}", self.with))
    }
}

impl Approved for UnshareKey {
    fn approval<'a>(&'a self, builder: TextBuilder<'a>) -> TextBuilder<'a> {
        builder.line("key", self.key).line("with", &self.with)
    }
}

/// Lists the users that one of the user's keys is shared with.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct ListShares {
    /// The key.
    pub key: KeyId,
}

impl Described for ListShares {
    type Reply = KeyShares;

    fn about<'a>(&'a self, _reply: Option<&Self::Reply>) -> AuditDescription<'a> {
        AuditDescription::key(self.key)
    }
}

/// The users that a key is shared with.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyShares {
    /// The users.
    pub with: Vec<UserName>,
}

/// Lists the keys that others share with the user, in the order of their ids, a page at a time.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct ListSharedKeys {
    /// The last id of the previous page, or `None` for the first page.
    pub after: Option<KeyId>,
    /// Maximum number of entries to return, capped at [`MAX_PAGE`](crate::MAX_PAGE).
    pub limit: u16,
}

/// Deserializes the users that a new key is shared with, at most [`MAX_SHARES`].
pub(crate) fn deserialize_shared_users<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Vec<UserName>, D::Error> {
    at_most::<MAX_SHARES, _, _>(deserializer)
}

describe_without_details! {
    ListSharedKeys => KeyPage;
}
