//! A future that runs on its own stack.

use std::future::Future;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};

use corosensei::stack::DefaultStack;
use corosensei::{Coroutine, CoroutineResult};

use crate::stack::StackPool;
use crate::wait::{ContextGuard, Running};

/// A future that runs on its own stack. Inside it, [`wait`](crate::wait) works.
///
/// A fiber stays on the thread that created it: it is not `Send`. If a fiber is dropped while it
/// waits, its stack is unwound, so that everything on it is dropped, and the stack goes back to the
/// pool. This needs `panic = "unwind"`. A panic inside the fiber reaches the code that polls it.
///
/// ```compile_fail
/// fn send<T: Send>(_: T) {}
/// send(handshake_fiber::Fiber::new(&handshake_fiber::StackPool::new(1), async {}).unwrap());
/// ```
pub struct Fiber<F: Future + 'static> {
    /// `None` once the future has returned. The result is boxed because it is passed between the
    /// stacks by value.
    coroutine: Option<Coroutine<Waker, (), Box<F::Output>>>,
    stacks: StackPool,
}

impl<F: Future + 'static> Fiber<F> {
    /// Creates a fiber for `future`, which does not run before the first poll.
    ///
    /// # Errors
    ///
    /// If the kernel has no memory for another stack, or `vm.max_map_count` is reached.
    pub fn new(stacks: &StackPool, future: F) -> io::Result<Self> {
        let stack = stacks.take()?;
        // The closure is copied by value to the new stack and must be small. So the future is
        // boxed.
        let mut future = Box::pin(future);
        let coroutine = Coroutine::with_stack(stack, move |yielder, waker| {
            let running = Running::new(yielder, waker);
            running.enter();
            Box::new(running.drive(future.as_mut()))
        });
        Ok(Self { coroutine: Some(coroutine), stacks: stacks.clone() })
    }
}

impl<F: Future + 'static> Future for Fiber<F> {
    type Output = F::Output;

    /// # Panics
    ///
    /// If the future panics, with the same payload; and if the fiber is polled after it has
    /// returned or panicked.
    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        let this = self.get_mut();
        let Some(coroutine) = &mut this.coroutine else {
            panic!("fiber polled after it had finished")
        };
        let resumed = {
            let _guard = ContextGuard::new();
            // A panic passes through this call. After it, `drop` finds a coroutine that is done.
            coroutine.resume(context.waker().clone())
        };
        match resumed {
            CoroutineResult::Yield(()) => Poll::Pending,
            CoroutineResult::Return(output) => {
                this.finish();
                Poll::Ready(*output)
            }
        }
    }
}

// The fiber can move: its future is in a separate box, and the coroutine is only a handle to the
// stack.
impl<F: Future + 'static> Unpin for Fiber<F> {}

impl<F: Future + 'static> Fiber<F> {
    /// Ends the coroutine, unwinds its stack if there is something on it, and returns the stack to
    /// the pool.
    fn finish(&mut self) {
        let Some(mut coroutine) = self.coroutine.take() else { return };
        {
            let _guard = ContextGuard::new();
            coroutine.force_unwind();
        }
        let stack: DefaultStack = coroutine.into_stack();
        self.stacks.put(stack);
    }
}

impl<F: Future + 'static> Drop for Fiber<F> {
    fn drop(&mut self) {
        self.finish();
    }
}
