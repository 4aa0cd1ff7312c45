//! Tracks the send window of each stream. h2 does not reveal whether a stream waits for its own
//! window, or only for its turn.

use std::collections::VecDeque;

use tokio::time::Instant;

use super::frames::{self, FrameHeader};
use super::tracker::INITIAL_WINDOW;
use crate::forward::activity::Delivery;

/// The most streams that are tracked. After a `GOAWAY`, h2 ignores new ones without ending them.
const MAX_STREAMS: usize = 4096;

/// More than the proxy and the kernel queue for a slow client.
const MAX_QUEUED: u64 = 512 * 1024;

/// The windows of the streams whose response is not completely written.
pub(super) struct SendWindows {
    /// The client's `SETTINGS_INITIAL_WINDOW_SIZE`.
    pub(super) initial: u32,
    /// The length of all `HEADERS` and `DATA` frames that were written.
    pub(super) written: u64,
    /// Ordered by id.
    streams: VecDeque<Stream>,
}

struct Stream {
    id: u32,
    /// The window updates, less the data that was sent.
    credit: i64,
    /// The time and [`SendWindows::written`] when data last used up the window.
    exhausted: Option<(Instant, u64)>,
}

impl SendWindows {
    pub(super) fn new() -> Self {
        Self { initial: INITIAL_WINDOW, written: 0, streams: VecDeque::new() }
    }

    /// Adds a stream whose id is higher than all earlier ones.
    pub(super) fn open(&mut self, id: u32) {
        if self.streams.len() < MAX_STREAMS {
            self.streams.push_back(Stream { id, credit: 0, exhausted: None });
        }
    }

    pub(super) fn close(&mut self, id: u32) {
        if let Some(index) = self.find(id) {
            self.streams.remove(index);
        }
    }

    /// Releases the memory of a connection without streams.
    pub(super) fn clear(&mut self) {
        self.streams = VecDeque::new();
    }

    pub(super) fn add_credit(&mut self, id: u32, credit: i64) {
        if let Some(index) = self.find(id) {
            self.streams[index].credit += credit;
        }
    }

    /// Tracks a frame that h2 has written.
    pub(super) fn sent(&mut self, frame: FrameHeader) {
        if matches!(frame.kind, frames::HEADERS | frames::DATA) {
            self.written += frames::FRAME_HEADER_LEN as u64 + u64::from(frame.length);
        }
        if frame.ends_stream() || frame.kind == frames::RST_STREAM {
            self.close(frame.stream);
        } else if frame.kind == frames::DATA
            && let Some(index) = self.find(frame.stream)
        {
            let stream = &mut self.streams[index];
            stream.credit -= i64::from(frame.length);
            if stream.credit + i64::from(self.initial) <= 0 {
                stream.exhausted = Some((Instant::now(), self.written));
            }
        }
    }

    /// Returns the last progress of a stream, given the delivery on its connection. A stream shares
    /// the connection's progress, unless the client keeps its window closed.
    pub(super) fn last_progress(&self, id: u32, delivery: Delivery) -> Option<Instant> {
        let stream = &self.streams[self.find(id)?];
        if stream.credit + i64::from(self.initial) > 0 {
            return Some(delivery.last_progress);
        }
        let (time, written) = stream.exhausted?;
        // The client can't return credit for data that it has not received.
        let may_be_queued = !delivery.is_complete && self.written - written < MAX_QUEUED;
        Some(if may_be_queued { delivery.last_progress } else { time })
    }

    fn find(&self, id: u32) -> Option<usize> {
        self.streams.binary_search_by_key(&id, |stream| stream.id).ok()
    }
}
