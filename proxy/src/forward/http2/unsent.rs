//! Keeps the kernel's queue short, because an urgent response can't overtake the data in it.

use std::io;
use std::os::fd::AsRawFd;
use std::task::{Context, Poll, ready};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use socket2::SockRef;
use tokio::io::Interest;
use tokio::net::TcpStream;

use crate::forward::priority::quantum;
use crate::pace::LARGE_CHUNK;

/// At this many bytes per millisecond, the kernel's default queue takes 5 ms.
const FAST_RATE: u128 = 25_000;

/// The `TCP_NOTSENT_LOWAT` of a connection that uses priorities.
pub(super) struct UnsentLimit {
    limit: usize,
    /// Whether the congestion window allowed [`FAST_RATE`] at the last turn.
    pub(super) is_fast: bool,
}

impl UnsentLimit {
    /// Waits until the socket has less than one turn left to send. Returns the length of a turn.
    pub(super) fn poll_quantum(
        &mut self,
        cx: &mut Context<'_>,
        socket: Option<&TcpStream>,
    ) -> Poll<io::Result<usize>> {
        let Some(socket) = socket else { return Poll::Ready(Ok(LARGE_CHUNK)) };
        loop {
            ready!(socket.poll_write_ready(cx))?;
            let state = tcp_send_queue::send_state(socket.as_raw_fd());
            let slow = state
                .ok()
                .filter(|it| u128::from(it.congestion_window) < FAST_RATE * it.rtt.as_millis());
            self.is_fast = slow.is_none();
            let quantum = slow.map_or(LARGE_CHUNK, |it| quantum(it.congestion_window));
            // A socket is writable below half of the limit.
            let limit = LARGE_CHUNK.min(2 * quantum);
            if std::mem::replace(&mut self.limit, limit) != limit {
                // If this fails, the kernel only buffers more.
                let _ = SockRef::from(socket).set_tcp_notsent_lowat(limit as u32);
            }
            if socket.try_io(Interest::WRITABLE, || check_writable(socket)).is_ok() {
                return Poll::Ready(Ok(quantum));
            }
        }
    }
}

impl Default for UnsentLimit {
    fn default() -> Self {
        Self { limit: LARGE_CHUNK, is_fast: false }
    }
}

/// A write would not show this: the kernel fills its last buffer of 64 KiB whatever the limit is.
fn check_writable(socket: &TcpStream) -> io::Result<()> {
    match poll(&mut [PollFd::new(socket, PollFlags::OUT)], Some(&Timespec::default())) {
        Ok(0) => Err(io::ErrorKind::WouldBlock.into()),
        _ => Ok(()),
    }
}
