//! Tests of [`SqliteStore`], and fixtures for the submodules.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;

use rusqlite::StatementStatus;
use tempfile::TempDir;

use super::*;
use crate::Change;

mod archive;
mod model;
mod power_cut;
mod purge;
mod shared;
mod sharing;

const KEYS: Kind = Kind(1);
const USERS: Kind = Kind(2);

/// A store file in a directory of its own.
struct StoreFile {
    directory: TempDir,
}

impl StoreFile {
    fn new() -> Self {
        Self { directory: tempfile::tempdir().unwrap() }
    }

    /// Uses a RAM disk if there is one, where syncs are free.
    fn in_memory() -> Self {
        let memory = Path::new("/dev/shm");
        if memory.is_dir() {
            Self { directory: tempfile::tempdir_in(memory).unwrap() }
        } else {
            Self::new()
        }
    }

    fn path(&self) -> PathBuf {
        self.directory.path().join("store.db")
    }

    fn open(&self) -> SqliteStore {
        SqliteStore::open(&self.path()).unwrap()
    }
}

fn id(n: u8) -> RecordId {
    RecordId([n; 16])
}

fn tag(n: u8) -> IndexTag {
    IndexTag([n; 32])
}

fn group(n: u8) -> GroupTag {
    GroupTag([n; 32])
}

fn put(n: u8, expect: Option<Revision>, content: &[u8], tags: &[u8]) -> Change {
    let index = tags.iter().copied().map(tag).collect();
    Change::Put { kind: KEYS, id: id(n), expect, sealed: content.to_vec(), index, group: None }
}

fn delete(n: u8, expect: u64) -> Change {
    Change::Delete { kind: KEYS, id: id(n), expect: Revision(expect) }
}

fn record(n: u8, version: u64, content: &[u8]) -> Record {
    Record { id: id(n), version: Revision(version), sealed: content.to_vec() }
}

#[test]
fn lookups_reuse_their_query_plan() {
    let file = StoreFile::new();
    let mut store = file.open();
    let first = store
        .commit(Revision(0), &[put(1, None, b"one", &[1]), put(2, None, b"two", &[2])])
        .unwrap();
    for n in [1, 2, 1, 3] {
        let expected = (n < 3).then_some(first);
        assert_eq!(store.load(KEYS, id(n)).unwrap().map(|record| record.version), expected);
        assert_eq!(store.find(KEYS, &tag(n)).unwrap().map(|record| record.version), expected);
    }
    for lookup in [read::LOAD, read::FIND] {
        let statement = store.db.prepare_cached(lookup).unwrap();
        let runs = statement.get_status(StatementStatus::Run);
        assert_eq!((runs, statement.get_status(StatementStatus::RePrepare)), (4, 0), "{lookup}");
    }
}

#[test]
fn commits_persist_after_reopening() {
    let file = StoreFile::new();
    let mut store = file.open();
    assert_eq!(store.revision().unwrap(), Revision(0));
    assert_eq!(store.commit(Revision(0), &[put(1, None, b"one", &[1, 2])]).unwrap(), Revision(1));
    drop(store);

    let mut store = file.open();
    assert_eq!(store.revision().unwrap(), Revision(1));
    assert_eq!(store.load(KEYS, id(1)).unwrap(), Some(record(1, 1, b"one")));
    assert_eq!(store.find(KEYS, &tag(2)).unwrap(), Some(record(1, 1, b"one")));
    assert_eq!(store.load(USERS, id(1)).unwrap(), None, "kinds don't mix");
    assert_eq!(store.find(USERS, &tag(2)).unwrap(), None);
}

#[test]
fn a_store_that_replaces_an_open_new_one_keeps_its_records() {
    let [real, new] = [(); 2].map(|()| StoreFile::new());
    let mut store = real.open();
    store.commit(Revision(0), &[put(1, None, b"one", &[])]).unwrap();
    let path = store.path.clone();
    drop(store);
    let empty = new.open();
    fs::rename(path, &empty.path).unwrap();
    drop(empty);
    assert_eq!(new.open().load(KEYS, id(1)).unwrap(), Some(record(1, 1, b"one")));
}

#[test]
fn a_stale_base_or_version_is_a_conflict_and_changes_nothing() {
    let file = StoreFile::new();
    let mut one = file.open();
    let mut two = file.open();
    assert_eq!((one.revision().unwrap(), two.revision().unwrap()), (Revision(0), Revision(0)));
    one.commit(Revision(0), &[put(1, None, b"one", &[])]).unwrap();

    assert!(matches!(
        two.commit(Revision(0), &[put(2, None, b"two", &[])]),
        Err(CommitError::Conflict)
    ));
    assert_eq!(two.revision().unwrap(), Revision(1), "the other handle sees the commit");
    let stale = [
        put(1, None, b"exists", &[]),
        put(1, Some(Revision(0)), b"old version", &[]),
        put(3, Some(Revision(1)), b"does not exist", &[]),
        delete(1, 0),
        delete(3, 1),
    ];
    for change in stale {
        let commit =
            two.commit(Revision(1), &[put(9, None, b"must not stay", &[9]), change.clone()]);
        assert!(matches!(commit, Err(CommitError::Conflict)), "{change:?}: {commit:?}");
    }
    assert_eq!(two.revision().unwrap(), Revision(1));
    assert_eq!(two.find(KEYS, &tag(9)).unwrap(), None);
    assert_eq!(
        two.commit(Revision(1), &[put(1, Some(Revision(1)), b"new", &[])]).unwrap(),
        Revision(2)
    );
    assert_eq!(one.load(KEYS, id(1)).unwrap(), Some(record(1, 2, b"new")));
}

#[test]
fn a_tag_is_unique_until_it_is_released() {
    let file = StoreFile::new();
    let mut store = file.open();
    store.commit(Revision(0), &[put(1, None, b"one", &[1])]).unwrap();
    let taken = store.commit(Revision(1), &[put(2, None, b"two", &[2, 1])]);
    assert!(matches!(taken, Err(CommitError::Taken(KEYS))), "{taken:?}");
    assert_eq!(store.find(KEYS, &tag(2)).unwrap(), None, "the failed commit is rolled back");

    // The same tag may belong to a record of another kind.
    let user = Change::Put {
        kind: USERS,
        id: id(7),
        expect: None,
        sealed: vec![7],
        index: vec![tag(1)],
        group: None,
    };
    store.commit(Revision(1), &[user]).unwrap();

    // Two tags move between records in one commit, and the record that receives a tag comes first.
    let moved = [put(2, None, b"two", &[1]), put(1, Some(Revision(1)), b"one", &[3])];
    store.commit(Revision(2), &moved).unwrap();
    assert_eq!(store.find(KEYS, &tag(1)).unwrap().unwrap().id, id(2));
    assert_eq!(store.find(KEYS, &tag(3)).unwrap().unwrap().id, id(1));

    // Deleting a record frees its tag.
    store.commit(Revision(3), &[delete(2, 3)]).unwrap();
    assert_eq!(store.find(KEYS, &tag(1)).unwrap(), None);
    store.commit(Revision(4), &[put(4, None, b"four", &[1])]).unwrap();
    assert_eq!(store.find(KEYS, &tag(1)).unwrap().unwrap().id, id(4));
}

#[test]
fn one_commit_may_not_name_a_record_twice() {
    let file = StoreFile::new();
    let mut store = file.open();
    let commit =
        store.commit(Revision(0), &[put(1, None, b"a", &[]), put(1, Some(Revision(1)), b"b", &[])]);
    assert!(matches!(
        commit,
        Err(CommitError::Repeated { kind: KEYS, id: repeated }) if repeated == id(1)
    ));
    assert_eq!(store.revision().unwrap(), Revision(0));
}

#[test]
fn scans_and_counts_by_kind_and_group() {
    let file = StoreFile::new();
    let mut store = file.open();
    let changes: Vec<_> = (0..10)
        .rev()
        .map(|n| Change::Put {
            kind: KEYS,
            id: id(n),
            expect: None,
            sealed: vec![n],
            index: vec![],
            group: Some(group(n % 2)),
        })
        .collect();
    store.commit(Revision(0), &changes).unwrap();
    let ids =
        |records: Vec<Record>| records.into_iter().map(|record| record.id.0[0]).collect::<Vec<_>>();

    assert_eq!(ids(store.scan(KEYS, None, None, 4).unwrap()), [0, 1, 2, 3]);
    assert_eq!(ids(store.scan(KEYS, None, Some(id(3)), 100).unwrap()), [4, 5, 6, 7, 8, 9]);
    assert_eq!(ids(store.scan(KEYS, Some(&group(1)), Some(id(1)), 3).unwrap()), [3, 5, 7]);
    assert_eq!(ids(store.scan(USERS, None, None, 100).unwrap()), [] as [u8; 0]);
    assert_eq!(store.count(KEYS, None).unwrap(), 10);
    assert_eq!(store.count(KEYS, Some(&group(0))).unwrap(), 5);

    let regroup = Change::Put {
        kind: KEYS,
        id: id(0),
        expect: Some(Revision(1)),
        sealed: vec![],
        index: vec![],
        group: Some(group(1)),
    };
    store.commit(Revision(1), &[regroup, delete(1, 1)]).unwrap();
    assert_eq!(store.count(KEYS, None).unwrap(), 9);
    assert_eq!(store.count(KEYS, Some(&group(0))).unwrap(), 4);
    assert_eq!(store.count(KEYS, Some(&group(1))).unwrap(), 5);
    assert_eq!(store.count(KEYS, Some(&group(2))).unwrap(), 0);
}

#[test]
fn scan_changed_uses_an_index_that_is_added_to_older_stores() {
    let file = StoreFile::new();
    let mut store = file.open();
    store.db.execute_batch("DROP INDEX records_by_change").unwrap();
    let of_group = |n: u8, expect: Option<u64>| Change::Put {
        kind: KEYS,
        id: id(n),
        expect: expect.map(Revision),
        sealed: vec![n],
        index: vec![],
        group: Some(group(1)),
    };
    store.commit(Revision(0), &[4, 3, 2, 1].map(|n| of_group(n, None))).unwrap();
    store.commit(Revision(1), &[put(9, None, b"of no group", &[])]).unwrap();
    drop(store);

    let mut store = file.open();
    store.commit(Revision(2), &[of_group(2, Some(1)), of_group(5, None)]).unwrap();
    let mut changed = |since, after: Option<u8>, limit| {
        let records =
            store.scan_changed(KEYS, &group(1), Revision(since), after.map(id), limit).unwrap();
        records.into_iter().map(|record| record.id.0[0]).collect::<Vec<_>>()
    };
    assert_eq!(changed(0, None, 9), [1, 3, 4, 2, 5]);
    assert_eq!(changed(0, None, 2), [1, 3]);
    assert_eq!(changed(1, Some(3), 2), [4, 2], "the next page");
    assert_eq!(changed(1, None, 9), [2, 5]);
    assert_eq!(changed(3, None, 9), [] as [u8; 0]);
    assert_eq!(changed(u64::MAX, None, 9), [] as [u8; 0]);
    let statement = store.db.prepare_cached(read::SCAN_CHANGED).unwrap();
    assert_eq!(
        statement.get_status(StatementStatus::Sort),
        0,
        "the index makes sorting unnecessary"
    );
}

#[test]
fn change_feed_is_deduplicated_and_pruned() {
    let file = StoreFile::new();
    let mut writer = file.open();
    let mut follower = file.open();
    writer.commit(Revision(0), &[put(1, None, b"a", &[]), put(2, None, b"b", &[])]).unwrap();
    writer.commit(Revision(1), &[put(1, Some(Revision(1)), b"c", &[])]).unwrap();
    writer.commit(Revision(2), &[delete(2, 1)]).unwrap();

    let (now, Changes::These(mut changed)) = follower.changes_since(Revision(0)).unwrap() else {
        panic!()
    };
    changed.sort_unstable();
    assert_eq!((now, changed), (Revision(3), vec![(KEYS, id(1)), (KEYS, id(2))]));
    let last = follower.changes_since(Revision(2)).unwrap();
    assert_eq!(last, (Revision(3), Changes::These(vec![(KEYS, id(2))])));
    assert_eq!(follower.changes_since(now).unwrap(), (now, Changes::These(vec![])));
    assert_eq!(
        follower.changes_since(Revision(4)).unwrap(),
        (now, Changes::All),
        "a revision from the future: the store was replaced"
    );

    writer.db.execute_batch("PRAGMA synchronous = OFF").unwrap();
    let mut revision = now;
    let mut version = Revision(2);
    for _ in 0..FEED_LENGTH {
        revision = writer.commit(revision, &[put(1, Some(version), b"", &[])]).unwrap();
        version = revision;
    }
    assert_eq!(follower.changes_since(Revision(2)).unwrap(), (revision, Changes::All));
    assert_eq!(
        follower.changes_since(now).unwrap(),
        (revision, Changes::These(vec![(KEYS, id(1))])),
        "just inside of the feed"
    );
    let rows: u64 =
        writer.db.query_row("SELECT count(*) FROM changes", [], |row| row.get(0)).unwrap();
    assert_eq!(rows, FEED_LENGTH, "the feed is pruned");
}

#[test]
fn database_wal_and_shm_files_are_private() {
    let file = StoreFile::new();
    let mut store = file.open();
    store.commit(Revision(0), &[put(1, None, b"one", &[])]).unwrap();
    for name in ["store.db", "store.db-wal", "store.db-shm"] {
        let metadata = fs::metadata(file.directory.path().join(name)).unwrap();
        assert_eq!(metadata.permissions().mode() & 0o777, 0o600, "{name}");
    }
}

#[test]
fn store_accessible_to_other_users_is_refused() {
    let file = StoreFile::new();
    drop(file.open());
    let refused = |mode, path: &Path| {
        fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
        let error = SqliteStore::open(&file.path()).err().unwrap();
        assert!(matches!(error, StoreError::Exposed { .. }), "{error}");
        assert!(error.to_string().contains("chmod"), "{error}");
        assert_eq!(
            SqliteStore::check_path(&file.path()).err().unwrap().to_string(),
            error.to_string()
        );
    };
    refused(0o640, &file.path());
    fs::set_permissions(file.path(), Permissions::from_mode(0o600)).unwrap();
    refused(0o770, file.directory.path());
    fs::set_permissions(file.directory.path(), Permissions::from_mode(0o700)).unwrap();
    file.open();

    let link = file.directory.path().join("link.db");
    std::os::unix::fs::symlink(file.path(), &link).unwrap();
    assert!(matches!(SqliteStore::open(&link), Err(StoreError::Exposed { .. })));
    assert!(matches!(
        SqliteStore::open(&file.directory.path().join("absent/store.db")),
        Err(StoreError::Open { .. })
    ));
}

#[test]
fn check_path_creates_no_file() {
    let file = StoreFile::new();
    let files = || fs::read_dir(file.directory.path()).unwrap().count();
    SqliteStore::check_path(&file.path()).unwrap();
    assert_eq!(files(), 0);
    let store = file.open();
    SqliteStore::check_path(&file.path()).unwrap();
    drop(store);
    SqliteStore::check_path(&file.path()).unwrap();
    assert_eq!(files(), 1);
}

#[test]
fn foreign_newer_and_damaged_files_are_distinguished_and_not_modified() {
    let foreign = StoreFile::new();
    let db = Connection::open(foreign.path()).unwrap();
    db.execute_batch("CREATE TABLE theirs (x)").unwrap();
    drop(db);
    fs::set_permissions(foreign.path(), Permissions::from_mode(0o600)).unwrap();
    let before = fs::read(foreign.path()).unwrap();
    assert!(matches!(SqliteStore::open(&foreign.path()), Err(StoreError::NotAStore { .. })));
    assert!(matches!(SqliteStore::check_path(&foreign.path()), Err(StoreError::NotAStore { .. })));
    assert_eq!(fs::read(foreign.path()).unwrap(), before);

    let newer = StoreFile::new();
    newer.open().db.pragma_update(None, "user_version", 3).unwrap();
    let error = SqliteStore::open(&newer.path()).err().unwrap();
    assert!(matches!(error, StoreError::TooNew { found: 3, known: 2, .. }), "{error}");
    assert_eq!(
        SqliteStore::check_path(&newer.path()).err().unwrap().to_string(),
        error.to_string()
    );

    let garbage = StoreFile::new();
    fs::write(
        garbage.path(),
        "this is not a database, but long enough to be taken for one".repeat(100),
    )
    .unwrap();
    fs::set_permissions(garbage.path(), Permissions::from_mode(0o600)).unwrap();
    assert!(matches!(SqliteStore::open(&garbage.path()), Err(StoreError::NotAStore { .. })));
    assert!(matches!(SqliteStore::check_path(&garbage.path()), Err(StoreError::NotAStore { .. })));

    let damaged = StoreFile::new();
    let mut store = damaged.open();
    for n in 0..50 {
        store.commit(Revision(n.into()), &[put(n, None, &[n; 3000], &[n])]).unwrap();
    }
    drop(store);
    let mut bytes = fs::read(damaged.path()).unwrap();
    bytes[4096..].fill(0x5a);
    fs::write(damaged.path(), bytes).unwrap();
    let error = SqliteStore::open(&damaged.path())
        .and_then(|mut store| store.load(KEYS, id(1)))
        .unwrap_err();
    assert!(matches!(error, StoreError::Damaged { .. }), "{error:?}");
}
