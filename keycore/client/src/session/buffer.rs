//! The two buffers of a connection. Both wipe secrets.

use core::ops::Range;

use keycore_wire::frame::{self, FrameError, HEADER};
use zeroize::Zeroize;

/// Initial size of a buffer: enough for some hundred signatures.
const INITIAL: usize = 16 * 1024;

/// Bytes that were read and not yet taken.
pub(super) struct Inbox {
    bytes: Vec<u8>,
    start: usize,
    end: usize,
}

impl Inbox {
    pub(super) fn new() -> Self {
        Self { bytes: vec![0; INITIAL], start: 0, end: 0 }
    }

    /// Free space after the unread bytes; grows up to `limit`, the longest frame. Wipes the
    /// replies that it drops, because they may have plaintext.
    pub(super) fn space(&mut self, limit: usize) -> &mut [u8] {
        if self.start == self.end {
            self.bytes[..self.end].fill(0);
            self.start = 0;
            self.end = 0;
        } else if self.end == self.bytes.len() {
            self.bytes.copy_within(self.start..self.end, 0);
            self.end -= self.start;
            self.start = 0;
            self.bytes[self.end..].fill(0);
            if self.end == self.bytes.len() {
                let mut longer = vec![0; (self.end * 2).min(limit).max(self.end)];
                longer[..self.end].copy_from_slice(&self.bytes);
                core::mem::replace(&mut self.bytes, longer).zeroize();
            }
        }
        &mut self.bytes[self.end..]
    }

    pub(super) fn received(&mut self, bytes: usize) {
        self.end = (self.end + bytes).min(self.bytes.len());
    }

    /// Takes the next frame. Returns its request id and the range of its body, which is valid until
    /// the next call of [`Inbox::space`].
    pub(super) fn next_frame(
        &mut self,
        limit: usize,
    ) -> Result<Option<(u32, Range<usize>)>, FrameError> {
        let Some((frame, took)) = frame::split(&self.bytes[self.start..self.end], limit)? else {
            return Ok(None);
        };
        let id = frame.id;
        let body = self.start + HEADER..self.start + took;
        self.start += took;
        Ok(Some((id, body)))
    }

    pub(super) fn bytes(&self, range: Range<usize>) -> &[u8] {
        self.bytes.get(range).unwrap_or_default()
    }

    pub(super) fn wipe(&mut self, range: Range<usize>) {
        if let Some(bytes) = self.bytes.get_mut(range) {
            bytes.zeroize();
        }
    }
}

impl Drop for Inbox {
    fn drop(&mut self) {
        self.bytes.zeroize();
    }
}

/// Bytes that are to be written.
pub(super) struct Outbox {
    bytes: Vec<u8>,
    written: usize,
    /// Whether it has held a secret since it was last empty.
    secret: bool,
}

impl Outbox {
    pub(super) fn new() -> Self {
        Self { bytes: Vec::with_capacity(INITIAL), written: 0, secret: false }
    }

    pub(super) fn frame(&mut self, id: u32, body: &[u8], secret: bool) {
        self.secret |= secret;
        self.reserve(HEADER + body.len());
        let appended: Result<(), core::convert::Infallible> =
            frame::append(&mut self.bytes, id, |out| {
                out.extend_from_slice(body);
                Ok(())
            });
        match appended {
            Ok(()) => {}
        }
    }

    pub(super) fn unwritten(&self) -> &[u8] {
        &self.bytes[self.written..]
    }

    pub(super) fn wrote(&mut self, bytes: usize) {
        self.written = (self.written + bytes).min(self.bytes.len());
        if self.written == self.bytes.len() {
            if self.secret {
                self.bytes.zeroize();
                self.secret = false;
            }
            self.bytes.clear();
            self.written = 0;
        }
    }

    /// Makes room, and wipes the old buffer if it held a secret.
    fn reserve(&mut self, more: usize) {
        if self.bytes.capacity() - self.bytes.len() >= more {
            return;
        }
        let unwritten = self.bytes.len() - self.written;
        let mut bytes = Vec::with_capacity((unwritten + more).next_power_of_two().max(INITIAL));
        bytes.extend_from_slice(&self.bytes[self.written..]);
        let mut old = core::mem::replace(&mut self.bytes, bytes);
        self.written = 0;
        if self.secret {
            old.zeroize();
        }
    }
}

impl Drop for Outbox {
    fn drop(&mut self) {
        if self.secret {
            self.bytes.zeroize();
        }
    }
}
