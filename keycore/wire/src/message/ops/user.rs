//! Operations that manage users.

use core::fmt;

use serde::{Deserialize, Serialize};

use crate::ids::{IdempotencyKey, SpkiSha256, UserId};
use crate::message::description::{
    Approved, AuditDescription, Described, Target, TextBuilder, describe_without_details,
};
use crate::message::request::Done;
use crate::names::UserName;
use crate::secret::Secret;
use crate::session::{Role, UnixMillis};

/// Minimum length of a new password, in bytes. Logins don't check it, so that older, shorter
/// passwords stay valid.
pub const MIN_PASSWORD: usize = 8;

/// Maximum length of a password, in bytes.
pub const MAX_PASSWORD: usize = 128;

/// Creates a user, who logs in with a password, by the uid of a process, or both. Requires the
/// admin role. Retries are handled as in `GenerateKey`.
#[derive(Debug, Serialize, Deserialize)]
pub struct UserCreate {
    /// Identifies this request, so that a retry has no second effect.
    pub idempotency_key: IdempotencyKey,
    /// The name; refused with `AlreadyExists` if it is taken.
    pub name: UserName,
    /// The user's role.
    pub role: Role,
    /// UTF-8, [`MIN_PASSWORD`] to [`MAX_PASSWORD`] bytes.
    pub password: Option<Secret>,
    /// The uid whose processes log in with [`PeerLogin`](crate::PeerLogin); refused with
    /// `AlreadyExists` if it is another user's.
    pub peer_uid: Option<u32>,
}

impl Described for UserCreate {
    type Reply = UserInfo;

    fn about<'a>(&'a self, _reply: Option<&Self::Reply>) -> AuditDescription<'a> {
        AuditDescription::user(&self.name)
    }
}

impl Approved for UserCreate {
    fn approval<'a>(&'a self, builder: TextBuilder<'a>) -> TextBuilder<'a> {
        builder
            .line("name", &self.name)
            .line("role", self.role)
            .line("password", if self.password.is_some() { "set by the proposer" } else { "none" })
            .line("peer-uid", Uid(self.peer_uid))
    }
}

/// Lists users in the order of their ids, a page at a time. Requires no login.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct UserList {
    /// The last id of the previous page, or `None` for the first page.
    pub after: Option<UserId>,
    /// Maximum number of entries to return, capped at [`MAX_PAGE`](crate::MAX_PAGE).
    pub limit: u16,
}

/// Deletes a user. Requires the admin role. Refused with `LastAdmin`, `OwnsKeys` or `NotFound`.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct UserDelete {
    /// The user.
    pub name: UserName,
}

impl Described for UserDelete {
    type Reply = Done;

    fn about<'a>(&'a self, _reply: Option<&Self::Reply>) -> AuditDescription<'a> {
        AuditDescription::user(&self.name)
    }
}

impl Approved for UserDelete {
    fn approval<'a>(&'a self, builder: TextBuilder<'a>) -> TextBuilder<'a> {
        builder.line("name", &self.name)
    }
}

/// Sets a password. Users set their own with the current one, and an admin sets anybody's. Ends
/// that user's other sessions and unlocks the account.
#[derive(Debug, Serialize, Deserialize)]
pub struct UserChangePassword {
    /// The user whose password is set; `None` for the caller.
    pub name: Option<UserName>,
    /// The current password. Only needed by users who set their own.
    pub current: Option<Secret>,
    /// The new password, [`MIN_PASSWORD`] to [`MAX_PASSWORD`] bytes.
    pub new: Secret,
}

impl UserChangePassword {
    /// Whether the request sets the password of a user other than the caller, `user`. Users who set
    /// their own password need the current one, even if the request contains their name.
    pub(crate) fn is_for_other_user(&self, user: Option<&UserName>) -> bool {
        self.name.is_some() && self.name.as_ref() != user
    }
}

impl Described for UserChangePassword {
    type Reply = Done;

    fn about<'a>(&'a self, _reply: Option<&Self::Reply>) -> AuditDescription<'a> {
        AuditDescription::new(self.name.as_ref().map_or(Target::Asker, Target::User))
    }
}

impl Approved for UserChangePassword {
    fn approval<'a>(&'a self, builder: TextBuilder<'a>) -> TextBuilder<'a> {
        builder.line("name", self.name.as_ref().map_or("the proposer", UserName::as_str))
    }
}

/// Sets or removes the uid whose processes log in without a password. Ends that user's sessions.
/// Requires the admin role. Refused with `NoCredential` if the user could not log in any more.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct UserSetPeerUid {
    /// The user.
    pub name: UserName,
    /// The uid; none removes it.
    pub peer_uid: Option<u32>,
}

impl Described for UserSetPeerUid {
    type Reply = UserInfo;

    fn about<'a>(&'a self, _reply: Option<&Self::Reply>) -> AuditDescription<'a> {
        AuditDescription::user(&self.name)
    }
}

impl Approved for UserSetPeerUid {
    fn approval<'a>(&'a self, builder: TextBuilder<'a>) -> TextBuilder<'a> {
        builder.line("name", &self.name).line("peer-uid", Uid(self.peer_uid))
    }
}

/// Ends all sessions of a user on all replicas. Requires the admin role; the user may log in again.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct UserLogout {
    /// The user.
    pub name: UserName,
}

impl Described for UserLogout {
    type Reply = Done;

    fn about<'a>(&'a self, _reply: Option<&Self::Reply>) -> AuditDescription<'a> {
        AuditDescription::user(&self.name)
    }
}

/// Information about a user that is visible to all users.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UserInfo {
    /// The user.
    pub id: UserId,
    /// The name.
    pub name: UserName,
    /// The role.
    pub role: Role,
    /// Whether too many wrong passwords locked the account.
    pub locked: bool,
    /// Whether the user has a password.
    pub password: bool,
    /// The uid whose processes log in as this user.
    pub peer_uid: Option<u32>,
    /// The public key of the second factor.
    pub second_factor: Option<SpkiSha256>,
    /// The public key that approvals are signed with.
    pub approval_key: Option<SpkiSha256>,
    /// When the user was created.
    pub created_at: UnixMillis,
}

/// One page of users.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UserPage {
    /// The users.
    pub users: Vec<UserInfo>,
    /// Whether more entries follow the last one.
    pub more: bool,
}

describe_without_details! {
    UserList => UserPage;
}

/// Formats an optional uid for an approval text.
struct Uid(Option<u32>);

impl fmt::Display for Uid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            Some(uid) => write!(f, "{uid}"),
            None => f.write_str("none"),
        }
    }
}
