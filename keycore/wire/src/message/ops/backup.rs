use serde::{Deserialize, Serialize};

use crate::ids::ClusterId;
use crate::message::ops::unseal::NewUnseal;
use crate::message::ops::unseal::UnsealMethod;
use crate::message::request::Done;
use crate::message::words::{About, Approved, Described, Target, Words, plain};
use crate::secret::Secret;
use crate::session::UnixMillis;

/// Most bytes of a backup file in one request.
pub const MAX_BACKUP_CHUNK: usize = 64 * 1024;

/// Most backups in one page.
pub const MAX_BACKUP_PAGE: u16 = 64;

/// Makes a backup now and verifies it, then deletes the oldest ones beyond the number to be kept.
/// The engine's configuration names the directory, the recipients and that number. Needs the role
/// admin. The reply comes when the backup is on the disk, which takes seconds for a hundred
/// thousand keys.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct BackupCreate;

impl Described for BackupCreate {
    type Reply = BackupInfo;

    fn about<'a>(&'a self, reply: Option<&Self::Reply>) -> About<'a> {
        About::of(Target::Nothing).once_done(reply, BackupInfo::summary)
    }
}

impl Approved for BackupCreate {
    fn approval<'a>(&'a self, words: Words<'a>) -> Words<'a> {
        words.line(
            "effect",
            "a backup of all users and keys is made, which whoever has the identity of a recipient \
             can open",
        )
    }
}

/// Lists the backups in the engine's directory in the order of their names, and so of their times.
/// Needs the role admin.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct BackupList {
    /// The last name of the previous page, or none for the first page.
    pub after: Option<String>,
    /// Most entries that the client wants. It gets at most [`MAX_BACKUP_PAGE`].
    pub limit: u16,
}

/// What is known of a backup without decrypting it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupInfo {
    /// The file's name in the engine's directory.
    pub name: String,
    /// The file's length in bytes.
    pub size: u64,
    /// What is in it.
    pub content: Box<BackupContent>,
    /// Fingerprints of the recipients: the first 16 hexadecimal digits of the SHA-256 of `age1…`.
    pub recipients: Vec<String>,
    /// SHA-256 of everything behind the header, in hexadecimal.
    pub payload_sha256: String,
}

impl BackupInfo {
    /// Returns the description for the audit log, by which the file can be recognized.
    pub fn summary(&self) -> String {
        let (name, records, hash) = (&self.name, self.content.records, &self.payload_sha256);
        format!("{name} with {records} records, payload SHA-256 {hash}")
    }
}

/// What a backup holds.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupContent {
    /// The cluster whose backup it is.
    pub cluster: ClusterId,
    /// The revision of the store that the backup contains.
    pub revision: u64,
    /// When it was made.
    pub made_at: UnixMillis,
    /// The version of the engine that made it.
    pub engine: String,
    /// Number of records of all kinds.
    pub records: u64,
    /// Number of users.
    pub users: u64,
    /// Number of keys.
    pub keys: u64,
}

impl BackupContent {
    /// Returns the description that the audit log has of a verified or restored backup.
    pub fn summary(&self) -> String {
        format!("cluster {} at revision {}", self.cluster, self.revision)
    }
}

/// One page of backups.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupPage {
    /// The backups.
    pub backups: Vec<BackupInfo>,
    /// Damaged backups of this page: the file's name, and what is wrong with it.
    pub damaged: Vec<(String, String)>,
    /// Whether more entries follow the last one.
    pub more: bool,
}

/// Begins to verify a backup. Its bytes follow on this connection, in requests of the type
/// [`BackupChunk`]. Needs the role admin.
#[derive(Debug, Serialize, Deserialize)]
pub struct BackupVerify {
    /// The identity of one of the backup's recipients: `AGE-SECRET-KEY-1…`.
    pub identity: Secret,
}

/// Begins to restore a backup. Its bytes follow on this connection, in requests of the type
/// [`BackupChunk`]. Needs the state `Uninitialized`. Anybody who can open the socket may do it,
/// once. An earlier restore that was not completed is undone.
#[derive(Debug, Serialize, Deserialize)]
pub struct BackupRestore {
    /// The identity of one of the backup's recipients: `AGE-SECRET-KEY-1…`.
    pub identity: Secret,
    /// Whether to only verify the whole backup, and to leave the cluster uninitialized.
    pub rehearse: bool,
}

/// The next bytes of the backup that is verified or restored on this connection.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct BackupChunk<'a> {
    /// Position of these bytes in the backup.
    pub offset: u64,
    /// At most [`MAX_BACKUP_CHUNK`].
    #[serde(borrow, with = "serde_bytes")]
    pub bytes: &'a [u8],
}

/// Ends the backup that is verified or restored on this connection. When this is answered, the
/// restored cluster exists.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct BackupEnd;

impl Described for BackupEnd {
    type Reply = BackupContent;

    fn about<'a>(&'a self, reply: Option<&Self::Reply>) -> About<'a> {
        About::of(Target::Nothing).once_done(reply, BackupContent::summary)
    }
}

/// Ends the backup that is restored on this connection, and sets what unseals its cluster from now
/// on: the secret in the engine's configuration, or new custodians' shares. The shares are only in
/// this reply, and the engine is sealed until they are given to it. [`BackupEnd`] does the same
/// with the configured secret, which it takes for a key if it looks like one.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct BackupEndBy {
    /// The method.
    pub method: UnsealMethod,
}

plain! {
    BackupList => BackupPage;
    BackupVerify => Done;
    BackupRestore => Done;
    BackupChunk<'_> => Done;
    BackupEndBy => NewUnseal;
}
