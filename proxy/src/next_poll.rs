//! Yields to the executor.

use std::future::poll_fn;
use std::task::Poll;

/// Suspends the task until it is woken by a future that it polled earlier.
pub(crate) async fn next_poll() {
    let mut suspended = false;
    poll_fn(
        |_| if std::mem::replace(&mut suspended, true) { Poll::Ready(()) } else { Poll::Pending },
    )
    .await;
}

/// Lets the other ready tasks run first. Unlike `yield_now`, it does not wait for a poll for I/O.
///
/// If each task calls this before a write, a busy worker makes its writes in a row. Their code then
/// stays in the processor's cache, and a local peer is woken once for all of them.
pub(crate) async fn after_ready_tasks() {
    poll_fn(|cx| {
        cx.waker().wake_by_ref();
        Poll::Ready(())
    })
    .await;
    next_poll().await;
}
