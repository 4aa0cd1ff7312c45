//! Rate-limits HTTP/2 frames that cost the server more than the client. h2 limits some frame types,
//! but not `PING`, `SETTINGS`, `WINDOW_UPDATE` or `PRIORITY`, nor resets of streams that it has
//! already handed to the proxy.
//!
//! Each frame type has a budget that refills over time and with the data that the proxy sends.
//! Clients acknowledge what they receive, some after every frame, and some send a `PING` per frame
//! to measure latency. A client with a fast download may therefore send many such frames, while an
//! idle client may not. Budgets are capped, so that a download does not permit a flood much later.
//! Small frames earn no window updates, because a client can use its flow control windows to make
//! the proxy's frames arbitrarily small.

use std::convert::Infallible;

use crate::forward::budget::{Budget, NOOP_FRAMES, Quota};
use crate::peers::abuse::Abuse;

use super::frames::{self, FrameHeader, FrameScanner};

/// The error code of the `GOAWAY` frame (RFC 9113, section 7).
const ENHANCE_YOUR_CALM: u32 = 11;

/// A shorter `DATA` frame earns no window updates, unless it ends its stream. Otherwise a client
/// could open its window by one byte, receive a frame, and thereby earn the next window update.
const MIN_EARNING_DATA_LEN: u32 = 256;

/// Fixed quotas.
const PINGS: Quota = Quota { per_second: 10, burst: 100 };
const SETTINGS: Quota = Quota { per_second: 1, burst: 50 };
const WINDOW_UPDATES: Quota = Quota { per_second: 200, burst: 2000 };

/// Detects frame floods by inspecting both directions of an HTTP/2 connection.
pub(crate) struct FloodGuard {
    reads: FrameScanner,
    writes: FrameScanner,
    resets: Budget,
    pings: Budget,
    settings: Budget,
    window_updates: Budget,
    noop_frames: Budget,
    /// When the budgets were last refilled, in milliseconds since the start of the connection.
    refilled_at: u64,
    /// The highest stream id that the client has opened.
    last_stream: u32,
    abuse: Option<Abuse>,
}

/// A frame type that exceeded its budget.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Flood {
    /// The offset of the first excess frame in the inspected bytes.
    pub(crate) offset: usize,
    pub(crate) abuse: Abuse,
}

impl FloodGuard {
    /// Creates a guard for a connection on which the client may reset `resets` streams per second.
    pub(crate) fn new(resets: u32) -> Self {
        Self {
            reads: FrameScanner::for_client(),
            writes: FrameScanner::for_server(),
            resets: Budget::for_resets(resets),
            pings: Budget::new(PINGS),
            settings: Budget::new(SETTINGS),
            window_updates: Budget::new(WINDOW_UPDATES),
            noop_frames: Budget::new(NOOP_FRAMES),
            refilled_at: 0,
            last_stream: 0,
            abuse: None,
        }
    }

    /// The abuse for which the connection is being closed, as detected by this guard or by h2.
    pub(crate) fn abuse(&self) -> Option<Abuse> {
        self.abuse
    }

    /// Allows window updates for this many chunks of responses. Unlike frames, chunks have a size
    /// that the client can't choose, so small messages count too.
    pub(crate) fn earn_for_chunks(&mut self, chunks: u32) {
        self.window_updates.earn(chunks.saturating_mul(2));
    }

    /// The number of bytes received of an incomplete frame header.
    pub(crate) fn partial_header_len(&self) -> usize {
        self.reads.partial_header_len()
    }

    /// Inspects bytes from the client that arrived `millis` after the start of the connection.
    /// Calls `visit` for each frame with its offset (0 if it started in an earlier read), its
    /// header, and the part of its payload that is in `bytes`.
    ///
    /// # Errors
    ///
    /// [`Flood`]; the bytes from there on must be discarded.
    pub(super) fn scan_received(
        &mut self,
        bytes: &[u8],
        millis: u64,
        mut visit: impl FnMut(usize, FrameHeader, &[u8]),
    ) -> Result<(), Flood> {
        let elapsed = millis.saturating_sub(self.refilled_at);
        if elapsed > 0 {
            self.refilled_at = millis;
            let Self { resets, pings, settings, window_updates, noop_frames, .. } = self;
            for budget in [resets, pings, settings, window_updates, noop_frames] {
                budget.refill(elapsed);
            }
        }
        let Self {
            reads,
            resets,
            pings,
            settings,
            window_updates,
            noop_frames,
            last_stream,
            abuse,
            ..
        } = self;
        reads.scan(bytes, |offset, head, payload| {
            visit(offset, head, payload);
            let (budget, kind) = match head.kind {
                frames::HEADERS => {
                    *last_stream = head.stream.max(*last_stream);
                    return Ok(());
                }
                frames::DATA | frames::CONTINUATION | frames::PUSH_PROMISE => return Ok(()),
                frames::RST_STREAM => (&mut *resets, Abuse::Resets),
                frames::PING => (&mut *pings, Abuse::Pings),
                frames::SETTINGS => (&mut *settings, Abuse::Settings),
                frames::WINDOW_UPDATE => (&mut *window_updates, Abuse::WindowUpdates),
                _ => (&mut *noop_frames, Abuse::NoopFrames),
            };
            if budget.spend() {
                return Ok(());
            }
            *abuse = Some(kind);
            Err(Flood { offset, abuse: kind })
        })
    }

    /// Inspects bytes sent to the client. Calls `visit` for each frame with its header and the part
    /// of its payload that is in `bytes`.
    pub(super) fn scan_sent(&mut self, bytes: &[u8], mut visit: impl FnMut(FrameHeader, &[u8])) {
        let Self { writes, resets, pings, settings, window_updates, noop_frames, abuse, .. } = self;
        let Ok(()) = writes.scan(bytes, |_, head, payload| -> Result<(), Infallible> {
            visit(head, payload);
            match head.kind {
                frames::DATA => {
                    pings.earn(1);
                    if head.length < MIN_EARNING_DATA_LEN && !head.ends_stream() {
                        return Ok(());
                    }
                    // One update for the stream and one for the connection. Some clients return the
                    // window in pieces of a few KiB.
                    window_updates.earn(2 + head.length / 1024);
                }
                frames::HEADERS => {
                    resets.earn(1);
                    pings.earn(1);
                    if head.ends_stream() {
                        window_updates.earn(2);
                    }
                    noop_frames.earn(2);
                }
                frames::SETTINGS if !head.is_acknowledgement() => settings.earn(1),
                frames::GOAWAY => *abuse = abuse.or_else(|| abuse_from_goaway(&head, payload)),
                _ => {}
            }
            Ok(())
        });
    }

    /// Returns the `GOAWAY` frame that closes the connection after a flood. Returns `None` if an
    /// outgoing frame is only partly written, because no other frame can follow it.
    pub(crate) fn go_away(&self) -> Option<Vec<u8>> {
        let abuse = self.abuse.filter(|_| self.writes.is_at_boundary())?;
        let debug_data = abuse.label().as_bytes();
        let length = u8::try_from(8 + debug_data.len()).ok()?;
        let mut frame = vec![0, 0, length, frames::GOAWAY, 0, 0, 0, 0, 0];
        frame.extend(self.last_stream.to_be_bytes());
        frame.extend(ENHANCE_YOUR_CALM.to_be_bytes());
        frame.extend(debug_data);
        Some(frame)
    }
}

/// Returns the abuse that h2 reports in this `GOAWAY` frame, if its code is `ENHANCE_YOUR_CALM`.
fn abuse_from_goaway(head: &FrameHeader, payload: &[u8]) -> Option<Abuse> {
    let code = payload.get(4..8)?;
    let debug_data = &payload[8..];
    let is_abuse_code = code == ENHANCE_YOUR_CALM.to_be_bytes();
    (is_abuse_code && payload.len() == head.length as usize)
        .then(|| Abuse::from_debug_data(debug_data))
}

#[cfg(test)]
mod tests {
    use super::*;

    const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

    fn frame(kind: u8, length: u16) -> Vec<u8> {
        let [high, low] = length.to_be_bytes();
        let mut frame = vec![0, high, low, kind, 0, 0, 0, 0, 1];
        frame.resize(9 + usize::from(length), 0);
        frame
    }

    impl FloodGuard {
        fn received(&mut self, bytes: &[u8], millis: u64) -> Result<(), Flood> {
            self.scan_received(bytes, millis, |_, _, _| {})
        }

        fn sent(&mut self, bytes: &[u8]) {
            self.scan_sent(bytes, |_, _| {});
        }
    }

    fn guard() -> FloodGuard {
        let mut guard = FloodGuard::new(100);
        guard.received(PREFACE, 0).unwrap();
        guard
    }

    /// Returns how many frames pass at this time, up to ten thousand.
    fn count_allowed(guard: &mut FloodGuard, kind: u8, millis: u64) -> usize {
        (0..10_000).take_while(|_| guard.received(&frame(kind, 4), millis).is_ok()).count()
    }

    #[test]
    fn each_frame_type_has_a_burst_and_a_refill_rate() {
        for (kind, burst, per_second, abuse) in [
            (frames::RST_STREAM, 200, 100, Abuse::Resets),
            (frames::PING, 100, 10, Abuse::Pings),
            (frames::SETTINGS, 50, 1, Abuse::Settings),
            (frames::WINDOW_UPDATE, 2000, 200, Abuse::WindowUpdates),
            (2, 1000, 100, Abuse::NoopFrames),
            (0x10, 1000, 100, Abuse::NoopFrames),
        ] {
            assert_eq!(count_allowed(&mut guard(), kind, 1_000_000), burst, "{abuse}");
            let mut guard = guard();
            for sent in 0..burst {
                assert_eq!(guard.received(&frame(kind, 4), 0), Ok(()), "{abuse} {sent}");
            }
            // After the burst, frames pass at the allowed rate for a minute.
            let step = 1000 / per_second;
            for tick in 1..=60 * per_second {
                guard.received(&frame(kind, 4), tick * step).unwrap();
            }
            let both = [frame(0, 5), frame(kind, 4)].concat();
            assert_eq!(guard.received(&both, 60_000), Err(Flood { offset: 14, abuse }));
            assert_eq!(guard.abuse(), Some(abuse));
        }
    }

    #[test]
    fn requests_and_their_bodies_are_not_counted() {
        let mut guard = guard();
        for kind in [frames::DATA, frames::HEADERS, frames::CONTINUATION] {
            assert_eq!(count_allowed(&mut guard, kind, 0), 10_000);
        }
    }

    #[test]
    fn acknowledgements_and_resets_of_answered_streams_are_allowed() {
        let mut guard = guard();
        for _ in 0..2000 {
            guard.sent(&frame(frames::DATA, 16_384));
        }
        for _ in 0..16_000 {
            guard.received(&frame(frames::WINDOW_UPDATE, 4), 0).unwrap();
        }
        for _ in 0..2000 {
            guard.received(&frame(frames::PING, 8), 0).unwrap();
            guard.sent(&frame(frames::HEADERS, 30));
            guard.received(&frame(frames::RST_STREAM, 4), 0).unwrap();
        }
        assert_eq!(count_allowed(&mut guard, frames::RST_STREAM, 0), 200);
    }

    #[test]
    fn earned_credit_is_capped() {
        let sent = |resets| {
            let mut guard = FloodGuard::new(resets);
            guard.received(PREFACE, 0).unwrap();
            for _ in 0..50_000 {
                guard.sent(&frame(frames::HEADERS, 30));
                guard.sent(&frame(frames::DATA, 1024));
            }
            // Elapsed time neither adds to the earned credit nor reduces it.
            guard.received(&frame(frames::DATA, 0), 1_000_000).unwrap();
            guard
        };
        for (kind, max) in
            [(frames::RST_STREAM, 2000), (frames::PING, 1000), (frames::SETTINGS, 50), (2, 10_000)]
        {
            assert_eq!(count_allowed(&mut sent(100), kind, 1_000_000), max, "{kind}");
        }
        assert_eq!(count_allowed(&mut sent(1), frames::RST_STREAM, 1_000_000), 1000);
        let updates = frame(frames::WINDOW_UPDATE, 4);
        let mut guard = sent(100);
        let count_allowed =
            (0..30_000).take_while(|_| guard.received(&updates, 1_000_000).is_ok()).count();
        assert_eq!(count_allowed, 20_000);
    }

    #[test]
    fn small_data_frames_earn_no_window_updates() {
        let ending = |kind, length| {
            let mut frame = frame(kind, length);
            frame[4] = 1;
            frame
        };
        for (sent, earned) in [
            (frame(frames::DATA, 1), 0),
            (frame(frames::DATA, 255), 0),
            (frame(frames::DATA, 256), 2),
            (frame(frames::HEADERS, 30), 0),
            (ending(frames::DATA, 0), 2),
            (ending(frames::HEADERS, 30), 2),
        ] {
            let mut guard = guard();
            guard.sent(&sent);
            assert_eq!(
                count_allowed(&mut guard, frames::WINDOW_UPDATE, 0),
                2000 + earned,
                "{sent:?}"
            );
        }
    }

    #[test]
    fn abuse_is_read_from_h2_goaway() {
        let go_away = |code: u8, text: &[u8]| {
            let length = u8::try_from(8 + text.len()).unwrap();
            [&[0, 0, length, 7, 0, 0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, code], text].concat()
        };
        for (code, text, expected) in [
            (11, &b"too_many_resets"[..], Some(Abuse::Resets)),
            (11, b"too_many_internal_resets", Some(Abuse::StreamErrors)),
            (11, b"too_many_continuations", Some(Abuse::Continuations)),
            (11, b"header_list_way_too_large", Some(Abuse::HeaderList)),
            (11, b"too_many_data_frames", Some(Abuse::SmallData)),
            (11, b"", Some(Abuse::Other)),
            (0, b"", None),
            (1, b"too_many_resets", None),
        ] {
            let mut guard = guard();
            guard.sent(&go_away(code, text));
            assert_eq!(guard.abuse(), expected);
        }
    }

    #[test]
    fn goaway_is_sent_only_at_a_frame_boundary() {
        let mut guard = guard();
        assert_eq!(guard.go_away(), None);
        guard.received(&frame(frames::HEADERS, 4), 0).unwrap();
        count_allowed(&mut guard, frames::PING, 0);
        let expected =
            [&[0, 0, 13, 7, 0, 0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 11], &b"pings"[..]].concat();
        assert_eq!(guard.go_away(), Some(expected));
        guard.sent(&frame(frames::DATA, 100)[..50]);
        assert_eq!(guard.go_away(), None);
    }
}
