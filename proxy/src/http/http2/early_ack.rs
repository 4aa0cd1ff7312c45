//! Makes h2 honour the window that it has announced before the peer has acknowledged it.
//!
//! h2 applies its own `SETTINGS` only when their acknowledgement arrives. Peers such as OkHttp use
//! the window earlier, and h2 would reset their streams. So h2 reads the acknowledgement directly
//! after the peer's first frame, and the real one is removed. The peer sees no difference.

use std::io;
use std::task::{Poll, ready};

use tokio::io::ReadBuf;

use crate::http::http2_frames::{ACK, FRAME_HEADER_LEN, FrameHeader, SETTINGS};
use crate::slices::wipe;

const SETTINGS_ACK: [u8; FRAME_HEADER_LEN] = [0, 0, 0, SETTINGS, ACK, 0, 0, 0, 0];

/// A filter of the bytes that h2 reads.
pub(crate) struct EarlyAck {
    /// Bytes that h2 has not read yet.
    input: Vec<u8>,
    /// The offset of the next frame. It may be beyond the end of `input`.
    next: usize,
    step: Step,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Step {
    FirstFrame,
    Insert,
    Remove,
    Done,
}

impl EarlyAck {
    /// Creates a filter for a peer that sends `preface_len` bytes before its first frame.
    pub(crate) fn new(preface_len: usize) -> Self {
        Self { input: Vec::new(), next: preface_len, step: Step::FirstFrame }
    }

    /// Fills `buffer` with the filtered output of `read`.
    pub(crate) fn poll_read(
        &mut self,
        buffer: &mut ReadBuf<'_>,
        mut read: impl FnMut(&mut ReadBuf<'_>) -> Poll<io::Result<()>>,
    ) -> Poll<io::Result<()>> {
        let start = buffer.filled().len();
        while self.next.min(self.input.len()) == 0 {
            ready!(read(buffer))?;
            if self.step == Step::Done || buffer.filled().len() == start {
                return Poll::Ready(Ok(()));
            }
            self.input.extend_from_slice(&buffer.filled()[start..]);
            buffer.set_filled(start);
            self.scan();
        }
        let len = self.next.min(self.input.len()).min(buffer.remaining());
        let rest = self.input.split_off(len);
        buffer.put_slice(&self.input);
        wipe(std::mem::replace(&mut self.input, rest));
        self.next -= len;
        Poll::Ready(Ok(()))
    }

    fn scan(&mut self) {
        while let Some(rest) = self.input.get(self.next..) {
            if self.step == Step::Insert {
                self.input.splice(self.next..self.next, SETTINGS_ACK);
                self.next += FRAME_HEADER_LEN;
                self.step = Step::Remove;
                continue;
            }
            let Some(frame) = rest.first_chunk().map(FrameHeader::parse) else { return };
            if (frame.kind, frame.length, frame.stream) == (SETTINGS, 0, 0)
                && frame.is_acknowledgement()
            {
                if self.step == Step::Remove {
                    self.input.drain(self.next..self.next + FRAME_HEADER_LEN);
                }
                self.next = self.input.len();
                self.step = Step::Done;
                return;
            }
            self.next += FRAME_HEADER_LEN + frame.length as usize;
            if self.step == Step::FirstFrame {
                self.step = Step::Insert;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_first_acknowledgement_moves_however_the_bytes_are_split() {
        let ack = &SETTINGS_ACK[..];
        let settings = &[0, 0, 6, SETTINGS, 0, 0, 0, 0, 0, 0, 3, 0, 0, 0, 9][..];
        let data = &[&[0, 0, 9, 0, 0, 0, 0, 0, 1], ack].concat()[..];
        for (sent, expected) in [
            (&[settings, data, ack, data, ack][..], &[settings, ack, data, data, ack][..]),
            (&[settings, ack], &[settings, ack]),
            (&[settings, data], &[settings, ack, data]),
            (&[ack, settings], &[ack, settings]),
        ] {
            let sent = [b"PRI", &sent.concat()[..]].concat();
            for size in 1..=sent.len() {
                let mut filter = EarlyAck::new(3);
                let mut chunks = sent.chunks(size);
                let mut read = |buffer: &mut ReadBuf<'_>| {
                    let Some(chunk) = chunks.next() else { return Poll::Pending };
                    buffer.put_slice(chunk);
                    Poll::Ready(Ok(()))
                };
                let mut output = Vec::new();
                let mut space = vec![0; size];
                let mut buffer = ReadBuf::new(&mut space);
                while filter.poll_read(&mut buffer, &mut read).is_ready() {
                    output.extend_from_slice(buffer.filled());
                    buffer.clear();
                }
                assert_eq!(output, [b"PRI", &expected.concat()[..]].concat(), "{size}");
            }
        }
    }
}
