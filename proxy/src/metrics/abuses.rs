//! Counters of HTTP/2 protocol abuse.

use super::{Collector, Counters, Page};
use crate::labels::labels;

labels! {
    /// The kind of flood for which an HTTP/2 connection was closed. These frames cost the server
    /// more than the client, and no legitimate client sends so many.
    pub(crate) enum Abuse {
        /// Streams that the client reset before they were answered: "rapid reset", CVE-2023-44487.
        Resets = "resets",
        /// Streams that the client made the server reset: "made you reset", CVE-2025-8671.
        StreamErrors = "stream-errors",
        /// A request head split over more `CONTINUATION` frames than its size limit justifies.
        Continuations = "continuations",
        /// A request head that decompresses to far more than the size limit.
        HeaderList = "header-list",
        /// Empty or tiny `DATA` frames.
        SmallData = "small-data",
        /// `PING` frames, each of which must be acknowledged.
        Pings = "pings",
        /// `SETTINGS` frames, each of which must be acknowledged.
        Settings = "settings",
        /// `WINDOW_UPDATE` beyond what was sent to the client.
        WindowUpdates = "window-updates",
        /// Frames that have no effect here: `PRIORITY`, and those of unknown types.
        NoopFrames = "idle-frames",
        /// Another of h2's built-in limits.
        Other = "other",
    }
}

/// HTTP/2 connections closed for abuse, by kind.
pub(crate) type Abuses = Counters<Abuse, { Abuse::ALL.len() }>;

impl Collector for Abuses {
    fn write(&self, page: &mut Page) {
        let family = page.counter(
            "hsm_proxy_http2_abuse_total",
            "HTTP/2 connections closed because of client abuse.",
        );
        self.write_series("kind", family);
    }
}
