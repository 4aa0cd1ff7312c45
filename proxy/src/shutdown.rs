//! The graceful shutdown signal.

use tokio::sync::watch;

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
