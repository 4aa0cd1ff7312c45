//! Tracks what the client has acknowledged.
//!
//! quinn does not report this. But it drops each buffer when all its bytes are acknowledged, and it
//! counts frames.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use bytes::Bytes;
use quinn_proto::ConnectionStats;
use tokio::time::Instant;

/// The delivery progress of one stream's payload.
///
/// Resetting the stream drops its buffers too, so the values are valid only before that.
#[derive(Default)]
pub(crate) struct Delivery {
    tracked: u64,
    /// Allocated for the first buffer.
    acks: Option<Arc<Acks>>,
}

/// Only one thread uses this. The fields are atomic because `Bytes` must be `Send`.
struct Acks {
    start: Instant,
    bytes: AtomicU64,
    /// The time of the last acknowledgement, in microseconds since `start`.
    last: AtomicU64,
}

impl Delivery {
    /// Wraps a buffer that holds `payload_len` bytes of payload, before it is written.
    pub(crate) fn track(
        &mut self,
        buffer: impl AsRef<[u8]> + Send + 'static,
        payload_len: usize,
    ) -> Bytes {
        let acks = self.acks.get_or_insert_with(|| {
            Arc::new(Acks { start: Instant::now(), bytes: 0.into(), last: 0.into() })
        });
        let payload_len = payload_len as u64;
        self.tracked += payload_len;
        Bytes::from_owner(TrackedBuffer { buffer, payload_len, acks: Arc::clone(acks) })
    }

    /// The payload bytes of all buffers that are completely acknowledged.
    pub(crate) fn acknowledged(&self) -> u64 {
        self.acks.as_ref().map_or(0, |acks| acks.bytes.load(Relaxed))
    }

    /// The payload bytes of all other buffers.
    pub(crate) fn unacknowledged(&self) -> u64 {
        self.tracked - self.acknowledged()
    }

    /// When a buffer was last acknowledged, or else when the first one was tracked.
    pub(crate) fn last_progress(&self) -> Option<Instant> {
        let acks = self.acks.as_ref()?;
        Some(acks.start + Duration::from_micros(acks.last.load(Relaxed)))
    }
}

/// The progress of a whole connection. Buffers can't show it: quinn sends a packet of each stream
/// in turn, so on a slow link none may be complete for minutes.
#[derive(Default)]
pub(super) struct ConnectionProgress {
    acks: u64,
    stream_frames: u64,
    /// When an acknowledgement last followed the sending of stream data.
    pub(super) last: Option<Instant>,
}

impl ConnectionProgress {
    /// Call this between receiving and sending.
    pub(super) fn update(&mut self, stats: &ConnectionStats, now: Instant) {
        if stats.frame_rx.acks != self.acks && stats.frame_tx.stream != self.stream_frames {
            self.stream_frames = stats.frame_tx.stream;
            self.last = Some(now);
        }
        self.acks = stats.frame_rx.acks;
    }
}

struct TrackedBuffer<T> {
    buffer: T,
    payload_len: u64,
    acks: Arc<Acks>,
}

impl<T: AsRef<[u8]>> AsRef<[u8]> for TrackedBuffer<T> {
    fn as_ref(&self) -> &[u8] {
        self.buffer.as_ref()
    }
}

impl<T> Drop for TrackedBuffer<T> {
    fn drop(&mut self) {
        self.acks.bytes.fetch_add(self.payload_len, Relaxed);
        self.acks.last.store(self.acks.start.elapsed().as_micros() as u64, Relaxed);
    }
}
