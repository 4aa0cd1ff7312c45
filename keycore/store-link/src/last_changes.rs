//! What a commit leaves of each record that it changes.

use std::collections::BTreeMap;

use keycore_link::{ArchivedRecord, Change, Kind, RecordId, Revision};

/// A record after a commit.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum After {
    /// It is this one.
    Written(ArchivedRecord),
    /// It has this content, and the tags and the group that it had before.
    Resealed(Vec<u8>),
    /// It is gone.
    Deleted,
}

/// The records that a commit of this revision changes, each once: a shared store may refuse to
/// write the same one twice.
pub(crate) fn last_changes(
    changes: &[Change],
    version: Revision,
) -> BTreeMap<(Kind, RecordId), After> {
    let mut records = BTreeMap::new();
    for change in changes {
        let record = records.entry(change.record());
        match change {
            Change::Put { kind, id, sealed, index, group, .. } => {
                record.insert_entry(After::Written(ArchivedRecord {
                    kind: *kind,
                    id: *id,
                    version,
                    index: index.clone(),
                    group: *group,
                    sealed: sealed.clone(),
                }));
            }
            Change::Reseal { sealed, .. } => {
                match record.or_insert_with(|| After::Resealed(Vec::new())) {
                    After::Written(written) => written.sealed.clone_from(sealed),
                    other => *other = After::Resealed(sealed.clone()),
                }
            }
            Change::Delete { .. } => {
                record.insert_entry(After::Deleted);
            }
        }
    }
    records
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_change_of_a_record_counts() {
        let (kind, expect) = (Kind(1), Revision(4));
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
        let expected =
            [(a, After::Written(written)), (b, After::Resealed(vec![2])), (c, After::Deleted)];
        assert_eq!(after, expected.map(|(id, after)| ((kind, id), after)).into());
    }
}
