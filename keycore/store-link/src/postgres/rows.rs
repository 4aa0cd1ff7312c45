//! Heads, commits and records as values of the columns in `tables.sql`.

use keycore_link::{ArchivedRecord, Commit, CommitId, Content, Head, Kind, RecordId, Revision};
use tokio_postgres::Row;
use tokio_postgres::types::Type;

use super::error::CallError;
use super::session::Parameter;
use crate::last_changes::{FinalState, last_changes};
use crate::shared::PollResult;
use crate::stored_value::{decode, encode};

/// The record changes of a commit, as statement parameters.
#[derive(Default)]
pub(super) struct Changes {
    is_erasure: bool,
    deleted: Vec<Vec<u8>>,
    resealed_keys: Vec<Vec<u8>>,
    resealed: Vec<Vec<u8>>,
    written: Records,
}

/// Records, with an array for each column.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Records {
    keys: Vec<Vec<u8>>,
    versions: Vec<i64>,
    tags: Vec<Vec<u8>>,
    sealed: Vec<Vec<u8>>,
}

impl Changes {
    pub(super) fn from_commit(commit: &Commit) -> Self {
        let Content::Changes(changes) = &commit.content else {
            return Self { is_erasure: true, ..Self::default() };
        };
        let mut columns = Self::default();
        for ((kind, id), state) in last_changes(changes, commit.head.revision) {
            match state {
                FinalState::Written(record) => columns.written.push(&record),
                FinalState::Deleted => columns.deleted.push(key(kind, id)),
                FinalState::Resealed(sealed) => {
                    columns.resealed_keys.push(key(kind, id));
                    columns.resealed.push(sealed);
                }
            }
        }
        columns
    }

    pub(super) fn parameters(&self) -> impl Iterator<Item = Parameter<'_>> {
        let leading: [Parameter<'_>; 4] = [
            (&self.is_erasure, Type::BOOL),
            (&self.deleted, Type::BYTEA_ARRAY),
            (&self.resealed_keys, Type::BYTEA_ARRAY),
            (&self.resealed, Type::BYTEA_ARRAY),
        ];
        leading.into_iter().chain(self.written.parameters())
    }
}

impl Records {
    pub(super) fn push(&mut self, record: &ArchivedRecord) {
        self.keys.push(key(record.kind, record.id));
        self.versions.push(bigint(record.version));
        self.tags.push(encode(&(&record.index, record.group)));
        self.sealed.push(record.sealed.clone());
    }

    pub(super) fn parameters(&self) -> [Parameter<'_>; 4] {
        [
            (&self.keys, Type::BYTEA_ARRAY),
            (&self.versions, Type::INT8_ARRAY),
            (&self.tags, Type::BYTEA_ARRAY),
            (&self.sealed, Type::BYTEA_ARRAY),
        ]
    }
}

/// Converts a revision to a signed `bigint`. No cluster reaches 2⁶³ commits.
pub(super) fn bigint(revision: Revision) -> i64 {
    i64::try_from(revision.0).unwrap_or(i64::MAX)
}

/// Decodes the head from the first two columns.
pub(super) fn head(row: &Row) -> Result<Option<Head>, CallError> {
    let Some(number) = row.try_get(0)? else { return Ok(None) };
    Ok(Some(Head { revision: revision(number)?, id: CommitId(array(row.try_get(1)?)?) }))
}

/// Decodes the result of the statement `POLL`.
pub(super) fn poll_result(row: &Row) -> Result<PollResult, CallError> {
    if row.try_get(3)? {
        return Err(CallError::ReadOnly);
    }
    let entries: Vec<&[u8]> = row.try_get(2)?;
    // An entry written by a newer version must not hide the others.
    let machines = entries.into_iter().filter_map(|entry| decode(entry).ok()).collect();
    Ok(PollResult { head: head(row)?, machines })
}

pub(super) fn commit(row: &Row) -> Result<Commit, CallError> {
    let content: Option<&[u8]> = row.try_get(0)?;
    content.and_then(|content| Commit::decode(content).ok()).ok_or(CallError::UnknownValue)
}

pub(super) fn record(row: &Row) -> Result<ArchivedRecord, CallError> {
    let [kind, id @ ..] = array::<17>(row.try_get(0)?)?;
    let version = revision(row.try_get(1)?)?;
    let (index, group) = decode(row.try_get(2)?)?;
    let sealed = row.try_get(3)?;
    Ok(ArchivedRecord { kind: Kind(kind), id: RecordId(id), version, index, group, sealed })
}

pub(super) fn key(kind: Kind, id: RecordId) -> Vec<u8> {
    [&[kind.0][..], &id.0].concat()
}

fn revision(number: i64) -> Result<Revision, CallError> {
    u64::try_from(number).map(Revision).map_err(|_| CallError::UnknownValue)
}

fn array<const LENGTH: usize>(bytes: &[u8]) -> Result<[u8; LENGTH], CallError> {
    bytes.try_into().map_err(|_| CallError::UnknownValue)
}

#[cfg(test)]
mod tests {
    use keycore_link::{GroupTag, IndexTag};

    use super::*;

    /// Existing databases depend on this format.
    #[test]
    fn the_record_format_is_stable() {
        let mut records = Records::default();
        records.push(&ArchivedRecord {
            kind: Kind(4),
            id: RecordId([5; 16]),
            version: Revision(6),
            index: vec![IndexTag([7; 32])],
            group: Some(GroupTag([8; 32])),
            sealed: vec![9],
        });
        let expected = Records {
            keys: vec![[&[4][..], &[5; 16]].concat()],
            versions: vec![6],
            tags: vec![[&[1, 1][..], &[7; 32], &[1], &[8; 32]].concat()],
            sealed: vec![vec![9]],
        };
        assert_eq!(records, expected);
    }
}
