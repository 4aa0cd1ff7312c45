//! Times as whole seconds since 1970; 0 for earlier ones.

use std::time::{SystemTime, UNIX_EPOCH};

pub(crate) fn seconds(time: SystemTime) -> u64 {
    time.duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs())
}

pub(crate) fn now() -> u64 {
    of(SystemTime::now())
}
