//! Tests of the background threads.

use keycore_audit::{Chain, Log, Peer, Sink};
use keycore_engine::{Options, UnsealSecret};
use keycore_secmem::SecretBytes;
use keycore_store::{
    Change, Changes, CommitError, GroupTag, IndexTag, Kind, Record, RecordId, Revision,
    SqliteStore, Store, StoreError,
};

use super::*;

const TIMEOUT: Duration = Duration::from_secs(20);

/// A store that is locked by a stopped process: `changes_since` blocks until the test ends.
struct BlockedStore {
    store: SqliteStore,
    entered: mpsc::Sender<()>,
    release: mpsc::Receiver<()>,
}

impl Store for BlockedStore {
    fn changes_since(&mut self, since: Revision) -> Result<(Revision, Changes), StoreError> {
        self.entered.send(()).unwrap_or(());
        let _released_or_timed_out = self.release.recv_timeout(TIMEOUT);
        self.store.changes_since(since)
    }

    fn revision(&mut self) -> Result<Revision, StoreError> {
        self.store.revision()
    }

    fn load(&mut self, kind: Kind, id: RecordId) -> Result<Option<Record>, StoreError> {
        self.store.load(kind, id)
    }

    fn find(&mut self, kind: Kind, tag: &IndexTag) -> Result<Option<Record>, StoreError> {
        self.store.find(kind, tag)
    }

    fn scan(
        &mut self,
        kind: Kind,
        group: Option<&GroupTag>,
        after: Option<RecordId>,
        limit: usize,
    ) -> Result<Vec<Record>, StoreError> {
        self.store.scan(kind, group, after, limit)
    }

    fn scan_changed(
        &mut self,
        kind: Kind,
        group: &GroupTag,
        since: Revision,
        after: Option<RecordId>,
        limit: usize,
    ) -> Result<Vec<Record>, StoreError> {
        self.store.scan_changed(kind, group, since, after, limit)
    }

    fn count(&mut self, kind: Kind, group: Option<&GroupTag>) -> Result<u64, StoreError> {
        self.store.count(kind, group)
    }

    fn walk(
        &mut self,
        after: Option<(Kind, RecordId)>,
        limit: usize,
    ) -> Result<Vec<(Kind, Record)>, StoreError> {
        self.store.walk(after, limit)
    }

    fn total(&mut self) -> Result<u64, StoreError> {
        self.store.total()
    }

    fn erase(&mut self) -> Result<Revision, StoreError> {
        self.store.erase()
    }

    fn purge(&mut self, timeout: Duration) -> Result<bool, StoreError> {
        self.store.purge(timeout)
    }

    fn commit(&mut self, base: Revision, changes: &[Change]) -> Result<Revision, CommitError> {
        self.store.commit(base, changes)
    }
}

#[derive(Debug, PartialEq)]
enum SinkCall {
    Written,
    Synced,
}

/// A sink that reports each write and each sync to the test.
struct ReportingSink(mpsc::Sender<SinkCall>);

impl Sink for ReportingSink {
    fn write(&mut self, _bytes: &[u8]) -> io::Result<()> {
        self.0.send(SinkCall::Written).map_err(io::Error::other)
    }

    fn sync(&mut self) -> io::Result<()> {
        self.0.send(SinkCall::Synced).map_err(io::Error::other)
    }
}

#[test]
fn the_audit_log_is_written_while_the_store_is_blocked() {
    let dir = tempfile::tempdir().unwrap();
    let open = || SqliteStore::open(&dir.path().join("store.db")).unwrap();
    let (entered, store_blocked) = mpsc::channel();
    let (release, released) = mpsc::channel();
    let (report, reports) = mpsc::channel();
    let log = Log::new(Chain::new(0), Box::new(ReportingSink(report)));
    let secret = UnsealSecret::new(SecretBytes::copy_from(&mut [7; 32]).unwrap()).unwrap();
    let blocked_store = BlockedStore { store: open(), entered, release: released };
    let clock = Clock;
    let store = Box::new(open());
    let options = Options::new(0, 1);
    let engine =
        Engine::open(store, Box::new(blocked_store), log, secret, options, clock.now()).unwrap();
    let engine = Arc::new(engine);

    let periodic_tasks = PeriodicTasks::start(
        &engine,
        Box::new(open()),
        None,
        None,
        "/nonexistent".into(),
        clock,
        AuditStall::default(),
    )
    .unwrap();
    store_blocked.recv_timeout(TIMEOUT).unwrap();
    let mut connection = engine.connect(Peer::Local { uid: 0, gid: 0, pid: 1 });
    let _refused =
        engine.begin(&mut connection, clock.now(), b"no hello", keycore_engine::LoopLoad::Busy);
    assert_eq!(reports.recv_timeout(TIMEOUT / 2), Ok(SinkCall::Written));
    assert_eq!(reports.recv_timeout(TIMEOUT / 2), Ok(SinkCall::Synced));
    drop(release);
    periodic_tasks.stop();
}

#[test]
fn periods_end_together_wherever_they_begin() {
    for (now, end) in [(1000, 1025), (1001, 1025), (1024, 1025), (1025, 1050)] {
        let now = Duration::from_millis(now);
        assert_eq!(now + rest_of_period(now), Duration::from_millis(end));
    }
}
