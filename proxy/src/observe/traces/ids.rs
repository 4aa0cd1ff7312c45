//! Generation of trace and span IDs.

use std::cell::Cell;
use std::hash::{BuildHasher, RandomState};

use crate::trace_ids::{SpanId, TraceId};

/// Generates IDs by hashing a counter with a random key. This is fast, and each worker has its own
/// key.
#[derive(Default)]
pub(super) struct Ids {
    hasher: RandomState,
    count: Cell<u64>,
}

impl Ids {
    /// Returns a uniformly distributed non-zero number.
    pub(super) fn number(&self) -> u64 {
        self.count.set(self.count.get().wrapping_add(1));
        self.hasher.hash_one(self.count.get()).max(1)
    }

    pub(super) fn trace(&self) -> TraceId {
        let high = u128::from(self.number());
        let low = u128::from(self.number());
        TraceId((high << 64 | low).to_be_bytes())
    }

    pub(super) fn span(&self) -> SpanId {
        SpanId(self.number().to_be_bytes())
    }
}
