//! Tracks the HTTP/2 state that outlives requests: settings, flow control windows, the last stream
//! id and the client's HPACK table. h2 does not expose this state, so it is derived from the
//! frames.

use super::frames::{self, FrameHeader, FrameScanner, MAX_FRAME_SIZE};
use super::hpack::Table;
use super::send_windows::SendWindows;

/// The flow control window of a new connection (RFC 9113, section 6.9.2).
pub(super) const INITIAL_WINDOW: u32 = 65_535;

/// The ids of two settings, and the highest one that h2 knows.
pub(super) const HEADER_TABLE_SIZE: u16 = 1;
const INITIAL_WINDOW_SIZE: u16 = 4;
const MAX_SETTING_ID: usize = 8;

/// The longest header block that is tracked. A connection with a longer one never hibernates.
const MAX_BLOCK_LEN: usize = 128 * 1024;

/// Derives a connection's [`ConnectionState`] from the frames in both directions.
pub(super) struct FrameTracker {
    reads: FrameAssembler,
    writes: FrameAssembler,
    pub(super) state: ConnectionState,
}

/// The connection-level state implied by the frames so far.
pub(super) struct ConnectionState {
    /// The client's settings, indexed by id.
    pub(super) settings: [Option<u32>; MAX_SETTING_ID + 1],
    /// The connection-level flow control windows, from the proxy's point of view.
    pub(super) send_window: i64,
    pub(super) receive_window: i64,
    /// The data for which the client has not returned credit.
    pub(super) uncredited: i64,
    pub(super) streams: SendWindows,
    pub(super) last_stream: u32,
    pub(super) table: Table,
    /// The beginning of a header block that continues in another frame.
    block: Option<Vec<u8>>,
    /// The number of `SETTINGS` frames that the proxy has yet to acknowledge.
    acks_to_send: i64,
    /// The number of `SETTINGS` frames that the client has yet to acknowledge.
    acks_to_receive: i64,
    /// Whether the client has set the size of the proxy's HPACK table, which the next response must
    /// confirm (RFC 7541, section 4.2).
    table_size_update_pending: bool,
    /// Whether the connection is closing, or a frame could not be tracked.
    is_unresumable: bool,
}

impl FrameTracker {
    pub(super) fn new() -> Self {
        let state = ConnectionState {
            settings: [None; MAX_SETTING_ID + 1],
            send_window: INITIAL_WINDOW.into(),
            receive_window: INITIAL_WINDOW.into(),
            uncredited: 0,
            streams: SendWindows::new(),
            last_stream: 0,
            table: Table::default(),
            block: None,
            acks_to_send: 0,
            acks_to_receive: 0,
            table_size_update_pending: false,
            is_unresumable: false,
        };
        let reads = FrameScanner::for_client().into();
        let writes = FrameScanner::for_server().into();
        Self { reads, writes, state }
    }

    /// Tracks bytes that h2 has read, and calls `visit` for each complete frame.
    pub(super) fn received(&mut self, bytes: &[u8], visit: impl Fn(FrameHeader)) {
        let wants_payload =
            |head: &FrameHeader| head.kind != frames::DATA && head.length <= MAX_FRAME_SIZE;
        self.reads.scan(bytes, wants_payload, |head, payload| {
            visit(head);
            self.state.received(head, payload);
        });
    }

    /// Tracks bytes that h2 has written.
    pub(super) fn sent(&mut self, bytes: &[u8]) {
        let wants_payload = |head: &FrameHeader| head.kind == frames::WINDOW_UPDATE;
        self.writes.scan(bytes, wants_payload, |head, payload| self.state.sent(head, payload));
    }

    /// Returns whether the tracked state is enough to resume a connection that has no streams. If
    /// so, releases spare memory.
    pub(super) fn prepare_hibernation(&mut self) -> bool {
        let state = &mut self.state;
        let is_resumable = self.reads.frames.is_at_boundary()
            && self.writes.frames.is_at_boundary()
            && state.block.is_none()
            && state.acks_to_send == 0
            && state.acks_to_receive == 0
            && !state.table_size_update_pending
            && !state.is_unresumable
            && state.last_stream % 2 == 1
            && (0..=i64::from(i32::MAX)).contains(&state.send_window)
            // A new h2 instance would not announce a smaller increase.
            && state.receive_window >= 2 * i64::from(INITIAL_WINDOW);
        if is_resumable {
            state.table.trim();
            state.streams.clear();
        }
        is_resumable
    }
}

impl ConnectionState {
    fn received(&mut self, head: FrameHeader, payload: &[u8]) {
        match head.kind {
            _ if head.length > MAX_FRAME_SIZE => self.is_unresumable = true,
            frames::DATA => self.receive_window -= i64::from(head.length),
            frames::HEADERS | frames::CONTINUATION => {
                if head.stream > self.last_stream {
                    self.last_stream = head.stream;
                    self.streams.open(head.stream);
                }
                self.is_unresumable =
                    self.is_unresumable || self.header_fragment(head, payload).is_none();
            }
            frames::SETTINGS if head.is_acknowledgement() => self.acks_to_receive -= 1,
            frames::SETTINGS => {
                self.acks_to_send += 1;
                for &[high, low, ref value @ ..] in payload.as_chunks::<6>().0 {
                    let number = u16::from_be_bytes([high, low]);
                    self.table_size_update_pending |= number == HEADER_TABLE_SIZE;
                    if number == INITIAL_WINDOW_SIZE {
                        self.streams.initial = u32::from_be_bytes(*value);
                    }
                    if let Some(setting) = self.settings.get_mut(usize::from(number)) {
                        *setting = Some(u32::from_be_bytes(*value));
                    }
                }
            }
            frames::WINDOW_UPDATE if head.stream == 0 => {
                self.send_window += increment(payload);
                self.uncredited = (self.uncredited - increment(payload)).max(0);
            }
            frames::WINDOW_UPDATE => self.streams.add_credit(head.stream, increment(payload)),
            frames::RST_STREAM => self.streams.close(head.stream),
            // h2 decodes a malformed `PUSH_PROMISE` and continues, but its block is not tracked.
            frames::GOAWAY | frames::PUSH_PROMISE => self.is_unresumable = true,
            _ => {}
        }
    }

    fn sent(&mut self, head: FrameHeader, payload: &[u8]) {
        self.streams.sent(head);
        match head.kind {
            frames::DATA => {
                self.send_window -= i64::from(head.length);
                self.uncredited += i64::from(head.length);
            }
            // h2 applies the client's settings when it acknowledges them.
            frames::HEADERS => self.table_size_update_pending &= self.acks_to_send != 0,
            frames::SETTINGS if head.is_acknowledgement() => self.acks_to_send -= 1,
            frames::SETTINGS => self.acks_to_receive += 1,
            frames::WINDOW_UPDATE if head.stream == 0 => self.receive_window += increment(payload),
            frames::GOAWAY => self.is_unresumable = true,
            _ => {}
        }
    }

    /// Tracks a header block fragment. Returns `None` if the block is malformed or too long.
    fn header_fragment(&mut self, head: FrameHeader, payload: &[u8]) -> Option<()> {
        let part = head.block_fragment(payload)?;
        if head.ends_headers() && self.block.is_none() {
            return self.table.update(part);
        }
        let mut block = self.block.take().unwrap_or_default();
        block.extend_from_slice(part);
        if head.ends_headers() {
            return self.table.update(&block);
        }
        self.block = Some(block).filter(|block| block.len() <= MAX_BLOCK_LEN);
        self.block.as_ref().map(drop)
    }
}

/// The value of a `WINDOW_UPDATE` frame.
fn increment(payload: &[u8]) -> i64 {
    payload.try_into().map_or(0, |bytes| (u32::from_be_bytes(bytes) & 0x7fff_ffff).into())
}

/// Reassembles frames that are split across reads or writes.
struct FrameAssembler {
    frames: FrameScanner,
    partial: Vec<u8>,
}

impl From<FrameScanner> for FrameAssembler {
    fn from(frames: FrameScanner) -> Self {
        Self { frames, partial: Vec::new() }
    }
}

impl FrameAssembler {
    /// Calls `visit` at the end of each frame. The payload is empty unless `wants_payload` returns
    /// true.
    fn scan(
        &mut self,
        bytes: &[u8],
        wants_payload: impl Fn(&FrameHeader) -> bool,
        mut visit: impl FnMut(FrameHeader, &[u8]),
    ) {
        self.frames.scan_payloads(bytes, |head, part, is_last| {
            let part = if wants_payload(&head) { part } else { &[] };
            if is_last && self.partial.is_empty() {
                return visit(head, part);
            }
            self.partial.extend_from_slice(part);
            if is_last {
                visit(head, &std::mem::take(&mut self.partial));
            }
        });
    }
}
