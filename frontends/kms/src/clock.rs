//! Wall-clock time, and its formats in the APIs.

use std::time::{Duration, SystemTime};

use keycore_wire::UnixMillis;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

pub(crate) const DAY_SECS: u32 = 86_400;

pub(crate) fn now() -> UnixMillis {
    UnixMillis(0).plus(SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default())
}

/// Whether `timestamp` is later than `now` by more than correct clocks differ.
pub(crate) fn is_in_future(timestamp: UnixMillis, now: UnixMillis) -> bool {
    timestamp > now.plus(Duration::from_mins(5))
}

/// Returns seconds since the Unix epoch, the timestamp format of the KMS API.
pub(crate) fn seconds(timestamp: UnixMillis) -> f64 {
    timestamp.0 as f64 / 1000.0
}

pub(crate) fn rfc3339(timestamp: UnixMillis) -> String {
    let timestamp = OffsetDateTime::UNIX_EPOCH + Duration::from_millis(timestamp.0);
    timestamp.format(&Rfc3339).unwrap_or_default()
}
