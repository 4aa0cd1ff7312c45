//! Deleted records leave no traces in the store's files.

use super::*;

impl StoreFile {
    /// Whether the database and its write-ahead log contain these bytes.
    fn contains(&self, bytes: &[u8]) -> [bool; 2] {
        ["store.db", "store.db-wal"].map(|file| {
            let content = fs::read(self.directory.path().join(file)).unwrap_or_default();
            content.windows(bytes.len()).any(|window| window == bytes)
        })
    }
}

/// Returns bytes that no store contains by chance.
fn marker(n: u8) -> Vec<u8> {
    [b"the secret of the deleted key ", [n; 40].as_slice()].concat()
}

#[test]
fn purge_removes_a_deleted_record_from_the_journal() {
    let file = StoreFile::new();
    let mut store = file.open();
    store.commit(Revision(0), &[put(1, None, &marker(1), &[1])]).unwrap();
    store.commit(Revision(1), &[delete(1, 1)]).unwrap();
    assert_eq!(file.contains(&marker(1)), [false, true]);
    assert!(store.purge(Duration::ZERO).unwrap());
    assert_eq!(file.contains(&marker(1)), [false, false]);
    // A second purge has nothing to do, and succeeds.
    assert!(store.purge(Duration::ZERO).unwrap());
}

#[test]
fn purge_returns_false_while_a_snapshot_is_open() {
    let file = StoreFile::new();
    let mut store = file.open();
    let mut reader = file.open();
    store.commit(Revision(0), &[put(1, None, &marker(2), &[1])]).unwrap();
    reader.begin_export().unwrap();
    store.erase().unwrap();
    assert!(!store.purge(Duration::from_millis(20)).unwrap());
    assert_eq!(file.contains(&marker(2)), [false, true]);
    reader.end_export();
    assert!(store.purge(Duration::from_millis(20)).unwrap());
    assert_eq!(file.contains(&marker(2)), [false, false]);
}

#[test]
fn the_journal_shrinks_after_a_large_commit() {
    let file = StoreFile::new();
    let mut store = file.open();
    let large: Vec<_> = (1..=12).map(|n| put(n, None, &vec![n; 1 << 20], &[n])).collect();
    store.commit(Revision(0), &large).unwrap();
    let length = || fs::metadata(file.directory.path().join("store.db-wal")).unwrap().len();
    assert!(length() > 12 << 20);
    // After SQLite's automatic checkpoint, the next commit resets the log.
    for n in 0..2 {
        store
            .commit(Revision(1 + n), &[put(20, (n > 0).then_some(Revision(2)), b"small", &[20])])
            .unwrap();
    }
    assert!(length() <= 8 << 20, "{}", length());
}
