//! The way to other machines. `hsm-store-link` connects to a socket here, brings the commits that
//! others have made, and carries this machine's to the shared store.
//!
//! | thread | what it does |
//! |---|---|
//! | `link-accept` | lets one `hsm-store-link` in: [`listener`] |
//! | `link` | reads its messages and applies news to the machine's copy: [`reader`], [`follower`] |
//! | `copier` | whatever takes long, one replica at a time: [`copier`] |
//!
//! Commits wait on the thread that asks for them, without a lock. All replicas of a machine apply
//! the same news to the same copy, and the first one does the work: a replica that hangs delays no
//! other.

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, SyncSender};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError, Weak};
use std::time::{Duration, Instant};

use keycore_link::{
    Answer, ArchivedRecord, Commit, CommitId, Condition, FromEngine, Head, Revision, Seen, VERSION,
    replica_number,
};
use keycore_store::{Carried, Link, SharedCopy, Sharing, Standing, StoreError};

mod copier;
mod diagnosis;
mod listener;
mod follower;
pub(crate) mod number;
mod divergence;
mod peers;
mod reader;
pub(crate) mod startup;
pub(crate) mod status;
mod stream;
pub(crate) mod request;

pub(crate) use copier::lock_path;
pub(crate) use follower::machine;

use follower::Finding;
use peers::Peers;
use stream::Writer;

use crate::clock::Clock;
use crate::config::Config;
use crate::exit::StartError;
use crate::listener::SocketFile;

/// A link that has been silent for so long is out of reach: it reports every look at the shared
/// store, many times a second.
const SILENCE: Duration = Duration::from_secs(1);
/// Longest wait for the answer to a commit. The link itself gives up after five seconds.
const COMMIT: Duration = Duration::from_secs(6);
/// Longest wait for news that were asked for.
const REFRESH: Duration = Duration::from_secs(1);
/// Longest wait for any other answer.
const ANSWER: Duration = Duration::from_secs(10);

/// What a replica has of the link. Dropping it removes its files from the socket directory.
pub(crate) struct LinkOfReplica {
    pub(crate) link: StoreLink,
    pub(crate) sharing: Arc<Sharing>,
    /// The replica's number in the cluster.
    pub(crate) number: u16,
    status: PathBuf,
    _socket: SocketFile,
}

impl Drop for LinkOfReplica {
    fn drop(&mut self) {
        let _was_not_there = std::fs::remove_file(&self.status);
    }
}

/// A replica's connection to `hsm-store-link`, whether there is one at the moment or not.
#[derive(Clone)]
pub(crate) struct StoreLink(Arc<Shared>);

/// What the threads of a replica share.
struct Shared {
    clock: Clock,
    /// What the link is told first, without the machine's number.
    introduction: Introduction,
    state: Mutex<State>,
    /// Notified whenever the state changes in a way that somebody may wait for.
    changed: Condvar,
    /// Held by the thread that writes updates to the machine's copy.
    writing: Mutex<()>,
}

/// What a replica tells the link about itself.
#[derive(Debug, Clone)]
struct Introduction {
    index: u16,
    /// The machine's number at the start of this process.
    machine: u16,
    zone: Option<String>,
    address: Option<String>,
    stale_for: Duration,
}

#[derive(Default)]
#[expect(clippy::struct_excessive_bools, reason = "independent facts")]
struct State {
    /// The engine is open, or has failed to open without the updates.
    accepts_updates: bool,
    connection: Option<Arc<Writer>>,
    /// The shared store, in the link's words.
    store: String,
    /// When the link sent its last message.
    heard: Duration,
    /// Why the link can't reach the shared store.
    unreachable: Option<String>,
    /// Number of the last request.
    requests: u64,
    waiting: HashMap<u64, SyncSender<Reply>>,
    /// A question for news that is not answered yet, and when it was asked.
    refresh: Option<(u64, Duration)>,
    /// The shared store's head as of the last news; `None` before the first.
    shared: Option<Option<Head>>,
    condition: Condition,
    /// How the copy compared with the shared store in the last update.
    finding: Option<Finding>,
    peers: Peers,
    /// Whether the copy had everything that the last news told of.
    complete: bool,
    contact: Option<Duration>,
    /// The last contact of the previous process.
    saved_contact: Option<Duration>,
    trouble: Option<String>,
    /// The link keeps this machine out of the shared store.
    is_excluded: bool,
    /// Why commits of other machines can't be written to the copy.
    update_error: Option<String>,
    /// Why the last attempt to copy all records failed.
    copy_error: Option<String>,
    /// Why the shared store refused the last commit.
    refusal: Option<String>,
    /// The number of records in the shared store and in the copy, at the same head.
    record_counts: Option<(u64, u64)>,
    /// Work for the copier.
    task: Option<Task>,
    machines: (Vec<Seen>, Duration),
    /// The copy's last commit.
    copy: Option<Head>,
    /// The engine's memory has everything up to this commit.
    applied: Revision,
    /// What the link was last told of the two.
    told: Option<(Option<Head>, Revision)>,
    /// Wakes the thread that follows the store.
    follower: Weak<SyncSender<()>>,
    /// Why this process has to be started anew.
    restart: Option<&'static str>,
    /// Records in the copy were not written by this cluster's engines.
    forged: bool,
    /// Collects the commits of the shared store, while somebody asks for its past.
    history: Option<Vec<Head>>,
}

/// Work that the copier does when it is found to be necessary.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Task {
    /// The copy, which ends here, is too old for the commits that the shared store keeps.
    CopyAll(Head),
    /// The shared store has lost commits that the copy has.
    Restore,
}

/// A reply to a request.
#[derive(Debug)]
enum Reply {
    Answer(Answer),
    Records { records: Vec<ArchivedRecord>, last: Option<Commit> },
}

/// The link is not there, or can't reach the shared store: nothing was asked.
#[derive(Debug)]
struct OutOfReach;

impl StoreLink {
    /// Listens for the link of replica `index`, and starts the threads.
    ///
    /// # Errors
    ///
    /// If the store can't be read, or the socket can't be made.
    ///
    /// `overflow_uid` is what [`peer::overflow_uid`](crate::peer::overflow_uid) says.
    pub(crate) fn start(
        config: &Config,
        index: u16,
        clock: Clock,
        overflow_uid: Option<u32>,
    ) -> Result<Option<LinkOfReplica>, StartError> {
        let Some(cluster) = &config.cluster else { return Ok(None) };
        let introduction = Introduction {
            index,
            machine: 0,
            zone: config.zone.as_ref().map(|zone| zone.as_str().to_owned()),
            address: config.advertised_address(index),
            stale_for: cluster.stale_for,
        };
        let (link, sharing, copy) = Self::open(config, introduction, clock)?;
        let number = replica_number(link.0.introduction.machine, index);
        let (socket, file) = listener::bind(config, index)?;
        let copiers = SharedCopy::open(&config.store_path(), Arc::clone(&sharing))?;
        let allowed = listener::filter(cluster.link_uid, overflow_uid);
        let parted = divergence::Parted::read(&config.state_dir, index);
        let started = listener::start(socket, allowed, &link)
            .and_then(|streams| reader::start(link.clone(), copy, parted, config, streams))
            .and_then(|()| copier::start(link.clone(), copiers, Arc::clone(&sharing), config));
        started.map_err(StartError::system("can't start a thread"))?;
        let status = status::path(config, index);
        Ok(Some(LinkOfReplica { link, sharing, number, status, _socket: file }))
    }

    /// What the machine's store is, and the last contact, in milliseconds since 1970. For a process
    /// that is no engine.
    pub(crate) fn look(config: &Config) -> Result<(Standing, Option<u64>), StartError> {
        let nobody = Introduction {
            index: 0,
            machine: 0,
            zone: None,
            address: None,
            stale_for: Duration::ZERO,
        };
        let sharing = Sharing::new(Box::new(Self::new(nobody, Clock)));
        let mut copy = SharedCopy::open(&config.store_path(), sharing)?;
        Ok((copy.standing()?, copy.last_contact()?))
    }

    /// Opens the machine's copy, which tells the machine's number and its last contact.
    fn open(
        config: &Config,
        introduction: Introduction,
        clock: Clock,
    ) -> Result<(Self, Arc<Sharing>, SharedCopy), StoreError> {
        let path = &config.store_path();
        // The copy wants the link, and the link the number in the copy: a link without a connection
        // is enough for that.
        let unconnected = Self::new(introduction.clone(), clock);
        let mut copy = SharedCopy::open(path, Sharing::new(Box::new(unconnected)))?;
        let (standing, contact) = (copy.standing()?, copy.last_contact()?);
        let own = || number::kept(&config.state_dir);
        let machine = machine(&standing).map_or_else(own, |(machine, _)| machine);
        let link = Self::new(Introduction { machine, ..introduction }, clock);
        {
            let mut state = link.state();
            state.saved_contact = contact.and_then(|wall| link.0.contact_before(wall));
            state.copy = follower::head(&standing);
        }
        let sharing = Sharing::new(Box::new(link.clone()));
        let copy = SharedCopy::open(path, Arc::clone(&sharing))?;
        Ok((link, sharing, copy))
    }

    fn new(introduction: Introduction, clock: Clock) -> Self {
        let (state, changed) = (Mutex::default(), Condvar::new());
        Self(Arc::new(Shared { clock, introduction, state, changed, writing: Mutex::default() }))
    }

    /// From now on, news wakes the thread that follows the store.
    pub(crate) fn wakes(&self, follower: &Arc<SyncSender<()>>) {
        self.state().follower = Arc::downgrade(follower);
    }

    /// The engine's memory has everything up to this commit.
    pub(crate) fn note_applied(&self, applied: Revision) {
        let mut state = self.state();
        if applied != state.applied {
            state.applied = applied;
            drop(state);
            self.tell();
        }
    }

    /// Whether the store is shared with other machines.
    pub(crate) fn is_shared(&self) -> bool {
        self.state().copy.is_some()
    }

    /// Why this process has to be started anew, if it has to.
    pub(crate) fn reason_to_restart(&self) -> Option<&'static str> {
        self.state().restart
    }

    fn note_renumbered(&self) {
        self.state().restart = Some("this machine has another number in the cluster");
    }

    /// Tells the link what this replica has, if that is new.
    fn tell(&self) {
        let Some(connection) = self.state().connection.clone() else { return };
        connection.send_latest(|| {
            let mut state = self.state();
            let now = (state.copy, state.applied_of_the_cluster());
            let is_new = state.told.replace(now) != Some(now);
            is_new.then_some(FromEngine::Have { copy: now.0, applied: now.1 })
        });
    }

    /// Sends a request. At most `window` replies to it are kept; the next ones wait.
    fn ask(
        &self,
        window: usize,
        message: impl FnOnce(u64) -> FromEngine,
    ) -> Result<Receiver<Reply>, OutOfReach> {
        let (sender, replies) = mpsc::sync_channel(window);
        let (connection, request) = {
            let mut state = self.state();
            let connection = state.reachable(self.0.clock.mono()).cloned().ok_or(OutOfReach)?;
            state.requests += 1;
            let request = state.requests;
            state.waiting.insert(request, sender);
            (connection, request)
        };
        if connection.send(&message(request)) {
            Ok(replies)
        } else {
            self.state().waiting.remove(&request);
            Err(OutOfReach)
        }
    }

    /// Sends a request and waits for its answer; `None` if there is none.
    fn call(&self, message: impl FnOnce(u64) -> FromEngine) -> Option<Answer> {
        self.call_within(ANSWER, message)
    }

    /// Like `call`, for what may take longer. Gives up earlier if the link is silent for as long as
    /// any other answer may take.
    fn call_within(
        &self,
        time: Duration,
        message: impl FnOnce(u64) -> FromEngine,
    ) -> Option<Answer> {
        let (replies, deadline) = (self.ask(1, message).ok()?, Instant::now() + time);
        let mut silent = None;
        loop {
            let left = deadline.saturating_duration_since(Instant::now());
            match replies.recv_timeout(left.min(SILENCE)) {
                Ok(Reply::Answer(answer)) => return Some(answer),
                Err(RecvTimeoutError::Timeout) if !left.is_zero() => {}
                _ => return None,
            }
            if self.state().reachable(self.0.clock.mono()).is_some() {
                silent = None;
            } else if silent.get_or_insert_with(Instant::now).elapsed() >= ANSWER {
                return None;
            }
        }
    }

    /// The shared store's head as of the last update. Waits for `time` until there is one and the
    /// other machines have reported; `None` if that does not happen.
    fn shared_head(&self, time: Duration) -> Option<Option<Head>> {
        let deadline = Instant::now() + time;
        let mut state = self.state();
        loop {
            let is_known = state.shared.is_some() && !state.condition.is_settling;
            if (is_known || state.is_excluded) && state.reachable(self.0.clock.mono()).is_some() {
                return state.shared;
            }
            let left = deadline.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return None;
            }
            state = self.wait(state, left);
        }
    }

    /// The shared store's commits after `base` and up to `last`, as far as it keeps them and they
    /// come within `time`.
    fn history(&self, base: Head, last: Revision, time: Duration) -> Vec<Head> {
        let deadline = Instant::now() + time;
        self.state().history = Some(Vec::new());
        let connection = self.state().connection.clone();
        if let Some(connection) = connection {
            // To a machine whose copy ends there, the link sends what follows.
            connection.send_latest(|| {
                let mut state = self.state();
                state.told = None;
                Some(FromEngine::Have { copy: Some(base), applied: state.applied_of_the_cluster() })
            });
        }
        let mut state = self.state();
        loop {
            let is_complete = |heads: &Vec<Head>| heads.iter().any(|head| head.revision >= last);
            let left = deadline.saturating_duration_since(Instant::now());
            if left.is_zero() || state.history.as_ref().is_none_or(is_complete) {
                break;
            }
            state = self.wait(state, left);
        }
        let heads = state.history.take().unwrap_or_default();
        drop(state);
        self.tell();
        heads
    }

    /// Waits until the shared store is in reach, or until `deadline`.
    fn await_reach(&self, deadline: Instant) -> bool {
        let mut state = self.state();
        while state.reachable(self.0.clock.mono()).is_none() {
            let left = deadline.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return false;
            }
            state = self.wait(state, left);
        }
        true
    }

    fn wait<'a>(&'a self, state: MutexGuard<'a, State>, time: Duration) -> MutexGuard<'a, State> {
        let waited = self.0.changed.wait_timeout(state, time);
        waited.map_or_else(|poisoned| poisoned.into_inner().0, |(state, _)| state)
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Shared {
    fn hello(&self, machine: Option<(u16, CommitId)>) -> FromEngine {
        let Introduction { index, zone, address, stale_for, .. } = self.introduction.clone();
        FromEngine::Hello {
            version: VERSION,
            machine,
            replica: index,
            zone,
            address,
            stale_for_secs: u32::try_from(stale_for.as_secs()).unwrap_or(u32::MAX),
        }
    }

    /// The moment of a contact that a former process has noted by the wall clock. One in the future
    /// was noted by a wrong clock, and so counts as none.
    fn contact_before(&self, wall: u64) -> Option<Duration> {
        let now = self.clock.now();
        let since = Duration::from_millis(now.wall.0.checked_sub(wall)?);
        (since <= self.introduction.stale_for).then(|| now.mono.saturating_sub(since))
    }
}

impl State {
    /// How far the engine has applied the shared store's commits. Those of another history have the
    /// same numbers, and must not make `hsm --wait` believe that a deletion has arrived.
    fn applied_of_the_cluster(&self) -> Revision {
        let has_diverged = matches!(self.finding, Some(Finding::Parted | Finding::Forged));
        if has_diverged || self.is_excluded { Revision(0) } else { self.applied }
    }

    /// Problems that don't stop anything yet.
    fn warnings(&self) -> impl Iterator<Item = String> {
        let shortage = self.record_counts.filter(|(shared, own)| shared != own);
        self.condition.warnings.iter().cloned().chain(shortage.map(|(shared, own)| {
            format!(
                "the shared store has {shared} records instead of {own}, so no machine can join: \
                 `hsm-engine store publish` fills it again"
            )
        }))
    }

    /// Why commits or updates fail although the shared store answers.
    fn failure(&self) -> Option<String> {
        let local = self.update_error.as_ref().or(self.copy_error.as_ref());
        let local = local.map(|why| format!("this machine's copy can't be updated: {why}"));
        let shared = self.condition.write_error.as_ref();
        local.or_else(|| shared.map(|why| format!("the shared store rejects writes: {why}")))
    }

    /// The connection, if the shared store can be reached by it.
    fn reachable(&self, now: Duration) -> Option<&Arc<Writer>> {
        let in_reach = self.unreachable.is_none() && now.saturating_sub(self.heard) < SILENCE;
        self.connection.as_ref().filter(|_| in_reach)
    }

    /// The connection has ended. Whoever waits for an answer learns it by the closed channel.
    fn disconnect(&mut self) {
        self.connection = None;
        self.waiting.clear();
        self.refresh = None;
        self.told = None;
        self.shared = None;
        self.complete = false;
        self.condition = Condition::default();
    }
}

impl Link for StoreLink {
    fn commit(&self, commit: &Commit) -> Carried {
        let deadline = Instant::now() + COMMIT;
        let mut sent = false;
        self.state().refusal = None;
        loop {
            let asked = self.ask(1, |request| {
                let commit = commit.clone();
                FromEngine::Commit { request, commit }
            });
            let replies = match asked {
                Ok(replies) => replies,
                Err(OutOfReach) if !sent => return Carried::Unreachable,
                Err(OutOfReach) if self.await_reach(deadline) => continue,
                Err(OutOfReach) => return Carried::Unknown,
            };
            match replies.recv_timeout(deadline.saturating_duration_since(Instant::now())) {
                Ok(Reply::Answer(Answer::Done)) => return Carried::Made,
                Ok(Reply::Answer(Answer::Conflict(head))) => return Carried::Conflict(head),
                Ok(Reply::Answer(Answer::Refused(why))) => {
                    tracing::error!("the shared store refuses a change: {why}");
                    let mut state = self.state();
                    // The reason for an outage names internal addresses, and is for the log only.
                    state.refusal = state.unreachable.is_none().then_some(why);
                    return if sent { Carried::Unknown } else { Carried::Unreachable };
                }
                Ok(_) | Err(RecvTimeoutError::Timeout) => return Carried::Unknown,
                // The link has ended. Its successor finds out whether the commit was made, and else
                // makes it: a commit can be made only once.
                Err(RecvTimeoutError::Disconnected) => sent = true,
            }
        }
    }

    fn refresh(&self) -> bool {
        let (since, deadline) = (self.0.clock.mono(), Instant::now() + REFRESH);
        let mut state = self.state();
        loop {
            if state.contact >= Some(since) {
                return true;
            }
            let left = deadline.saturating_duration_since(Instant::now());
            let now = self.0.clock.mono();
            let connection = match state.reachable(now) {
                Some(connection) if state.trouble.is_none() && !left.is_zero() => connection,
                _ => return false,
            };
            if state.refresh.is_some() || !state.condition.is_current() {
                // That question may have been asked too early, and then the next one is for all who
                // have come meanwhile.
                state = self.wait(state, left);
                continue;
            }
            let connection = Arc::clone(connection);
            state.requests += 1;
            let request = state.requests;
            state.refresh = Some((request, now));
            drop(state);
            let sent = connection.send(&FromEngine::Refresh { request });
            state = self.state();
            if !sent {
                return false;
            }
        }
    }

    fn contact(&self) -> Option<Duration> {
        self.state().contact
    }

    fn forget(&self, machine: u16) -> bool {
        let answer = self.call(|request| FromEngine::Forget { request, machine });
        matches!(answer, Some(Answer::Done))
    }

    fn machines(&self) -> Vec<Seen> {
        let (mut machines, at) = self.state().machines.clone();
        let since = self.0.clock.mono().saturating_sub(at).as_millis();
        let since = u64::try_from(since).unwrap_or(u64::MAX);
        for seen in &mut machines {
            seen.silent_millis = seen.silent_millis.saturating_add(since);
        }
        machines
    }

    fn trouble(&self) -> Option<String> {
        self.state().trouble.clone()
    }

    fn failure(&self) -> Option<String> {
        let state = self.state();
        let is_reachable = state.reachable(self.0.clock.mono()).is_some();
        state.failure().or_else(|| state.refusal.clone().filter(|_| is_reachable))
    }

    fn warning(&self) -> Option<String> {
        self.state().warnings().next()
    }
}
