//! Serializes the changes to each zone, because some providers read and rewrite the whole zone.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use tokio::sync::{Mutex, OwnedMutexGuard, watch};
use tokio::time::Instant;

use super::program::TIMEOUT;
use crate::acme::error::AcmeError;

/// The queues by program and zone. All CAs share them, and they outlive a reload.
static QUEUES: Mutex<BTreeMap<(PathBuf, String), Queue>> = Mutex::const_new(BTreeMap::new());

/// The exclusive right to change a zone.
pub(super) struct ZoneGuard {
    _lock: OwnedMutexGuard<()>,
    has_timed_out: watch::Sender<bool>,
    started: Instant,
}

impl ZoneGuard {
    /// Waits for earlier changes. After one has timed out, this fails instead of waiting, so that
    /// the zone's orders don't hold all order permits.
    pub(super) async fn acquire(program: &Path, zone: &str) -> Result<Self, AcmeError> {
        let Queue { lock, has_timed_out } = {
            let mut queues = QUEUES.lock().await;
            queues.retain(|_, it| Arc::strong_count(&it.lock) > 1 || *it.has_timed_out.borrow());
            queues.entry((program.to_owned(), zone.to_owned())).or_default().clone()
        };
        let mut timeouts = has_timed_out.subscribe();
        tokio::select! {
            biased;
            lock = lock.lock_owned() => {
                Ok(Self { _lock: lock, has_timed_out, started: Instant::now() })
            }
            _ = timeouts.wait_for(|it| *it) => Err(AcmeError::Dns(format!(
                "the previous change to {zone} timed out; is the provider's API reachable?"
            ))),
        }
    }
}

impl Drop for ZoneGuard {
    fn drop(&mut self) {
        self.has_timed_out.send_replace(self.started.elapsed() >= TIMEOUT);
    }
}

#[derive(Clone, Default)]
struct Queue {
    lock: Arc<Mutex<()>>,
    /// Whether the last change timed out.
    has_timed_out: watch::Sender<bool>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_hanging_zone_occupies_one_order_until_it_recovers() {
        let change = async |duration| {
            let guard = ZoneGuard::acquire(Path::new("/hanging"), "example.org").await;
            if guard.is_ok() {
                tokio::time::sleep(duration).await;
            }
            usize::from(guard.is_ok())
        };
        for (duration, expected) in [(TIMEOUT, 2), (TIMEOUT, 1), (TIMEOUT / 2, 1), (TIMEOUT / 2, 3)]
        {
            let (a, b, c) = tokio::join!(change(duration), change(duration), change(duration));
            assert_eq!(a + b + c, expected);
        }
    }
}
