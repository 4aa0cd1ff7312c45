//! Constructs large values and tasks on the heap.
//!
//! `Box::new(value)` builds the value on the stack and copies it, because the allocation comes
//! second. The futures and TLS states of a connection take several kilobytes each.

use std::pin::Pin;

use tokio::task::JoinHandle;

/// Like `Box::new(create())`, but allocates first, so that the value can be constructed in place.
#[inline]
pub(crate) fn new_with<T>(create: impl FnOnce() -> T) -> Box<T> {
    let memory = Box::new_uninit();
    Box::write(memory, create())
}

/// Like [`new_with`], for a future.
#[inline]
pub(crate) fn pin_with<T>(create: impl FnOnce() -> T) -> Pin<Box<T>> {
    Box::into_pin(new_with(create))
}

/// Erases the type of a task, so that tokio's code for it is not compiled again.
pub(crate) fn task<F: Future + 'static>(future: F) -> Pin<Box<dyn Future<Output = F::Output>>> {
    Box::pin(future)
}

/// Spawns an erased [`task`].
pub(crate) fn spawn_local<F: Future + 'static>(future: F) -> JoinHandle<F::Output> {
    tokio::task::spawn_local(task(future))
}
