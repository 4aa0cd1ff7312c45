//! Estimates the bytes that quinn holds for a connection's streams, which it does not report.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::task::{Context, Poll};

use quinn_proto::StreamId;

use crate::pace::MIN_CHUNK;
use crate::uploads::{Charge, stream_window};

/// Longer datagrams are dropped. This is the advertised limit, and it matters because one byte of
/// stream data can keep its whole datagram in memory.
pub(super) const MAX_DATAGRAM_SIZE: usize = 1472;

/// The unread data of a connection.
#[derive(Default)]
pub(super) struct Unread {
    pub(super) streams: BTreeMap<StreamId, UnreadStream>,
    /// Counts the streams that no upload's charge covers, such as those without a whole head.
    charge: Option<Charge>,
}

/// Counts a whole datagram for each unread frame, up to the stream's window.
///
/// A reader that finds no data proves nothing, because any amount may wait behind a missing byte.
/// So a frame that quinn has discarded as a duplicate counts until the stream is dropped.
#[derive(Default)]
pub(super) struct UnreadStream {
    frames: usize,
    charge: Option<Rc<Charge>>,
}

impl Unread {
    pub(super) fn stream(&mut self, id: StreamId) -> &mut UnreadStream {
        self.streams.entry(id).or_default()
    }

    /// Updates the connection's own charge. Ready if that is refused.
    pub(super) fn poll_refused(&mut self, cx: &Context<'_>) -> Poll<()> {
        let bytes = self.uncovered_bytes();
        if bytes < MIN_CHUNK {
            self.charge = None;
            return Poll::Pending;
        }
        let charge = self.charge.get_or_insert_with(Charge::for_connection);
        charge.set_unread(bytes);
        charge.poll_refused(cx).map(drop)
    }

    /// Returns the bytes that no upload's charge covers.
    pub(super) fn uncovered_bytes(&self) -> usize {
        self.streams.values().filter(|it| !it.is_covered()).map(UnreadStream::bytes).sum()
    }
}

impl UnreadStream {
    pub(super) fn set_charge(&mut self, charge: &Rc<Charge>) {
        self.charge = Some(Rc::clone(charge));
        self.set(self.frames);
    }

    pub(super) fn record_frame(&mut self) {
        self.set(self.frames.saturating_add(1));
    }

    /// Records that a chunk was read. That is one frame, unless quinn has joined several.
    pub(super) fn record_read(&mut self, len: usize) {
        self.set(self.frames.saturating_sub(len.div_ceil(MAX_DATAGRAM_SIZE)));
    }

    fn is_covered(&self) -> bool {
        self.charge.as_ref().is_some_and(|charge| !charge.is_released())
    }

    fn bytes(&self) -> usize {
        self.frames.saturating_mul(MAX_DATAGRAM_SIZE).min(stream_window() as usize)
    }

    fn set(&mut self, frames: usize) {
        self.frames = frames;
        if let Some(charge) = &self.charge {
            charge.set_unread(self.bytes());
        }
    }
}
