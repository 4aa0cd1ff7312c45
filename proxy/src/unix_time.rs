//! Unix time in whole seconds. Times before 1970 become 0.

use std::time::{SystemTime, UNIX_EPOCH};

pub(crate) fn seconds(time: SystemTime) -> u64 {
    time.duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs())
}

pub(crate) fn now() -> u64 {
    seconds(SystemTime::now())
}
