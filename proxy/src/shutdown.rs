//! The graceful shutdown signal.

use std::future::poll_fn;
use std::pin::pin;
use std::task::Poll;

use tokio::sync::watch;
use tokio::task::coop::unconstrained;
use tokio::time::sleep;

use crate::config::Timeouts;

/// A signal for all threads to drain: to stop accepting new work and finish what is in progress.
///
/// Clones wait for the same event.
#[derive(Clone)]
pub struct Shutdown {
    requested: watch::Receiver<State>,
}

/// The trigger of a [`Shutdown`]. Dropping it does not request a shutdown.
pub struct ShutdownHandle {
    requested: watch::Sender<State>,
}

/// How urgently the threads must end. It never decreases.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum State {
    Serving,
    /// Another process serves new clients, so transfers may take their time.
    HandedOver,
    Stopping,
    Aborted,
}

impl Shutdown {
    /// Creates a shutdown signal and its trigger.
    pub fn new() -> (ShutdownHandle, Self) {
        let (sender, requested) = watch::channel(State::Serving);
        (ShutdownHandle { requested: sender }, Self { requested })
    }

    /// Whether the drain has begun.
    pub fn is_requested(&self) -> bool {
        *self.requested.borrow() > State::Serving
    }

    /// Completes when the drain begins; at once if it has. Cancel-safe, and may be awaited again.
    pub async fn requested(&mut self) {
        self.reached(State::HandedOver).await;
    }

    /// Whether the drain has begun, and no other process serves in this one's place.
    pub(crate) fn is_stopping(&self) -> bool {
        *self.requested.borrow() >= State::Stopping
    }

    /// Completes when the drain's time is over, which is counted from this call. After a handover,
    /// it is unlimited unless `timeouts.drain` is set.
    pub(crate) async fn expired(&self, timeouts: &Timeouts) {
        let mut stop = self.clone();
        let limit = async {
            if timeouts.drain.is_none() {
                stop.reached(State::Stopping).await;
            }
            sleep(timeouts.stop_limit()).await;
        };
        let mut abort = self.clone();
        tokio::select! {
            () = limit => {}
            () = abort.reached(State::Aborted) => {}
        }
    }

    async fn reached(&mut self, state: State) {
        if self.requested.wait_for(|&current| current >= state).await.is_err() {
            // The handle was dropped, so the state can no longer change.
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
        self.advance(State::Stopping);
    }

    /// Starts a drain that lasts until the transfers have ended, or until [`Self::request`].
    pub(crate) fn hand_over(&self) {
        self.advance(State::HandedOver);
    }

    /// Ends the drain at once.
    pub(crate) fn abort(&self) {
        self.advance(State::Aborted);
    }

    fn advance(&self, state: State) {
        self.requested.send_modify(|current| *current = state.max(*current));
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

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

    #[tokio::test(start_paused = true)]
    async fn only_a_handover_without_a_configured_limit_outlasts_thirty_seconds() {
        type Event = fn(&ShutdownHandle);
        let cases: [(Event, Option<u64>, Event, u64); 5] = [
            (ShutdownHandle::request, None, ShutdownHandle::hand_over, 30),
            (ShutdownHandle::hand_over, Some(5), ShutdownHandle::request, 5),
            (ShutdownHandle::hand_over, None, ShutdownHandle::request, 1030),
            (ShutdownHandle::hand_over, None, ShutdownHandle::abort, 1000),
            (ShutdownHandle::hand_over, Some(5000), ShutdownHandle::abort, 1000),
        ];
        for (first, drain, later, expected) in cases {
            let timeouts =
                Timeouts { drain: drain.map(Duration::from_secs), ..Timeouts::default() };
            let (handle, shutdown) = Shutdown::new();
            let start = tokio::time::Instant::now();
            first(&handle);
            tokio::spawn(async move {
                sleep(Duration::from_secs(1000)).await;
                later(&handle);
            });
            shutdown.expired(&timeouts).await;
            assert_eq!(start.elapsed().as_secs(), expected);
        }
    }
}
