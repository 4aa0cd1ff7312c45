//! The daemon's clocks; the engine itself reads none.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use keycore_engine::Now;
use keycore_wire::UnixMillis;
use rustix::time::{ClockId, clock_gettime};

/// The engine's source of monotonic and wall-clock time.
///
/// The monotonic clock is `CLOCK_BOOTTIME`. It keeps counting while the machine is suspended, so
/// the local copy of a shared store ages correctly, and all processes of a machine read the same
/// value. It is offset by 30 days so that it can represent times before boot, such as the last
/// contact with other machines.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Clock;

impl Clock {
    /// The monotonic clock's value at boot. Equals the maximum of `stale-for`.
    const BOOT_OFFSET: Duration = Duration::from_hours(30 * 24);

    /// Converts a reading of `CLOCK_BOOTTIME` to the monotonic clock.
    pub(crate) fn from_boottime(time: Duration) -> Duration {
        Self::BOOT_OFFSET.saturating_add(time)
    }

    /// Reads the monotonic clock.
    #[expect(clippy::unused_self, reason = "reading the time requires a `Clock`")]
    pub(crate) fn mono(self) -> Duration {
        let time = clock_gettime(ClockId::Boottime);
        let secs = u64::try_from(time.tv_sec);
        let nanos = u32::try_from(time.tv_nsec);
        Self::from_boottime(Duration::new(secs.unwrap_or_default(), nanos.unwrap_or_default()))
    }

    /// Reads the wall clock, in milliseconds since the Unix epoch. Earlier times are clamped to 0.
    #[expect(clippy::unused_self, reason = "reading the time requires a `Clock`")]
    pub(crate) fn wall(self) -> UnixMillis {
        let wall = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        UnixMillis(u64::try_from(wall.as_millis()).unwrap_or(u64::MAX))
    }

    /// Reads both clocks.
    pub(crate) fn now(self) -> Now {
        Now { wall: self.wall(), mono: self.mono() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `hsm-store-link` timestamps its polls of the shared store with the same clock.
    #[test]
    fn the_monotonic_clock_matches_system_uptime() {
        let uptime = std::fs::read_to_string("/proc/uptime").unwrap();
        let uptime: f64 = uptime.split(' ').next().unwrap().parse().unwrap();
        let mono = (Clock.mono() - Clock::from_boottime(Duration::ZERO)).as_secs_f64();
        assert!(mono >= uptime - 0.01 && mono < uptime + 60.0, "{mono} and {uptime}");
    }
}
