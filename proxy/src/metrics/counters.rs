//! Arrays of counters indexed by a label enum.

use std::marker::PhantomData;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use crate::labels::Label;
use keycore_service::metrics::Family;

/// One counter for each of the `N` variants of the label enum `L`.
pub(crate) struct Counters<L, const N: usize>([AtomicU64; N], PhantomData<L>);

impl<L, const N: usize> Default for Counters<L, N> {
    fn default() -> Self {
        Self([const { AtomicU64::new(0) }; N], PhantomData)
    }
}

impl<L: Label, const N: usize> Counters<L, N> {
    pub(crate) fn count(&self, label: L) {
        self.add(label, 1);
    }

    pub(crate) fn add(&self, label: L, count: u64) {
        self.0[label.index()].fetch_add(count, Relaxed);
    }

    pub(crate) fn get(&self, label: L) -> u64 {
        self.0[label.index()].load(Relaxed)
    }

    /// Returns all counts in variant order.
    pub(crate) fn all(&self) -> [u64; N] {
        std::array::from_fn(|index| self.0[index].load(Relaxed))
    }

    /// Writes one series per variant, with the variant as the value of the label `name`.
    pub(super) fn write_series(&self, name: &str, mut family: Family<'_>) {
        for (label, count) in L::LABELS.iter().zip(self.all()) {
            family.series(&[(name, label)], count);
        }
    }
}
