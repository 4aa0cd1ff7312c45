//! Operations that create, list, verify and restore backups.

use serde::{Deserialize, Serialize};

use crate::ids::ClusterId;
use crate::message::description::{
    Approved, AuditDescription, Described, Target, TextBuilder, describe_without_details,
};
use crate::message::ops::unseal::NewUnseal;
use crate::message::ops::unseal::UnsealMethod;
use crate::message::request::Done;
use crate::secret::Secret;
use crate::session::UnixMillis;

/// Maximum number of bytes of a backup file in one request.
pub const MAX_BACKUP_CHUNK: usize = 64 * 1024;

/// Maximum number of backups in one page.
pub const MAX_BACKUP_PAGE: u16 = 64;

/// Creates and verifies a backup, then deletes the oldest backups beyond the retention count. The
/// engine's configuration sets the directory, the recipients and that count. Requires the admin
/// role. The reply is sent once the backup is on disk, which takes seconds for a hundred thousand
/// keys.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct BackupCreate;

impl Described for BackupCreate {
    type Reply = BackupInfo;

    fn about<'a>(&'a self, reply: Option<&Self::Reply>) -> AuditDescription<'a> {
        AuditDescription::new(Target::Nothing).with_reply_details(reply, BackupInfo::summary)
    }
}

impl Approved for BackupCreate {
    fn approval<'a>(&'a self, builder: TextBuilder<'a>) -> TextBuilder<'a> {
        builder.line(
            "effect",
            "a backup of all users and keys is made, which whoever has the identity of a recipient \
             can open",
        )
    }
}

/// Lists the backups in the engine's directory by name, which is also chronological order. Requires
/// the admin role.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct BackupList {
    /// The last name of the previous page, or `None` for the first page.
    pub after: Option<String>,
    /// Maximum number of entries to return, capped at [`MAX_BACKUP_PAGE`].
    pub limit: u16,
}

/// Metadata of a backup, readable without decrypting it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupInfo {
    /// The file's name in the engine's directory.
    pub name: String,
    /// The file's length in bytes.
    pub size: u64,
    /// Summary of its contents.
    pub content: Box<BackupContent>,
    /// Fingerprints of the recipients: the first 16 hexadecimal digits of the SHA-256 of `age1…`.
    pub recipients: Vec<String>,
    /// SHA-256 of everything after the header, in hexadecimal.
    pub payload_sha256: String,
}

impl BackupInfo {
    /// Returns a description that identifies the file in the audit log.
    pub fn summary(&self) -> String {
        let name = &self.name;
        let records = self.content.records;
        let hash = &self.payload_sha256;
        format!("{name} with {records} records, payload SHA-256 {hash}")
    }
}

/// Summary of a backup's contents.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupContent {
    /// The cluster that was backed up.
    pub cluster: ClusterId,
    /// The revision of the store that the backup contains.
    pub revision: u64,
    /// When the backup was created.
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
    /// Returns the description of a verified or restored backup for the audit log.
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

/// Begins to verify a backup. Its bytes follow on this connection, in [`BackupChunk`] requests.
/// Requires the admin role.
#[derive(Debug, Serialize, Deserialize)]
pub struct BackupVerify {
    /// The identity of one of the backup's recipients: `AGE-SECRET-KEY-1…`.
    pub identity: Secret,
}

/// Begins to restore a backup. Its bytes follow on this connection, in [`BackupChunk`] requests.
/// Requires the state `Uninitialized`. Anyone who can open the socket may call it, once. An earlier
/// restore that was not completed is rolled back.
#[derive(Debug, Serialize, Deserialize)]
pub struct BackupRestore {
    /// The identity of one of the backup's recipients: `AGE-SECRET-KEY-1…`.
    pub identity: Secret,
    /// Whether this is a dry run, which verifies the whole backup and leaves the cluster
    /// uninitialized.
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

/// Finishes the verification or restore on this connection. After a restore, the cluster exists by
/// the time of the reply.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct BackupEnd;

impl Described for BackupEnd {
    type Reply = BackupContent;

    fn about<'a>(&'a self, reply: Option<&Self::Reply>) -> AuditDescription<'a> {
        AuditDescription::new(Target::Nothing).with_reply_details(reply, BackupContent::summary)
    }
}

/// Finishes the restore on this connection, and sets the cluster's unseal method: the secret in the
/// engine's configuration, or new custodian shares. The shares appear only in this reply, and the
/// engine stays sealed until they are submitted. [`BackupEnd`] does the same with the configured
/// secret, which it treats as a key if it looks like one.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct BackupEndBy {
    /// The method.
    pub method: UnsealMethod,
}

describe_without_details! {
    BackupList => BackupPage;
    BackupVerify => Done;
    BackupRestore => Done;
    BackupChunk<'_> => Done;
    BackupEndBy => NewUnseal;
}
