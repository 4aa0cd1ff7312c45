//! Decides which response of a connection sends next. It does no I/O.
//!
//! The responses that have data take turns, and each gives its turn to the most urgent one. So a
//! response that keeps its turns has the same share as without priorities. Both the turns that a
//! response receives and those that it gives are limited in bytes, so none starves another.

#[cfg(test)]
mod simulation;
#[cfg(test)]
mod tests;

use std::cell::RefCell;
use std::collections::VecDeque;
use std::rc::Rc;
use std::task::{Context, Waker};
use std::time::Duration;

use tokio::time::Instant;

use super::Priority;
use crate::pace::{LARGE_CHUNK, MIN_CHUNK};

/// How long a priority applies, from the response's first wait. Afterwards the response gets no
/// turns from others, and keeps at least every second of its own. Upstreams abandon a response
/// that is not read: Tomcat after 20 s, and nginx after 60 s.
const PRIORITY_PERIOD: Duration = Duration::from_secs(10);

/// A response receives the turns of others only for this many of its first bytes, because a client
/// chooses a priority before it knows the length. This covers most scripts and stylesheets.
const MAX_LEAD: usize = 512 * 1024;

/// The same for an incremental response. Its start is already useful, and it is often a download.
const MAX_INCREMENTAL_LEAD: usize = 256 * 1024;

/// Once a response has given away turns of this total length, it keeps at least every second one.
/// Otherwise a series of short, urgent responses, such as video segments, would starve it. One
/// response with the whole [`MAX_LEAD`] needs no more, because half of its turns are its own.
const MAX_YIELDED: usize = MAX_LEAD / 2;

/// The shortest turn, in bytes.
const MIN_QUANTUM: usize = 8 * 1024;

/// The bytes of [messages](Sender::take_message) that may be sent during one turn.
const MESSAGE_CREDIT: usize = 4 * 1024;

/// The length of an epoch of [`Sender::quic_priority`].
const EPOCH_TURNS: u64 = 32;

/// Returns the length of a turn. It delays an urgent response by a quarter of a round trip.
pub(in crate::forward) fn quantum(congestion_window: u64) -> usize {
    let bytes = (congestion_window / 4).min(LARGE_CHUNK as u64) as usize;
    (bytes / MIN_QUANTUM).max(1) * MIN_QUANTUM
}

/// A shared handle to the order of one connection.
#[derive(Clone, Default)]
pub(in crate::forward) struct SendOrder(Rc<RefCell<State>>);

#[derive(Default)]
struct State {
    is_enabled: bool,
    /// The bytes that are left of the current turn.
    credit: usize,
    message_credit: usize,
    /// The stream that has the turn. It is `None` only if there is no credit or the queue is empty.
    current: Option<u64>,
    /// The credit at which the current stream passes on the rest of the turn.
    reserve: usize,
    turns: u64,
    /// The streams that have data. The next turn belongs to the first one.
    queue: VecDeque<Entry>,
    connection: Option<Waker>,
}

struct Entry {
    id: u64,
    class: Class,
    expiry: Instant,
    /// Whether it may still receive the turns of others.
    may_lead: bool,
    /// The total length of the turns that it has given to others.
    yielded: usize,
    /// The number of its last turn.
    last_turn: u64,
    has_yielded: bool,
    waker: Waker,
}

/// The part that a response has in the order.
#[derive(Debug, Clone, Copy)]
pub(super) enum Class {
    /// Neither gives nor receives turns.
    Unordered,
    /// Receives turns, and keeps its own.
    TimeCritical(Priority),
    Ordered(Priority),
}

impl SendOrder {
    /// Whether responses must wait for their turns. That starts with the first priority.
    pub(super) fn is_enabled(&self) -> bool {
        self.0.borrow().is_enabled
    }

    pub(super) fn enable(&self) {
        let mut state = self.0.borrow_mut();
        if !std::mem::replace(&mut state.is_enabled, true) {
            state.credit = MIN_CHUNK;
        }
    }

    /// Whether a response waits for the next turn. The task is woken when that becomes true.
    pub(in crate::forward) fn needs_turn(&self, cx: &Context<'_>) -> bool {
        let mut state = self.0.borrow_mut();
        state.connection.get_or_insert_with(|| cx.waker().clone()).clone_from(cx.waker());
        state.credit == 0 && !state.queue.is_empty()
    }

    /// Sets how much the responses may send as they come, unless some are already taking turns.
    pub(in crate::forward) fn set_free_credit(&self, credit: usize) {
        let mut state = self.0.borrow_mut();
        if state.queue.is_empty() {
            state.credit = credit;
        }
    }

    /// Starts a turn of `quantum` bytes. Call this when the transport is about to run out of data.
    pub(in crate::forward) fn start_turn(&self, quantum: usize) {
        let mut state = self.0.borrow_mut();
        state.credit = quantum;
        state.message_credit = MESSAGE_CREDIT;
        state.current = state.choose(Instant::now());
    }
}

impl State {
    /// Wakes and returns the stream that sends next.
    fn choose(&mut self, now: Instant) -> Option<u64> {
        // Where priorities can't shorten the wait, alternate as often as h2 does.
        let is_shared = self.queue.len() > 1
            && self.queue.iter().any(|it| !matches!(it.class, Class::Ordered(_)));
        let slices = if is_shared { self.credit.div_ceil(MIN_CHUNK).max(1) } else { 1 };
        self.reserve = self.credit - self.credit / slices;
        let index = self.recipient(now)?;
        let id = self.wake(index);
        let mut owner = self.queue.pop_front()?;
        owner.has_yielded = id != owner.id;
        if owner.has_yielded {
            owner.yielded = owner.yielded.saturating_add(self.credit - self.reserve);
        }
        self.queue.push_back(owner);
        Some(id)
    }

    /// Like [`Self::choose`], for the rest of a turn. The next owner keeps its place, because it
    /// would get only such rests if it followed short responses.
    fn pass_on(&mut self, now: Instant) -> Option<u64> {
        let Some(index) = self.recipient(now) else {
            self.reserve = 0;
            return None;
        };
        Some(self.wake(index))
    }

    /// Returns the index of the stream that gets the turn of the first one.
    fn recipient(&self, now: Instant) -> Option<usize> {
        let owner = self.queue.front()?;
        let yields_all = now < owner.expiry && owner.yielded < MAX_YIELDED;
        let may_yield =
            matches!(owner.class, Class::Ordered(_)) && (yields_all || !owner.has_yielded);
        if !may_yield {
            return Some(0);
        }
        let urgent = self
            .queue
            .iter()
            .enumerate()
            .filter(|(_, it)| it.may_lead && now < it.expiry)
            .filter(|(_, it)| it.rank().is_some() && it.rank() < owner.rank())
            .min_by_key(|(_, it)| (it.rank(), it.last_turn));
        Some(urgent.map_or(0, |(index, _)| index))
    }

    /// Wakes the stream at `index` for its turn, and returns its id.
    fn wake(&mut self, index: usize) -> u64 {
        self.turns += 1;
        let chosen = &mut self.queue[index];
        chosen.last_turn = self.turns;
        chosen.waker.wake_by_ref();
        chosen.id
    }

    fn entry(&mut self, id: u64) -> Option<&mut Entry> {
        self.queue.iter_mut().find(|entry| entry.id == id)
    }
}

impl Entry {
    /// Responses that are useless until they are complete go in the order of their requests.
    fn rank(&self) -> Option<(Priority, u64)> {
        let (Class::TimeCritical(priority) | Class::Ordered(priority)) = self.class else {
            return None;
        };
        Some((priority, if priority.is_incremental { 0 } else { self.id }))
    }
}

/// The handle of one response.
pub(in crate::forward) struct Sender {
    pub(super) order: SendOrder,
    id: u64,
    class: Class,
    expiry: Option<Instant>,
    /// The bytes that are left of its [lead](MAX_LEAD).
    lead: usize,
    /// Keeps [`Entry::yielded`] while it is not queued.
    yielded: usize,
    is_queued: bool,
}

impl Sender {
    pub(super) fn new(order: SendOrder, id: u64, class: Class) -> Self {
        let lead = match class {
            Class::Unordered => 0,
            Class::TimeCritical(it) | Class::Ordered(it) if it.is_incremental => {
                MAX_INCREMENTAL_LEAD
            }
            Class::TimeCritical(_) | Class::Ordered(_) => MAX_LEAD,
        };
        Self { order, id, class, expiry: None, lead, yielded: 0, is_queued: false }
    }

    /// Returns the priority in quinn of its latest data, which orders retransmissions.
    /// All priorities fall with each epoch, so that quinn starves no older data.
    pub(in crate::forward) fn quic_priority(&self) -> i32 {
        let level = match self.class {
            Class::Ordered(it) => 2 * it.urgency + u8::from(it.is_incremental),
            Class::Unordered | Class::TimeCritical(_) => 0,
        };
        let epoch = self.order.0.borrow().turns / EPOCH_TURNS;
        -i32::try_from(16 * epoch + u64::from(level)).unwrap_or(i32::MAX)
    }

    /// Returns how many bytes it may send now.
    pub(super) fn credit(&self) -> usize {
        let state = self.order.0.borrow();
        if state.current.is_none_or(|id| id == self.id) { state.credit - state.reserve } else { 0 }
    }

    /// Uses up to `len` bytes of its credit, and returns their number.
    pub(super) fn take(&mut self, len: usize) -> usize {
        let len = len.min(self.credit());
        let mut state = self.order.0.borrow_mut();
        state.credit -= len;
        if (1..=len).contains(&self.lead)
            && let Some(entry) = state.entry(self.id)
        {
            entry.may_lead = false;
        }
        self.lead = self.lead.saturating_sub(len);
        if len > 0 && state.credit == 0 {
            state.current = None;
            state.connection.iter().for_each(Waker::wake_by_ref);
        } else if len > 0 && state.credit == state.reserve {
            state.current = state.choose(Instant::now());
        }
        len
    }

    /// Returns whether a small chunk that follows a pause may be sent out of turn, like the packet
    /// of a sparse flow in FQ-CoDel (RFC 8290).
    pub(super) fn take_message(&self, len: usize) -> bool {
        let credit = &mut self.order.0.borrow_mut().message_credit;
        credit.checked_sub(len).map(|left| *credit = left).is_some()
    }

    /// Joins the queue, while it has no credit. Only one task may call this.
    pub(super) fn wait(&mut self, cx: &Context<'_>) {
        if std::mem::replace(&mut self.is_queued, true) {
            return;
        }
        let mut state = self.order.0.borrow_mut();
        if state.queue.is_empty() {
            state.connection.iter().for_each(Waker::wake_by_ref);
        }
        state.queue.push_back(Entry {
            id: self.id,
            class: self.class,
            expiry: *self.expiry.get_or_insert_with(|| Instant::now() + PRIORITY_PERIOD),
            may_lead: self.lead > 0,
            yielded: self.yielded,
            last_turn: 0,
            has_yielded: false,
            waker: cx.waker().clone(),
        });
    }

    pub(super) fn is_queued(&self) -> bool {
        self.is_queued
    }

    /// Leaves the queue because it can't send, and passes on the rest of its turn.
    pub(in crate::forward) fn leave(&mut self) {
        if !std::mem::take(&mut self.is_queued) {
            return;
        }
        let mut state = self.order.0.borrow_mut();
        if let Some(entry) = state.entry(self.id) {
            self.yielded = entry.yielded;
        }
        state.queue.retain(|entry| entry.id != self.id);
        if state.queue.is_empty() {
            state.queue.shrink_to_fit();
        }
        if state.current == Some(self.id) {
            state.current = state.pass_on(Instant::now());
        }
    }
}

impl Drop for Sender {
    fn drop(&mut self) {
        self.leave();
    }
}
