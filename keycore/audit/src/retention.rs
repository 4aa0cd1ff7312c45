//! Limits on the age and size of a log.

use core::fmt;
use std::time::Duration;

use crate::chain::Head;

/// Retention limits of a log. Only whole segments are deleted, so somewhat more is kept.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Retention {
    /// Records older than this may be deleted; `None` keeps records of any age.
    pub age: Option<Duration>,
    /// The total size of all segments, in bytes, above which the oldest may be deleted; `None` sets
    /// no limit.
    pub bytes: Option<u64>,
}

/// Segments that may be deleted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ExpiredSegments {
    /// The sequence number of the first retained record, which is a checkpoint.
    pub first_kept: u64,
    /// The head before that record.
    pub head: Head,
    /// Number of segments to delete.
    pub segments: usize,
    /// Their length, in bytes.
    pub bytes: u64,
}

impl fmt::Display for ExpiredSegments {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { first_kept, head, segments, bytes } = self;
        write!(
            f,
            "kept from record {first_kept}, head before it {head}; removes {segments} segments, \
             {bytes} bytes"
        )
    }
}
