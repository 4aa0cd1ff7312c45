//! What outlasts the requests of an HTTP/2 connection: settings, flow control windows, the number
//! of the last stream, and the client's table of header fields. The library does not tell them, so
//! they are read from the frames.

use super::frames::{self, Frames, Head, LARGEST_PAYLOAD};
use super::hpack::Table;

/// The flow control window of a new connection (RFC 9113, section 6.9.2).
pub(super) const FIRST_WINDOW: u32 = 65_535;

/// The number of `SETTINGS_HEADER_TABLE_SIZE`, and the highest one that the library knows.
pub(super) const HEADER_TABLE_SIZE: u16 = 1;
const LAST_SETTING: usize = 8;

/// The longest header block that is followed. A connection with a longer one never rests.
const LONGEST_BLOCK: usize = 128 * 1024;

/// The state of a connection, as far as it matters between requests.
pub(super) struct Agreed {
    reads: WholeFrames,
    writes: WholeFrames,
    pub(super) terms: Terms,
}

/// What the frames have said so far.
pub(super) struct Terms {
    /// The client's settings, by their numbers.
    pub(super) settings: [Option<u32>; LAST_SETTING + 1],
    /// How many bytes of bodies the proxy and the client may send.
    pub(super) send_window: i64,
    pub(super) receive_window: i64,
    pub(super) last_stream: u32,
    pub(super) table: Table,
    /// The beginning of a header block that continues in another frame.
    block: Option<Vec<u8>>,
    /// `SETTINGS` frames of both sides that the other has not acknowledged.
    unacknowledged: i64,
    /// The client has set the size of the proxy's table, and the next response must confirm it (RFC
    /// 7541, section 4.2).
    owes_table_size: bool,
    /// The connection is ending, or had a frame that could not be followed.
    is_lost: bool,
}

impl Agreed {
    pub(super) fn new() -> Self {
        let terms = Terms {
            settings: [None; LAST_SETTING + 1],
            send_window: FIRST_WINDOW.into(),
            receive_window: FIRST_WINDOW.into(),
            last_stream: 0,
            table: Table::default(),
            block: None,
            unacknowledged: 0,
            owes_table_size: false,
            is_lost: false,
        };
        let reads = Frames::of_client().into();
        let writes = Frames::of_server().into();
        Self { reads, writes, terms }
    }

    /// Follows the next bytes that the library has read.
    pub(super) fn received(&mut self, bytes: &[u8]) {
        let is_read = |head: &Head| head.kind != frames::DATA && head.length <= LARGEST_PAYLOAD;
        self.reads.follow(bytes, is_read, |head, payload| self.terms.received(head, payload));
    }

    /// Follows the next bytes that the library has written.
    pub(super) fn sent(&mut self, bytes: &[u8]) {
        let is_read = |head: &Head| head.kind == frames::WINDOW_UPDATE;
        self.writes.follow(bytes, is_read, |head, payload| self.terms.sent(head, payload));
    }

    /// Whether the terms say all about a connection without streams. If so, frees spare memory.
    pub(super) fn settle(&mut self) -> bool {
        let terms = &mut self.terms;
        let is_settled = self.reads.frames.is_between()
            && self.writes.frames.is_between()
            && terms.block.is_none()
            && terms.unacknowledged == 0
            && !terms.owes_table_size
            && !terms.is_lost
            && terms.last_stream % 2 == 1
            && (0..=i64::from(i32::MAX)).contains(&terms.send_window)
            // A new connection of the library announces its window only if it is this much larger.
            && terms.receive_window >= 2 * i64::from(FIRST_WINDOW);
        if is_settled {
            terms.table.trim();
        }
        is_settled
    }
}

impl Terms {
    fn received(&mut self, head: Head, payload: &[u8]) {
        match head.kind {
            _ if head.length > LARGEST_PAYLOAD => self.is_lost = true,
            frames::DATA => self.receive_window -= i64::from(head.length),
            frames::HEADERS | frames::CONTINUATION => {
                self.last_stream = self.last_stream.max(head.stream);
                self.is_lost = self.is_lost || self.fields(head, payload).is_none();
            }
            frames::SETTINGS => {
                self.count_settings(head);
                for &[high, low, ref value @ ..] in payload.as_chunks::<6>().0 {
                    let number = u16::from_be_bytes([high, low]);
                    self.owes_table_size |= number == HEADER_TABLE_SIZE;
                    if let Some(setting) = self.settings.get_mut(usize::from(number)) {
                        *setting = Some(u32::from_be_bytes(*value));
                    }
                }
            }
            frames::WINDOW_UPDATE if head.stream == 0 => self.send_window += increment(payload),
            frames::GOAWAY => self.is_lost = true,
            _ => {}
        }
    }

    fn sent(&mut self, head: Head, payload: &[u8]) {
        match head.kind {
            frames::DATA => self.send_window -= i64::from(head.length),
            frames::HEADERS => self.owes_table_size &= self.unacknowledged != 0,
            frames::SETTINGS => self.count_settings(head),
            frames::WINDOW_UPDATE if head.stream == 0 => self.receive_window += increment(payload),
            frames::GOAWAY => self.is_lost = true,
            _ => {}
        }
    }

    fn count_settings(&mut self, head: Head) {
        self.unacknowledged += if head.is_acknowledgement() { -1 } else { 1 };
    }

    /// Follows a part of a header block. `None` if it is malformed or too long.
    fn fields(&mut self, head: Head, payload: &[u8]) -> Option<()> {
        let part = head.fields_in(payload)?;
        if head.ends_fields() && self.block.is_none() {
            return self.table.follow(part);
        }
        let mut block = self.block.take().unwrap_or_default();
        block.extend_from_slice(part);
        if head.ends_fields() {
            return self.table.follow(&block);
        }
        self.block = Some(block).filter(|block| block.len() <= LONGEST_BLOCK);
        self.block.as_ref().map(drop)
    }
}

/// The value of a `WINDOW_UPDATE` frame.
fn increment(payload: &[u8]) -> i64 {
    payload.try_into().map_or(0, |bytes| (u32::from_be_bytes(bytes) & 0x7fff_ffff).into())
}

/// Puts frames together that arrive in parts.
struct WholeFrames {
    frames: Frames,
    begun: Vec<u8>,
}

impl From<Frames> for WholeFrames {
    fn from(frames: Frames) -> Self {
        Self { frames, begun: Vec::new() }
    }
}

impl WholeFrames {
    /// Calls `see` at the end of each frame, with its payload if it `is_read`.
    fn follow(
        &mut self,
        bytes: &[u8],
        is_read: impl Fn(&Head) -> bool,
        mut see: impl FnMut(Head, &[u8]),
    ) {
        self.frames.follow_payloads(bytes, |head, part, is_last| {
            let part = if is_read(&head) { part } else { &[] };
            if is_last && self.begun.is_empty() {
                return see(head, part);
            }
            self.begun.extend_from_slice(part);
            if is_last {
                see(head, &std::mem::take(&mut self.begun));
            }
        });
    }
}
