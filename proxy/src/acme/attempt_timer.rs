//! The timeout of an attempt, which excludes the time spent waiting for other orders.

use std::time::Duration;

use tokio::sync::Mutex;
use tokio::time::{Instant, sleep};

use super::error::AcmeError;

/// A timer that can be paused.
#[derive(Default)]
pub(super) struct AttemptTimer {
    /// The total length of the pauses. Locked during a pause.
    paused: Mutex<Duration>,
}

impl AttemptTimer {
    /// Cancels `attempt` when it has run for `limit`, not counting pauses.
    pub(super) async fn timeout<T>(
        &self,
        limit: Duration,
        attempt: impl Future<Output = Result<T, AcmeError>>,
    ) -> Result<T, AcmeError> {
        tokio::select! {
            biased;
            outcome = attempt => outcome,
            () = self.sleep(limit) => Err(AcmeError::AttemptTimeout(limit)),
        }
    }

    /// Pauses the timer until `wait` has completed.
    pub(super) async fn pause<T>(&self, wait: impl Future<Output = T>) -> T {
        let mut paused = self.paused.lock().await;
        let started = Instant::now();
        let output = wait.await;
        *paused += started.elapsed();
        output
    }

    async fn sleep(&self, limit: Duration) {
        let started = Instant::now();
        loop {
            let extended = limit.saturating_add(*self.paused.lock().await);
            let remaining = extended.saturating_sub(started.elapsed());
            if remaining.is_zero() {
                return;
            }
            sleep(remaining).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_hanging_attempt_is_cancelled_after_its_limit_and_its_pauses() {
        let seconds = Duration::from_secs;
        // A pause may end before the limit, span it, or start after an extension.
        for pauses in [[0, 0, 0], [1, 0, 0], [100, 0, 0], [3, 4, 100], [100, 100, 100]] {
            let timer = AttemptTimer::default();
            let attempt = async {
                for pause in pauses {
                    sleep(seconds(3)).await;
                    timer.pause(sleep(seconds(pause))).await;
                }
                std::future::pending::<Result<(), _>>().await
            };
            let started = Instant::now();
            let outcome = timer.timeout(seconds(10), attempt).await;
            assert!(matches!(outcome, Err(AcmeError::AttemptTimeout(_))));
            assert_eq!(started.elapsed(), seconds(10 + pauses.iter().sum::<u64>()));
        }
    }
}
