//! Limits the number of concurrent full handshakes on a worker, and schedules the waiting ones.

mod service_rate;

use std::cell::RefCell;
use std::collections::{HashMap, VecDeque};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};

use crate::config::{Limits, Timeouts};
use crate::metrics::{Metrics, QueuedHandshake};
use service_rate::ServiceRate;

/// The minimum time between searches of a full queue for cancelled handshakes. Searching for each
/// refused client would cost more than its handshake.
const SWEEP_INTERVAL: Duration = Duration::from_millis(100);

/// The queue length that a site may use however many handshakes of other sites are waiting.
const SHORT_QUEUE: usize = 100;

/// One worker's slots for full handshakes. Each worker has an equal share of the process's slots
/// and its own budget, so no lock is needed.
///
/// A handshake acquires a slot before its key exchange and releases it once it has its signature.
/// If no slot is free, it waits in its site's FIFO queue. Sites are served round-robin: while one
/// site is flooded, the first waiter of another waits for at most one handshake per site. A
/// per-site limit keeps one site from taking all slots.
///
/// A handshake that would not get a slot in time to finish is refused, before it costs a key
/// exchange.
pub(crate) struct SigningBudget {
    slots: Rc<RefCell<Slots>>,
    workers: usize,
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
        }
    }

    /// Like [`Self::new`], for QUIC. Its handshakes hold a fiber while they wait.
    pub(crate) fn for_quic(limits: &Limits, timeouts: &Timeouts, accepted: Instant) -> Self {
        let tcp = Self::new(limits, timeouts, accepted);
        Self { waiting: tcp.waiting.min(limits.handshakes.div_ceil(4)), ..tcp }
    }
}

/// A permit for one signature. Dropping it admits the next handshake.
pub(super) struct Slot {
    slots: Rc<RefCell<Slots>>,
    site: Arc<str>,
    /// Whether the handshake was queued before it got this slot.
    pub(super) was_queued: bool,
}

/// The site's queue of waiting handshakes is full, or too long for the handshake timeout.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct QueueFull;

#[derive(Default)]
struct Slots {
    limit: usize,
    site_limit: usize,
    in_use: usize,
    /// The sites that hold a slot or have waiting handshakes.
    sites: HashMap<Arc<str>, SiteQueue>,
    /// Round-robin order of the sites that have, or recently had, waiting handshakes.
    rotation: VecDeque<Arc<str>>,
}

#[derive(Default)]
struct SiteQueue {
    in_use: usize,
    waiting: VecDeque<oneshot::Sender<Slot>>,
    /// Whether the site is in [`Slots::rotation`].
    is_scheduled: bool,
    /// The rate at which handshakes have left the queue since it was last empty.
    rate: ServiceRate,
    /// When cancelled handshakes were last removed from a full queue.
    swept_at: Option<Instant>,
}

impl SigningBudget {
    /// Creates the budget for one of `workers` workers.
    pub(crate) fn new(workers: usize, metrics: Arc<Metrics>) -> Self {
        Self { slots: Rc::default(), workers, metrics }
    }

    /// Waits for a slot for a handshake of this site.
    pub(super) async fn acquire(
        &self,
        site: &str,
        limits: BudgetLimits,
    ) -> Result<Slot, QueueFull> {
        if let Some(slot) = self.try_acquire(site, limits) {
            return Ok(slot);
        }
        let receiver = {
            let mut slots = self.slots.borrow_mut();
            let site = slots.intern(site);
            let is_crowded = self.metrics.signing_queue.waiting() as usize >= limits.total_waiting;
            let limit = if is_crowded { limits.waiting.min(SHORT_QUEUE) } else { limits.waiting };
            slots.enqueue(site, self.share(limit), limits.start_by)?
        };
        let _waiting = QueuedHandshake::begin(&self.metrics.signing_queue);
        // A waiter's sender is dropped only with the whole budget.
        timeout_at(limits.start_by, receiver).await.ok().and_then(Result::ok).ok_or(QueueFull)
    }

    /// Acquires a slot if one is available without waiting.
    pub(super) fn try_acquire(&self, site: &str, limits: BudgetLimits) -> Option<Slot> {
        let mut slots = self.slots.borrow_mut();
        slots.resize(self.share(limits.slots), self.share(limits.per_site));
        let site = slots.intern(site);
        slots.has_free_slot(&site).then(|| slots.take(&self.slots, site))
    }

    fn share(&self, total: usize) -> usize {
        total.div_ceil(self.workers.max(1))
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        self.slots.borrow_mut().release(&self.site);
        loop {
            let Some((waiter, site)) = self.slots.borrow_mut().next() else { return };
            let mut slot = self.slots.borrow_mut().take(&self.slots, site);
            slot.was_queued = true;
            // Can't fail: `next` just saw the receiver open, and it belongs to this thread.
            let _ = waiter.send(slot);
        }
    }
}

impl Slots {
    /// Sets new limits. Additional slots are handed to waiters when the next slot is released.
    fn resize(&mut self, limit: usize, site_limit: usize) {
        (self.limit, self.site_limit) = (limit, site_limit);
    }

    fn intern(&self, site: &str) -> Arc<str> {
        self.sites.get_key_value(site).map_or_else(|| site.into(), |(name, _)| Arc::clone(name))
    }

    /// Whether a handshake of this site can get a slot without waiting.
    fn has_free_slot(&self, site: &str) -> bool {
        let queue = self.sites.get(site);
        self.in_use < self.limit
            && queue.is_none_or(|queue| queue.in_use < self.site_limit && queue.waiting.is_empty())
    }

    fn take(&mut self, this: &Rc<RefCell<Self>>, site: Arc<str>) -> Slot {
        self.in_use += 1;
        self.sites.entry(Arc::clone(&site)).or_default().in_use += 1;
        Slot { slots: Rc::clone(this), site, was_queued: false }
    }

    fn release(&mut self, site: &str) {
        self.in_use -= 1;
        if let Some(queue) = self.sites.get_mut(site) {
            queue.in_use -= 1;
            if queue.in_use == 0 && !queue.is_scheduled {
                self.sites.remove(site);
            }
        }
    }

    fn enqueue(
        &mut self,
        site: Arc<str>,
        limit: usize,
        start_by: Instant,
    ) -> Result<oneshot::Receiver<Slot>, QueueFull> {
        if limit == 0 {
            return Err(QueueFull);
        }
        let now = Instant::now();
        let queue = self.sites.entry(Arc::clone(&site)).or_default();
        if !queue.has_room(limit, start_by, now) {
            return Err(QueueFull);
        }
        let (waiter, receiver) = oneshot::channel();
        queue.waiting.push_back(waiter);
        if !queue.is_scheduled {
            queue.is_scheduled = true;
            self.rotation.push_back(site);
        }
        Ok(receiver)
    }

    /// Dequeues the next handshake that may have a slot, if a slot is free.
    fn next(&mut self) -> Option<(oneshot::Sender<Slot>, Arc<str>)> {
        if self.in_use >= self.limit {
            return None;
        }
        for _ in 0..self.rotation.len() {
            let site = self.rotation.pop_front()?;
            let queue = self.sites.get_mut(&site)?;
            while queue.waiting.front().is_some_and(oneshot::Sender::is_closed) {
                queue.waiting.pop_front();
            }
            if queue.waiting.is_empty() {
                queue.is_scheduled = false;
                if queue.in_use == 0 {
                    self.sites.remove(&site);
                }
                continue;
            }
            self.rotation.push_back(Arc::clone(&site));
            if queue.in_use < self.site_limit {
                queue.rate.record(Instant::now());
                return queue.waiting.pop_front().map(|waiter| (waiter, site));
            }
        }
        None
    }
}

impl SiteQueue {
    /// Whether another handshake fits into the queue, and would get its signature by `start_by`.
    fn has_room(&mut self, limit: usize, start_by: Instant, now: Instant) -> bool {
        // Cancelled handshakes don't count. Those that timed out are at the front.
        while self.waiting.front().is_some_and(oneshot::Sender::is_closed) {
            self.waiting.pop_front();
        }
        let is_sweep_due = self.swept_at.is_none_or(|last| last + SWEEP_INTERVAL <= now);
        if self.waiting.len() >= limit && is_sweep_due {
            self.swept_at = Some(now);
            self.waiting.retain(|waiter| !waiter.is_closed());
        }
        let length = self.waiting.len();
        if length == 0 {
            self.rate.restart(now);
        }
        // A handshake holds its slot until about `in_use` others have finished.
        let time = self.rate.time_for(length + self.in_use, now);
        length < limit && time <= start_by.saturating_duration_since(now)
    }
}

#[cfg(test)]
mod tests;
