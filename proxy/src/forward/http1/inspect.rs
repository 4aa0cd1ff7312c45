//! Inspects requests on HTTP/1 connections along with hyper, and refuses those that hyper would
//! accept or silently repair: a line that ends without CR, `Content-Length` together with
//! `Transfer-Encoding`, a repeated length, a transfer coding other than `chunked`, and spaces and
//! other deviations in chunk sizes (RFC 9112, sections 2.2, 6.1, 6.3 and 7.1). Servers treat each
//! of these differently. If two servers disagree about where a request ends, an attacker can hide a
//! second request in it.
//!
//! The inspector follows only the framing, line by line, without copying the bytes. Only a line
//! that is split over two reads is copied.
//!
//! It also finds the bytes in request targets that hyper would refuse although common clients send
//! them.

mod head;
#[cfg(test)]
mod tests;

use std::mem;

use head::Head;

use crate::forward::raw_target;

/// The reason and position of a framing violation.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Violation {
    /// The position of the offending byte.
    pub(crate) offset: usize,
    pub(crate) reason: &'static str,
    /// Whether the byte is in a request head. If so, replacing it with an illegal byte makes hyper
    /// respond with an error.
    pub(crate) in_head: bool,
}

/// Tracks request framing on one connection.
pub(crate) struct Inspector {
    state: State,
    /// The beginning of an incomplete line.
    partial: Vec<u8>,
    max_line_len: usize,
    heads: u32,
    /// Positions in the last inspected bytes that must be percent-encoded.
    illegal_positions: Vec<usize>,
}

enum State {
    /// A line of a request's head.
    Head(Head),
    /// This many bytes of a body.
    Body(u64),
    ChunkSize,
    /// This many bytes of a chunk.
    Chunk(u64),
    /// The CRLF after a chunk.
    ChunkEnd,
    Trailers,
    /// A violation occurred, so all further input is rejected.
    Failed,
}

impl Inspector {
    /// Creates an inspector. It ignores lines longer than `max_line_len`, because hyper rejects
    /// them.
    pub(crate) fn new(max_line_len: usize) -> Self {
        let state = State::Head(Head::default());
        Self { state, partial: Vec::new(), max_line_len, heads: 0, illegal_positions: Vec::new() }
    }

    /// Takes the positions in the last inspected bytes at which request targets must be
    /// percent-encoded.
    pub(crate) fn take_illegal_positions(&mut self) -> Vec<usize> {
        mem::take(&mut self.illegal_positions)
    }

    /// The number of complete request heads.
    pub(crate) fn heads(&self) -> u32 {
        self.heads
    }

    /// Whether the bytes so far end in the middle of a request.
    pub(crate) fn is_within_request(&self) -> bool {
        !matches!(&self.state, State::Head(head) if head.is_empty()) || !self.partial.is_empty()
    }

    /// Inspects the next bytes.
    ///
    /// # Errors
    ///
    /// [`Violation`]; all later calls fail, too.
    pub(crate) fn inspect(&mut self, bytes: &[u8]) -> Result<(), Violation> {
        let mut offset = 0;
        while offset < bytes.len() {
            if self.partial.is_empty()
                && matches!(&self.state, State::Head(head) if !head.is_empty())
            {
                offset += head::ignored_len(&bytes[offset..]);
            }
            let rest = &bytes[offset..];
            offset += match &mut self.state {
                State::Body(remaining) | State::Chunk(remaining) => {
                    let consumed =
                        usize::try_from(*remaining).unwrap_or(usize::MAX).min(rest.len());
                    *remaining -= consumed as u64;
                    match self.state {
                        State::Body(0) => self.state = State::Head(Head::default()),
                        State::Chunk(0) => self.state = State::ChunkEnd,
                        _ => {}
                    }
                    consumed
                }
                State::Failed => {
                    return Err(self.refuse(offset, "bytes after a rejected request", false));
                }
                _ => match memchr::memchr(b'\n', rest) {
                    Some(end) => {
                        self.record_illegal_bytes(offset, &rest[..end], true);
                        let in_head = matches!(self.state, State::Head(_));
                        self.line(&rest[..end])
                            .map_err(|reason| self.refuse(offset + end, reason, in_head))?;
                        end + 1
                    }
                    None => {
                        if self.partial.len() + rest.len() > self.max_line_len {
                            // hyper refuses a line of this length, and nothing after it is read.
                            self.state = State::Failed;
                            self.partial = Vec::new();
                            return Ok(());
                        }
                        self.record_illegal_bytes(offset, rest, false);
                        self.partial.extend_from_slice(rest);
                        rest.len()
                    }
                },
            };
        }
        Ok(())
    }

    /// Records which bytes of a request line fragment must be percent-encoded. The fragment starts
    /// at offset `offset`.
    fn record_illegal_bytes(&mut self, offset: usize, fragment: &[u8], is_last: bool) {
        let reads_request_line = matches!(&self.state, State::Head(head) if head.is_empty());
        let unknown = fragment.strip_suffix(b" HTTP/1.1\r").unwrap_or(fragment);
        if !reads_request_line || !raw_target::may_need_encoding(unknown) {
            return;
        }
        // The target begins after the first space. After the second one there is only the version
        // of HTTP, which is invalid if it has such bytes.
        let target_start = match memchr::memchr(b' ', &self.partial) {
            Some(_) => 0,
            None => memchr::memchr(b' ', fragment).map_or(fragment.len(), |space| space + 1),
        };
        let in_query = self.partial.contains(&b'?');
        let is_whole = is_last && self.partial.is_empty();
        let found = raw_target::illegal_positions(&fragment[target_start..], in_query, is_whole);
        self.illegal_positions.extend(found.map(|position| offset + target_start + position));
    }

    /// Handles the end of a line, without its LF.
    fn line(&mut self, end: &[u8]) -> Result<(), &'static str> {
        if self.partial.is_empty() {
            return self.complete_line(end);
        }
        let mut line = mem::take(&mut self.partial);
        line.extend_from_slice(end);
        self.complete_line(&line)
    }

    fn complete_line(&mut self, line: &[u8]) -> Result<(), &'static str> {
        let Some(line) = line.strip_suffix(b"\r") else { return Err("a line ends without CR") };
        let next = match &mut self.state {
            State::Head(head) if line.is_empty() => {
                let body = mem::take(head).end()?;
                self.heads = self.heads.wrapping_add(u32::from(body.is_some()));
                body.map(State::from_body)
            }
            State::Head(head) => {
                head.line(line)?;
                None
            }
            State::ChunkSize => Some(match chunk_size(line)? {
                0 => State::Trailers,
                size => State::Chunk(size),
            }),
            State::ChunkEnd if line.is_empty() => Some(State::ChunkSize),
            State::ChunkEnd => return Err("a chunk is longer than its size"),
            State::Trailers if line.is_empty() => Some(State::Head(Head::default())),
            State::Trailers if line.starts_with(b" ") || line.starts_with(b"\t") => {
                return Err("a trailer field is folded");
            }
            State::Trailers | State::Body(_) | State::Chunk(_) | State::Failed => None,
        };
        if let Some(next) = next {
            self.state = next;
        }
        Ok(())
    }

    fn refuse(&mut self, offset: usize, reason: &'static str, in_head: bool) -> Violation {
        self.state = State::Failed;
        Violation { offset, reason, in_head }
    }
}

impl State {
    fn from_body(body: head::Body) -> Self {
        match body {
            head::Body::None => Self::Head(Head::default()),
            head::Body::Length(length) => Self::Body(length),
            head::Body::Chunked => Self::ChunkSize,
        }
    }
}

/// Parses a chunk size line: hexadecimal digits, and optional extensions after a semicolon, which
/// are not forwarded.
fn chunk_size(line: &[u8]) -> Result<u64, &'static str> {
    let digits = line.iter().take_while(|byte| byte.is_ascii_hexdigit()).count();
    let (digits, extensions) = line.split_at(digits);
    let is_text = |&byte: &u8| byte == b'\t' || (byte >= b' ' && byte != 0x7f);
    let extensions_are_valid = match extensions.trim_ascii_start() {
        [] => extensions.is_empty(),
        [b';', text @ ..] => text.iter().all(is_text),
        _ => false,
    };
    if !extensions_are_valid {
        return Err("a chunk's size is not hexadecimal digits");
    }
    if digits.is_empty() || digits.len() > 16 {
        return Err("a chunk's size has no digits or more than 16");
    }
    let size =
        std::str::from_utf8(digits).ok().and_then(|digits| u64::from_str_radix(digits, 16).ok());
    size.ok_or("a chunk's size is not hexadecimal digits")
}
