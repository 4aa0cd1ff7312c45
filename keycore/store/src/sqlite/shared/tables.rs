//! The two tables that a shared store has besides those of a machine's own: what it is, and its
//! last commits.

use keycore_link::{Commit, CommitId, Head, Revision};
use rusqlite::types::Type;
use rusqlite::{Connection, Error, OptionalExtension, Result, Row, params};

use crate::authentication::Digest;
use crate::sqlite::schema::{FORMAT, SHARED_FORMAT, is_shared};

/// Number of commits that are kept, to be made again if the shared store loses them.
const KEPT: u64 = 4096;

/// Most bytes of kept commits, besides the oldest. After a rotation of the cluster key they would
/// else be half a gigabyte.
const KEPT_BYTES: u64 = 64 << 20;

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

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Stage {
    /// The machine's own store is being published.
    Publishing = 1,
    Shared = 2,
    Joining = 3,
    /// A copy is being published anew, because the shared store was lost.
    PublishingAgain = 4,
}

/// The row of the table `copy`, without the time of the last contact.
#[derive(Clone, Copy)]
pub(super) struct Copy {
    pub(super) stage: Stage,
    pub(super) machine: u16,
    pub(super) mark: CommitId,
    /// The last commit.
    pub(super) id: CommitId,
    /// The last commit that deleted all records; 0 if there is none.
    pub(super) erased: Revision,
    /// How often all records were copied from the shared store.
    pub(super) copied: u64,
}

impl Copy {
    pub(super) fn is_published(&self) -> bool {
        matches!(self.stage, Stage::Publishing | Stage::PublishingAgain)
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
            self.copied
        ])
        .map(drop)
    }
}

/// What a shared store is; `None` if the store is the machine's own.
pub(super) fn copy(db: &Connection) -> Result<Option<Copy>> {
    if !is_shared(db)? {
        return Ok(None);
    }
    db.prepare_cached("SELECT standing, machine, mark, id, erased, copied FROM copy")?
        .query_row([], |row| {
            Ok(Copy {
                stage: stage(row)?,
                machine: row.get(1)?,
                mark: CommitId(row.get(2)?),
                id: CommitId(row.get(3)?),
                erased: Revision(row.get(4)?),
                copied: row.get(5)?,
            })
        })
        .map(Some)
}

fn stage(row: &Row<'_>) -> Result<Stage> {
    match row.get(0)? {
        1 => Ok(Stage::Publishing),
        2 => Ok(Stage::Shared),
        3 => Ok(Stage::Joining),
        4 => Ok(Stage::PublishingAgain),
        unknown => Err(Error::IntegralValueOutOfRange(0, unknown)),
    }
}

/// Makes the store a shared one. Must be called within a transaction.
pub(super) fn create(db: &Connection) -> Result<()> {
    db.execute_batch(TABLES)?;
    db.pragma_update(None, "user_version", SHARED_FORMAT)
}

/// Makes the store the machine's own. Must be called within a transaction.
pub(super) fn remove(db: &Connection) -> Result<()> {
    db.execute_batch("DROP TABLE commits; DROP TABLE copy;")?;
    db.pragma_update(None, "user_version", FORMAT)
}

pub(super) fn note_contact(db: &Connection, wall: u64) -> Result<()> {
    db.prepare_cached("UPDATE copy SET contact = ?1")?.execute([wall]).map(drop)
}

pub(super) fn last_contact(db: &Connection) -> Result<Option<u64>> {
    db.prepare_cached("SELECT contact FROM copy")?.query_row([], |row| row.get(0))
}

/// How it is known that a kept commit was made by the cluster's engines.
pub(in crate::sqlite) enum Proof {
    /// It was checked: the sum over all records after it, hidden.
    Sum([u8; 32]),
    /// It was not. These are the digests of the records that it changed, as they were before and as
    /// they are after it.
    Changed(Vec<Digest>),
    /// It was not, and came with all records.
    None,
}

/// Keeps the last commit, and forgets the oldest that are too many.
pub(in crate::sqlite) fn keep(
    db: &Connection,
    last: Head,
    encoded: &[u8],
    proof: &Proof,
) -> Result<()> {
    let before: Option<u64> = db
        .prepare_cached("SELECT written FROM commits ORDER BY revision DESC LIMIT 1")?
        .query_row([], |row| row.get(0))
        .optional()?;
    // Bytes of all commits that were ever kept, so that the oldest can go without counting the
    // rest.
    let written = before.unwrap_or(0) + encoded.len() as u64;
    loop {
        let oldest: Option<(u64, u64)> = db
            .prepare_cached("SELECT revision, written FROM commits ORDER BY revision LIMIT 1")?
            .query_row([], |row| Ok((row.get(0)?, row.get(1)?)))
            .optional()?;
        match oldest {
            Some((at, until)) if at + KEPT <= last.revision.0 || until + KEPT_BYTES < written => {
                db.prepare_cached("DELETE FROM commits WHERE revision = ?1")?.execute([at])?;
            }
            _ => break,
        }
    }
    let (sum, changed) = match proof {
        Proof::Sum(sum) => (Some(sum), None),
        Proof::Changed(digests) => (None, Some(digests.as_flattened())),
        Proof::None => (None, None),
    };
    db.prepare_cached(
        "INSERT INTO commits (revision, id, written, sum, changed, encoded)
         VALUES (?1, ?2, ?3, ?4, ?5, ?6)",
    )?
    .execute(params![last.revision.0, last.id.0, written, sum, changed, encoded])
    .map(drop)
}

pub(super) fn forget_commits(db: &Connection) -> Result<()> {
    db.execute_batch("DELETE FROM commits")
}

/// The id of a commit, if it is kept.
pub(super) fn id(db: &Connection, revision: Revision) -> Result<Option<CommitId>> {
    db.prepare_cached("SELECT id FROM commits WHERE revision = ?1")?
        .query_row([i64::try_from(revision.0).unwrap_or(i64::MAX)], |row| Ok(CommitId(row.get(0)?)))
        .optional()
}

/// The newest commit that was checked, with its hidden sum.
pub(super) fn last_checked(db: &Connection) -> Result<Option<(Head, [u8; 32])>> {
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

/// A kept commit with what it takes to check it.
pub(super) struct Kept {
    pub(super) id: CommitId,
    pub(super) encoded: Vec<u8>,
    /// See [`Proof::Changed`]; `None` if it was checked, or came with all records.
    pub(super) changed: Option<Vec<Digest>>,
}

pub(super) fn kept(db: &Connection, revision: Revision) -> Result<Option<Kept>> {
    db.prepare_cached("SELECT id, encoded, changed FROM commits WHERE revision = ?1")?
        .query_row([revision.0], |row| {
            let changed: Option<Vec<u8>> = row.get(2)?;
            let changed = changed.map(|digests| digests.as_chunks().0.to_vec());
            Ok(Kept { id: CommitId(row.get(0)?), encoded: row.get(1)?, changed })
        })
        .optional()
}

/// Notes that a commit was checked, with the hidden sum after it.
pub(super) fn note_checked(db: &Connection, revision: Revision, sum: [u8; 32]) -> Result<()> {
    db.prepare_cached("UPDATE commits SET sum = ?2, changed = NULL WHERE revision = ?1")?
        .execute(params![revision.0, sum])
        .map(drop)
}

/// The commits after `after`, in order, until they are more than `bytes`; one at least if there is
/// any.
pub(super) fn commits(db: &Connection, after: Revision, bytes: usize) -> Result<Vec<Commit>> {
    let mut statement =
        db.prepare_cached("SELECT encoded FROM commits WHERE revision > ?1 ORDER BY revision")?;
    let (mut found, mut length) = (Vec::new(), 0);
    let mut rows = statement.query([after.0])?;
    while let Some(row) = rows.next()? {
        let encoded = row.get_ref(0)?.as_blob()?;
        length += encoded.len();
        if length > bytes && !found.is_empty() {
            break;
        }
        found.push(decode(encoded)?);
    }
    Ok(found)
}

/// A commit, if it is kept.
pub(super) fn commit(db: &Connection, revision: Revision) -> Result<Option<Commit>> {
    kept(db, revision)?.map(|kept| decode(&kept.encoded)).transpose()
}

fn decode(encoded: &[u8]) -> Result<Commit> {
    Commit::decode(encoded)
        .map_err(|unknown| Error::FromSqlConversionFailure(0, Type::Blob, Box::new(unknown)))
}
