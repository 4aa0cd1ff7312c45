//! The unread bytes of a connection's streams: those that were read ahead, and an estimate of those
//! that quinn holds, which it does not report.

use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::task::{Context, Poll};

use bytes::Bytes;
use quinn_proto::{Chunks, ReadError, StreamId};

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
    /// Data is taken out of quinn as it arrives, until this many bytes are ahead of the reader.
    pub(super) read_ahead_limit: usize,
    /// Copies, because a short frame would keep its whole datagram in memory.
    ahead: VecDeque<Vec<u8>>,
    ahead_len: usize,
    pub(super) end: Option<End>,
}

/// The end of a stream, as found by reading ahead.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum End {
    Finished,
    Reset,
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

    /// Whether [`Self::read_ahead`] with this limit could take anything.
    pub(super) fn has_room(&self, limit: usize) -> bool {
        self.end.is_none() && self.ahead_len < limit
    }

    /// Takes the available `chunks`, until `limit` bytes are ahead of the reader.
    pub(super) fn read_ahead(&mut self, chunks: &mut Chunks<'_>, limit: usize) {
        while self.has_room(limit) {
            match chunks.next(usize::MAX) {
                Ok(Some(chunk)) => {
                    match self.ahead.back_mut() {
                        Some(last) if last.len() + chunk.bytes.len() <= MIN_CHUNK => {
                            last.extend_from_slice(&chunk.bytes);
                        }
                        _ => self.ahead.push_back(chunk.bytes.to_vec()),
                    }
                    self.ahead_len += chunk.bytes.len();
                    self.record_read(chunk.bytes.len());
                }
                Ok(None) => self.end = Some(End::Finished),
                Err(ReadError::Reset(_)) => {
                    self.end = Some(End::Reset);
                    self.ahead.clear();
                    self.ahead_len = 0;
                    self.set(0);
                }
                Err(ReadError::Blocked) => break,
            }
        }
    }

    /// Returns the next bytes that were read ahead.
    pub(super) fn pop(&mut self) -> Option<Bytes> {
        let bytes = self.ahead.pop_front()?;
        self.ahead_len -= bytes.len();
        self.set(self.frames);
        Some(bytes.into())
    }

    fn is_covered(&self) -> bool {
        self.charge.as_ref().is_some_and(|charge| !charge.is_released())
    }

    fn bytes(&self) -> usize {
        self.frames.saturating_mul(MAX_DATAGRAM_SIZE).min(stream_window() as usize) + self.ahead_len
    }

    fn set(&mut self, frames: usize) {
        self.frames = frames;
        if let Some(charge) = &self.charge {
            charge.set_unread(self.bytes());
        }
    }
}
