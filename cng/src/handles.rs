//! What callers have open. A handle is a number that is looked up, and never a pointer, so a wrong
//! or stale one is refused.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use windows_sys::Win32::Foundation::NTE_INVALID_HANDLE;

use crate::caller_properties::CallerProperties;
use crate::failure::{Failure, Result};
use crate::key::Key;
use crate::lock::lock;

/// A provider has nothing of its own but what the caller has set.
pub(crate) static PROVIDERS: Handles<CallerProperties> = Handles::new(1);

/// Keys don't depend on their provider: signtool frees that first.
pub(crate) static KEYS: Handles<Key> = Handles::new(2);

/// The handles of one kind.
pub(crate) struct Handles<T>(Mutex<Table<T>>);

struct Table<T> {
    /// Odd for providers and even for keys, so that neither is taken for the other.
    next: usize,
    open: BTreeMap<usize, Arc<Mutex<T>>>,
}

impl<T> Handles<T> {
    const fn new(first: usize) -> Self {
        Self(Mutex::new(Table { next: first, open: BTreeMap::new() }))
    }

    pub(crate) fn add(&self, object: T) -> usize {
        let mut table = lock(&self.0);
        // A counter of 32 bits can wrap in a server.
        while table.next == 0 || table.open.contains_key(&table.next) {
            table.next = table.next.wrapping_add(2);
        }
        let handle = table.next;
        table.next = handle.wrapping_add(2);
        table.open.insert(handle, Arc::new(Mutex::new(object)));
        handle
    }

    /// Runs with one object locked. Other handles can be used meanwhile.
    pub(crate) fn with<R>(
        &self,
        handle: usize,
        run: impl FnOnce(&mut T) -> Result<R>,
    ) -> Result<R> {
        let object = lock(&self.0).open.get(&handle).cloned().ok_or_else(not_open)?;
        run(&mut lock(&object))
    }

    pub(crate) fn check(&self, handle: usize) -> Result<()> {
        self.with(handle, |_| Ok(()))
    }

    pub(crate) fn free(&self, handle: usize) -> Result<()> {
        // Dropped without the lock: an ephemeral key asks an engine then.
        let object = lock(&self.0).open.remove(&handle);
        object.map(drop).ok_or_else(not_open)
    }
}

fn not_open() -> Failure {
    Failure::new(NTE_INVALID_HANDLE, "the handle is not open")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_that_wrap_leave_out_zero_and_those_in_use() {
        let handles = Handles::new(2);
        assert_eq!(handles.add("first"), 2);
        lock(&handles.0).next = usize::MAX - 1;
        assert_eq!([handles.add("last"), handles.add("again")], [usize::MAX - 1, 4]);
        assert_eq!(handles.with(2, |name| Ok(*name)).unwrap(), "first");
    }
}
