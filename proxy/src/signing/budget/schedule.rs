//! Decides which handshake signs next, and which are refused. Does no I/O, and takes the current
//! time as `now`.
//!
//! Each site has a queue, and the sites take turns. A queue is served in order of arrival. During
//! an [`Overload`], clients that are about to leave are passed over. That costs them nothing but
//! time: a client is refused only if the queue is full when it arrives.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::BudgetLimits;
use super::overload::{Departure, Overload};
use super::window::{Sample, Window};

/// The queue length that a site may use however many handshakes of other sites are waiting.
pub(super) const SHORT_QUEUE: usize = 100;

/// The slots and queues of a process.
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
    queue: BTreeMap<Position, T>,
    is_in_rotation: bool,
    /// Whether the last waiter that was served was the first of the queue.
    served_oldest: bool,
}

/// The load of one site, or of all.
struct Load {
    in_use: usize,
    window: Window,
    overload: Overload,
    /// The latency of the last signature.
    latency: Duration,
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
        if self.total.in_use >= limits.slots || self.total.overload.is_active(now) {
            return None;
        }
        let site = Site::entry(&mut self.sites, name);
        (site.load.in_use < limits.per_site && !site.load.overload.is_active(now))
            .then(|| site.grant(&mut self.total))
    }

    /// Queues a handshake for which [`Self::try_grant`] has failed. Returns `None` if the queue is
    /// full.
    pub(super) fn enqueue(
        &mut self,
        name: &str,
        waiter: T,
        limits: &BudgetLimits,
        now: Instant,
    ) -> Option<Position> {
        let site = Site::entry(&mut self.sites, name);
        // Also after a refusal, because the rotation removes unused sites.
        if !std::mem::replace(&mut site.is_in_rotation, true) {
            self.rotation.push_back(Arc::clone(&site.name));
        }
        let is_crowded = self.waiting >= limits.total_waiting;
        let limit = if is_crowded { limits.waiting.min(SHORT_QUEUE) } else { limits.waiting };
        // Slots that only a window withholds extend the queue, so the settings admit as many.
        let withheld = (limits.per_site.saturating_sub(site.load.in_use))
            .min(limits.slots.saturating_sub(self.total.in_use));
        if site.queue.len() >= limit + withheld {
            return None;
        }
        if site.queue.is_empty() {
            site.load.overload.on_empty(now);
        }
        let position = Position { queued_at: now, serial: self.next_serial };
        self.next_serial += 1;
        site.queue.insert(position, waiter);
        self.waiting += 1;
        Some(position)
    }

    /// Removes a waiter, if it is still queued.
    pub(super) fn cancel(&mut self, name: &str, position: Position) {
        if let Some(site) = self.sites.get_mut(name)
            && site.queue.remove(&position).is_some()
        {
            self.waiting -= 1;
        }
    }

    /// Records that a client has left during or after its wait. Returns whether its site is
    /// overloaded.
    pub(super) fn on_departure(&mut self, name: &str, departure: Departure, now: Instant) -> bool {
        self.total.overload.on_departure(departure, now);
        let Some(site) = self.sites.get_mut(name) else {
            return self.total.overload.is_active(now);
        };
        site.load.overload.on_departure(departure, now);
        site.futile_waits(&self.total, now).is_some()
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
        let mut newest_passed_over = None;
        for _ in 0..self.rotation.len() {
            let name = self.rotation.pop_front()?;
            let site = self.sites.get_mut(&name)?;
            let Some((&newest, _)) = site.queue.last_key_value() else {
                site.is_in_rotation = false;
                if site.load.in_use == 0 {
                    self.sites.remove(&name);
                }
                continue;
            };
            self.rotation.push_back(name);
            if !site.load.has_room(self.site_limit) {
                continue;
            }
            if let Some(position) = site.choose(&self.total, now) {
                self.waiting -= 1;
                return site.serve(position, &mut self.total, now);
            }
            newest_passed_over = newest_passed_over.max(Some((newest, Arc::clone(&site.name))));
        }
        // An unused slot helps nobody, and the newest client has the most time left.
        if let Some((position, name)) = newest_passed_over {
            self.waiting -= 1;
            return self.sites.get_mut(&name)?.serve(position, &mut self.total, now);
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
            served_oldest: false,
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

    fn futile_waits(&self, total: &Load, now: Instant) -> Option<Range<Duration>> {
        self.load.futile_waits(now).or_else(|| total.futile_waits(now))
    }

    /// Returns the waiter whose turn it is, or `None` if all are about to leave.
    fn choose(&self, total: &Load, now: Instant) -> Option<Position> {
        let (&oldest, _) = self.queue.first_key_value()?;
        let Some(futile) = self.futile_waits(total, now) else { return Some(oldest) };
        let cutoff = Position { queued_at: now - futile.start, serial: 0 };
        let in_time = self.queue.range(cutoff..).next().map(|(&position, _)| position);
        // A client that has outwaited those that left is patient. Such clients get every other
        // turn, so that neither they nor the impatient ones can starve the others.
        let is_patient = now - oldest.queued_at >= futile.end;
        if is_patient && (in_time.is_none() || !self.served_oldest) {
            Some(oldest)
        } else {
            in_time
        }
    }

    fn serve(&mut self, position: Position, total: &mut Load, now: Instant) -> Option<(T, Grant)> {
        self.served_oldest = self.queue.keys().next() == Some(&position);
        let waiter = self.queue.remove(&position)?;
        let wait = now - position.queued_at;
        self.load.overload.on_served(wait, now);
        total.overload.on_served(wait, now);
        Some((waiter, self.grant(total)))
    }
}

impl Load {
    fn new(window: Window) -> Self {
        Self { in_use: 0, window, overload: Overload::default(), latency: Duration::ZERO }
    }

    fn futile_waits(&self, now: Instant) -> Option<Range<Duration>> {
        self.overload.futile_waits(self.latency, now)
    }

    fn has_room(&self, limit: usize) -> bool {
        self.in_use < limit.min(self.window.size())
    }

    fn release(&mut self, sample: Option<Sample>, concurrent: usize) {
        if let Some(sample) = sample {
            self.window.update(sample, concurrent, self.in_use);
            self.latency = sample.latency;
        }
        self.in_use -= 1;
    }
}
