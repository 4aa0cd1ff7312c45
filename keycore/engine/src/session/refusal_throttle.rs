//! Keeps floods of refused requests from filling the audit log. Refusals that cost the peer nothing
//! are counted, and at intervals one record says how many there were.

use core::time::Duration;

use keycore_wire::RefusalCode;

use crate::options::Now;

/// In this interval each connection may cause one record, and all connections together
/// [`GlobalThrottle::MAX_RECORDS`].
const THROTTLE_WINDOW: Duration = Duration::from_secs(1);

/// Limits the records of throttled refusals for all connections together, because a peer might open
/// a new connection for each request.
#[derive(Debug, Default)]
pub(super) struct GlobalThrottle {
    window_start: Option<Duration>,
    records: u32,
    unrecorded: u64,
}

impl GlobalThrottle {
    /// Maximum number of records in one window.
    const MAX_RECORDS: u32 = 32;

    /// Counts a refusal. If it may be recorded, returns the number of unrecorded refusals to report
    /// with it, including the `unrecorded` ones of its connection.
    pub(super) fn admit(&mut self, now: Now, unrecorded: u64) -> Option<u64> {
        if self.window_start.is_none_or(|start| now.mono.saturating_sub(start) >= THROTTLE_WINDOW) {
            (self.window_start, self.records) = (Some(now.mono), 0);
        }
        if self.records == Self::MAX_RECORDS {
            self.unrecorded = self.unrecorded.saturating_add(unrecorded).saturating_add(1);
            return None;
        }
        self.records += 1;
        Some(unrecorded.saturating_add(core::mem::take(&mut self.unrecorded)))
    }
}

/// Limits the records of throttled refusals for one connection.
#[derive(Debug, Default)]
pub(crate) struct ConnectionThrottle {
    window_start: Option<Duration>,
    unrecorded: u64,
}

impl ConnectionThrottle {
    /// Whether refusals with this code are counted, instead of recorded one by one.
    pub(crate) fn applies_to(code: RefusalCode) -> bool {
        matches!(
            code,
            RefusalCode::Malformed
                | RefusalCode::UnknownOperation
                | RefusalCode::HelloExpected
                | RefusalCode::UnsupportedVersion
                | RefusalCode::TooManyInFlight
                | RefusalCode::NotLoggedIn
                | RefusalCode::SessionEnded
                | RefusalCode::LoginThrottled
                | RefusalCode::WrongClusterState
                | RefusalCode::Overloaded
                | RefusalCode::ShuttingDown
                | RefusalCode::SelfTestFailed
                | RefusalCode::Sealed
                | RefusalCode::CutOff
                | RefusalCode::ReadOnly
                // A client may send chunks of a backup without having begun an upload.
                | RefusalCode::BadBackup
        )
    }

    /// Counts a refusal. If it may be recorded, returns the number of unrecorded refusals that
    /// preceded it.
    pub(crate) fn count(&mut self, now: Now) -> Option<u64> {
        if self.window_start.is_some_and(|start| now.mono.saturating_sub(start) < THROTTLE_WINDOW) {
            self.unrecorded += 1;
            return None;
        }
        self.window_start = Some(now.mono);
        Some(core::mem::take(&mut self.unrecorded))
    }

    /// Returns the number of refusals since the last record.
    pub(crate) fn unrecorded(&self) -> u64 {
        self.unrecorded
    }
}

#[cfg(test)]
mod tests {
    use keycore_wire::UnixMillis;

    use super::*;

    #[test]
    fn a_flood_is_counted() {
        let mut throttle = ConnectionThrottle::default();
        let now_at = |millis| Now { mono: Duration::from_millis(millis), wall: UnixMillis(1) };
        assert_eq!(throttle.count(now_at(10)), Some(0));
        assert_eq!(throttle.count(now_at(11)), None);
        assert_eq!(throttle.count(now_at(1009)), None);
        assert_eq!(throttle.count(now_at(1010)), Some(2));
        assert_eq!((throttle.count(now_at(1011)), throttle.unrecorded()), (None, 1));
    }
}
