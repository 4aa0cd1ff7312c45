//! The work of this program: looks at the shared store again and again, tells the engines what is
//! new, and carries their commits there.
//!
//! ```text
//!  look_again ──▶ View ──▶ each engine's news      every 25 ms, and when an engine asks
//!             └─▶ own entry                         every second, and when engines have applied more
//!  engine's requests ──▶ shared store               beside the looks, each in a task of its own
//! ```
//!
//! All runs on one thread. No engine waits for another one: each has its own tasks, and what is
//! written to it is bounded by what its socket takes.

use std::cell::{Cell, RefCell};
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use keycore_link::{Condition, FromLink, Head};
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep_until, timeout};

use crate::shared::{Look, SharedStore, Unreachable};
pub(crate) use process_info::{About, random_id};
use engine::Engine;
use machines::Machines;
use own_entry::OwnEntry;
use commit_cache::Recent;

mod process_info;
mod clock;
mod engine;
mod machines;
mod own_entry;
mod commit_cache;
mod requests;
mod sockets;

/// From one look to the next.
const INTERVAL: Duration = Duration::from_millis(25);

/// The same if an engine waits for it. Requests of clients can't make more looks than this allows.
const SHORTEST_INTERVAL: Duration = Duration::from_millis(5);

/// The same while the shared store is out of reach.
const INTERVAL_UNREACHABLE: Duration = Duration::from_millis(200);

/// After this time without an answer the shared store is out of reach.
const SILENCE: Duration = Duration::from_secs(1);

/// How long a look may take. It ends earlier by itself, once no member of the store answers.
const PATIENCE: Duration = Duration::from_secs(8);

/// Most reasons that are told of one outage.
const REASONS: usize = 8;

/// The link between the engines of this machine and a shared store.
pub(crate) struct Link<S> {
    store: S,
    about: About,
    view: watch::Sender<View>,
    /// Number of the last look that has begun.
    begun: Cell<u64>,
    /// An engine waits for the next look.
    asked: Notify,
    recent: Recent,
    machines: RefCell<Machines>,
    own: RefCell<OwnEntry>,
    engines: RefCell<Vec<Rc<Engine>>>,
    warnings: RefCell<Vec<String>>,
}

/// What the last look has shown.
#[derive(Debug, Clone, Default)]
struct View {
    /// Number of the last look that was answered. 0: none was.
    look: u64,
    /// When it began, in milliseconds of `CLOCK_BOOTTIME`.
    asked_at: u64,
    /// The shared store's head.
    head: Option<Head>,
    /// Counts changes of the list of machines that engines should know.
    machines: u64,
    /// Why engines get no news and can't commit.
    shut: Option<Shut>,
    /// The number of this machine is known to be its own, or it has none.
    owns_number: bool,
    condition: Condition,
}

/// Why the shared store can't be used.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Shut {
    /// It does not answer.
    Unreachable(Rc<str>),
    /// Another machine uses this one's number, or the store holds another cluster.
    Excluded(Rc<str>),
}

impl Shut {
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
    pub(crate) fn new(store: S, about: About) -> Rc<Self> {
        Rc::new(Self {
            store,
            view: watch::Sender::new(View::default()),
            begun: Cell::new(0),
            asked: Notify::new(),
            recent: Recent::default(),
            machines: RefCell::default(),
            own: RefCell::new(OwnEntry::new(about.writer)),
            engines: RefCell::default(),
            warnings: RefCell::default(),
            about,
        })
    }

    /// The shared store.
    pub(crate) fn store(&self) -> &S {
        &self.store
    }

    /// Waits until the shared store has answered for the first time.
    pub(crate) async fn answered(&self) {
        // Fails only without a sender, and that is a part of `self`.
        let _answered = self.view.subscribe().wait_for(|view| view.look > 0).await.is_ok();
    }

    /// Sets the warnings that engines report in their status.
    pub(crate) fn set_warnings(&self, warnings: Vec<String>) {
        self.warnings.replace(warnings);
    }

    /// Works until it is dropped. Must run in a `LocalSet`.
    pub(crate) async fn run(self: Rc<Self>) {
        tokio::join!(self.look_again(), self.keep_entry(), self.find_engines());
    }

    /// Looks at the shared store again and again, one look at a time.
    async fn look_again(&self) {
        // When the first look began that is not answered. A pause of this process between two looks
        // is no silence of the store.
        let mut unanswered = None;
        let mut reasons = Vec::new();
        loop {
            let (began, asked_at) = (Instant::now(), clock::boot_millis());
            let silent_since = *unanswered.get_or_insert(began);
            let number = self.begun.get() + 1;
            self.begun.set(number);
            let mut look = pin!(timeout(PATIENCE, self.store.look()));
            let outcome = tokio::select! {
                biased;
                outcome = &mut look => outcome,
                () = sleep_until(silent_since + SILENCE) => {
                    if !matches!(self.view.borrow().shut, Some(Shut::Unreachable(_))) {
                        self.lose(&format!("no answer within {} s", SILENCE.as_secs()));
                    }
                    look.await
                }
            };
            let interval = match outcome {
                Ok(Ok(look)) => {
                    unanswered = None;
                    reasons.clear();
                    self.found(look, number, asked_at);
                    INTERVAL
                }
                Ok(Err(Unreachable(why))) if silent_since.elapsed() >= SILENCE => {
                    // The first reason is often a mere timeout, and a later one says what to do.
                    if reasons.len() < REASONS && !reasons.contains(&why) {
                        self.lose(&why);
                        reasons.push(why);
                    }
                    INTERVAL_UNREACHABLE
                }
                _ => INTERVAL,
            };
            tokio::select! {
                () = sleep_until(began + interval) => {}
                () = async {
                    self.asked.notified().await;
                    sleep_until(began + SHORTEST_INTERVAL).await;
                } => {}
            }
        }
    }

    /// The shared store is out of reach.
    fn lose(&self, why: &str) {
        tracing::warn!("{} is out of reach: {why}", self.about.store);
        self.own.borrow_mut().forget_failure();
        self.view.send_modify(|view| view.shut = Some(Shut::Unreachable(why.into())));
    }

    /// Takes what a look has shown.
    fn found(&self, look: Look, number: u64, asked_at: u64) {
        self.recent.follow(look.head);
        let version = {
            let mut machines = self.machines.borrow_mut();
            machines.take(look.machines, clock::boot_millis(), clock::wall_millis());
            let is_other_store = self.view.borrow().condition.identity != self.store.identity();
            if self.own.borrow_mut().observe(&machines, asked_at, is_other_store) {
                machines.forget_presence();
            }
            machines.version()
        };
        let excluded = self.own.borrow().excluded().map(Shut::Excluded);
        self.view.send_modify(|view| {
            if matches!(view.shut, Some(Shut::Unreachable(_))) || view.look == 0 {
                tracing::info!("{} answers", self.about.store);
            }
            view.look = number;
            view.asked_at = asked_at;
            view.head = look.head;
            view.machines = version;
            view.shut = excluded;
            view.condition.identity = self.store.identity();
            self.assess(view);
        });
    }

    /// Derives the store's condition from the machines' entries. Returns whether it has changed.
    fn assess(&self, view: &mut View) -> bool {
        let now = clock::boot_millis();
        let (own, machines) = (self.own.borrow(), self.machines.borrow());
        let mut condition = Condition::default();
        condition.identity.clone_from(&view.condition.identity);
        condition.present = machines.present(now).map(|machine| machine.number).collect();
        condition.is_settling = own.is_settling(&machines, now);
        // An entry is written after the commits that it reports, and read together with the head.
        condition.is_outdated = view.head.is_some_and(|head| {
            machines.present(now).any(|machine| machine.applied > head.revision)
        });
        condition.write_error = own.write_error(now);
        condition.warnings.clone_from(&self.warnings.borrow());
        let before = (view.owns_number, std::mem::replace(&mut view.condition, condition));
        view.owns_number = own.owns_number();
        before.0 != view.owns_number || before.1 != view.condition
    }

    /// Asks for a look that begins after now, and returns its number.
    fn ask(&self) -> u64 {
        self.asked.notify_one();
        self.begun.get() + 1
    }
}

#[cfg(test)]
mod tests;
