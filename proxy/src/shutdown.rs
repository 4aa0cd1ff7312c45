//! The graceful shutdown signal.

use std::future::poll_fn;
use std::pin::pin;
use std::task::Poll;

use tokio::sync::watch;
use tokio::task::coop::unconstrained;

/// A signal for all threads to drain: to stop accepting new work and finish what is in progress.
///
/// Clones wait for the same event.
#[derive(Clone)]
pub struct Shutdown {
    requested: watch::Receiver<bool>,
}

/// The trigger of a [`Shutdown`]. Dropping it does not request a shutdown.
pub struct ShutdownHandle {
    requested: watch::Sender<bool>,
}

impl Shutdown {
    /// Creates a shutdown signal and its trigger.
    pub fn new() -> (ShutdownHandle, Self) {
        let (sender, requested) = watch::channel(false);
        (ShutdownHandle { requested: sender }, Self { requested })
    }

    /// Whether the drain has begun.
    pub fn is_requested(&self) -> bool {
        *self.requested.borrow()
    }

    /// Completes when the drain begins; at once if it has. Cancel-safe, and may be awaited again.
    pub async fn requested(&mut self) {
        if self.requested.wait_for(|&requested| requested).await.is_err() {
            // The handle was dropped, so shutdown can no longer be requested.
            std::future::pending::<()>().await;
        }
    }

    /// Like [`Self::requested`], for a task that is polled often, such as a connection's. The waker
    /// is registered only once and later polls cost one atomic load, so the future must always be
    /// polled with the same waker.
    pub(crate) async fn requested_in_task(&self) {
        let mut waiter = self.clone();
        // With an exhausted task budget, the first poll would not register the waker.
        let mut requested = pin!(unconstrained(waiter.requested()));
        let mut is_registered = false;
        poll_fn(|cx| {
            if is_registered && matches!(self.requested.has_changed(), Ok(false)) {
                return Poll::Pending;
            }
            is_registered = true;
            requested.as_mut().poll(cx)
        })
        .await;
    }
}

impl ShutdownHandle {
    /// Starts the drain. Idempotent.
    pub fn request(&self) {
        self.requested.send_replace(true);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn all_clones_see_the_request_and_it_persists() {
        let (handle, mut one) = Shutdown::new();
        let mut other = one.clone();
        assert!(!one.is_requested());
        tokio::select! {
            biased;
            () = one.requested() => panic!("not requested yet"),
            () = std::future::ready(()) => {}
        }
        handle.request();
        drop(handle);
        one.requested().await;
        other.requested().await;
        assert!(other.is_requested());
    }
}
