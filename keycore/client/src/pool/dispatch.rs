//! Decides which engine gets a call, when another one gets it as well, and when it has failed. Does
//! no I/O; the time comes in as `now`.
//!
//! A call is queued, or has one or more attempts (unanswered requests), or waits for its next
//! attempt after a refusal, or has an outcome. Lost and late requests are handled here at once,
//! without waiting until the caller's task runs. `timing.rs` has everything that depends on the
//! time.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};
use std::task::Waker;
use std::time::Duration;

use keycore_wire::{
    ListMachines, MachineList, Ping, Refusal, ReplyError, StoreHealth, StoreStatus, decode_reply,
};
use slab::Slab;
use tokio::time::Instant;

use super::call::{Attempt, Call, CallKey};
use super::engine::{Engine, Tag};
use super::hedging::{Budget, Latency};
use super::options::{PoolEngine, PoolOptions};
use super::status::PoolCounters;
use crate::endpoint::Endpoint;
use crate::error::Error;
use crate::fault::Fault;
use crate::members::Distance;
use crate::operation::{Traits, ends_the_session, speaks_for_others, stops_the_engine};
use crate::session::{Event, NotSent, ProtocolError, Session};

mod timing;

/// Most requests of one call: the first, hedges and repetitions together.
const MAX_TRIES: u8 = 8;

/// State of one pool.
pub(super) struct Dispatch {
    options: PoolOptions,
    engines: Vec<Engine>,
    calls: Slab<Call>,
    next_generation: u32,
    /// Calls for which no engine had room, oldest first. Keys of calls that have ended are skipped.
    queue: VecDeque<CallKey>,
    /// When refused calls are sent again.
    retries: BinaryHeap<Reverse<(Instant, CallKey)>>,
    /// The earliest deadline of all calls, or an earlier time.
    earliest_deadline: Option<Instant>,
    budget: Option<Budget>,
    /// Latencies of all engines.
    latency: Latency,
    /// The engine that wins the next tie.
    rotation: usize,
    counters: PoolCounters,
    armed: Option<Instant>,
    ticker: Option<Waker>,
    waiting_for_usable: Vec<Waker>,
}

impl Dispatch {
    pub(super) fn new(options: PoolOptions, now: Instant) -> Self {
        Self {
            engines: options
                .endpoints
                .iter()
                .map(|endpoint| PoolEngine { endpoint: endpoint.clone(), distance: Distance::Near })
                .map(|engine| Engine::new(engine, now))
                .collect(),
            calls: Slab::new(),
            next_generation: 0,
            queue: VecDeque::new(),
            retries: BinaryHeap::new(),
            earliest_deadline: None,
            budget: options.hedging.as_ref().map(Budget::new),
            latency: Latency::new(),
            rotation: 0,
            counters: PoolCounters::default(),
            armed: None,
            ticker: None,
            waiting_for_usable: Vec::new(),
            options,
        }
    }

    /// Time limit for connecting, and again for the hello.
    pub(super) fn connect_timeout(&self) -> Duration {
        self.options.connect_timeout
    }

    /// All engines by number, also those that have left.
    pub(super) fn engines(&self) -> &[Engine] {
        &self.engines
    }

    /// The engines that belong to the pool.
    pub(super) fn members(&self) -> impl Iterator<Item = &Engine> {
        self.engines.iter().filter(|engine| engine.is_member())
    }

    /// Changes the engines. Returns the numbers of those that have to be connected.
    pub(super) fn set_engines(&mut self, engines: &[PoolEngine], now: Instant) -> Vec<usize> {
        for engine in &mut self.engines {
            if !engines.iter().any(|listed| listed.endpoint == *engine.endpoint()) {
                engine.leave();
            }
        }
        let mut new = Vec::new();
        for listed in engines {
            let known = self
                .engines
                .iter_mut()
                .find(|engine| !engine.is_gone() && *engine.endpoint() == listed.endpoint);
            if let Some(engine) = known {
                engine.stay(listed.distance);
                continue;
            }
            let engine = Engine::new(listed.clone(), now);
            match self.engines.iter().position(Engine::is_gone) {
                Some(at) => {
                    self.engines[at] = engine;
                    new.push(at);
                }
                None => {
                    new.push(self.engines.len());
                    self.engines.push(engine);
                }
            }
        }
        new
    }

    pub(super) fn machine_lists(&mut self, now: Instant) -> Vec<(Endpoint, MachineList)> {
        let told = |engine: &mut Engine| {
            engine.machine_list(now).map(|list| (engine.endpoint().clone(), list))
        };
        self.engines.iter_mut().filter_map(told).collect()
    }

    pub(super) fn store_statuses(&mut self, now: Instant) -> Vec<(Endpoint, StoreStatus)> {
        let status = |engine: &mut Engine| {
            engine.store_status(now).map(|status| (engine.endpoint().clone(), status))
        };
        self.engines.iter_mut().filter_map(status).collect()
    }

    /// Whether the engine has left the pool and needs no more connections.
    pub(super) fn has_left(&mut self, at: usize) -> bool {
        self.engines[at].has_left()
    }

    pub(super) fn session(&mut self, at: usize) -> Option<&mut Session<Tag>> {
        self.engines[at].session()
    }

    pub(super) fn take_fault(&mut self, at: usize) -> Option<Fault> {
        self.engines[at].take_fault()
    }

    pub(super) fn set_writer(&mut self, at: usize, writer: Option<Waker>) {
        self.engines[at].set_writer(writer);
    }

    pub(super) fn call(&mut self, key: CallKey) -> Option<&mut Call> {
        self.calls.get_mut(key.slot as usize).filter(|call| call.generation == key.generation)
    }

    pub(super) fn has_usable_engine(&self) -> bool {
        self.engines.iter().any(Engine::is_healthy)
    }

    pub(super) fn wake_when_usable(&mut self, waker: &Waker) {
        if !self.waiting_for_usable.iter().any(|other| other.will_wake(waker)) {
            self.waiting_for_usable.push(waker.clone());
        }
    }

    pub(super) fn counters(&self) -> PoolCounters {
        let hedging = self.options.hedging.as_ref();
        PoolCounters {
            latency_p99: self.latency.p99().unwrap_or_default(),
            hedge_delay: hedging
                .map(|hedging| self.latency.hedge_delay(hedging))
                .unwrap_or_default(),
            waiting: self.queue.len(),
            ..self.counters
        }
    }

    /// Begins a call. The waker in it is woken when it has an outcome.
    pub(super) fn begin(
        &mut self,
        traits: Traits,
        body: Vec<u8>,
        deadline: Instant,
        now: Instant,
    ) -> CallKey {
        self.counters.calls += 1;
        if let Some(budget) = &mut self.budget {
            budget.earn();
        }
        let generation = self.next_generation;
        self.next_generation = generation.wrapping_add(1);
        let slot = self.calls.insert(Call::new(generation, traits, body, deadline));
        // More than 2³² calls would not fit into memory.
        let key = CallKey { slot: slot as u32, generation };
        if deadline <= now {
            self.fail(key, Error::DeadlineExceeded);
            return key;
        }
        if self.earliest_deadline.is_none_or(|earliest| deadline < earliest) {
            self.earliest_deadline = Some(deadline);
            self.arm(deadline);
        }
        self.send_or_queue(key, None, now);
        key
    }

    /// Removes a call whose caller has its outcome or has given up.
    pub(super) fn remove(&mut self, key: CallKey) {
        if self.call(key).is_some() {
            self.calls.remove(key.slot as usize);
        }
    }

    pub(super) fn connecting(&mut self, at: usize) {
        self.engines[at].connecting();
    }

    /// The socket is connected, and the hello is ready to be written.
    pub(super) fn opened(&mut self, at: usize, now: Instant) {
        self.engines[at].opened(&self.options, now);
        self.arm(now + self.options.connect_timeout);
    }

    /// `bytes` were read into the session's buffer.
    pub(super) fn received(&mut self, at: usize, bytes: usize, now: Instant) {
        let was_healthy = self.engines[at].is_healthy();
        self.engines[at].bytes_received(bytes, now);
        while let Some(session) = self.engines[at].session() {
            match session.next_event() {
                Ok(None) => break,
                Err(error) => {
                    self.engines[at].close_with(Fault::Protocol(error));
                    break;
                }
                Ok(Some(Event::Reply { tag, body })) => {
                    let mut took = None;
                    let refusal = match tag {
                        Tag::Ping => None,
                        Tag::Store => {
                            let reply = decode_reply::<StoreHealth>(body);
                            self.engines[at].store_status_received(&self.options, reply, now);
                            None
                        }
                        Tag::Machines => {
                            let reply = decode_reply::<ListMachines>(body);
                            self.engines[at].machines_told(&self.options, reply, now);
                            None
                        }
                        Tag::Call { key, .. } => {
                            let call = self.calls.get_mut(key.slot as usize);
                            let call = call.filter(|call| call.generation == key.generation);
                            call.and_then(|call| {
                                let sample =
                                    settle(call, at, body, now, &mut self.counters.hedge_wins);
                                match sample {
                                    Settled::Answered(latency) => took = latency,
                                    Settled::Refused(refusal) => return Some((key, refusal)),
                                }
                                None
                            })
                        }
                    };
                    self.engines[at].answered(tag);
                    if let Some(latency) = took {
                        self.latency.add(latency);
                        self.engines[at].record_latency(latency);
                    }
                    if let Some((key, refusal)) = refusal {
                        self.refused(key, at, refusal, now);
                    }
                }
                Ok(Some(Event::Hello(_))) => self.engines[at].greeted(&self.options, now),
                Ok(Some(Event::LoggedIn(grant))) => {
                    self.engines[at].logged_in(&self.options, grant, now);
                }
                Ok(Some(Event::LoginRefused(refusal))) => {
                    self.engines[at].login_refused(&self.options, refusal, now);
                }
            }
        }
        self.engines[at].end_if_left();
        if let Some(next) = self.engines[at].next_event(&self.options, None) {
            self.arm(next);
        }
        if self.engines[at].is_healthy() && !was_healthy {
            self.became_healthy(now);
        } else if !self.queue.is_empty() {
            self.drain_queue(now);
        }
    }

    /// The connection is lost: its unanswered requests go to other engines. Returns whether it had
    /// worked for a while.
    pub(super) fn lost(&mut self, at: usize, fault: &Fault, now: Instant) -> bool {
        let (unanswered, lasted) = self.engines[at].lost(fault, now);
        for tag in unanswered {
            let Tag::Call { key, .. } = tag else { continue };
            let Some(call) = self.call(key) else { continue };
            call.ended(at);
            if call.outcome.is_some() || call.attempts().next().is_some() {
                continue;
            }
            if !call.traits.repeatable {
                let operation = call.traits.name;
                self.fail(key, Error::OutcomeUnknown { operation });
            } else if call.tries >= MAX_TRIES {
                let error = self.no_engine();
                self.fail(key, error);
            } else {
                self.counters.failovers += 1;
                self.send_or_queue(key, None, now);
            }
        }
        lasted
    }

    /// An answer of this engine can't be decoded, so its connection is closed.
    pub(super) fn undecodable(&mut self, at: usize, operation: &'static str) {
        self.engines[at].close_with(Fault::Protocol(ProtocolError::Undecodable(operation)));
    }

    /// The error for a call that no engine can take.
    pub(super) fn no_engine(&self) -> Error {
        match self.members().find_map(Engine::login_refusal) {
            Some(refusal) => Error::Login(refusal.clone()),
            None => Error::NoEngine { engines: self.members().map(Engine::failure).collect() },
        }
    }

    /// Sends the call to the best engine that doesn't have it yet, and to `avoid` only if there is
    /// no other. If none has room, queues the call.
    fn send_or_queue(&mut self, key: CallKey, avoid: Option<usize>, now: Instant) {
        let Some(call) = self.call(key).filter(|call| call.can_be_sent()) else { return };
        if call.queued_since.is_some() {
            return;
        }
        if let Some(at) = self.best_engine(key, avoid) {
            self.send(key, at, now);
        } else if self.queue.len() >= self.options.max_waiting {
            self.fail(key, Error::TooManyWaiting);
        } else {
            if let Some(call) = self.call(key) {
                call.queued_since = Some(now);
            }
            self.queue.push_back(key);
            self.arm(now + self.options.fail_fast_after);
        }
    }

    fn best_engine(&mut self, key: CallKey, avoid: Option<usize>) -> Option<usize> {
        let healthy = self.best_of(key, |at, engine| engine.is_healthy() && Some(at) != avoid);
        let again = |at: usize, engine: &Engine| engine.is_healthy() && Some(at) == avoid;
        healthy.or_else(|| self.best_of(key, again)).or_else(|| {
            // If all are frozen, send it to one anyway: it may recover first.
            let unasked = self.call(key)?.attempts().next().is_none();
            if unasked { self.best_of(key, |_, engine| engine.is_ready()) } else { None }
        })
    }

    fn best_of(&mut self, key: CallKey, fits: impl Fn(usize, &Engine) -> bool) -> Option<usize> {
        /// More than the way to another zone: if an engine on another machine does not answer, its
        /// neighbours there may be as dead.
        const NEIGHBOUR_COST: usize = 1 << 10;
        let count = self.engines.len();
        let call = self.calls.get(key.slot as usize)?;
        let cost = |at: usize| {
            let engine = &self.engines[at];
            let is_neighbour = call.attempts().any(|attempt| {
                engine.endpoint().shares_remote_host(self.engines[attempt.engine].endpoint())
            });
            engine.cost_of_another(call.traits.changes)
                + if is_neighbour { NEIGHBOUR_COST } else { 0 }
        };
        let best = (0..count)
            .map(|step| (self.rotation + step) % count)
            .filter(|&at| {
                fits(at, &self.engines[at]) && self.engines[at].has_room() && !call.was_sent_to(at)
            })
            .min_by_key(|&at| cost(at))?;
        self.rotation = (best + 1) % count;
        Some(best)
    }

    fn send(&mut self, key: CallKey, at: usize, now: Instant) {
        let Some(call) =
            self.calls.get_mut(key.slot as usize).filter(|call| call.generation == key.generation)
        else {
            return;
        };
        let Traits { name: operation, quick, secret, .. } = call.traits;
        match self.engines[at].request(key, quick, secret, &call.body, now) {
            Ok(()) => {
                call.sent(Attempt { engine: at, sent: now });
                if quick && call.attempts().count() == 1 {
                    self.expect_answer(key, at, now);
                }
            }
            Err(NotSent::TooLong { length, limit }) => {
                self.fail(key, Error::TooLarge { operation, length, limit });
            }
            // The engine was chosen because it had room, so this does not happen. The call would
            // end at its deadline.
            Err(NotSent::Full) => {}
        }
    }

    /// Notes when the only request of a call counts as late.
    fn expect_answer(&mut self, key: CallKey, at: usize, now: Instant) {
        let Some(hedging) = self.options.hedging.filter(|_| self.engines.len() > 1) else { return };
        let late = now + self.latency_of(at).hedge_delay(&hedging);
        self.engines[at].hedges.push_back((late, key));
        self.arm(late);
    }

    /// The latencies that this engine's answers are compared with. Until there are enough of its
    /// own, those of all engines stand for one that is near.
    fn latency_of(&self, at: usize) -> &Latency {
        let engine = &self.engines[at];
        if engine.latency.p99().is_some() || engine.is_far() {
            &engine.latency
        } else {
            &self.latency
        }
    }

    /// An engine refused. The operation and the refusal decide whether another attempt is allowed.
    fn refused(&mut self, key: CallKey, at: usize, refusal: Refusal, now: Instant) {
        let ended = ends_the_session(refusal.code);
        if ended {
            self.engines[at].session_ended(&self.options, &refusal, now);
        }
        let can_log_in = self.options.identity.is_some();
        if stops_the_engine(refusal.code) && can_log_in {
            self.engines[at].stopped(&refusal, now);
        } else if speaks_for_others(refusal.code) {
            let changes = self.call(key).is_some_and(|call| call.traits.changes);
            self.engines[at].store_failed(changes, &refusal, now);
        }
        let Some(call) = self.call(key) else { return };
        let may_retry = call.traits.may_retry_after(refusal.code) && (can_log_in || !ended);
        if !may_retry || call.tries >= MAX_TRIES {
            // Another engine that is still working on it may succeed, unless the request itself is
            // wrong.
            if !may_retry || call.attempts().next().is_none() {
                self.fail(key, Error::Refused(refusal));
            }
            return;
        }
        if call.attempts().next().is_some() {
            return;
        }
        let tries = u32::from(call.tries);
        self.engines[at].counters.refusals_retried += 1;
        self.counters.failovers += 1;
        let other = self.best_of(key, |other, engine| other != at && engine.is_healthy());
        match other {
            Some(other) if tries < u32::from(MAX_TRIES) / 2 => self.send(key, other, now),
            _ if ended => self.send_or_queue(key, Some(at), now),
            _ => {
                let again = now + timing::RETRY_PAUSE * (1 << tries.min(6));
                self.retries.push(Reverse((again, key)));
                self.arm(again);
            }
        }
    }

    /// An engine can be used again. Gives it the queued calls, and those of frozen engines.
    fn became_healthy(&mut self, now: Instant) {
        for waker in self.waiting_for_usable.drain(..) {
            waker.wake();
        }
        self.drain_queue(now);
        self.reassign_stuck_calls(now);
        // Engines that are silent may be suspected now, because one answers.
        self.arm(now);
    }

    fn drain_queue(&mut self, now: Instant) {
        while let Some(&key) = self.queue.front() {
            if self.still_needs_an_engine(key) {
                let Some(at) = self.best_engine(key, None) else { return };
                self.send(key, at, now);
            }
            if let Some(call) = self.call(key) {
                call.queued_since = None;
            }
            self.queue.pop_front();
        }
    }

    /// Whether this queued call has no outcome yet, and no healthy engine is working on it. That
    /// can happen if a frozen engine answers again.
    fn still_needs_an_engine(&self, key: CallKey) -> bool {
        let call =
            self.calls.get(key.slot as usize).filter(|call| call.generation == key.generation);
        call.is_some_and(|call| {
            call.can_be_sent()
                && !call.attempts().any(|attempt| self.engines[attempt.engine].is_healthy())
        })
    }

    fn fail(&mut self, key: CallKey, error: Error) {
        if !matches!(error, Error::Refused(_)) {
            self.counters.failures += 1;
        }
        if let Some(call) = self.call(key) {
            call.finish(Err(error));
        }
    }
}

enum Settled {
    /// With the latency, if it counts for the statistics.
    Answered(Option<Duration>),
    Refused(Refusal),
}

/// Gives a reply to its call, unless another engine was faster.
fn settle(call: &mut Call, at: usize, body: &[u8], now: Instant, hedge_wins: &mut u64) -> Settled {
    let attempt = call.ended(at);
    if call.outcome.is_some() {
        return Settled::Answered(None);
    }
    // The status and the form of a refusal are the same for all operations.
    if let Err(ReplyError::Refused(refusal)) = decode_reply::<Ping>(body) {
        return Settled::Refused(refusal);
    }
    call.answered(at, body);
    if call.hedge == Some(at) {
        *hedge_wins += 1;
    }
    let latency =
        attempt.filter(|_| call.traits.quick).map(|attempt| now.duration_since(attempt.sent));
    Settled::Answered(latency)
}
