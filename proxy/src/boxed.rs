//! Constructs large values on the heap.
//!
//! `Box::new(value)` builds the value on the stack and copies it, because the allocation comes
//! second. The futures and TLS states of a connection take several kilobytes each.

use std::pin::Pin;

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
