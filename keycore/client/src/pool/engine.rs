//! The pool's state for one engine: its connection, its login, its silence. Does no I/O; the time
//! comes in as `now`.

use std::collections::VecDeque;
use std::sync::Arc;
use std::task::Waker;
use std::time::Duration;

use keycore_wire::{Ping, Refusal};
use tokio::time::Instant;
use tracing::{info, warn};

use super::call::CallKey;
use super::hedging::Latency;
use super::options::{PoolEngine, PoolOptions};
use super::status::{EngineCounters, EngineState, EngineStatus};
use crate::endpoint::Endpoint;
use crate::error::EngineFailure;
use crate::fault::Fault;
use crate::members::Distance;
use crate::session::{NotSent, Session};

mod login;
mod machines;
mod store_health;

use login::Login;
use machines::Inquiry;
use store_health::StoreInquiry;

/// If a connection was usable for this long, the pool connects again at once after its loss.
const STABLE_AFTER: Duration = Duration::from_secs(1);

/// How long other engines are asked instead of one that could not use its store.
const LEFT_ALONE: Duration = Duration::from_secs(5);

/// What a request belongs to.
#[derive(Debug, Clone, Copy)]
pub(super) enum Tag {
    /// A call's.
    Call {
        key: CallKey,
        quick: bool,
    },
    Ping,
    /// The question for the machines of the cluster.
    Machines,
    /// The question for the state of the shared store.
    Store,
}

impl Tag {
    fn is_quick(self) -> bool {
        match self {
            Self::Call { quick, .. } => quick,
            Self::Ping => true,
            Self::Machines | Self::Store => false,
        }
    }
}

/// One engine.
pub(super) struct Engine {
    endpoint: Endpoint,
    name: Arc<str>,
    distance: Distance,
    inquiry: Inquiry,
    store: StoreInquiry,
    /// How often the engine has ended this pool's session.
    pub(super) ended_sessions: u64,
    membership: Membership,
    /// Recent latencies of quick operations.
    pub(super) latency: Latency,
    /// When each call that this engine has counts as late. Nearly in order, because the delay
    /// adapts.
    pub(super) hedges: VecDeque<(Instant, CallKey)>,
    /// Until when other engines get the changes, because this one could not make one.
    no_changes_until: Option<Instant>,
    /// Until when other engines get all requests, because this one could not even read its store.
    no_requests_until: Option<Instant>,
    phase: Phase,
    login: Login,
    ready: bool,
    /// When this connection became ready for the first time.
    ready_since: Option<Instant>,
    suspect: bool,
    session: Option<Session<Tag>>,
    /// Why the connection has to be closed.
    fault: Option<Fault>,
    /// Wakes the task that reads and writes. Taken when that is woken, so that it is woken once.
    writer: Option<Waker>,
    /// Unanswered requests that a healthy engine answers within milliseconds.
    quick: usize,
    /// When the last bytes came, or when the first of the `quick` requests was sent if that was
    /// later.
    silent_since: Instant,
    last_received: Instant,
    /// Serial number of the token that this connection logged in with.
    token_serial: Option<u64>,
    logged_in_at: Option<Instant>,
    login_refusal: Option<Refusal>,
    last_error: Option<String>,
    /// The last loss that was logged. A retry that fails for the same reason is not logged again.
    logged_error: Option<String>,
    pub(super) counters: EngineCounters,
}

/// Whether the engine belongs to the pool.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Membership {
    Member,
    /// It gets no new requests, and its connection ends after the last answer.
    Leaving,
    /// Its connection has ended, and another engine may take its place.
    Gone,
}

enum Phase {
    Down { since: Instant },
    Connecting,
    Greeting { until: Instant },
    Open,
}

impl Engine {
    pub(super) fn new(engine: PoolEngine, now: Instant) -> Self {
        let PoolEngine { endpoint, distance } = engine;
        Self {
            name: endpoint.to_string().into(),
            endpoint,
            distance,
            inquiry: Inquiry::Due(now),
            store: StoreInquiry::default(),
            ended_sessions: 0,
            membership: Membership::Member,
            latency: Latency::new(),
            hedges: VecDeque::new(),
            no_changes_until: None,
            no_requests_until: None,
            phase: Phase::Down { since: now },
            login: Login::Idle { refresh_at: None },
            ready: false,
            ready_since: None,
            suspect: false,
            session: None,
            fault: None,
            writer: None,
            quick: 0,
            silent_since: now,
            last_received: now,
            token_serial: None,
            logged_in_at: None,
            login_refusal: None,
            last_error: None,
            logged_error: None,
            counters: EngineCounters::default(),
        }
    }

    pub(super) fn endpoint(&self) -> &Endpoint {
        &self.endpoint
    }

    pub(super) fn name(&self) -> Arc<str> {
        Arc::clone(&self.name)
    }

    pub(super) fn is_far(&self) -> bool {
        self.distance != Distance::Near
    }

    pub(super) fn is_member(&self) -> bool {
        self.membership == Membership::Member
    }

    pub(super) fn is_gone(&self) -> bool {
        self.membership == Membership::Gone
    }

    /// It belongs to the pool, perhaps again.
    pub(super) fn stay(&mut self, distance: Distance) {
        self.membership = Membership::Member;
        self.distance = distance;
    }

    /// It gets no more requests. What it has already, it may answer.
    pub(super) fn leave(&mut self) {
        if self.is_member() {
            info!(engine = %self.endpoint, "the engine is not used any more");
            self.membership = Membership::Leaving;
            self.end_if_left();
        }
    }

    /// Ends the connection if the engine is leaving and has answered everything.
    pub(super) fn end_if_left(&mut self) {
        if self.membership == Membership::Leaving && self.in_flight() == 0 && self.session.is_some()
        {
            self.close_with(Fault::Left);
        }
    }

    /// Whether the pool needs no more connections to it. Then another engine may take its place.
    pub(super) fn has_left(&mut self) -> bool {
        if self.membership == Membership::Leaving {
            self.membership = Membership::Gone;
        }
        self.is_gone()
    }

    pub(super) fn session(&mut self) -> Option<&mut Session<Tag>> {
        self.session.as_mut()
    }

    /// Whether it is connected and logged in. It may be frozen all the same.
    pub(super) fn is_ready(&self) -> bool {
        self.ready && self.is_member()
    }

    pub(super) fn is_healthy(&self) -> bool {
        self.is_ready() && !self.suspect
    }

    pub(super) fn is_suspect(&self) -> bool {
        self.suspect
    }

    /// Whether it has answered the hello and may become ready at any moment.
    pub(super) fn is_logging_in(&self) -> bool {
        let under_way = match self.login {
            Login::Idle { .. } => false,
            Login::Due { .. } => self.last_error.is_none(),
            Login::Asked { .. } => true,
        };
        under_way && matches!(self.phase, Phase::Open) && self.is_member()
    }

    pub(super) fn has_room(&self) -> bool {
        self.session.as_ref().is_some_and(Session::has_room)
    }

    /// The cost of giving this engine one more request, counted in waiting requests. The engine
    /// with the lowest cost gets it.
    pub(super) fn cost_of_another(&self, changes: bool) -> usize {
        /// The system call and the wake-ups on both sides. A request that is sent together with
        /// others saves them.
        const WAKE_COST: usize = 8;
        /// An engine that is working reads all new requests together, and need not be woken.
        const JOIN_COST: usize = 4;
        /// The way to another machine and back: as long as this many signatures take.
        const NETWORK_COST: usize = 8;
        /// The same for another zone.
        const FAR_COST: usize = 16;
        /// More than any queue: another engine is asked if there is one.
        const REFUSAL_COST: usize = 1 << 20;
        let in_flight = self.in_flight();
        let joins_a_write =
            self.session.as_ref().is_some_and(|session| !session.unwritten().is_empty());
        in_flight
            + match in_flight {
                _ if joins_a_write => 0,
                0 => WAKE_COST,
                _ => JOIN_COST,
            }
            + match self.distance {
                Distance::Near => 0,
                Distance::OtherMachine => NETWORK_COST,
                Distance::OtherZone => FAR_COST,
            }
            + if self.will_refuse(changes) { REFUSAL_COST } else { 0 }
    }

    fn will_refuse(&self, changes: bool) -> bool {
        self.no_requests_until.is_some() || changes && self.no_changes_until.is_some()
    }

    /// The engine could not use its store. An engine that is cut off from the other machines can't
    /// change anything, but goes on signing: so a refused change speaks for changes only.
    pub(super) fn store_failed(&mut self, changes: bool, refusal: &Refusal, now: Instant) {
        if !self.will_refuse(changes) {
            warn!(engine = %self.endpoint, %refusal, changes, "other engines are asked for a while");
        }
        let until = if changes { &mut self.no_changes_until } else { &mut self.no_requests_until };
        *until = Some(now + LEFT_ALONE);
    }

    pub(super) fn in_flight(&self) -> usize {
        self.session.as_ref().map_or(0, Session::in_flight)
    }

    /// Why the login was refused, if that is why the engine is not ready.
    pub(super) fn login_refusal(&self) -> Option<&Refusal> {
        self.login_refusal.as_ref()
    }

    pub(super) fn failure(&self) -> EngineFailure {
        let reason = match (&self.last_error, &self.phase) {
            (Some(error), _) => error.clone(),
            (None, Phase::Open) => "is silent".to_owned(),
            (None, _) => "not connected yet".to_owned(),
        };
        EngineFailure { endpoint: self.endpoint.clone(), reason }
    }

    pub(super) fn status(&self) -> EngineStatus {
        let in_flight = self.in_flight();
        let state = match self.phase {
            Phase::Down { since } => EngineState::Down { since },
            _ if self.ready && self.suspect => EngineState::Suspect { in_flight },
            _ if self.ready => EngineState::Connected { in_flight },
            _ => EngineState::Connecting,
        };
        EngineStatus {
            endpoint: self.endpoint.clone(),
            state,
            counters: self.counters,
            last_error: self.last_error.clone(),
        }
    }

    pub(super) fn connecting(&mut self) {
        // A retry after a failure still counts as "down": no new state is reported until it
        // succeeds.
        if self.last_error.is_none() {
            self.phase = Phase::Connecting;
        }
    }

    pub(super) fn opened(&mut self, options: &PoolOptions, now: Instant) {
        self.phase = Phase::Greeting { until: now + options.connect_timeout };
        self.session = Some(Session::new(&options.client_name));
        self.inquiry = Inquiry::Due(now);
        self.store.due = Some(now);
        self.login = Login::Idle { refresh_at: None };
        self.fault = None;
        self.quick = 0;
        self.last_received = now;
        (self.no_changes_until, self.no_requests_until) = (None, None);
    }

    /// The hello is answered.
    pub(super) fn greeted(&mut self, options: &PoolOptions, now: Instant) {
        self.phase = Phase::Open;
        self.last_error = None;
        match &options.identity {
            None => self.become_ready(now),
            Some(identity) => self.log_in(identity, options, now),
        }
    }

    /// Sends a request.
    pub(super) fn request(
        &mut self,
        key: CallKey,
        quick: bool,
        secret: bool,
        body: &[u8],
        now: Instant,
    ) -> Result<(), NotSent> {
        let Some(session) = &mut self.session else { return Err(NotSent::Full) };
        session.request(Tag::Call { key, quick }, body, secret)?;
        self.counters.requests += 1;
        self.sent(quick, now);
        Ok(())
    }

    /// Bytes have arrived. Returns whether the engine was suspected to be frozen.
    pub(super) fn bytes_received(&mut self, bytes: usize, now: Instant) -> bool {
        if let Some(session) = &mut self.session {
            session.received(bytes);
        }
        self.last_received = now;
        self.silent_since = now;
        let recovered = core::mem::take(&mut self.suspect);
        if recovered {
            info!(engine = %self.endpoint, "the engine answers again");
        }
        recovered
    }

    /// A request was answered.
    pub(super) fn answered(&mut self, tag: Tag) {
        if tag.is_quick() {
            self.quick = self.quick.saturating_sub(1);
        }
        if let Tag::Call { .. } = tag {
            self.counters.answers += 1;
        }
    }

    /// A quick operation was answered after `latency`.
    pub(super) fn record_latency(&mut self, latency: Duration) {
        self.counters.timed_answers += 1;
        self.counters.answer_time += latency;
        self.latency.add(latency);
    }

    pub(super) fn suspected(&mut self, now: Instant) {
        self.suspect = true;
        self.counters.suspicions += 1;
        let silent = now.duration_since(self.silent_since);
        warn!(engine = %self.endpoint, ?silent, "the engine does not answer; its requests go to \
                                                 other engines");
    }

    /// How long the engine has left a quick request unanswered.
    pub(super) fn silence(&self, now: Instant) -> Option<Duration> {
        (self.ready && self.quick > 0).then(|| now.duration_since(self.silent_since))
    }

    /// Closes the connection because of `fault`; no more requests are sent on it.
    pub(super) fn close_with(&mut self, fault: Fault) {
        self.ready = false;
        self.last_error = Some(fault.to_string());
        self.fault.get_or_insert(fault);
        self.wake_writer();
    }

    pub(super) fn take_fault(&mut self) -> Option<Fault> {
        self.fault.take()
    }

    /// The connection is lost. Returns its unanswered requests, and whether it had worked for a
    /// while.
    pub(super) fn lost(&mut self, fault: &Fault, now: Instant) -> (Vec<Tag>, bool) {
        let connected = self.session.is_some();
        let lasted =
            self.ready_since.take().is_some_and(|since| now.duration_since(since) >= STABLE_AFTER);
        self.logged_in_at = None;
        let text = fault.to_string();
        if self.logged_error.as_ref() != Some(&text) && self.is_member() {
            warn!(engine = %self.endpoint, error = text, "no connection to the engine");
            self.logged_error = Some(text.clone());
        }
        self.last_error = Some(text);
        self.login_refusal = None;
        if !matches!(self.phase, Phase::Down { .. }) {
            self.phase = Phase::Down { since: now };
        }
        if connected {
            self.counters.losses += 1;
        }
        self.ready = false;
        self.suspect = false;
        self.fault = None;
        self.quick = 0;
        self.login = Login::Idle { refresh_at: None };
        self.token_serial = None;
        (self.session.take().map(Session::into_unanswered).unwrap_or_default(), lasted)
    }

    /// Handles timeouts, logins and pings that are due at `now`.
    pub(super) fn tick(&mut self, options: &PoolOptions, now: Instant) {
        self.no_changes_until.take_if(|until| *until <= now);
        self.no_requests_until.take_if(|until| *until <= now);
        match (&self.phase, &self.login) {
            (Phase::Greeting { until }, _) if *until <= now => {
                self.close_with(Fault::Silent {
                    what: "the hello",
                    after: options.connect_timeout,
                });
            }
            (Phase::Open, Login::Asked { until, .. }) if *until <= now => {
                self.close_with(Fault::Silent { what: "the login", after: options.login_timeout });
            }
            (Phase::Open, Login::Due { at: due } | Login::Idle { refresh_at: Some(due) })
                if *due <= now =>
            {
                if let Some(identity) = &options.identity {
                    self.log_in(identity, options, now);
                }
            }
            (Phase::Open, Login::Idle { .. }) => self.log_in_for_others(options, now),
            _ => {}
        }
        if self.silence(now).is_some_and(|silence| silence >= options.drop_after) {
            self.close_with(Fault::Silent { what: "requests", after: options.drop_after });
        }
        if self.ready
            && self.quick == 0
            && now.duration_since(self.last_received) >= options.ping_interval
        {
            let pinged = self
                .session
                .as_mut()
                .is_some_and(|session| session.own_request(Tag::Ping, &Ping).is_ok());
            if pinged {
                self.sent(true, now);
            } else {
                // There is no room even for a ping: the limit is used up by slow requests, or the
                // engine reads nothing.
                self.last_received = now;
            }
        }
    }

    /// When [`Engine::tick`] is due. `suspect_after` is the silence after which the engine is
    /// suspected; `None` if it is not to be suspected now.
    pub(super) fn next_event(
        &self,
        options: &PoolOptions,
        suspect_after: Option<Duration>,
    ) -> Option<Instant> {
        if self.fault.is_some() {
            return None;
        }
        let login = match (&self.phase, &self.login) {
            (Phase::Greeting { until }, _) => Some(*until),
            (Phase::Open, Login::Asked { until, .. }) => Some(*until),
            (Phase::Open, Login::Due { at }) => Some(*at),
            (Phase::Open, Login::Idle { refresh_at }) => *refresh_at,
            _ => None,
        };
        let silence = match (self.ready, self.quick) {
            (false, _) => None,
            (true, 0) => Some(self.last_received + options.ping_interval),
            (true, _) => {
                let limit = suspect_after.filter(|_| !self.suspect).unwrap_or(options.drop_after);
                Some(self.silent_since + limit.min(options.drop_after))
            }
        };
        let alone = self.no_changes_until.into_iter().chain(self.no_requests_until);
        login.into_iter().chain(silence).chain(alone).min()
    }

    /// Sets the waker of the task that writes; `None` while that task is running.
    pub(super) fn set_writer(&mut self, writer: Option<Waker>) {
        self.writer = writer;
    }

    fn become_ready(&mut self, now: Instant) {
        if self.ready_since.is_none() {
            info!(engine = %self.endpoint, "the engine is ready");
            self.counters.connects += 1;
        }
        self.ready = true;
        self.ready_since.get_or_insert(now);
        self.suspect = false;
        self.last_error = None;
        self.logged_error = None;
        self.login_refusal = None;
    }

    fn sent(&mut self, quick: bool, now: Instant) {
        if quick {
            if self.quick == 0 {
                self.silent_since = now;
            }
            self.quick += 1;
        }
        self.wake_writer();
    }

    fn wake_writer(&mut self) {
        if let Some(writer) = self.writer.take() {
            writer.wake();
        }
    }
}
