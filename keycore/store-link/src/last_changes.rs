//! Reduces a commit to the final state of each record that it changes.

use std::collections::BTreeMap;

use keycore_link::{ArchivedRecord, Change, Kind, RecordId, Revision};

/// The state of a record after a commit.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum FinalState {
    /// The record was written.
    Written(ArchivedRecord),
    /// The record has new content, and keeps its tags and group.
    Resealed(Vec<u8>),
    /// The record was deleted.
    Deleted,
}

/// Returns the final state of each record that `changes` touch. A shared store may refuse to write
/// the same record twice in one transaction.
pub(crate) fn last_changes(
    changes: &[Change],
    version: Revision,
) -> BTreeMap<(Kind, RecordId), FinalState> {
    let mut records = BTreeMap::new();
    for change in changes {
        let record = records.entry(change.record());
        match change {
            Change::Put { kind, id, sealed, index, group, .. } => {
                record.insert_entry(FinalState::Written(ArchivedRecord {
                    kind: *kind,
                    id: *id,
                    version,
                    index: index.clone(),
                    group: *group,
                    sealed: sealed.clone(),
                }));
            }
            Change::Reseal { sealed, .. } => {
                match record.or_insert_with(|| FinalState::Resealed(Vec::new())) {
                    FinalState::Written(written) => written.sealed.clone_from(sealed),
                    other => *other = FinalState::Resealed(sealed.clone()),
                }
            }
            Change::Delete { .. } => {
                record.insert_entry(FinalState::Deleted);
            }
        }
    }
    records
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_change_of_a_record_wins() {
        let kind = Kind(1);
        let expect = Revision(4);
        let [a, b, c] = [1, 2, 3].map(|byte| RecordId([byte; 16]));
        let put = |id| Change::Put {
            kind,
            id,
            expect: None,
            sealed: vec![1],
            index: vec![],
            group: None,
        };
        let reseal = |id| Change::Reseal { kind, id, expect, sealed: vec![2] };
        let delete = |id| Change::Delete { kind, id, expect };
        let changes = [put(a), reseal(a), reseal(b), put(c), delete(c)];
        let after = last_changes(&changes, Revision(5));
        let written = ArchivedRecord {
            kind,
            id: a,
            version: Revision(5),
            index: vec![],
            group: None,
            sealed: vec![2],
        };
        let expected = [
            (a, FinalState::Written(written)),
            (b, FinalState::Resealed(vec![2])),
            (c, FinalState::Deleted),
        ];
        assert_eq!(after, expected.map(|(id, after)| ((kind, id), after)).into());
    }
}
