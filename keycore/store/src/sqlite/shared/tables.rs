//! The two extra tables of a shared store: `copy` holds the replication state, and `commits` the
//! latest commits.

use keycore_link::{Commit, CommitId, Head, Revision};
use rusqlite::types::Type;
use rusqlite::{Connection, Error, OptionalExtension, Result, Row, params};

use crate::authentication::Digest;
use crate::sqlite::schema::{FORMAT, SHARED_FORMAT, is_shared};

/// Maximum number of commits retained for resending, in case the shared store loses them.
const MAX_RETAINED_COMMITS: u64 = 4096;

/// Maximum total size of the retained commits, not counting the oldest. Without this limit, they
/// would take half a gigabyte after a rotation of the cluster key.
const MAX_RETAINED_BYTES: u64 = 64 << 20;

const TABLES: &str = "
CREATE TABLE copy (
    only     INTEGER PRIMARY KEY CHECK (only = 1),
    standing INTEGER NOT NULL,
    machine  INTEGER NOT NULL,
    mark     BLOB NOT NULL,
    id       BLOB NOT NULL,
    erased   INTEGER NOT NULL,
    copied   INTEGER NOT NULL,
    contact  INTEGER
) STRICT;

CREATE TABLE commits (
    revision INTEGER PRIMARY KEY,
    id       BLOB NOT NULL,
    written  INTEGER NOT NULL,
    sum      BLOB,
    changed  BLOB,
    encoded  BLOB NOT NULL
) STRICT;
";

/// The replication state, stored in the column `standing`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Stage {
    /// A local store is being published.
    Publishing = 1,
    /// The store is a copy of the shared store.
    Shared = 2,
    /// The store is waiting for its first full copy.
    Joining = 3,
    /// A copy is being published again, because the shared store was lost.
    Republishing = 4,
}

/// The row of the table `copy`, without the time of the last contact.
#[derive(Clone, Copy)]
pub(super) struct CopyMeta {
    pub(super) stage: Stage,
    pub(super) machine: u16,
    /// The machine's random instance id.
    pub(super) mark: CommitId,
    /// The last commit.
    pub(super) id: CommitId,
    /// The last commit that deleted all records; 0 if there is none.
    pub(super) erased: Revision,
    /// Number of times that all records were copied from the shared store.
    pub(super) full_copies: u64,
}

impl CopyMeta {
    pub(super) fn is_publishing(&self) -> bool {
        matches!(self.stage, Stage::Publishing | Stage::Republishing)
    }

    pub(super) fn write(&self, db: &Connection) -> Result<()> {
        db.prepare_cached(
            "INSERT INTO copy (only, standing, machine, mark, id, erased, copied)
             VALUES (1, ?1, ?2, ?3, ?4, ?5, ?6)
             ON CONFLICT DO UPDATE SET standing = ?1, machine = ?2, mark = ?3, id = ?4, erased = ?5,
             copied = ?6",
        )?
        .execute(params![
            self.stage as u8,
            self.machine,
            self.mark.0,
            self.id.0,
            self.erased.0,
            self.full_copies
        ])
        .map(drop)
    }
}

/// Returns the copy's metadata, or `None` for a local store.
pub(super) fn copy_meta(db: &Connection) -> Result<Option<CopyMeta>> {
    if !is_shared(db)? {
        return Ok(None);
    }
    db.prepare_cached("SELECT standing, machine, mark, id, erased, copied FROM copy")?
        .query_row([], |row| {
            Ok(CopyMeta {
                stage: stage(row)?,
                machine: row.get(1)?,
                mark: CommitId(row.get(2)?),
                id: CommitId(row.get(3)?),
                erased: Revision(row.get(4)?),
                full_copies: row.get(5)?,
            })
        })
        .map(Some)
}

fn stage(row: &Row<'_>) -> Result<Stage> {
    match row.get(0)? {
        1 => Ok(Stage::Publishing),
        2 => Ok(Stage::Shared),
        3 => Ok(Stage::Joining),
        4 => Ok(Stage::Republishing),
        invalid => Err(Error::IntegralValueOutOfRange(0, invalid)),
    }
}

/// Converts the store to the shared format. Must be called within a transaction.
pub(super) fn create(db: &Connection) -> Result<()> {
    db.execute_batch(TABLES)?;
    db.pragma_update(None, "user_version", SHARED_FORMAT)
}

/// Converts the store to the local format. Must be called within a transaction.
pub(super) fn remove(db: &Connection) -> Result<()> {
    db.execute_batch("DROP TABLE commits; DROP TABLE copy;")?;
    db.pragma_update(None, "user_version", FORMAT)
}

pub(super) fn record_contact(db: &Connection, unix_millis: u64) -> Result<()> {
    db.prepare_cached("UPDATE copy SET contact = ?1")?.execute([unix_millis]).map(drop)
}

pub(super) fn last_contact(db: &Connection) -> Result<Option<u64>> {
    db.prepare_cached("SELECT contact FROM copy")?.query_row([], |row| row.get(0))
}

/// The verification data stored with a retained commit.
pub(in crate::sqlite) enum Proof {
    /// Verified. Holds the encrypted checksum of all records after the commit.
    Checksum([u8; 32]),
    /// Not verified yet. Holds the digests of the changed records, both before and after the
    /// commit.
    Changed(Vec<Digest>),
    /// Not verified yet, and received with a full copy of the records.
    None,
}

/// Stores the latest commit, and prunes the oldest ones that exceed the limits.
pub(in crate::sqlite) fn retain_commit(
    db: &Connection,
    last: Head,
    encoded: &[u8],
    proof: &Proof,
) -> Result<()> {
    let before: Option<u64> = db
        .prepare_cached("SELECT written FROM commits ORDER BY revision DESC LIMIT 1")?
        .query_row([], |row| row.get(0))
        .optional()?;
    // A running total of all commit sizes, so that pruning need not sum the remaining rows.
    let written = before.unwrap_or(0) + encoded.len() as u64;
    loop {
        let oldest: Option<(u64, u64)> = db
            .prepare_cached("SELECT revision, written FROM commits ORDER BY revision LIMIT 1")?
            .query_row([], |row| Ok((row.get(0)?, row.get(1)?)))
            .optional()?;
        match oldest {
            Some((oldest_revision, oldest_written))
                if oldest_revision + MAX_RETAINED_COMMITS <= last.revision.0
                    || oldest_written + MAX_RETAINED_BYTES < written =>
            {
                db.prepare_cached("DELETE FROM commits WHERE revision = ?1")?
                    .execute([oldest_revision])?;
            }
            _ => break,
        }
    }
    let (checksum, changed) = match proof {
        Proof::Checksum(checksum) => (Some(checksum), None),
        Proof::Changed(digests) => (None, Some(digests.as_flattened())),
        Proof::None => (None, None),
    };
    db.prepare_cached(
        "INSERT INTO commits (revision, id, written, sum, changed, encoded)
         VALUES (?1, ?2, ?3, ?4, ?5, ?6)",
    )?
    .execute(params![last.revision.0, last.id.0, written, checksum, changed, encoded])
    .map(drop)
}

pub(super) fn clear_commits(db: &Connection) -> Result<()> {
    db.execute_batch("DELETE FROM commits")
}

/// Returns the id of a commit, if it is retained.
pub(super) fn id(db: &Connection, revision: Revision) -> Result<Option<CommitId>> {
    db.prepare_cached("SELECT id FROM commits WHERE revision = ?1")?
        .query_row([i64::try_from(revision.0).unwrap_or(i64::MAX)], |row| Ok(CommitId(row.get(0)?)))
        .optional()
}

/// Returns the latest verified commit and its encrypted checksum.
pub(super) fn last_verified(db: &Connection) -> Result<Option<(Head, [u8; 32])>> {
    db.prepare_cached(
        "SELECT revision, id, sum FROM commits WHERE sum IS NOT NULL
         ORDER BY revision DESC LIMIT 1",
    )?
    .query_row([], |row| {
        let head = Head { revision: Revision(row.get(0)?), id: CommitId(row.get(1)?) };
        Ok((head, row.get(2)?))
    })
    .optional()
}

/// A retained commit, with the data needed to verify it.
pub(super) struct RetainedCommit {
    pub(super) id: CommitId,
    pub(super) encoded: Vec<u8>,
    /// See [`Proof::Changed`]; `None` if the commit is verified, or came with a full copy.
    pub(super) changed: Option<Vec<Digest>>,
}

pub(super) fn retained(db: &Connection, revision: Revision) -> Result<Option<RetainedCommit>> {
    db.prepare_cached("SELECT id, encoded, changed FROM commits WHERE revision = ?1")?
        .query_row([revision.0], |row| {
            let changed: Option<Vec<u8>> = row.get(2)?;
            let changed = changed.map(|digests| digests.as_chunks().0.to_vec());
            Ok(RetainedCommit { id: CommitId(row.get(0)?), encoded: row.get(1)?, changed })
        })
        .optional()
}

/// Marks a commit as verified, and stores the encrypted checksum after it.
pub(super) fn mark_verified(db: &Connection, revision: Revision, checksum: [u8; 32]) -> Result<()> {
    db.prepare_cached("UPDATE commits SET sum = ?2, changed = NULL WHERE revision = ?1")?
        .execute(params![revision.0, checksum])
        .map(drop)
}

/// Returns the commits after `after`, in order, up to a total size of `max_bytes`. Returns at least
/// one if there is any.
pub(super) fn commits(db: &Connection, after: Revision, max_bytes: usize) -> Result<Vec<Commit>> {
    let mut statement =
        db.prepare_cached("SELECT encoded FROM commits WHERE revision > ?1 ORDER BY revision")?;
    let mut commits = Vec::new();
    let mut length = 0;
    let mut rows = statement.query([after.0])?;
    while let Some(row) = rows.next()? {
        let encoded = row.get_ref(0)?.as_blob()?;
        length += encoded.len();
        if length > max_bytes && !commits.is_empty() {
            break;
        }
        commits.push(decode(encoded)?);
    }
    Ok(commits)
}

/// Returns a commit, if it is retained.
pub(super) fn commit(db: &Connection, revision: Revision) -> Result<Option<Commit>> {
    retained(db, revision)?.map(|retained| decode(&retained.encoded)).transpose()
}

fn decode(encoded: &[u8]) -> Result<Commit> {
    Commit::decode(encoded)
        .map_err(|invalid| Error::FromSqlConversionFailure(0, Type::Blob, Box::new(invalid)))
}
