//! Decides which handshake signs next, and which are refused. Does no I/O, and takes the current
//! time as `now`.
//!
//! Each site has a queue, and the sites take turns. A queue is served in order of arrival. During
//! an [`Overload`] it uses adaptive LIFO: the newest client goes first, because the oldest is about
//! to leave, and the clients that are passed over are refused.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::BudgetLimits;
use super::overload::{Overload, TARGET_WAIT};
use super::window::{Sample, Window};

/// How long a client may wait if it arrives during an overload.
const MAX_OVERLOAD_WAIT: Duration = Duration::from_millis(500);

/// The queue length that a site may use however many handshakes of other sites are waiting.
pub(super) const SHORT_QUEUE: usize = 100;

/// The slots and queues of a process. A waiter is refused by dropping its `T`.
pub(super) struct Schedule<T> {
    limit: usize,
    site_limit: usize,
    total: Load,
    waiting: usize,
    next_serial: u64,
    /// The sites that hold a slot or are in the rotation.
    sites: HashMap<Arc<str>, Site<T>>,
    /// Round-robin order of the sites that have, or recently had, waiting handshakes.
    rotation: VecDeque<Arc<str>>,
}

/// A slot, which must be passed to [`Schedule::release`].
pub(super) struct Grant {
    site: Arc<str>,
    /// The slots that were in use when this one was granted, including it.
    site_in_use: usize,
    total_in_use: usize,
}

/// A waiter's place in its queue.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Position {
    pub(super) queued_at: Instant,
    serial: u64,
}

struct Site<T> {
    name: Arc<str>,
    load: Load,
    /// Each waiter, and its [`BudgetLimits::presumed_timeout`].
    queue: BTreeMap<Position, (T, Duration)>,
    is_in_rotation: bool,
}

/// The load of one site, or of all.
struct Load {
    in_use: usize,
    window: Window,
    overload: Overload,
}

impl<T> Schedule<T> {
    pub(super) fn new() -> Self {
        Self {
            limit: 0,
            site_limit: 0,
            total: Load::new(Window::TOTAL),
            waiting: 0,
            next_serial: 0,
            sites: HashMap::new(),
            rotation: VecDeque::new(),
        }
    }

    /// Grants a slot if one is free and no handshake of the site is waiting.
    pub(super) fn try_grant(&mut self, name: &str, limits: &BudgetLimits) -> Option<Grant> {
        (self.limit, self.site_limit) = (limits.slots, limits.per_site);
        if !self.total.has_room(self.limit) {
            return None;
        }
        let site = Site::entry(&mut self.sites, name);
        (site.queue.is_empty() && site.load.has_room(self.site_limit))
            .then(|| site.grant(&mut self.total))
    }

    /// Grants a slot to a handshake that can't wait. It may exceed the windows, except during an
    /// overload.
    pub(super) fn grant_early(
        &mut self,
        name: &str,
        limits: &BudgetLimits,
        now: Instant,
    ) -> Option<Grant> {
        if self.total.in_use >= limits.slots || self.total.overload.since(now).is_some() {
            return None;
        }
        let site = Site::entry(&mut self.sites, name);
        (site.load.in_use < limits.per_site && site.load.overload.since(now).is_none())
            .then(|| site.grant(&mut self.total))
    }

    /// Queues a handshake for which [`Self::try_grant`] has failed.
    pub(super) fn enqueue(
        &mut self,
        name: &str,
        waiter: T,
        limits: &BudgetLimits,
        now: Instant,
    ) -> Position {
        let site = Site::entry(&mut self.sites, name);
        if !std::mem::replace(&mut site.is_in_rotation, true) {
            self.rotation.push_back(Arc::clone(&site.name));
        }
        let is_crowded = self.waiting >= limits.total_waiting;
        let limit = if is_crowded { limits.waiting.min(SHORT_QUEUE) } else { limits.waiting };
        // Slots that only a window withholds extend the queue, so the settings admit as many.
        let withheld = (limits.per_site.saturating_sub(site.load.in_use))
            .min(limits.slots.saturating_sub(self.total.in_use));
        let position = Position { queued_at: now, serial: self.next_serial };
        self.next_serial += 1;
        if site.queue.is_empty() {
            site.load.overload.on_empty();
        }
        site.queue.insert(position, (waiter, limits.presumed_timeout));
        self.waiting += 1;
        self.waiting -= site.shed(&mut self.total, now);
        if site.queue.len() > limit + withheld {
            site.on_loss(&mut self.total, now);
            match site.overloaded_since(&self.total, now) {
                Some(_) => site.queue.pop_first(),
                None => site.queue.pop_last(),
            };
            self.waiting -= 1;
        }
        position
    }

    /// Removes a waiter whose client has left or timed out, if it is still queued.
    pub(super) fn cancel(&mut self, name: &str, position: Position, now: Instant) {
        let Some(site) = self.sites.get_mut(name) else { return };
        if site.queue.remove(&position).is_some() {
            self.waiting -= 1;
            self.on_client_left(name, now - position.queued_at, now);
        }
    }

    /// Records that a client has left during or after this wait in the queue.
    pub(super) fn on_client_left(&mut self, name: &str, wait: Duration, now: Instant) {
        // A scanner leaves however short the queue is.
        if let Some(site) = self.sites.get_mut(name).filter(|_| wait >= TARGET_WAIT) {
            site.on_loss(&mut self.total, now);
        }
    }

    /// Frees a slot. There is no `sample` if its handshake did not sign.
    pub(super) fn release(&mut self, grant: &Grant, sample: Option<Sample>) {
        // A key that hangs must not shrink the window of all sites.
        self.total.release(sample.filter(|&it| it != Sample::UNSIGNED), grant.total_in_use);
        if let Some(site) = self.sites.get_mut(&grant.site) {
            site.load.release(sample, grant.site_in_use);
            if site.load.in_use == 0 && !site.is_in_rotation {
                self.sites.remove(&grant.site);
            }
        }
    }

    /// Whether [`Self::next`] has anything to do.
    pub(super) fn has_queues(&self) -> bool {
        !self.rotation.is_empty()
    }

    /// Grants a free slot to the next waiter.
    pub(super) fn next(&mut self, now: Instant) -> Option<(T, Grant)> {
        if !self.total.has_room(self.limit) {
            return None;
        }
        for _ in 0..self.rotation.len() {
            let name = self.rotation.pop_front()?;
            let site = self.sites.get_mut(&name)?;
            self.waiting -= site.shed(&mut self.total, now);
            if site.queue.is_empty() {
                site.is_in_rotation = false;
                if site.load.in_use == 0 {
                    self.sites.remove(&name);
                }
                continue;
            }
            self.rotation.push_back(name);
            if site.load.has_room(self.site_limit) {
                self.waiting -= 1;
                return Some((site.pop(&mut self.total, now)?, site.grant(&mut self.total)));
            }
        }
        // A slot stays free, so at most single sites are overloaded.
        self.total.overload = Overload::default();
        None
    }

    #[cfg(test)]
    pub(super) fn is_empty(&self) -> bool {
        self.sites.is_empty() && self.rotation.is_empty() && self.waiting + self.total.in_use == 0
    }
}

impl<T> Site<T> {
    fn entry<'a>(sites: &'a mut HashMap<Arc<str>, Self>, name: &str) -> &'a mut Self {
        sites.entry(name.into()).or_insert_with_key(|name| Self {
            name: Arc::clone(name),
            load: Load::new(Window::SITE),
            queue: BTreeMap::new(),
            is_in_rotation: false,
        })
    }

    fn grant(&mut self, total: &mut Load) -> Grant {
        self.load.in_use += 1;
        total.in_use += 1;
        Grant {
            site: Arc::clone(&self.name),
            site_in_use: self.load.in_use,
            total_in_use: total.in_use,
        }
    }

    fn overloaded_since(&self, total: &Load, now: Instant) -> Option<Instant> {
        self.load.overload.since(now).or_else(|| total.overload.since(now))
    }

    fn on_loss(&mut self, total: &mut Load, now: Instant) {
        self.load.overload.on_loss(now);
        total.overload.on_loss(now);
    }

    fn pop(&mut self, total: &mut Load, now: Instant) -> Option<T> {
        let (position, (waiter, presumed_timeout)) = match self.overloaded_since(total, now) {
            Some(_) => self.queue.pop_last()?,
            None => self.queue.pop_first()?,
        };
        let wait = now - position.queued_at;
        self.load.overload.on_served(wait, now);
        total.overload.on_served(wait, now);
        if wait >= presumed_timeout {
            self.on_loss(total, now);
        }
        Some(waiter)
    }

    /// Refuses the waiters that won't get a turn, and returns their number. If a client that
    /// arrived during the overload has waited too long, newer ones use all capacity. Otherwise the
    /// queue is the rest of a burst, and will drain.
    fn shed(&mut self, total: &mut Load, now: Instant) -> usize {
        let Some(since) = self.overloaded_since(total, now) else { return 0 };
        let cutoff = Position { queued_at: now - MAX_OVERLOAD_WAIT, serial: 0 };
        if self.queue.range(..cutoff).next_back().is_none_or(|(it, _)| it.queued_at < since) {
            return 0;
        }
        self.on_loss(total, now);
        self.queue.extract_if(..cutoff, |_, _| true).count()
    }
}

impl Load {
    fn new(window: Window) -> Self {
        Self { in_use: 0, window, overload: Overload::default() }
    }

    fn has_room(&self, limit: usize) -> bool {
        self.in_use < limit.min(self.window.size())
    }

    fn release(&mut self, sample: Option<Sample>, concurrent: usize) {
        if let Some(sample) = sample {
            self.window.update(sample, concurrent, self.in_use);
        }
        self.in_use -= 1;
    }
}
