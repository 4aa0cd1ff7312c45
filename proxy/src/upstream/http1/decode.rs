//! Decodes a response body (RFC 9112, sections 6 and 7.1). Does no I/O.

use std::io;

use bytes::{Buf, Bytes, BytesMut};
use hyper::body::Frame;

use super::head::{append_parsed, has_empty_line};
use crate::http::upstream_error::UpstreamError;
use crate::upstream::MAX_HEADERS;

/// The maximum length of a chunk's size line with its extensions, and of the trailers.
const MAX_METADATA_LEN: usize = 16 * 1024;

const INVALID_CHUNK: UpstreamError = UpstreamError::Protocol("its chunked encoding is invalid");

/// The part of the body that comes next.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Decoder {
    /// This many bytes, which end the body.
    Length(u64),
    /// Everything until the server closes the connection.
    UntilClosed,
    ChunkSize,
    /// This many bytes of a chunk, and its line break.
    Chunk(u64),
    Trailers,
}

impl Decoder {
    pub(super) fn is_complete(self) -> bool {
        self == Self::Length(0)
    }

    /// The number of bytes that are still to come, if it is known.
    pub(super) fn remaining(self) -> Option<u64> {
        match self {
            Self::Length(remaining) => Some(remaining),
            _ => None,
        }
    }

    /// Takes the next frame from `buffer`. Returns `None` if the body is complete, or if more bytes
    /// are needed.
    pub(super) fn decode(
        &mut self,
        buffer: &mut BytesMut,
    ) -> Result<Option<Frame<Bytes>>, UpstreamError> {
        while !buffer.is_empty() {
            match self {
                Self::Length(0) => break,
                // Splitting would allocate.
                Self::Length(remaining) if *remaining == buffer.len() as u64 => {
                    *remaining = 0;
                    return Ok(Some(Frame::data(std::mem::take(buffer).freeze())));
                }
                Self::Chunk(0) => {
                    match buffer[..] {
                        [b'\r'] => break,
                        [b'\r', b'\n', ..] => buffer.advance(2),
                        _ => return Err(INVALID_CHUNK),
                    }
                    *self = Self::ChunkSize;
                }
                Self::Length(remaining) | Self::Chunk(remaining) => {
                    let length = (*remaining).min(buffer.len() as u64);
                    *remaining -= length;
                    return Ok(Some(Frame::data(buffer.split_to(length as usize).freeze())));
                }
                Self::UntilClosed => return Ok(Some(Frame::data(buffer.split().freeze()))),
                Self::ChunkSize => match take_chunk_size(buffer)? {
                    None => break,
                    Some(0) => *self = Self::Trailers,
                    Some(size) => *self = Self::Chunk(size),
                },
                Self::Trailers if buffer.starts_with(b"\r\n") => {
                    buffer.advance(2);
                    *self = Self::Length(0);
                }
                Self::Trailers => {
                    let trailers = take_trailers(buffer)?;
                    if trailers.is_some() {
                        *self = Self::Length(0);
                    }
                    return Ok(trailers);
                }
            }
        }
        Ok(None)
    }

    /// Handles the end of the stream, which is an error unless it delimits the body.
    pub(super) fn on_end_of_stream(&mut self) -> io::Result<()> {
        if *self != Self::UntilClosed {
            let message = "end of file before message length reached";
            return Err(io::Error::new(io::ErrorKind::UnexpectedEof, message));
        }
        *self = Self::Length(0);
        Ok(())
    }
}

/// Takes a chunk's size line, if it is complete. Extensions are ignored.
fn take_chunk_size(buffer: &mut BytesMut) -> Result<Option<u64>, UpstreamError> {
    let Some(end) = memchr::memchr(b'\n', &buffer[..buffer.len().min(MAX_METADATA_LEN)]) else {
        let is_plausible = buffer.len() < MAX_METADATA_LEN && buffer[0].is_ascii_hexdigit();
        return if is_plausible { Ok(None) } else { Err(INVALID_CHUNK) };
    };
    let line = buffer[..end].strip_suffix(b"\r").ok_or(INVALID_CHUNK)?;
    let (digits, rest) = line.split_at(line.iter().take_while(|b| b.is_ascii_hexdigit()).count());
    let size = str::from_utf8(digits).ok().and_then(|digits| u64::from_str_radix(digits, 16).ok());
    let next = rest.iter().find(|byte| !matches!(byte, b' ' | b'\t'));
    if size.is_none() || next.is_some_and(|&byte| byte != b';') || rest.contains(&b'\r') {
        return Err(INVALID_CHUNK);
    }
    buffer.advance(end + 1);
    Ok(size)
}

/// Takes the trailers, if they are complete.
fn take_trailers(buffer: &mut BytesMut) -> Result<Option<Frame<Bytes>>, UpstreamError> {
    let invalid = || UpstreamError::Protocol("its trailers are invalid, or longer than 16 KiB");
    let bytes = &buffer[..buffer.len().min(MAX_METADATA_LEN)];
    if !has_empty_line(bytes) {
        let is_plausible = bytes.len() < MAX_METADATA_LEN && bytes[0] != b'\n';
        return if is_plausible { Ok(None) } else { Err(invalid()) };
    }
    let mut headers = [httparse::EMPTY_HEADER; MAX_HEADERS];
    let Ok(httparse::Status::Complete((length, headers))) =
        httparse::parse_headers(bytes, &mut headers)
    else {
        return Err(invalid());
    };
    // httparse accepts a bare LF, unlike hyper's decoder.
    let mut lines = bytes[..length].split_inclusive(|&byte| byte == b'\n');
    let has_bare_lf = lines.any(|line| !line.ends_with(b"\r\n"));
    let mut trailers = http::HeaderMap::new();
    append_parsed(&mut trailers, headers.iter()).filter(|_| !has_bare_lf).ok_or_else(invalid)?;
    buffer.advance(length);
    Ok(Some(Frame::trailers(trailers)))
}
