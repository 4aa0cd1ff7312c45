//! Values of which each worker has its own, so that requests write to no shared cache line.

use std::cell::Cell;
use std::sync::{Arc, OnceLock};

use http::HeaderValue;

thread_local! {
    /// The number of this thread's worker, and the number of workers.
    static WORKER: Cell<(usize, usize)> = const { Cell::new((0, 1)) };

    static REQUESTS: Cell<u32> = const { Cell::new(0) };
}

/// One value for each worker that has asked for it. The worker allocates it, and mimalloc keeps the
/// allocations of different threads in different pages.
pub(crate) struct PerWorker<T>(OnceLock<Box<[Slot<T>]>>);

type Slot<T> = OnceLock<Arc<T>>;

impl<T> PerWorker<T> {
    /// Returns the calling worker's value. Other threads get that of the first worker.
    #[inline]
    pub(crate) fn local(&self, create: &dyn Fn() -> T) -> &Arc<T> {
        let existing = self.0.get().and_then(|slots| slots.get(WORKER.get().0)?.get());
        existing.unwrap_or_else(|| self.insert(create))
    }

    #[cold]
    fn insert(&self, create: &dyn Fn() -> T) -> &Arc<T> {
        let (number, workers) = WORKER.get();
        let slots = self.0.get_or_init(|| (0..workers).map(|_| OnceLock::new()).collect());
        slots[number % slots.len()].get_or_init(|| Arc::new(create()))
    }

    /// Returns the values of all workers.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &Arc<T>> {
        self.0.get().map_or(&[][..], |slots| slots).iter().filter_map(OnceLock::get)
    }
}

impl<T> Default for PerWorker<T> {
    fn default() -> Self {
        Self(OnceLock::new())
    }
}

/// Declares that the calling thread is worker `number` of `workers`.
pub(crate) fn register(number: usize, workers: usize) {
    WORKER.set((number, workers));
}

/// Counts a request that the calling worker has begun.
pub(crate) fn count_request() {
    REQUESTS.set(REQUESTS.get().wrapping_add(1));
}

/// Returns the number of those requests, which wraps around.
pub(crate) fn requests() -> u32 {
    REQUESTS.get()
}

/// Copies a header value. A clone would share its reference count.
pub(crate) fn copy_value(value: &HeaderValue) -> HeaderValue {
    let mut copy = HeaderValue::from_bytes(value.as_bytes()).unwrap_or_else(|_| value.clone());
    copy.set_sensitive(value.is_sensitive());
    copy
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_worker_keeps_its_own_copy() {
        let original = HeaderValue::from_bytes(b"value").unwrap();
        let copies = PerWorker::default();
        let [first, other, again] = [0, 191, 0].map(|number| {
            register(number, 192);
            copies.local(&|| copy_value(&original)).as_bytes().as_ptr()
        });
        assert!(first == again && first != other);
        assert_eq!(copies.iter().filter(|copy| ***copy == original).count(), 2);
    }
}
