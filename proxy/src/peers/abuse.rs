//! Classification and penalties of the HTTP floods that close a client's connection.

use std::fmt;
use std::time::Duration;

pub(crate) use crate::metrics::Abuse;

impl Abuse {
    /// Determines the kind of flood from the debug data of h2's `GOAWAY` frame.
    pub(crate) fn from_debug_data(debug_data: &[u8]) -> Self {
        match debug_data {
            b"too_many_resets" => Self::Resets,
            b"too_many_internal_resets" => Self::StreamErrors,
            b"too_many_continuations" => Self::Continuations,
            b"header_list_way_too_large" => Self::HeaderList,
            b"too_many_data_frames" => Self::SmallData,
            _ => Self::Other,
        }
    }

    /// How long the flood counts against the client's address. Any web page can make its visitors'
    /// browsers cancel requests, and several people may share an address. So cancelled requests
    /// have a small penalty, which adds up only over many connections.
    pub(crate) fn penalty(self) -> Duration {
        Duration::from_secs(if self == Self::Resets { 2 } else { 10 })
    }
}

impl fmt::Display for Abuse {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.label())
    }
}
