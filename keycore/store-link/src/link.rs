//! The main loop: polls the shared store, sends updates to the engines, and forwards their commits
//! to the store. Each machine also writes a heartbeat record, called its entry, to the store.
//!
//! ```text
//!  poll_loop ───▶ View ──▶ each engine's updates    every 25 ms, and when an engine asks
//!             └─▶ own entry                         every second, and after applied commits
//!  probe_loop ──▶ View                              every 2 s: would a commit succeed?
//!  engine's requests ──▶ shared store               concurrently, each in its own task
//! ```
//!
//! Everything runs on one thread. No engine waits for another: each has its own tasks, and its
//! socket applies backpressure to what is written to it.

use std::cell::{Cell, RefCell};
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use keycore_link::{Condition, FromLink, Head};
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep_until, timeout};

use crate::shared::{PollResult, REPAIR_ADVICE, SharedStore, Unreachable};
use commit_cache::CommitCache;
use engine::Engine;
use machines::Machines;
use own_entry::OwnEntry;
pub(crate) use process_info::{ProcessInfo, random_id};
use write_probe::WriteProbe;

mod clock;
mod commit_cache;
mod engine;
mod machines;
mod own_entry;
mod process_info;
mod requests;
mod sockets;
mod write_probe;

/// Interval between two polls.
const POLL_INTERVAL: Duration = Duration::from_millis(25);

/// Minimum interval if an engine is waiting. Bounds the poll rate that clients can cause.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Interval between two polls while the shared store is unreachable.
const UNREACHABLE_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The shared store counts as unreachable after this long without a response.
const UNREACHABLE_TIMEOUT: Duration = Duration::from_secs(1);

/// Timeout for a poll. It fails earlier by itself if no member of the store answers.
const POLL_TIMEOUT: Duration = Duration::from_secs(8);

/// Maximum number of distinct reasons that are reported for one outage.
const MAX_OUTAGE_REASONS: usize = 8;

/// The link between the engines of this machine and a shared store.
pub(crate) struct Link<S> {
    store: S,
    info: ProcessInfo,
    view: watch::Sender<View>,
    /// Sequence number of the last poll that was started.
    last_started_poll: Cell<u64>,
    /// Notified when an engine requests a poll.
    poll_requested: Notify,
    commit_cache: CommitCache,
    machines: RefCell<Machines>,
    own_entry: RefCell<OwnEntry>,
    write_probe: RefCell<WriteProbe>,
    engines: RefCell<Vec<Rc<Engine>>>,
    warnings: RefCell<Vec<String>>,
}

/// The result of the last poll.
#[derive(Debug, Clone, Default)]
struct View {
    /// Sequence number of the last successful poll, or 0 if there was none.
    poll: u64,
    /// When that poll began, in milliseconds of `CLOCK_BOOTTIME`.
    poll_started_at: u64,
    /// The shared store's head.
    head: Option<Head>,
    /// Incremented whenever the machine list must be resent to the engines.
    machines_version: u64,
    /// Why engines get no updates and can't commit.
    unavailable: Option<Unavailable>,
    /// Whether this machine is confirmed to own its number, or has none.
    owns_number: bool,
    condition: Condition,
}

impl View {
    fn is_unreachable(&self) -> bool {
        matches!(self.unavailable, Some(Unavailable::Unreachable(_)))
    }
}

/// Why the shared store can't be used.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Unavailable {
    /// The store does not respond.
    Unreachable(Rc<str>),
    /// Another machine uses this one's number, or the store holds another cluster.
    Excluded(Rc<str>),
}

impl Unavailable {
    fn reason(&self) -> String {
        let (Self::Unreachable(reason) | Self::Excluded(reason)) = self;
        String::from(&**reason)
    }

    fn message(&self) -> FromLink {
        match self {
            Self::Unreachable(_) => FromLink::Unreachable(self.reason()),
            Self::Excluded(_) => FromLink::Excluded(self.reason()),
        }
    }
}

impl<S: SharedStore + 'static> Link<S> {
    pub(crate) fn new(store: S, info: ProcessInfo) -> Rc<Self> {
        Rc::new(Self {
            store,
            view: watch::Sender::new(View::default()),
            last_started_poll: Cell::new(0),
            poll_requested: Notify::new(),
            commit_cache: CommitCache::default(),
            machines: RefCell::default(),
            own_entry: RefCell::new(OwnEntry::new(info.writer)),
            write_probe: RefCell::default(),
            engines: RefCell::default(),
            warnings: RefCell::default(),
            info,
        })
    }

    /// The shared store.
    pub(crate) fn store(&self) -> &S {
        &self.store
    }

    /// Waits until the shared store has answered for the first time.
    pub(crate) async fn wait_for_first_poll(&self) {
        // Fails only if the sender is dropped, and `self` owns the sender.
        let _answered = self.view.subscribe().wait_for(|view| view.poll > 0).await.is_ok();
    }

    /// Whether the shared store answers polls.
    pub(crate) fn is_reachable(&self) -> bool {
        let view = self.view.borrow();
        view.poll > 0 && !view.is_unreachable()
    }

    /// Returns a warning for each silent machine. None can report while the store rejects writes.
    pub(crate) fn machine_warnings(&self) -> Vec<String> {
        if self.view.borrow().condition.write_error.is_some() {
            return Vec::new();
        }
        let machines = self.machines.borrow();
        let numbers = machines.silent(clock::boot_millis()).map(|machine| machine.number);
        numbers.map(|it| format!("machine {it} is silent: {REPAIR_ADVICE}")).collect()
    }

    /// Sets the warnings that engines report in their status.
    pub(crate) fn set_warnings(&self, warnings: Vec<String>) {
        self.warnings.replace(warnings);
        self.view.send_if_modified(|view| self.update_condition(view));
    }

    /// Runs until the future is dropped. Must run in a `LocalSet`.
    pub(crate) async fn run(self: Rc<Self>) {
        tokio::join!(
            self.poll_loop(),
            self.heartbeat_loop(),
            self.probe_loop(),
            self.connect_loop()
        );
    }

    /// Polls the shared store indefinitely, one poll at a time.
    async fn poll_loop(&self) {
        // When the first unanswered poll began. A pause of this process between two polls must not
        // count as an outage of the store.
        let mut first_unanswered_at = None;
        let mut reasons = Vec::new();
        loop {
            let started_at = Instant::now();
            let poll_started_at = clock::boot_millis();
            let silent_since = *first_unanswered_at.get_or_insert(started_at);
            let number = self.last_started_poll.get() + 1;
            self.last_started_poll.set(number);
            let mut poll = pin!(timeout(POLL_TIMEOUT, self.store.look()));
            let outcome = tokio::select! {
                biased;
                outcome = &mut poll => outcome,
                () = sleep_until(silent_since + UNREACHABLE_TIMEOUT) => {
                    if !self.view.borrow().is_unreachable() {
                        let secs = UNREACHABLE_TIMEOUT.as_secs();
                        self.mark_unreachable(&format!("no answer within {secs} s"));
                    }
                    poll.await
                }
            };
            let interval = match outcome {
                Ok(Ok(result)) => {
                    first_unanswered_at = None;
                    reasons.clear();
                    self.on_poll(result, number, poll_started_at);
                    POLL_INTERVAL
                }
                Ok(Err(Unreachable(reason))) if silent_since.elapsed() >= UNREACHABLE_TIMEOUT => {
                    // The first reason is often a mere timeout, and a later one is more specific.
                    if reasons.len() < MAX_OUTAGE_REASONS && !reasons.contains(&reason) {
                        self.mark_unreachable(&reason);
                        reasons.push(reason);
                    }
                    UNREACHABLE_POLL_INTERVAL
                }
                _ => POLL_INTERVAL,
            };
            tokio::select! {
                () = sleep_until(started_at + interval) => {}
                () = async {
                    self.poll_requested.notified().await;
                    sleep_until(started_at + MIN_POLL_INTERVAL).await;
                } => {}
            }
        }
    }

    /// Marks the shared store as unreachable.
    fn mark_unreachable(&self, reason: &str) {
        tracing::warn!("{} is unreachable: {reason}", self.info.store);
        self.own_entry.borrow_mut().clear_failure();
        self.view
            .send_modify(|view| view.unavailable = Some(Unavailable::Unreachable(reason.into())));
    }

    /// Processes the result of a poll.
    fn on_poll(&self, result: PollResult, number: u64, poll_started_at: u64) {
        self.commit_cache.invalidate_if_diverged(result.head);
        let version = {
            let mut machines = self.machines.borrow_mut();
            machines.update(result.machines, clock::boot_millis(), clock::wall_millis());
            let is_other_store = self.view.borrow().condition.identity != self.store.identity();
            if self.own_entry.borrow_mut().observe(&machines, poll_started_at, is_other_store) {
                machines.reset_presence();
            }
            machines.version()
        };
        let excluded = self.own_entry.borrow().excluded().map(Unavailable::Excluded);
        self.view.send_modify(|view| {
            if view.is_unreachable() || view.poll == 0 {
                tracing::info!("{} is reachable", self.info.store);
            }
            view.poll = number;
            view.poll_started_at = poll_started_at;
            view.head = result.head;
            view.machines_version = version;
            view.unavailable = excluded;
            view.condition.identity = self.store.identity();
            self.update_condition(view);
        });
    }

    /// Derives the store's condition from the machines' entries. Returns whether it has changed.
    fn update_condition(&self, view: &mut View) -> bool {
        let now = clock::boot_millis();
        let entry = self.own_entry.borrow();
        let machines = self.machines.borrow();
        let mut condition = Condition::default();
        condition.identity.clone_from(&view.condition.identity);
        condition.present = machines.present(now).map(|machine| machine.number).collect();
        condition.is_settling = entry.is_settling(&machines, now);
        // A machine writes its entry after the commits that the entry reports, and a poll reads the
        // entries and the head atomically. So an entry ahead of the head means lost commits.
        condition.is_outdated = view.head.is_some_and(|head| {
            machines.present(now).any(|machine| machine.applied > head.revision)
        });
        let probe_error = self.write_probe.borrow().error(view.is_unreachable());
        condition.write_error = probe_error.or_else(|| entry.write_error(now));
        condition.warnings.clone_from(&self.warnings.borrow());
        let before = (view.owns_number, std::mem::replace(&mut view.condition, condition));
        view.owns_number = entry.owns_number();
        before.0 != view.owns_number || before.1 != view.condition
    }

    /// Requests a new poll, and returns its sequence number.
    fn request_poll(&self) -> u64 {
        self.poll_requested.notify_one();
        self.last_started_poll.get() + 1
    }
}

#[cfg(test)]
mod tests;
