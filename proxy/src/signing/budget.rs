//! Limits the number of concurrent full handshakes, and makes the others wait. The rules are in
//! [`schedule`].

mod overload;
mod schedule;
mod window;

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};

use crate::config::{Limits, Timeouts};
use crate::metrics::{Metrics, QueuedHandshake};
use schedule::{Grant, Position, Schedule};
pub(super) use window::Sample;

/// The wait after which a QUIC client has probably left. Its packets can't be read while it is
/// queued, and a client that times out sends none.
const PRESUMED_QUIC_TIMEOUT: Duration = Duration::from_secs(3);

/// The slots for full handshakes. A handshake acquires one before its key exchange, and releases it
/// once it has its signature.
///
/// All workers share the budget. With many workers and a slow key, even one slot for each would put
/// seconds of work into the engines.
pub(crate) struct SigningBudget {
    schedule: Mutex<Schedule<oneshot::Sender<Slot>>>,
    metrics: Arc<Metrics>,
}

/// The limits for one handshake: the process's slots in total, slots per site, queued handshakes
/// per site and in total, and the end of its wait.
#[derive(Debug, Clone, Copy)]
pub(crate) struct BudgetLimits {
    slots: usize,
    per_site: usize,
    waiting: usize,
    total_waiting: usize,
    start_by: Instant,
    /// A longer wait counts as a lost client, although the handshake continues.
    presumed_timeout: Duration,
}

impl BudgetLimits {
    /// Returns the limits for a connection that was accepted at this time.
    pub(crate) fn new(limits: &Limits, timeouts: &Timeouts, accepted: Instant) -> Self {
        Self {
            slots: limits.signatures,
            per_site: limits.signatures_per_site,
            waiting: limits.signature_queue,
            // Flooded sites must leave connections for the others.
            total_waiting: limits.connections.div_ceil(2),
            // The rest is for the client's reply.
            start_by: accepted + timeouts.handshake / 10 * 9,
            presumed_timeout: Duration::MAX,
        }
    }

    /// Like [`Self::new`], for QUIC. Its handshakes hold a fiber while they wait.
    pub(crate) fn for_quic(limits: &Limits, timeouts: &Timeouts, accepted: Instant) -> Self {
        let tcp = Self::new(limits, timeouts, accepted);
        let waiting = tcp.waiting.min(limits.handshakes.div_ceil(4));
        Self { waiting, presumed_timeout: PRESUMED_QUIC_TIMEOUT, ..tcp }
    }
}

/// A permit for one signature. Dropping it admits the next handshake.
pub(super) struct Slot {
    budget: Arc<SigningBudget>,
    grant: Grant,
    /// How long the handshake has waited for this slot.
    pub(super) wait: Duration,
    /// `None` until the signature request has ended.
    pub(super) sample: Option<Sample>,
}

/// The site is overloaded, or its queue is full or too long for the handshake timeout.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct QueueFull;

/// Removes a handshake from its queue when dropped.
struct Waiter<'a> {
    budget: &'a SigningBudget,
    site: &'a str,
    position: Position,
    /// Dropped after the removal, so that slots are rarely sent to a closed channel.
    receiver: oneshot::Receiver<Slot>,
}

impl SigningBudget {
    pub(crate) fn new(metrics: Arc<Metrics>) -> Arc<Self> {
        Arc::new(Self { schedule: Mutex::new(Schedule::new()), metrics })
    }

    /// Waits for a slot for a handshake of this site. Drop the future if the client leaves.
    pub(super) async fn acquire(
        self: &Arc<Self>,
        site: &str,
        limits: BudgetLimits,
    ) -> Result<Slot, QueueFull> {
        let mut waiter = {
            let mut schedule = self.schedule();
            if let Some(grant) = schedule.try_grant(site, &limits) {
                return Ok(self.slot(grant));
            }
            let (sender, receiver) = oneshot::channel();
            let position = schedule.enqueue(site, sender, &limits, Instant::now());
            Waiter { budget: self, site, position, receiver }
        };
        let _waiting = QueuedHandshake::begin(&self.metrics.signing_queue);
        let slot = timeout_at(limits.start_by, &mut waiter.receiver).await;
        let mut slot = slot.ok().and_then(Result::ok).ok_or(QueueFull)?;
        slot.wait = waiter.position.queued_at.elapsed();
        Ok(slot)
    }

    /// Records that a client has left after it got its slot. A queue that grows slowly loses all
    /// its clients this way, long before one leaves while it waits.
    pub(super) fn on_client_left(&self, site: &str, wait: Duration) {
        self.schedule().on_client_left(site, wait, Instant::now());
    }

    /// Acquires a slot for a handshake that can't wait.
    pub(super) fn try_acquire(self: &Arc<Self>, site: &str, limits: BudgetLimits) -> Option<Slot> {
        let grant = self.schedule().grant_early(site, &limits, Instant::now())?;
        Some(self.slot(grant))
    }

    fn slot(self: &Arc<Self>, grant: Grant) -> Slot {
        Slot { budget: Arc::clone(self), grant, wait: Duration::ZERO, sample: None }
    }

    fn schedule(&self) -> MutexGuard<'_, Schedule<oneshot::Sender<Slot>>> {
        self.schedule.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        let mut schedule = self.budget.schedule();
        schedule.release(&self.grant, self.sample);
        if !schedule.has_queues() {
            return;
        }
        let now = Instant::now();
        let admitted: Vec<_> = std::iter::from_fn(|| schedule.next(now)).collect();
        // If a waiter has just left, sending drops its slot, which needs the lock.
        drop(schedule);
        for (waiter, grant) in admitted {
            let _ = waiter.send(self.budget.slot(grant));
        }
    }
}

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        if !self.receiver.is_terminated() {
            self.budget.schedule().cancel(self.site, self.position, Instant::now());
        }
    }
}

#[cfg(test)]
mod simulation;
#[cfg(test)]
mod tests;
