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
