//! The lock of `dns-sequential`, whose sites may share one TXT value.

use std::sync::Arc;

use tokio::sync::{Mutex, OwnedMutexGuard};

use crate::acme::attempt_timer::AttemptTimer;

/// Keeps the lock until the order and all its records have dropped their clones.
pub(in crate::acme) type SequentialGuard = Arc<OwnedMutexGuard<()>>;

/// An order's use of the lock.
pub(in crate::acme) enum SequentialLock<'a> {
    Unused,
    /// A classical order waits before it is placed, because a CA may expire pending authorizations
    /// after an hour.
    Held(SequentialGuard),
    /// A post-quantum order holds the lock for one record at a time, so that it delays a classical
    /// order by at most one validation.
    PerRecord {
        lock: &'a Arc<Mutex<()>>,
        timer: &'a AttemptTimer,
    },
}

impl SequentialLock<'_> {
    /// Waits until the order may add a record. The wait does not count against its timeout.
    pub(in crate::acme) async fn guard(&self) -> Option<SequentialGuard> {
        match self {
            Self::Unused => None,
            Self::Held(guard) => Some(Arc::clone(guard)),
            Self::PerRecord { lock, timer } => {
                Some(Arc::new(timer.pause(Arc::clone(lock).lock_owned()).await))
            }
        }
    }
}
