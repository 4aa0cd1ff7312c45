//! Finds the frames in the bytes of an HTTP/2 connection.

use std::convert::Infallible;

/// The types of frames that the proxy distinguishes (RFC 9113, section 6).
pub(super) const DATA: u8 = 0;
pub(super) const HEADERS: u8 = 1;
pub(super) const RST_STREAM: u8 = 3;
pub(super) const SETTINGS: u8 = 4;
pub(super) const PUSH_PROMISE: u8 = 5;
pub(super) const PING: u8 = 6;
pub(super) const GOAWAY: u8 = 7;
pub(super) const WINDOW_UPDATE: u8 = 8;
pub(super) const CONTINUATION: u8 = 9;

/// The flag of `DATA` and `HEADERS` that ends the stream.
pub(super) const END_STREAM: u8 = 1;

/// The flag of `HEADERS` and `CONTINUATION` that ends the header block.
pub(super) const END_HEADERS: u8 = 4;

/// The flag of `SETTINGS` and `PING` that acknowledges the other side's.
pub(super) const ACK: u8 = 1;

/// Flags of `HEADERS`: there is padding or a priority before the header fields.
const PADDED: u8 = 8;
const PRIORITY: u8 = 0x20;

/// The length of a frame's head, which comes before its payload.
pub(super) const HEAD: usize = 9;

/// The longest payload of a frame that the library reads (`SETTINGS_MAX_FRAME_SIZE`).
pub(super) const LARGEST_PAYLOAD: u32 = 16_384;

/// What a client sends before its first frame (RFC 9113, section 3.4).
pub(super) const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// Finds the frames in one direction of an HTTP/2 connection, without copying the bytes. A frame
/// costs the same whatever the length of its payload. Only a head that is split over two reads is
/// copied.
pub(super) struct Frames {
    /// How many bytes there are until the next head.
    skip: u32,
    head: [u8; HEAD],
    /// How many bytes of `head` have arrived.
    begun: usize,
}

/// The head of a frame (RFC 9113, section 4.1).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Head {
    pub(super) length: u32,
    pub(super) kind: u8,
    flags: u8,
    pub(super) stream: u32,
}

impl Frames {
    /// The frames from the server, from its first byte.
    pub(super) fn of_server() -> Self {
        Self { skip: 0, head: [0; HEAD], begun: 0 }
    }

    /// The frames from the client, from its first byte.
    pub(super) fn of_client() -> Self {
        Self { skip: PREFACE.len() as u32, ..Self::of_server() }
    }

    /// Whether the last frame is complete.
    pub(super) fn is_between(&self) -> bool {
        self.skip == 0 && self.begun == 0
    }

    /// How many bytes of the next head have arrived.
    pub(super) fn begun(&self) -> usize {
        self.begun
    }

    /// Reads the next bytes. `see` is called for each frame, with its position (0 if it began
    /// before these bytes), its head, and the part of its payload that is in these bytes. The first
    /// error ends the search.
    pub(super) fn follow<E>(
        &mut self,
        bytes: &[u8],
        mut see: impl FnMut(usize, Head, &[u8]) -> Result<(), E>,
    ) -> Result<(), E> {
        let mut at = 0;
        while at < bytes.len() {
            if self.skip > 0 {
                let rest = u32::try_from(bytes.len() - at).unwrap_or(u32::MAX);
                let taken = self.skip.min(rest);
                self.skip -= taken;
                at += taken as usize;
                continue;
            }
            let taken = (HEAD - self.begun).min(bytes.len() - at);
            self.head[self.begun..self.begun + taken].copy_from_slice(&bytes[at..at + taken]);
            self.begun += taken;
            at += taken;
            if self.begun == HEAD {
                let head = Head::of(&self.head);
                (self.begun, self.skip) = (0, head.length);
                let end = bytes.len().min(at + head.length as usize);
                see(at.saturating_sub(HEAD), head, &bytes[at..end])?;
            }
        }
        Ok(())
    }

    /// Like [`Self::follow`], but `see` is called for each part of a payload, with whether it is
    /// the last. The preface counts as the payload of an empty `DATA` frame.
    pub(super) fn follow_payloads(&mut self, bytes: &[u8], mut see: impl FnMut(Head, &[u8], bool)) {
        let rest = &bytes[..bytes.len().min(self.skip as usize)];
        if !rest.is_empty() {
            see(Head::of(&self.head), rest, rest.len() == self.skip as usize);
        }
        let Ok(()) = self.follow(bytes, |_, head, part| {
            see(head, part, part.len() == head.length as usize);
            Ok::<_, Infallible>(())
        });
    }
}

/// Appends a frame. Its payload must be shorter than 16 MiB.
pub(super) fn write_frame(kind: u8, flags: u8, stream: u32, payload: &[u8], to: &mut Vec<u8>) {
    to.extend_from_slice(&(payload.len() as u32).to_be_bytes()[1..]);
    to.extend([kind, flags]);
    to.extend(stream.to_be_bytes());
    to.extend_from_slice(payload);
}

impl Head {
    fn of(bytes: &[u8; HEAD]) -> Self {
        let [a, b, c, kind, flags, stream @ ..] = *bytes;
        let length = u32::from_be_bytes([0, a, b, c]);
        Self { length, kind, flags, stream: u32::from_be_bytes(stream) & 0x7fff_ffff }
    }

    /// Where the header fields begin in the payload of `HEADERS`.
    pub(super) fn fields_begin(&self) -> usize {
        usize::from(self.flags & PADDED != 0) + if self.flags & PRIORITY != 0 { 5 } else { 0 }
    }

    /// The header fields in the whole payload of `HEADERS` or `CONTINUATION`. `None` if it is too
    /// short for its padding.
    pub(super) fn fields_in<'a>(&self, payload: &'a [u8]) -> Option<&'a [u8]> {
        if self.kind == CONTINUATION {
            return Some(payload);
        }
        let padding = if self.flags & PADDED != 0 { *payload.first()? } else { 0 };
        payload.get(self.fields_begin()..payload.len().checked_sub(padding.into())?)
    }

    /// Whether `HEADERS` or `CONTINUATION` is the last frame of its header block.
    pub(super) fn ends_fields(&self) -> bool {
        self.flags & END_HEADERS != 0
    }

    /// Whether `SETTINGS` acknowledges the other side's.
    pub(super) fn is_acknowledgement(&self) -> bool {
        self.flags & ACK != 0
    }

    /// Whether the frame is the last of its stream.
    pub(super) fn ends_stream(&self) -> bool {
        matches!(self.kind, DATA | HEADERS) && self.flags & END_STREAM != 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn frame(kind: u8, stream: u8, payload: &[u8]) -> Vec<u8> {
        let length = u8::try_from(payload.len()).unwrap();
        [&[0, 0, length, kind, 0, 0x80, 0, 0, stream], payload].concat()
    }

    #[test]
    fn frames_are_found_across_any_split() {
        let mut bytes = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec();
        let sent =
            [(SETTINGS, 0, 0), (HEADERS, 1, 100), (DATA, 1, 0), (PING, 0, 8), (DATA, 3, 255)];
        let mut begins = Vec::new();
        for (kind, stream, length) in sent {
            begins.push(bytes.len());
            bytes.extend(frame(kind, stream, &vec![7; length]));
        }
        for piece in 1..bytes.len() {
            let mut frames = Frames::of_client();
            let mut seen = Vec::new();
            let mut at = 0;
            for part in bytes.chunks(piece) {
                let noted = frames.follow(part, |begin, head, payload| {
                    assert!(
                        payload.len() <= head.length as usize
                            && payload.iter().all(|&byte| byte == 7)
                    );
                    seen.push((head.kind, head.stream, head.length as usize));
                    let shared = begin == 0 && at > begins[seen.len() - 1];
                    assert!(shared || at + begin == begins[seen.len() - 1], "{piece}");
                    Ok::<_, Infallible>(())
                });
                assert!(noted.is_ok());
                at += part.len();
            }
            assert_eq!(
                seen,
                sent.map(|(kind, stream, length)| (kind, u32::from(stream), length)),
                "{piece}"
            );
            assert!(frames.is_between());
        }
    }
}
