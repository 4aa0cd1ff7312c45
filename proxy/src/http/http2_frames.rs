//! Incremental scanner for HTTP/2 frames.

use std::convert::Infallible;

/// The types of frames that the proxy distinguishes (RFC 9113, section 6).
pub(crate) const DATA: u8 = 0;
pub(crate) const HEADERS: u8 = 1;
pub(crate) const RST_STREAM: u8 = 3;
pub(crate) const SETTINGS: u8 = 4;
pub(crate) const PUSH_PROMISE: u8 = 5;
pub(crate) const PING: u8 = 6;
pub(crate) const GOAWAY: u8 = 7;
pub(crate) const WINDOW_UPDATE: u8 = 8;
pub(crate) const CONTINUATION: u8 = 9;

/// The flag of `DATA` and `HEADERS` that ends the stream.
pub(crate) const END_STREAM: u8 = 1;

/// The flag of `HEADERS` and `CONTINUATION` that ends the header block.
pub(crate) const END_HEADERS: u8 = 4;

/// The flag that marks `SETTINGS` or `PING` as an acknowledgement.
pub(crate) const ACK: u8 = 1;

/// Flags of `HEADERS`: a pad length or priority precedes the header block fragment.
const PADDED: u8 = 8;
const PRIORITY: u8 = 0x20;

/// The length of a frame header.
pub(crate) const FRAME_HEADER_LEN: usize = 9;

/// The largest frame payload that h2 accepts (`SETTINGS_MAX_FRAME_SIZE`).
pub(crate) const MAX_FRAME_SIZE: u32 = 16_384;

/// The client connection preface (RFC 9113, section 3.4).
pub(crate) const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// Finds frame boundaries in one direction of an HTTP/2 connection. The cost per frame is
/// independent of the payload length. Only frame headers are copied, so that they may be split
/// across reads.
pub(crate) struct FrameScanner {
    /// Bytes left until the next frame header.
    skip: u32,
    head: [u8; FRAME_HEADER_LEN],
    /// How many bytes of `head` have arrived.
    filled: usize,
}

/// A frame header (RFC 9113, section 4.1).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct FrameHeader {
    pub(crate) length: u32,
    pub(crate) kind: u8,
    flags: u8,
    pub(crate) stream: u32,
}

impl FrameScanner {
    /// Creates a scanner for the bytes that the server sends.
    pub(crate) fn for_server() -> Self {
        Self { skip: 0, head: [0; FRAME_HEADER_LEN], filled: 0 }
    }

    /// Creates a scanner for the bytes that the client sends, including the preface.
    pub(crate) fn for_client() -> Self {
        Self { skip: PREFACE.len() as u32, ..Self::for_server() }
    }

    /// Whether the last frame is complete.
    pub(crate) fn is_at_boundary(&self) -> bool {
        self.skip == 0 && self.filled == 0
    }

    /// The number of bytes received of the next frame header.
    pub(crate) fn partial_header_len(&self) -> usize {
        self.filled
    }

    /// Scans the next bytes. Calls `visit` for each frame with its offset (0 if it started in an
    /// earlier read), its header, and the part of its payload that is in `bytes`. Stops at the
    /// first error.
    pub(crate) fn scan<E>(
        &mut self,
        bytes: &[u8],
        mut visit: impl FnMut(usize, FrameHeader, &[u8]) -> Result<(), E>,
    ) -> Result<(), E> {
        let mut offset = 0;
        while offset < bytes.len() {
            if self.skip > 0 {
                let rest = u32::try_from(bytes.len() - offset).unwrap_or(u32::MAX);
                let consumed = self.skip.min(rest);
                self.skip -= consumed;
                offset += consumed as usize;
                continue;
            }
            let consumed = (FRAME_HEADER_LEN - self.filled).min(bytes.len() - offset);
            self.head[self.filled..self.filled + consumed]
                .copy_from_slice(&bytes[offset..offset + consumed]);
            self.filled += consumed;
            offset += consumed;
            if self.filled == FRAME_HEADER_LEN {
                let head = FrameHeader::parse(&self.head);
                (self.filled, self.skip) = (0, head.length);
                let end = bytes.len().min(offset + head.length as usize);
                visit(offset.saturating_sub(FRAME_HEADER_LEN), head, &bytes[offset..end])?;
            }
        }
        Ok(())
    }

    /// Like [`Self::scan`], but calls `visit` for each payload fragment, with a flag for the last
    /// one. The preface is reported as the payload of an empty `DATA` frame.
    pub(crate) fn scan_payloads(
        &mut self,
        bytes: &[u8],
        mut visit: impl FnMut(FrameHeader, &[u8], bool),
    ) {
        let rest = &bytes[..bytes.len().min(self.skip as usize)];
        if !rest.is_empty() {
            visit(FrameHeader::parse(&self.head), rest, rest.len() == self.skip as usize);
        }
        let Ok(()) = self.scan(bytes, |_, head, part| {
            visit(head, part, part.len() == head.length as usize);
            Ok::<_, Infallible>(())
        });
    }
}

/// Appends a frame. Its payload must be shorter than 16 MiB.
pub(crate) fn write_frame(kind: u8, flags: u8, stream: u32, payload: &[u8], out: &mut Vec<u8>) {
    out.extend_from_slice(&(payload.len() as u32).to_be_bytes()[1..]);
    out.extend([kind, flags]);
    out.extend(stream.to_be_bytes());
    out.extend_from_slice(payload);
}

impl FrameHeader {
    pub(super) fn parse(bytes: &[u8; FRAME_HEADER_LEN]) -> Self {
        let [a, b, c, kind, flags, stream @ ..] = *bytes;
        let length = u32::from_be_bytes([0, a, b, c]);
        Self { length, kind, flags, stream: u32::from_be_bytes(stream) & 0x7fff_ffff }
    }

    /// The offset of the header block fragment in a `HEADERS` payload.
    pub(crate) fn block_offset(&self) -> usize {
        usize::from(self.flags & PADDED != 0) + if self.flags & PRIORITY != 0 { 5 } else { 0 }
    }

    /// Returns the header block fragment of a complete `HEADERS` or `CONTINUATION` payload, or
    /// `None` if the payload is too short for its padding.
    pub(crate) fn block_fragment<'a>(&self, payload: &'a [u8]) -> Option<&'a [u8]> {
        if self.kind == CONTINUATION {
            return Some(payload);
        }
        payload.get(self.block_offset()..self.block_end(payload)?)
    }

    /// The offset of the padding in a `HEADERS` payload, of which the first byte is enough. `None`
    /// if the payload is too short for its padding.
    pub(crate) fn block_end(&self, payload: &[u8]) -> Option<usize> {
        let padding = if self.flags & PADDED != 0 { *payload.first()? } else { 0 };
        (self.length as usize).checked_sub(padding.into())
    }

    /// Whether the start of a `HEADERS` payload makes the stream depend on itself.
    pub(crate) fn depends_on_itself(&self, payload: &[u8]) -> bool {
        let dependency = payload.get(usize::from(self.flags & PADDED != 0)..);
        self.flags & PRIORITY != 0
            && dependency
                .and_then(<[u8]>::first_chunk)
                .is_some_and(|&id| u32::from_be_bytes(id) & 0x7fff_ffff == self.stream)
    }

    /// Whether `HEADERS` or `CONTINUATION` is the last frame of its header block.
    pub(crate) fn ends_headers(&self) -> bool {
        self.flags & END_HEADERS != 0
    }

    /// Whether a `SETTINGS` frame is an acknowledgement.
    pub(crate) fn is_acknowledgement(&self) -> bool {
        self.flags & ACK != 0
    }

    /// Whether the frame is the last of its stream.
    pub(crate) fn ends_stream(&self) -> bool {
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
        let mut offsets = Vec::new();
        for (kind, stream, length) in sent {
            offsets.push(bytes.len());
            bytes.extend(frame(kind, stream, &vec![7; length]));
        }
        for chunk_size in 1..bytes.len() {
            let mut frames = FrameScanner::for_client();
            let mut seen = Vec::new();
            let mut offset = 0;
            for part in bytes.chunks(chunk_size) {
                let result = frames.scan(part, |begin, head, payload| {
                    assert!(
                        payload.len() <= head.length as usize
                            && payload.iter().all(|&byte| byte == 7)
                    );
                    seen.push((head.kind, head.stream, head.length as usize));
                    let is_split = begin == 0 && offset > offsets[seen.len() - 1];
                    assert!(is_split || offset + begin == offsets[seen.len() - 1], "{chunk_size}");
                    Ok::<_, Infallible>(())
                });
                assert!(result.is_ok());
                offset += part.len();
            }
            assert_eq!(
                seen,
                sent.map(|(kind, stream, length)| (kind, u32::from(stream), length)),
                "{chunk_size}"
            );
            assert!(frames.is_at_boundary());
        }
    }
}
