//! Extends sessions while the shared store is out of service.
//!
//! A password login needs a commit, so a client can't replace its session during an outage. A
//! session that was valid when the outage began therefore stays valid, for at most `stale-for`
//! beyond its expiry. Logouts and credential changes that the engine knows of still end it.

use core::time::Duration;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::options::Now;

/// The shortest time without a working store that counts as an outage, in milliseconds.
const MIN_OUTAGE: u64 = 1_000;

/// How long open connections have to log in again after an outage, in milliseconds.
const RECOVERY_TIME: u64 = 30_000;

/// The current or last outage of the shared store. It is lock-free, because every request reads
/// it. All times are milliseconds of the monotonic clock, or zero if there is none.
#[derive(Default)]
pub(crate) struct StoreOutage {
    /// When the store last delivered updates and accepted changes.
    worked_at: AtomicU64,
    /// When the last finished outage began.
    began_at: AtomicU64,
    /// The end of that outage's recovery time. An outage that begins earlier continues it.
    recovers_until: AtomicU64,
}

impl StoreOutage {
    /// Records the last contact with the shared store, or `None` if there is no such store. Calls
    /// must not overlap.
    pub(crate) fn update(&self, contact: Option<Duration>, accepts_changes: bool) {
        let Some(contact) = contact.map(millis) else {
            return self.worked_at.store(0, Ordering::Release);
        };
        let worked_at = self.worked_at.load(Ordering::Acquire);
        if worked_at != 0 {
            if !accepts_changes || contact <= worked_at {
                return;
            }
            if contact - worked_at >= MIN_OUTAGE {
                if worked_at >= self.recovers_until.load(Ordering::Acquire) {
                    self.began_at.store(worked_at, Ordering::Release);
                }
                self.recovers_until.store(contact + RECOVERY_TIME, Ordering::Release);
            }
        }
        self.worked_at.store(contact, Ordering::Release);
    }

    /// Returns the time since the outage began, during the outage and its recovery time. Otherwise
    /// returns zero.
    pub(crate) fn duration(&self, now: Now) -> Duration {
        let worked_at = self.worked_at.load(Ordering::Acquire);
        let began_at = if worked_at == 0 {
            return Duration::ZERO;
        } else if worked_at < self.recovers_until.load(Ordering::Acquire) {
            self.began_at.load(Ordering::Acquire)
        } else if self.is_ongoing(now) {
            worked_at
        } else {
            return Duration::ZERO;
        };
        now.mono.saturating_sub(Duration::from_millis(began_at))
    }

    /// Returns whether the store is out of service now.
    pub(crate) fn is_ongoing(&self, now: Now) -> bool {
        let worked_at = self.worked_at.load(Ordering::Acquire);
        worked_at != 0 && millis(now.mono).saturating_sub(worked_at) >= MIN_OUTAGE
    }
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use keycore_wire::UnixMillis;

    use super::*;

    #[test]
    fn an_outage_lasts_until_changes_have_worked_for_the_recovery_time() {
        let outage = StoreOutage::default();
        let run = |seconds: core::ops::Range<u64>, accepts_changes| {
            for tenth in seconds.start * 10..seconds.end * 10 {
                outage.update(Some(Duration::from_millis(tenth * 100 + 100)), accepts_changes);
            }
            let now = Now { wall: UnixMillis(0), mono: Duration::from_secs(seconds.end) };
            (outage.duration(now).as_secs(), outage.is_ongoing(now))
        };
        assert_eq!(run(0..100, true), (0, false));
        assert_eq!(run(100..160, false), (60, true));
        assert_eq!(run(160..165, true), (65, false));
        assert_eq!(run(165..200, false), (100, true), "the same outage continues");
        assert_eq!(run(200..231, true), (0, false));
        assert_eq!(run(231..236, false), (5, true));
        outage.update(None, true);
        assert!(!outage.is_ongoing(Now { wall: UnixMillis(0), mono: Duration::from_secs(300) }));
    }
}
