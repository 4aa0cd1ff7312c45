//! Inspects and changes the frames of a client's HTTP/2 connection, before the library reads them
//! and after it has written them:
//!
//! * It ends connections that flood ([`FloodGuard`]).
//! * It replaces paths that the library would refuse ([`RawPaths`]).
//! * It reports malformed requests. The library resets their streams without telling the proxy.

use super::flood::{Flood, FloodGuard};
use super::frames::{self, Head, LARGEST_PAYLOAD};
use super::hpack::{self, Found};
use super::raw_paths::RawPaths;

/// Error codes of `RST_STREAM` and `GOAWAY` (RFC 9113, section 7).
const PROTOCOL_ERROR: [u8; 4] = [0, 0, 0, 1];

/// The error code with which the library ends a connection if the header fields are too long to be
/// read completely.
const COMPRESSION_ERROR: [u8; 4] = [0, 0, 0, 9];

/// Watches both directions of a client's HTTP/2 connection.
pub(crate) struct Http2Watch {
    guard: FloodGuard,
    /// The beginning of a frame that can't be passed on yet: an incomplete head, or a request up to
    /// an incomplete path.
    held: Vec<u8>,
    /// The head of the frame in `held`, if it is complete.
    held_head: Option<Head>,
    /// The streams that were answered last, in a ring buffer. If one of them is reset, its request
    /// was not refused.
    answered: [u32; 16],
    next_answered: usize,
}

/// What happens to the bytes that were read.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Received {
    AsTheyAre,
    /// These bytes replace them.
    Changed(Vec<u8>),
    /// The connection is ended at the first frame beyond the limit.
    Flood(Flood),
}

/// A request that the library refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Refused {
    Malformed,
    /// The request's head was too long.
    TooLong,
}

impl Http2Watch {
    pub(crate) fn new(guard: FloodGuard) -> Self {
        Self { guard, held: Vec::new(), held_head: None, answered: [0; 16], next_answered: 0 }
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
        let before = self.held.len();
        let held_head = self.held_head.take();
        let head_is_split = before > 0 && held_head.is_none();
        // `HEADERS` frames whose path must be examined, with their positions in the held and the
        // new bytes together.
        let mut requests: Vec<(usize, Head)> =
            held_head.map(|head| (0, head)).into_iter().collect();
        let followed = self.guard.received_seeing(read, millis, |at, head, payload| {
            if head.kind == frames::HEADERS {
                let block = &payload[head.fields_begin().min(payload.len())..];
                let is_cut = payload.len() < head.length as usize;
                // The library refuses the frame because of its length. It is not held back,
                // because it could grow to 16 MiB.
                let is_too_large = head.length > LARGEST_PAYLOAD;
                match hpack::find_path(block) {
                    Found::Plain => {}
                    _ if is_too_large => {}
                    Found::Cut if !is_cut => {}
                    Found::Cut | Found::Suspicious(_) => {
                        let begins = if at == 0 && head_is_split { 0 } else { before + at };
                        requests.push((begins, head));
                    }
                }
            }
        });
        if let Err(flood) = followed {
            return Received::Flood(flood);
        }
        let begun = self.guard.bytes_of_next_head();
        if before == 0 && begun == 0 && requests.is_empty() {
            return Received::AsTheyAre;
        }
        let mut all = std::mem::take(&mut self.held);
        all.extend_from_slice(read);
        Received::Changed(self.change(&all, &requests, begun, paths()))
    }

    /// Returns these bytes with replaced paths in the frames that begin at `requests`. An
    /// incomplete frame at the end is held back if it can't be decided yet.
    fn change(
        &mut self,
        all: &[u8],
        requests: &[(usize, Head)],
        begun: usize,
        paths: &RawPaths,
    ) -> Vec<u8> {
        let mut changed = Vec::with_capacity(all.len() + 64);
        let mut done = 0;
        for &(begins, head) in requests {
            let payload = begins + frames::HEAD;
            let ends = all.len().min(payload + head.length as usize);
            let block = payload + head.fields_begin();
            let found = if block < ends { hpack::find_path(&all[block..ends]) } else { Found::Cut };
            match found {
                Found::Suspicious(path) => {
                    let Some(stand_in) = paths.stand_in_for(&path.text, path.is_kept) else {
                        continue;
                    };
                    let mut string = Vec::with_capacity(stand_in.len() + 4);
                    hpack::write_string(&stand_in, &mut string);
                    let length = head.length as usize + string.len() - (path.ends - path.begins);
                    if length > LARGEST_PAYLOAD as usize {
                        continue;
                    }
                    changed.extend_from_slice(&all[done..begins]);
                    changed.extend_from_slice(&(length as u32).to_be_bytes()[1..]);
                    changed.extend_from_slice(&all[begins + 3..block + path.begins]);
                    changed.extend_from_slice(&string);
                    done = block + path.ends;
                }
                Found::Cut if ends < payload + head.length as usize => {
                    changed.extend_from_slice(&all[done..begins]);
                    self.held = all[begins..].to_vec();
                    self.held_head = Some(head);
                    return changed;
                }
                Found::Cut | Found::Plain => {}
            }
        }
        let ends = all.len() - begun;
        changed.extend_from_slice(&all[done..ends]);
        self.held = all[ends..].to_vec();
        changed
    }

    /// Inspects the next bytes to the client. `refused` is called for each request that the library
    /// refuses by them.
    pub(crate) fn sent(&mut self, bytes: &[u8], mut refused: impl FnMut(Refused)) {
        let Self { guard, answered, next_answered, .. } = self;
        guard.sent_seeing(bytes, |head, payload| match head.kind {
            frames::HEADERS => {
                answered[*next_answered] = head.stream;
                *next_answered = (*next_answered + 1) % answered.len();
                // If a request's head is too long, the library responds with a status only. All
                // other responses have at least a date.
                if head.ends_stream() && hpack::has_one_field(payload) {
                    refused(Refused::TooLong);
                }
            }
            frames::RST_STREAM if payload == PROTOCOL_ERROR && !answered.contains(&head.stream) => {
                refused(Refused::Malformed);
            }
            frames::GOAWAY => match payload.get(4..8) {
                Some(code) if code == PROTOCOL_ERROR => refused(Refused::Malformed),
                Some(code) if code == COMPRESSION_ERROR => refused(Refused::TooLong),
                _ => {}
            },
            _ => {}
        });
    }
}

#[cfg(test)]
mod tests;
