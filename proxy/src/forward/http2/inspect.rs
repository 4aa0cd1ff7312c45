//! Inspects and rewrites HTTP/2 frames before h2 reads them and after it writes them:
//!
//! * Closes connections that flood ([`FloodGuard`]).
//! * Replaces paths that h2 would reject ([`RawPaths`]).
//! * Closes the connection if h2 would skip a header block.
//! * Reports malformed requests, which h2 resets without notifying the proxy.

use super::flood::{Flood, FloodGuard};
use super::frames::{self, FrameHeader, MAX_FRAME_SIZE};
use super::hpack::{self, PathSearch};
use super::raw_paths::RawPaths;
use crate::forward::linger::Until;

/// The last stream id in the first `GOAWAY` of a graceful shutdown (RFC 9113, section 6.8).
const ALL_STREAMS: [u8; 4] = i32::MAX.to_be_bytes();

/// Error codes of `RST_STREAM` and `GOAWAY` (RFC 9113, section 7).
const NO_ERROR: [u8; 4] = [0; 4];
const PROTOCOL_ERROR: [u8; 4] = [0, 0, 0, 1];

/// The error code with which h2 closes a connection if a header block is too long to decode.
const COMPRESSION_ERROR: [u8; 4] = [0, 0, 0, 9];

/// Inspects and rewrites the frames in both directions of an HTTP/2 connection.
pub(crate) struct Http2Inspector {
    guard: FloodGuard,
    /// A partial frame that is held back: an incomplete frame header, or `HEADERS` up to an
    /// incomplete path.
    held: Vec<u8>,
    /// The header of the frame in `held`, if it is complete.
    held_head: Option<FrameHeader>,
    /// Later frames of these streams are trailers or resets, not rejections.
    answered: AnsweredStreams,
    /// How long to linger if the connection is closed now.
    linger: Until,
}

/// The result of inspecting received bytes.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Received {
    Unchanged,
    /// The bytes must be replaced by these.
    Changed(Vec<u8>),
    /// The connection must be closed at the first excess frame.
    Flood(Flood),
}

/// A request that h2 refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Refused {
    Malformed,
    /// The request's head was too long.
    TooLong,
}

impl Http2Inspector {
    pub(crate) fn new(guard: FloodGuard) -> Self {
        Self {
            guard,
            held: Vec::new(),
            held_head: None,
            answered: AnsweredStreams::default(),
            linger: Until::Delivered,
        }
    }

    pub(in crate::forward) fn linger_until(&self) -> Until {
        if self.guard.abuse().is_some() { Until::ErrorRead } else { self.linger }
    }

    pub(crate) fn guard_mut(&mut self) -> &mut FloodGuard {
        &mut self.guard
    }

    pub(crate) fn guard(&self) -> &FloodGuard {
        &self.guard
    }

    /// Inspects the next bytes from the client, `millis` after the connection's start. `paths` is
    /// called only if there may be a path to replace.
    pub(crate) fn received<'a>(
        &mut self,
        read: &[u8],
        millis: u64,
        paths: impl FnOnce() -> &'a RawPaths,
    ) -> Received {
        let held_len = self.held.len();
        let held_head = self.held_head.take();
        let head_is_split = held_len > 0 && held_head.is_none();
        // `HEADERS` frames whose path must be examined, with their offsets in the held bytes
        // followed by the new ones.
        let mut requests: Vec<(usize, FrameHeader)> =
            held_head.map(|head| (0, head)).into_iter().collect();
        let scanned = self.guard.scan_received(read, millis, |offset, head, payload| {
            if head.kind == frames::HEADERS {
                let block = &payload[head.block_offset().min(payload.len())..];
                let is_truncated = payload.len() < head.length as usize;
                // h2 rejects an oversized frame anyway. Don't hold it back, because it could grow
                // to 16 MiB.
                let is_too_large = head.length > MAX_FRAME_SIZE;
                let needs_rewrite = match hpack::find_path(block) {
                    PathSearch::Plain => false,
                    PathSearch::Truncated => is_truncated,
                    PathSearch::Suspicious(_) => true,
                };
                if (needs_rewrite || head.depends_on_itself(payload)) && !is_too_large {
                    let start = if offset == 0 && head_is_split { 0 } else { held_len + offset };
                    requests.push((start, head));
                }
            }
        });
        if let Err(flood) = scanned {
            return Received::Flood(flood);
        }
        let partial = self.guard.partial_header_len();
        if held_len == 0 && partial == 0 && requests.is_empty() {
            return Received::Unchanged;
        }
        let mut input = std::mem::take(&mut self.held);
        input.extend_from_slice(read);
        Received::Changed(self.rewrite(&input, &requests, partial, paths()))
    }

    /// Returns `input` with the paths replaced in the frames listed in `requests`. A trailing
    /// partial frame is held back if more bytes are needed to decide.
    fn rewrite(
        &mut self,
        input: &[u8],
        requests: &[(usize, FrameHeader)],
        partial: usize,
        paths: &RawPaths,
    ) -> Vec<u8> {
        let mut output = Vec::with_capacity(input.len() + 64);
        let mut copied = 0;
        for &(start, head) in requests {
            let payload = start + frames::FRAME_HEADER_LEN;
            let end = input.len().min(payload + head.length as usize);
            if head.depends_on_itself(&input[payload..end]) {
                // h2 would reset the stream without decoding the block, and then misread later
                // requests (RFC 9113, section 4.3). On stream 0, the frame closes the connection.
                output.extend_from_slice(&input[copied..payload - 4]);
                output.extend_from_slice(&[0; 4]);
                copied = payload;
                continue;
            }
            let block = payload + head.block_offset();
            let block_end = end.min(payload + head.block_end(&input[payload..]).unwrap_or(0));
            let search = if block < block_end {
                hpack::find_path(&input[block..block_end])
            } else {
                PathSearch::Truncated
            };
            match search {
                PathSearch::Suspicious(path) => {
                    let Some(placeholder) = paths.placeholder_for(&path.text, path.is_indexed)
                    else {
                        continue;
                    };
                    let mut string = Vec::with_capacity(placeholder.len() + 4);
                    hpack::write_string(&placeholder, &mut string);
                    let length = head.length as usize + string.len() - (path.end - path.start);
                    if length > MAX_FRAME_SIZE as usize {
                        continue;
                    }
                    output.extend_from_slice(&input[copied..start]);
                    output.extend_from_slice(&(length as u32).to_be_bytes()[1..]);
                    output.extend_from_slice(&input[start + 3..block + path.start]);
                    output.extend_from_slice(&string);
                    copied = block + path.end;
                }
                PathSearch::Truncated if end < payload + head.length as usize => {
                    output.extend_from_slice(&input[copied..start]);
                    self.held = input[start..].to_vec();
                    self.held_head = Some(head);
                    return output;
                }
                PathSearch::Truncated | PathSearch::Plain => {}
            }
        }
        let end = input.len() - partial;
        output.extend_from_slice(&input[copied..end]);
        self.held = input[end..].to_vec();
        output
    }

    /// Inspects bytes sent to the client. Calls `refused` for each request that h2 rejects in them.
    pub(crate) fn sent(&mut self, bytes: &[u8], mut refused: impl FnMut(Refused)) {
        let Self { guard, answered, linger, .. } = self;
        guard.scan_sent(bytes, |head, payload| match head.kind {
            frames::DATA => *linger = Until::Closed,
            frames::HEADERS => {
                let is_head = answered.insert(head.stream);
                // If a request's head is too long, h2 responds with a status only. All other
                // responses have at least a date.
                if is_head && head.ends_stream() && hpack::has_one_field(payload) {
                    refused(Refused::TooLong);
                }
            }
            frames::RST_STREAM if payload == PROTOCOL_ERROR && !answered.contains(head.stream) => {
                refused(Refused::Malformed);
            }
            frames::GOAWAY => {
                let code = payload.get(4..8);
                if code.is_some_and(|code| code != NO_ERROR) {
                    *linger = Until::ErrorRead;
                } else if payload.starts_with(&ALL_STREAMS) {
                    // h2 now awaits a ping's answer, which proves that all earlier data was read.
                    *linger = Until::Delivered;
                }
                match code {
                    Some(code) if code == PROTOCOL_ERROR => refused(Refused::Malformed),
                    Some(code) if code == COMPRESSION_ERROR => refused(Refused::TooLong),
                    _ => {}
                }
            }
            _ => {}
        });
    }
}

/// The streams whose response has begun. h2 rejects a request at once, so a stream that is older
/// than the last 64 counts as answered.
#[derive(Default)]
struct AnsweredStreams {
    /// The highest answered stream. Clients use only odd ids, so this is half of its id.
    latest: u32,
    /// Bit `n` is set if the stream `latest - n` is answered.
    recent: u64,
}

impl AnsweredStreams {
    fn contains(&self, stream: u32) -> bool {
        let age = self.latest.checked_sub(stream / 2);
        age.is_some_and(|age| self.recent.checked_shr(age).is_none_or(|bits| bits & 1 != 0))
    }

    /// Returns whether the stream was unanswered.
    fn insert(&mut self, stream: u32) -> bool {
        let index = stream / 2;
        if index > self.latest {
            self.recent = self.recent.checked_shl(index - self.latest).unwrap_or(0) | 1;
            self.latest = index;
            return true;
        }
        let before = self.recent;
        self.recent |= 1_u64.checked_shl(self.latest - index).unwrap_or(0);
        self.recent != before
    }
}

#[cfg(test)]
mod tests;
