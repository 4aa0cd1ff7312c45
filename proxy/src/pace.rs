//! Decides which transfers get large buffers.
//!
//! Large chunks save system calls, but a receiver that stops reading keeps them in memory. Sockets
//! accept [little unsent data](limit_unsent), so the speed of writes is that of the receiver.

use std::io;
use std::os::fd::AsFd;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncReadExt, ReadBuf};
use tokio::time::Instant;

/// The bytes that any stream may hold: one TLS record.
pub(crate) const MIN_CHUNK: usize = 16 * 1024;

/// The size of a read for a slow receiver, and for a fast one.
pub(crate) const SMALL_CHUNK: usize = 32 * 1024;
pub(crate) const LARGE_CHUNK: usize = 128 * 1024;

/// A fast receiver accepts this much within [`PERIOD`].
const FAST_BYTES: usize = 2 << 20;
const PERIOD: Duration = Duration::from_millis(500);

/// The speed of one direction of a connection.
#[derive(Default)]
pub(crate) struct Pace {
    since: Option<Instant>,
    bytes: usize,
    is_fast: bool,
}

impl Pace {
    /// Records bytes that were passed on to the receiver.
    pub(crate) fn record(&mut self, len: usize) {
        self.bytes += len;
        // Small messages rarely read the clock.
        if self.bytes % LARGE_CHUNK >= len {
            return;
        }
        let now = Instant::now();
        let elapsed = now - *self.since.get_or_insert(now);
        if elapsed > PERIOD || self.bytes >= FAST_BYTES {
            *self = Self { since: Some(now), bytes: 0, is_fast: elapsed <= PERIOD };
        }
    }

    pub(crate) fn is_fast(&self) -> bool {
        self.is_fast
    }

    /// The most bytes to read at once.
    pub(crate) fn chunk_len(&self) -> usize {
        if self.is_fast { LARGE_CHUNK } else { SMALL_CHUNK }
    }

    /// Reads for hyper, which reads a chunk ahead, and doubles its buffer whenever a read fills it.
    pub(crate) fn poll_read(
        &mut self,
        io: &mut (impl AsyncRead + Unpin),
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let space = buffer.remaining();
        if space < MIN_CHUNK {
            return Pin::new(io).poll_read(cx, buffer);
        }
        let limit = if self.is_fast { space } else { MIN_CHUNK - 1 };
        ready!(Pin::new(&mut io.take(limit as u64)).poll_read(cx, buffer))?;
        self.record(space - buffer.remaining());
        Poll::Ready(Ok(()))
    }
}

/// Keeps the kernel from accepting megabytes for a TCP peer that does not read. They would take
/// memory, delay pings, and make the peer seem fast. Connections inherit this from their listener.
pub(crate) fn limit_unsent(socket: &impl AsFd) {
    limit_unsent_to(socket, LARGE_CHUNK);
}

pub(crate) fn limit_unsent_to(socket: &impl AsFd, bytes: usize) {
    // If this fails, the kernel only buffers more.
    let _ = SockRef::from(socket).set_tcp_notsent_lowat(bytes as u32);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_receiver_is_fast_only_while_it_keeps_up() {
        for len in [1000, MIN_CHUNK - 1, LARGE_CHUNK] {
            let mut pace = Pace::default();
            for (pause, mebibytes, is_fast) in
                [(0, 1, false), (600, 1, false), (0, 2, true), (200, 1, true), (600, 1, false)]
            {
                tokio::time::advance(Duration::from_millis(pause)).await;
                (0..(mebibytes << 20) / len).for_each(|_| pace.record(len));
                assert_eq!(pace.is_fast(), is_fast, "{len} {pause} {mebibytes}");
            }
        }
    }
}
