//! A shared store in the test's memory, and a link that speaks to one engine as `hsm-store-link`
//! does.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread::JoinHandle;
use std::time::Duration;

use keycore_link::{
    Answer, ArchivedRecord, Change, Commit, CommitId, Content, FromEngine, FromLink, Head, Kind,
    RecordId, Revision, VERSION,
};
use rustix::time::{ClockId, clock_gettime};

use super::link::Connection;

/// Interval between two updates.
const INTERVAL: Duration = Duration::from_millis(10);

#[derive(Clone, Default)]
pub(super) struct SimulatedStore(Arc<Mutex<Shared>>);

#[derive(Clone, Default)]
pub(super) struct Shared {
    pub(super) head: Option<Head>,
    commits: Vec<Commit>,
    records: BTreeMap<(Kind, RecordId), ArchivedRecord>,
    machines: BTreeMap<u16, CommitId>,
    /// The names of the received requests in order, except refreshes.
    pub(super) requests: Vec<&'static str>,
}

/// A simulated link. Dropping it simulates the exit of its process.
pub(super) struct SimulatedLink {
    stopped: Arc<AtomicBool>,
    frozen: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl SimulatedStore {
    pub(super) fn locked(&self) -> MutexGuard<'_, Shared> {
        self.0.lock().unwrap()
    }

    /// Starts a link that connects to an engine, and reconnects whenever the connection closes.
    pub(super) fn link(&self, socket: PathBuf) -> SimulatedLink {
        let stopped = Arc::new(AtomicBool::new(false));
        let frozen = Arc::new(AtomicBool::new(false));
        let store = self.clone();
        let is_stopped = Arc::clone(&stopped);
        let is_frozen = Arc::clone(&frozen);
        let thread = std::thread::spawn(move || {
            while !is_stopped.load(Ordering::Relaxed) {
                let _closed = store.serve(&socket, &is_stopped, &is_frozen);
                std::thread::sleep(INTERVAL);
            }
        });
        SimulatedLink { stopped, frozen, thread: Some(thread) }
    }

    fn serve(
        &self,
        socket: &Path,
        is_stopped: &AtomicBool,
        is_frozen: &AtomicBool,
    ) -> std::io::Result<()> {
        let mut writer = Connection::new(UnixStream::connect(socket)?);
        let mut reader = writer.duplicate();
        let (sender, messages) = mpsc::channel();
        let reading = std::thread::spawn(move || {
            while let Some(message) = reader.try_next() {
                if sender.send(message).is_err() {
                    return;
                }
            }
        });
        let served = self.run_protocol(&mut writer, &messages, is_stopped, is_frozen);
        writer.close();
        reading.join().unwrap();
        served
    }

    fn run_protocol(
        &self,
        engine: &mut Connection,
        messages: &mpsc::Receiver<FromEngine>,
        is_stopped: &AtomicBool,
        is_frozen: &AtomicBool,
    ) -> std::io::Result<()> {
        engine
            .try_send(&FromLink::Hello { version: VERSION, store: "a simulated store".into() })?;
        // The head of the engine's copy, once reported. The inner `None` means that it has no copy.
        let mut copy_head = None;
        while !is_stopped.load(Ordering::Relaxed) {
            if is_frozen.load(Ordering::Relaxed) {
                std::thread::sleep(INTERVAL);
                continue;
            }
            match messages.recv_timeout(INTERVAL) {
                Ok(FromEngine::Hello { machine, .. }) => {
                    self.locked().machines.extend(machine);
                }
                Ok(FromEngine::Have { copy, .. }) => copy_head = Some(copy),
                Ok(FromEngine::Expect { .. }) => {}
                Ok(FromEngine::Refresh { request }) => {
                    self.send_update(engine, copy_head)?;
                    engine.try_send(&FromLink::Answer { request, answer: Answer::Done })?;
                }
                Ok(FromEngine::SendAll { request }) => self.send_all(engine, request)?,
                Ok(other) => {
                    let (request, answer) = self.locked().execute(other);
                    engine.try_send(&FromLink::Answer { request, answer })?;
                }
                Err(RecvTimeoutError::Timeout) => self.send_update(engine, copy_head)?,
                Err(RecvTimeoutError::Disconnected) => return Err(ErrorKind::UnexpectedEof.into()),
            }
        }
        Ok(())
    }

    fn send_update(
        &self,
        engine: &mut Connection,
        copy_head: Option<Option<Head>>,
    ) -> std::io::Result<()> {
        let Some(copy) = copy_head else { return Ok(()) };
        let now = clock_gettime(ClockId::Boottime);
        let asked_at = u64::try_from(now.tv_sec * 1000 + now.tv_nsec / 1_000_000).unwrap();
        let (head, commits) = {
            let shared = self.locked();
            let after = copy.map_or(Revision(u64::MAX), |head| head.revision);
            let is_newer = |commit: &&Commit| commit.head.revision > after;
            (shared.head, shared.commits.iter().filter(is_newer).cloned().collect())
        };
        engine.try_send(&FromLink::News { asked_at, head, commits })
    }

    fn send_all(&self, engine: &mut Connection, request: u64) -> std::io::Result<()> {
        let (records, last) = {
            let mut shared = self.locked();
            shared.requests.push("send all");
            (shared.records.values().cloned().collect::<Vec<_>>(), shared.commits.last().cloned())
        };
        for page in records.chunks(3) {
            engine.try_send(&FromLink::Records { request, records: page.to_vec(), last: None })?;
        }
        engine.try_send(&FromLink::Records { request, records: Vec::new(), last })
    }
}

impl Shared {
    fn execute(&mut self, message: FromEngine) -> (u64, Answer) {
        let (name, request, answer) = match message {
            FromEngine::Commit { request, commit } => ("commit", request, self.commit(&commit)),
            FromEngine::Restore { request, commits } => {
                let answers: Vec<_> = commits.iter().map(|commit| self.commit(commit)).collect();
                let failed = answers.into_iter().find(|answer| *answer != Answer::Done);
                ("restore", request, failed.unwrap_or(Answer::Done))
            }
            FromEngine::Claim { request, mark } => {
                let free = (0..).find(|number| !self.machines.contains_key(number)).unwrap();
                self.machines.insert(free, mark);
                ("claim", request, Answer::Number(free))
            }
            FromEngine::Publish { request, first, records } => {
                if first {
                    self.records.clear();
                }
                let named = |record: ArchivedRecord| ((record.kind, record.id), record);
                self.records.extend(records.into_iter().map(named));
                ("publish", request, Answer::Done)
            }
            FromEngine::EndPublish { request, commit } => {
                assert_eq!(self.head, None);
                self.head = Some(commit.head);
                self.commits = vec![commit];
                ("end publish", request, Answer::Done)
            }
            FromEngine::Leave { request, last } => {
                if last {
                    *self =
                        Self { requests: std::mem::take(&mut self.requests), ..Self::default() };
                }
                ("leave", request, Answer::Done)
            }
            FromEngine::Count { request } => {
                let count = self.head.map(|head| Answer::Count(head, self.records.len() as u64));
                ("count", request, count.unwrap_or(Answer::Conflict(None)))
            }
            other => panic!("unexpected request {other:?}"),
        };
        self.requests.push(name);
        (request, answer)
    }

    fn commit(&mut self, commit: &Commit) -> Answer {
        if self.commits.iter().any(|applied| applied.head == commit.head) {
            return Answer::Done;
        }
        if self.head != Some(commit.base()) {
            return Answer::Conflict(self.head);
        }
        self.head = Some(commit.head);
        self.commits.push(commit.clone());
        let version = commit.head.revision;
        let Content::Changes(changes) = &commit.content else {
            self.records.clear();
            return Answer::Done;
        };
        for change in changes.iter().cloned() {
            let name = change.record();
            match change {
                Change::Put { kind, id, sealed, index, group, .. } => {
                    let record = ArchivedRecord { kind, id, version, index, group, sealed };
                    self.records.insert(name, record);
                }
                Change::Reseal { sealed, .. } => {
                    let record = self.records.get_mut(&name).unwrap();
                    (record.version, record.sealed) = (version, sealed);
                }
                Change::Delete { .. } => drop(self.records.remove(&name).unwrap()),
            }
        }
        Answer::Done
    }
}

impl SimulatedLink {
    /// Suspends the link, as SIGSTOP does, or resumes it.
    pub(super) fn freeze(&self, frozen: bool) {
        self.frozen.store(frozen, Ordering::Relaxed);
    }
}

impl Drop for SimulatedLink {
    fn drop(&mut self) {
        self.stopped.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            let ended = thread.join();
            assert!(ended.is_ok() || std::thread::panicking(), "the link has panicked");
        }
    }
}
