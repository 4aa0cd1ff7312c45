//! Lets synchronous code inside a fiber wait for a future.

use std::cell::{Cell, RefCell};
use std::fmt;
use std::future::Future;
use std::pin::{Pin, pin};
use std::ptr;
use std::task::{Context, Poll, Waker};
use std::thread;

use corosensei::Yielder;

thread_local! {
    /// The fiber whose code this thread executes now; null outside of all fibers.
    ///
    /// Only [`Running::enter`] sets it to a fiber. Code that switches to a fiber holds a
    /// [`ContextGuard`], which restores the former value when control comes back. So while it isn't
    /// null, the current code runs on that fiber's stack, and the fiber's `Running`, in the lowest
    /// frame of that stack, is alive.
    static CURRENT: Cell<*const Running<'static>> = const { Cell::new(ptr::null()) };
}

/// [`wait`] was called outside of a fiber. This returns the future to the caller, which can block
/// on it or drop it.
pub struct NotInFiber<F>(pub F);

impl<F> fmt::Debug for NotInFiber<F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("NotInFiber(…)")
    }
}

impl<F> fmt::Display for NotInFiber<F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("called outside of a fiber")
    }
}

impl<F> std::error::Error for NotInFiber<F> {}

/// Whether the calling code runs in a [`Fiber`](crate::Fiber), so that [`wait`] works.
pub fn in_fiber() -> bool {
    !CURRENT.get().is_null() && !thread::panicking()
}

/// Waits for `future` without blocking the thread. This is for synchronous code that runs inside a
/// [`Fiber`](crate::Fiber).
///
/// Until `future` is ready, polling the fiber returns `Pending`. If the fiber is dropped meanwhile,
/// this function does not return. Instead its stack is unwound, as by a panic but without calling
/// the panic hook, and `future` is dropped, too. So callers must not catch the unwinding and
/// continue.
///
/// # Errors
///
/// [`NotInFiber`] with the untouched future, if the caller is not in a fiber. This includes
/// destructors that run while a dropped fiber or a panic unwinds the stack.
pub fn wait<F: Future>(future: F) -> Result<F::Output, NotInFiber<F>> {
    // A stack that is being unwound can't be unwound again: dropping the fiber would abort the
    // process.
    if thread::panicking() {
        return Err(NotInFiber(future));
    }
    // SAFETY: if the pointer isn't null, this code runs on that fiber's stack (see `CURRENT`). The
    // lowest frame of that stack holds `Running` and outlives this frame. The reference is used
    // only within this call. Only this thread can reach it, because the pointer is in a
    // thread-local.
    let Some(running) = (unsafe { CURRENT.get().as_ref() }) else { return Err(NotInFiber(future)) };
    Ok(running.drive(pin!(future)))
}

/// The state of a running fiber, which lives on the fiber's own stack.
pub(crate) struct Running<'y> {
    yielder: &'y Yielder<Waker, ()>,
    /// The waker of the latest poll.
    waker: RefCell<Waker>,
}

impl<'y> Running<'y> {
    pub(crate) fn new(yielder: &'y Yielder<Waker, ()>, waker: Waker) -> Self {
        Self { yielder, waker: RefCell::new(waker) }
    }

    /// Makes this the fiber that [`wait`] suspends. It must be called on the fiber's own stack each
    /// time that control arrives there.
    pub(crate) fn enter(&self) {
        // This erases the lifetime. `CURRENT` explains why the pointer is never used too late.
        CURRENT.set(ptr::from_ref(self).cast());
    }

    /// Polls `future` until it is ready, and suspends the fiber in between.
    ///
    /// The context of a poll must live until the poll ends, and a [`wait`] inside can suspend the
    /// poll in the middle. So each poll gets a waker on this stack, never the context of the
    /// executor.
    pub(crate) fn drive<F: Future>(&self, mut future: Pin<&mut F>) -> F::Output {
        loop {
            let waker = self.waker.borrow().clone();
            if let Poll::Ready(output) = future.as_mut().poll(&mut Context::from_waker(&waker)) {
                return output;
            }
            // A `wait` inside that poll may have been resumed by another task than the one it was
            // suspended in. Then the future knows only the old task's waker. It must be polled
            // again with the new one before the fiber is suspended.
            if self.waker.borrow().will_wake(&waker) {
                self.suspend();
            }
        }
    }

    fn suspend(&self) {
        let waker = self.yielder.suspend(());
        self.enter();
        *self.waker.borrow_mut() = waker;
    }
}

/// While this exists, the thread counts as being in no fiber, until a fiber enters. Dropping it
/// restores the former state.
///
/// Code that switches to a fiber's stack must hold one. A fiber may be polled or dropped by code of
/// another fiber. The other fiber must not be suspended from this fiber's stack, and it must be the
/// current one again afterwards, even after a panic.
pub(crate) struct ContextGuard {
    previous: *const Running<'static>,
}

impl ContextGuard {
    pub(crate) fn new() -> Self {
        Self { previous: CURRENT.replace(ptr::null()) }
    }
}

impl Drop for ContextGuard {
    fn drop(&mut self) {
        CURRENT.set(self.previous);
    }
}
