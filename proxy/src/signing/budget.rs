//! Limits the number of concurrent full handshakes on a worker, and schedules the waiting ones.

use std::cell::RefCell;
use std::collections::{HashMap, VecDeque};
use std::rc::Rc;
use std::sync::Arc;

use tokio::sync::oneshot;

use crate::config::Limits;
use crate::metrics::{Metrics, QueuedHandshake};

/// One worker's slots for full handshakes. Each worker has an equal share of the process's slots
/// and its own budget, so no lock is needed.
///
/// A handshake acquires a slot before its key exchange and releases it once it has its signature.
/// If no slot is free, it waits in its site's FIFO queue. Sites are served round-robin: while one
/// site is flooded, the first waiter of another waits for at most one handshake per site. A
/// per-site limit keeps one site from taking all slots.
pub(crate) struct SigningBudget {
    slots: Rc<RefCell<Slots>>,
    workers: usize,
    metrics: Arc<Metrics>,
}

/// The process-wide limits: slots in total, slots per site, and queued handshakes per site.
#[derive(Debug, Clone, Copy)]
pub(crate) struct BudgetLimits {
    slots: usize,
    per_site: usize,
    waiting: usize,
}

impl From<&Limits> for BudgetLimits {
    fn from(limits: &Limits) -> Self {
        Self {
            slots: limits.signatures,
            per_site: limits.signatures_per_site,
            waiting: limits.signature_queue,
        }
    }
}

/// A permit for one signature. Dropping it admits the next handshake.
pub(super) struct Slot {
    slots: Rc<RefCell<Slots>>,
    site: Arc<str>,
}

/// The site's queue of waiting handshakes is full.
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
        let receiver = {
            let mut slots = self.slots.borrow_mut();
            slots.resize(self.share(limits.slots), self.share(limits.per_site));
            let site = slots.intern(site);
            if slots.has_free_slot(&site) {
                return Ok(slots.take(&self.slots, site));
            }
            slots.enqueue(site, self.share(limits.waiting))?
        };
        let _waiting = QueuedHandshake::begin(&self.metrics.signing_queue);
        // A waiter's sender is dropped only with the whole budget.
        receiver.await.map_err(|_| QueueFull)
    }

    /// Acquires a slot if one is available without waiting.
    pub(super) fn try_acquire(&self, site: &str) -> Option<Slot> {
        let mut slots = self.slots.borrow_mut();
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
            let slot = self.slots.borrow_mut().take(&self.slots, site);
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
        Slot { slots: Rc::clone(this), site }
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
    ) -> Result<oneshot::Receiver<Slot>, QueueFull> {
        let queue = self.sites.entry(Arc::clone(&site)).or_default();
        if queue.waiting.len() >= limit {
            // Cancelled handshakes don't count towards the limit.
            queue.waiting.retain(|waiter| !waiter.is_closed());
        }
        if queue.waiting.len() >= limit {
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
                return queue.waiting.pop_front().map(|waiter| (waiter, site));
            }
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use std::future::Future;
    use std::pin::Pin;
    use std::task::{Context, Poll, Waker};

    use super::*;

    fn limits(slots: usize, per_site: usize, waiting: usize) -> BudgetLimits {
        BudgetLimits { slots, per_site, waiting }
    }

    type Acquire<'a> = Pin<Box<dyn Future<Output = Result<Slot, QueueFull>> + 'a>>;

    /// Polls the future once.
    fn poll(acquire: &mut Acquire<'_>) -> Option<Result<Slot, QueueFull>> {
        match acquire.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(result) => Some(result),
            Poll::Pending => None,
        }
    }

    /// Requests a slot. Returns the result if it is ready, and otherwise the pending future.
    fn request<'a>(
        budget: &'a SigningBudget,
        site: &'a str,
        limits: BudgetLimits,
    ) -> Result<Result<Slot, QueueFull>, Acquire<'a>> {
        let mut acquire: Acquire<'a> = Box::pin(budget.acquire(site, limits));
        match poll(&mut acquire) {
            Some(result) => Ok(result),
            None => Err(acquire),
        }
    }

    fn budget(workers: usize) -> SigningBudget {
        SigningBudget::new(workers, Arc::default())
    }

    #[test]
    fn a_site_gets_its_share_and_no_more() {
        let budget = budget(2);
        let limits = limits(8, 6, 4);
        let slots: Vec<_> =
            (0..3).map(|_| request(&budget, "a", limits).ok().unwrap().unwrap()).collect();
        assert!(budget.try_acquire("a").is_none(), "this worker has three of the site's six slots");
        let other = request(&budget, "b", limits).ok().unwrap().unwrap();
        assert!(budget.try_acquire("c").is_none(), "all four slots of this worker are in use");
        drop(other);
        assert!(budget.try_acquire("c").is_some());
        drop(slots);
        assert!(budget.slots.borrow().sites.is_empty(), "no site state remains");
    }

    #[test]
    fn sites_are_served_round_robin_during_a_flood() {
        let budget = budget(1);
        let limits = limits(1, 1, 100);
        let mut running = request(&budget, "flooded", limits).ok().unwrap().unwrap();
        let mut flood: VecDeque<_> =
            (0..50).map(|_| request(&budget, "flooded", limits).err().unwrap()).collect();
        let mut others: VecDeque<_> = ["b", "c", "b"]
            .into_iter()
            .map(|site| (site, request(&budget, site, limits).err().unwrap()))
            .collect();
        assert_eq!(budget.metrics.signing_queue.waiting(), 53);
        for expected in ["flooded", "b", "c", "flooded", "b", "flooded", "flooded"] {
            drop(running);
            running = if expected == "flooded" {
                poll(&mut flood.pop_front().unwrap()).expect("its turn").unwrap()
            } else {
                let index = others.iter().position(|(site, _)| *site == expected).unwrap();
                poll(&mut others.remove(index).unwrap().1).expect("its turn").unwrap()
            };
        }
        assert!(flood.iter_mut().all(|waiting| poll(waiting).is_none()));
        drop(flood);
        drop(running);
        assert!(
            budget.slots.borrow().sites.is_empty() && budget.slots.borrow().rotation.is_empty()
        );
        assert_eq!(budget.metrics.signing_queue.waiting(), 0);
    }

    #[test]
    fn full_queue_rejects_and_cancelled_waiters_free_space() {
        let budget = budget(1);
        let limits = limits(2, 1, 2);
        let running = request(&budget, "a", limits).ok().unwrap().unwrap();
        let first = request(&budget, "a", limits).err().unwrap();
        let mut second = request(&budget, "a", limits).err().unwrap();
        assert_eq!(request(&budget, "a", limits).ok().unwrap().err(), Some(QueueFull));
        assert!(request(&budget, "b", limits).ok().unwrap().is_ok(), "another site is unaffected");
        drop(first);
        let third = request(&budget, "a", limits).err().unwrap();
        drop(running);
        let running = poll(&mut second).expect("the remaining waiter gets the slot").unwrap();
        // Dropping a waiter and then the slot leaves no state behind.
        drop(third);
        drop(running);
        assert!(budget.slots.borrow().sites.is_empty());
        assert!(request(&budget, "a", limits).ok().unwrap().is_ok());
    }
}
