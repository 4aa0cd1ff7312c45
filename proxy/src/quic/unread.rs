//! Estimates the bytes that quinn holds for a stream, which it does not report.

use std::rc::Rc;

use crate::uploads::{Charge, stream_window};

/// Longer datagrams are dropped. This is the advertised limit, and it matters because one byte of
/// stream data can keep its whole datagram in memory.
pub(super) const MAX_DATAGRAM_SIZE: usize = 1472;

/// Counts a whole datagram for each frame, up to the stream's window.
#[derive(Default)]
pub(super) struct Unread {
    bytes: usize,
    /// Whether the reader has got data since it last found none.
    has_progressed: bool,
    charge: Option<Rc<Charge>>,
}

impl Unread {
    pub(super) fn set_charge(&mut self, charge: &Rc<Charge>) {
        self.charge = Some(Rc::clone(charge));
        self.set(self.bytes);
    }

    pub(super) fn record_frame(&mut self) {
        self.set((self.bytes + MAX_DATAGRAM_SIZE).min(stream_window() as usize));
    }

    pub(super) fn record_read(&mut self, len: usize) {
        self.has_progressed = true;
        self.set(self.bytes.saturating_sub(len));
    }

    /// Corrects the estimate when the reader finds no data. Frames that gave it none are waiting
    /// behind a lost one.
    pub(super) fn record_blocked(&mut self) {
        if std::mem::take(&mut self.has_progressed) {
            self.set(0);
        }
    }

    fn set(&mut self, bytes: usize) {
        self.bytes = bytes;
        if let Some(charge) = &self.charge {
            charge.set_unread(bytes);
        }
    }
}
