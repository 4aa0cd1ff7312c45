//! The clocks of this machine, in milliseconds.

use std::time::SystemTime;

use rustix::time::{ClockId, clock_gettime};

/// Reads `CLOCK_BOOTTIME`, which keeps counting while the machine is suspended.
pub(super) fn boot_millis() -> u64 {
    let now = clock_gettime(ClockId::Boottime);
    u64::try_from(now.tv_sec).unwrap_or(0) * 1000
        + u64::try_from(now.tv_nsec).unwrap_or(0) / 1_000_000
}

/// The time since 1970-01-01T00:00:00Z.
pub(super) fn wall_millis() -> u64 {
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    u64::try_from(now.as_millis()).unwrap_or(u64::MAX)
}
