use super::{Area, Counters, Page};
use crate::labels::labels;

labels! {
    /// Why an HTTP/2 connection was ended: frames that cost the server more than the client, in
    /// numbers that no client has a use for.
    pub(crate) enum Abuse {
        /// Streams that the client reset before they were answered: "rapid reset", CVE-2023-44487.
        Resets = "resets",
        /// Streams that the client made the server reset: "made you reset", CVE-2025-8671.
        StreamErrors = "stream-errors",
        /// A request's head in more `CONTINUATION` frames than it may have bytes.
        Continuations = "continuations",
        /// A request's head that grows far beyond its limit when it is decompressed.
        HeaderList = "header-list",
        /// `DATA` frames with little or nothing in them.
        SmallData = "small-data",
        /// `PING`, which wants an answer.
        Pings = "pings",
        /// `SETTINGS`, which want an answer.
        Settings = "settings",
        /// `WINDOW_UPDATE` beyond what was sent to the client.
        WindowUpdates = "window-updates",
        /// Frames that have no effect here: `PRIORITY`, and those of unknown types.
        IdleFrames = "idle-frames",
        /// The HTTP/2 library has a limit for it that has no name here.
        Other = "other",
    }
}

/// HTTP/2 connections that were ended for what their clients sent.
pub(crate) type Abuses = Counters<Abuse, { Abuse::ALL.len() }>;

impl Area for Abuses {
    fn write(&self, page: &mut Page) {
        let family = page.counter(
            "hsm_proxy_http2_abuse_total",
            "HTTP/2 connections closed because of client abuse.",
        );
        self.write_series("kind", family);
    }
}
