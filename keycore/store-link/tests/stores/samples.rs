//! Records, commits and machines for tests, and a model of what a cluster has after them.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

use hsm_store_link::{SharedStore, WriteOutcome};
use keycore_link::{
    ArchivedRecord, Change, Commit, CommitId, Content, GroupTag, Head, IndexTag, Kind, Machine,
    RecordId, Revision,
};
use tokio::sync::mpsc;

/// All records of a cluster.
pub(crate) type Records = BTreeMap<(Kind, RecordId), ArchivedRecord>;

/// Returns an id that is unique in this process.
pub(crate) fn new_id() -> CommitId {
    static LAST: AtomicU64 = AtomicU64::new(0);
    CommitId(u128::from(LAST.fetch_add(1, Ordering::Relaxed) + 1).to_be_bytes())
}

/// Returns a deterministic record id. The ids are evenly distributed, like random ones.
pub(crate) fn record_id(number: u64) -> RecordId {
    let spread = u128::from(number + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835);
    RecordId(spread.to_be_bytes())
}

pub(crate) fn record(number: u64, version: Revision) -> ArchivedRecord {
    let byte = number as u8;
    ArchivedRecord {
        kind: Kind((number % 3) as u8 * 100),
        id: record_id(number),
        version,
        index: vec![IndexTag([byte; 32]); number as usize % 3],
        group: number.is_multiple_of(2).then_some(GroupTag([byte; 32])),
        sealed: vec![byte; 200 + number as usize % 700],
    }
}

/// Writes this record without an expected version, which shared stores don't check.
pub(crate) fn put(record: &ArchivedRecord) -> Change {
    Change::Put {
        kind: record.kind,
        id: record.id,
        expect: None,
        sealed: record.sealed.clone(),
        index: record.index.clone(),
        group: record.group,
    }
}

pub(crate) fn delete(record: &ArchivedRecord) -> Change {
    Change::Delete { kind: record.kind, id: record.id, expect: record.version }
}

pub(crate) fn commit_on(base: Head, changes: Vec<Change>) -> Commit {
    let head = Head { revision: base.revision.next(), id: new_id() };
    Commit { before: base.id, head, machine: 1, content: Content::Changes(changes), mac: [7; 32] }
}

/// Fills a cluster that does not exist with these records. Returns its head.
pub(crate) async fn publish(store: &impl SharedStore, records: &[ArchivedRecord]) -> Head {
    let publication = new_id();
    let base = Head { revision: Revision(41), id: CommitId([0; 16]) };
    let commit = commit_on(base, vec![]);

    assert_eq!(store.begin_publication(publication).await, Ok(WriteOutcome::Made));
    assert_eq!(store.publish(publication, records).await, Ok(WriteOutcome::Made));
    assert_eq!(store.end_publication(publication, &commit).await, Ok(WriteOutcome::Made));
    commit.head
}

/// All records in the store, with the commit that they end with.
pub(crate) async fn copy(store: &impl SharedStore) -> (Records, Option<Commit>) {
    let (sender, mut pages) = mpsc::channel::<Vec<ArchivedRecord>>(1);
    let mut records = Records::new();
    let take = async {
        while let Some(page) = pages.recv().await {
            for record in page {
                let key = (record.kind, record.id);
                assert_eq!(records.insert(key, record), None, "a record came twice");
            }
        }
    };
    let (last, ()) = tokio::join!(store.records(sender), take);
    (records, last.unwrap())
}

/// Applies a commit to the model.
pub(crate) fn apply(records: &mut Records, commit: &Commit) {
    let Content::Changes(changes) = &commit.content else { return records.clear() };
    let version = commit.head.revision;
    for change in changes {
        match change.clone() {
            Change::Put { kind, id, sealed, index, group, .. } => {
                let record = ArchivedRecord { kind, id, version, index, group, sealed };
                records.insert((kind, id), record);
            }
            Change::Reseal { kind, id, sealed, .. } => {
                let record = records.get_mut(&(kind, id)).unwrap();
                (record.sealed, record.version) = (sealed, version);
            }
            Change::Delete { kind, id, .. } => drop(records.remove(&(kind, id))),
        }
    }
}

pub(crate) fn by_key(records: impl IntoIterator<Item = ArchivedRecord>) -> Records {
    records.into_iter().map(|record| ((record.kind, record.id), record)).collect()
}

pub(crate) fn machine(number: u16, beat: u64) -> Machine {
    Machine {
        number,
        mark: CommitId([8; 16]),
        name: format!("machine-{number}"),
        zone: Some("a".to_owned()),
        addresses: vec!["tcp://10.0.0.1:2223".to_owned()],
        applied: Revision(beat),
        engines: 2,
        stale_for_secs: 3600,
        clock: 1,
        beat,
        writer: CommitId([number as u8; 16]),
        boot: CommitId([9; 16]),
    }
}
