//! Conversion of log timestamps to local time.

use std::io;

use jiff::Timestamp;
use jiff::tz::TimeZone;
use time::{OffsetDateTime, UtcOffset};

/// The system time zone, or `TZ`. The `time` crate can determine it only in single-threaded
/// programs.
pub(crate) struct LocalTime(TimeZone);

impl LocalTime {
    /// # Errors
    ///
    /// Fails if the zone is unset or unknown.
    pub(super) fn new() -> io::Result<Self> {
        let zone = TimeZone::try_system().map_err(|error| {
            io::Error::other(format!(
                "log.local-time: {error}; set TZ, or install the package tzdata"
            ))
        })?;
        Ok(Self(zone))
    }

    /// Converts to local time, using the offset in effect at `time` (it varies with daylight
    /// saving time).
    pub(super) fn convert(&self, time: OffsetDateTime) -> OffsetDateTime {
        let seconds = Timestamp::from_second(time.unix_timestamp())
            .map_or(0, |timestamp| self.0.to_offset(timestamp).seconds());
        time.to_offset(UtcOffset::from_whole_seconds(seconds).unwrap_or(UtcOffset::UTC))
    }
}

#[cfg(test)]
mod tests {
    use time::macros::datetime;

    use super::*;

    #[test]
    fn the_offset_follows_daylight_saving_time() {
        let berlin = LocalTime(TimeZone::posix("CET-1CEST,M3.5.0,M10.5.0/3").unwrap());
        for (time, expected) in [
            (datetime!(2026-01-10 12:00 UTC), datetime!(2026-01-10 13:00 +1)),
            (datetime!(2026-07-10 23:30 UTC), datetime!(2026-07-11 01:30 +2)),
        ] {
            let local = berlin.convert(time);
            assert_eq!((local, local.offset()), (expected, expected.offset()));
        }
    }
}
