//! Limits the restarts of the library that single keys can cause.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use keycore_link::device::KeyReference;

pub(super) const PERIOD: Duration = Duration::from_mins(1);

/// The restarts for one key in a [`PERIOD`]. If they don't help, more would not either.
const MAX_FOR_KEY: usize = 3;

/// The restarts for all keys in a [`PERIOD`]. It applies when a device has lost all its keys.
const MAX_IN_TOTAL: usize = 12;

/// The crashes or hangs after which a key is refused for a [`PERIOD`].
const MAX_CRASHES: u8 = 2;

/// The number of keys whose crashes are remembered.
const MAX_CRASHED_KEYS: usize = 64;

/// The recent restarts that were meant to cure a key.
#[derive(Default)]
pub(super) struct RestartBudget(VecDeque<(Instant, KeyReference)>);

impl RestartBudget {
    /// Returns whether the key may cause a restart, and counts it if so.
    pub(super) fn admit(&mut self, key: &KeyReference, now: Instant) -> bool {
        self.0.retain(|(time, _)| now < *time + PERIOD);
        let for_key = self.0.iter().filter(|(_, other)| other == key).count();
        let is_allowed = for_key < MAX_FOR_KEY && self.0.len() < MAX_IN_TOTAL;
        self.0.extend(is_allowed.then(|| (now, key.clone())));
        is_allowed
    }
}

/// The keys whose signatures crash or hang the library. Only refusing them prevents restarts.
#[derive(Default)]
pub(super) struct Quarantine(VecDeque<CrashedKey>);

impl Quarantine {
    /// Counts a crash or hang only if another key has signed since the key's previous one.
    /// Otherwise the fault may be the device's.
    pub(super) fn crashed(&mut self, key: &KeyReference, now: Instant) {
        let index = self.0.iter().position(|crashed| crashed.key == *key);
        let earlier = index.and_then(|index| self.0.remove(index));
        let count = earlier.map_or(1, |it| it.count.saturating_add(it.others_signed.into()));
        self.0.push_front(CrashedKey { key: key.clone(), count, at: now, others_signed: false });
        self.0.truncate(MAX_CRASHED_KEYS);
    }

    pub(super) fn signed(&mut self, key: &KeyReference) {
        self.0.retain(|crashed| crashed.key != *key);
        self.0.iter_mut().for_each(|crashed| crashed.others_signed = true);
    }

    pub(super) fn refuses(&self, key: &KeyReference, now: Instant) -> bool {
        self.0.iter().any(|it| it.count >= MAX_CRASHES && now < it.at + PERIOD && it.key == *key)
    }
}

struct CrashedKey {
    key: KeyReference,
    count: u8,
    at: Instant,
    others_signed: bool,
}
