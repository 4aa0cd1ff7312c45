//! The queue of one device, with admission control. Reads no clock.
//!
//! A job is refused at once if it would wait longer than `max-wait`. Otherwise an overloaded device
//! would spend all its time on handshakes whose clients have given up.
//!
//! Users take turns, and so do the keys of each user, because all sites of a proxy are one user.
//! The expected wait follows that order, so a flood for one key is refused before other keys are.

use std::collections::VecDeque;
use std::time::Duration;

use keycore_wire::KeyId;

use crate::client_group::ClientGroup;
use crate::connection_id::ConnectionId;

/// A waiting job, and the destination of its result.
pub(super) struct Entry<J> {
    pub(super) connection: ConnectionId,
    pub(super) request: u32,
    pub(super) queued_at: Duration,
    pub(super) job: J,
}

/// The waiting and running jobs of a device.
pub(super) struct Queue<J> {
    /// In round-robin order. No user and no key has an empty queue.
    users: VecDeque<UserQueue<J>>,
    waiting: usize,
    running: usize,
    capacity: usize,
    sessions: usize,
    max_wait: Duration,
    /// The moving average of the time between two results while the device is busy.
    interval: Option<Duration>,
    /// The last measurement of that time.
    last_sample: Duration,
    /// When the device last returned a result or, if later, stopped being idle.
    progress_at: Duration,
}

struct UserQueue<J> {
    group: ClientGroup,
    /// In round-robin order.
    keys: VecDeque<(KeyId, VecDeque<Entry<J>>)>,
}

impl<J> Queue<J> {
    /// Creates a queue for at most `capacity` waiting jobs.
    pub(super) fn new(capacity: usize) -> Self {
        Self {
            users: VecDeque::new(),
            waiting: 0,
            running: 0,
            capacity,
            sessions: 1,
            max_wait: Duration::ZERO,
            interval: None,
            last_sample: Duration::ZERO,
            progress_at: Duration::ZERO,
        }
    }

    /// Sets how many jobs run at once, and how long a job may wait.
    pub(super) fn set_limits(&mut self, sessions: usize, max_wait: Duration) {
        self.sessions = sessions;
        self.max_wait = max_wait;
    }

    /// Returns the number of waiting and running jobs.
    pub(super) fn load(&self) -> usize {
        self.waiting + self.running
    }

    /// Whether [`Self::pop`] would return a job.
    pub(super) fn can_start(&self) -> bool {
        self.waiting > 0 && self.running < self.sessions
    }

    /// Whether a job for this user and key would start in time.
    pub(super) fn admits(&self, group: ClientGroup, key: KeyId, now: Duration) -> bool {
        let own = self.users.iter().find(|user| user.group == group);
        // As in the worker pool, a user can't have more jobs waiting than there are free slots.
        if own.map_or(0, UserQueue::len) + self.waiting >= self.capacity {
            return false;
        }
        let Some(interval) = self.interval else { return true };
        let own_ahead = own.map_or(0, |user| user.ahead_of(key));
        let others = self.users.iter().filter(|user| user.group != group);
        let others_ahead: usize = others.map(|user| user.len().min(own_ahead + 1)).sum();
        // Running jobs count too, because many devices serve their sessions one after the other.
        let ahead = u32::try_from(self.running + own_ahead + others_ahead).unwrap_or(u32::MAX);
        let progress = if self.running == 0 { now } else { self.progress_at };
        let done = now.saturating_sub(progress).min(interval);
        interval.saturating_mul(ahead).saturating_sub(done) <= self.max_wait
    }

    pub(super) fn push(&mut self, group: ClientGroup, key: KeyId, entry: Entry<J>) {
        self.waiting += 1;
        let Some(user) = self.users.iter_mut().find(|user| user.group == group) else {
            return self.users.push_back(UserQueue { group, keys: [(key, [entry].into())].into() });
        };
        match user.keys.iter_mut().find(|(other, _)| *other == key) {
            Some((_, entries)) => entries.push_back(entry),
            None => user.keys.push_back((key, [entry].into())),
        }
    }

    /// Returns the next job, if a session is free. The caller must call [`Self::on_finished`].
    pub(super) fn pop(&mut self, now: Duration) -> Option<Entry<J>> {
        if !self.can_start() {
            return None;
        }
        let mut user = self.users.pop_front()?;
        let (key, mut entries) = user.keys.pop_front()?;
        let entry = entries.pop_front()?;
        if !entries.is_empty() {
            user.keys.push_back((key, entries));
        }
        if !user.keys.is_empty() {
            self.users.push_back(user);
        }
        if self.running == 0 {
            self.progress_at = now;
        }
        self.waiting -= 1;
        self.running += 1;
        Some(entry)
    }

    /// Records the end of some jobs. Only those that have `signed` indicate the device's rate.
    pub(super) fn on_finished(&mut self, finished: usize, signed: usize, now: Duration) {
        self.running -= finished;
        let Ok(signed @ 1..) = u32::try_from(signed) else { return };
        let sample = now.saturating_sub(self.progress_at) / signed;
        self.progress_at = now;
        let mean = self.interval.map_or(sample, |mean| {
            // The limit keeps one pause, such as a restart, from making a fast device look slow.
            let sample = sample.min(mean * 8 + Duration::from_millis(10) / signed);
            let weight = signed.min(16);
            (mean * (16 - weight) + sample * weight) / 16
        });
        // Two long samples in a row count at once. A slow device yields few samples, so the average
        // alone would admit too much for many seconds.
        self.interval = Some(mean.max(sample.min(self.last_sample)));
        self.last_sample = sample;
    }

    /// Removes the jobs that will have waited far longer than they should. That happens if the
    /// device has become slower or hangs, or if other keys have taken turns in between.
    pub(super) fn expire(&mut self, now: Duration) -> Vec<Entry<J>> {
        let interval = self.interval.unwrap_or_default();
        let is_stalled = now.saturating_sub(self.progress_at) > interval * 2 + self.max_wait / 2;
        // The rate halves when another replica starts to use the device. A late signature is then
        // better than a late refusal. If the device hangs, clients need time for another machine.
        let limit = if is_stalled { self.max_wait * 3 / 2 } else { self.max_wait * 3 };
        self.remove(|entry, ahead| {
            let remaining = interval.saturating_mul(u32::try_from(ahead).unwrap_or(u32::MAX));
            now.saturating_sub(entry.queued_at).saturating_add(remaining) > limit
        })
    }

    /// Removes the waiting jobs that match. `is_match` also gets the number of jobs for the same
    /// key that remain ahead.
    pub(super) fn remove(&mut self, is_match: impl Fn(&Entry<J>, usize) -> bool) -> Vec<Entry<J>> {
        let mut removed = Vec::new();
        self.users.retain_mut(|user| {
            user.keys.retain_mut(|(_, entries)| {
                if entries.iter().enumerate().any(|(ahead, entry)| is_match(entry, ahead)) {
                    for entry in std::mem::take(entries) {
                        match is_match(&entry, entries.len()) {
                            true => removed.push(entry),
                            false => entries.push_back(entry),
                        }
                    }
                }
                !entries.is_empty()
            });
            !user.keys.is_empty()
        });
        self.waiting -= removed.len();
        removed
    }
}

impl<J> UserQueue<J> {
    fn len(&self) -> usize {
        self.keys.iter().map(|(_, entries)| entries.len()).sum()
    }

    /// Returns how many of this user's jobs would start before a new one for `key`.
    fn ahead_of(&self, key: KeyId) -> usize {
        let own = self.keys.iter().find(|(other, _)| *other == key);
        let turns = own.map_or(0, |(_, entries)| entries.len()) + 1;
        self.keys.iter().map(|(_, entries)| entries.len().min(turns)).sum()
    }
}

#[cfg(test)]
mod tests;
