//! Progress on a TCP connection: data is delivered when the peer has acknowledged it.
//!
//! A write proves nothing. The kernel accepts data for a dead peer, and may accept none for minutes
//! while a slow peer is reading. So every timeout asks this before it expires.

use std::os::fd::{AsRawFd, RawFd};
use std::sync::atomic::{AtomicI32, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use tokio::net::TcpStream;
use tokio::time::Instant;

const NO_SOCKET: RawFd = -1;

/// An observer of a socket that hyper, h2 or a relay owns. Without a TCP socket, it is always
/// empty, so that a write counts as a delivery.
///
/// Only one thread uses it. The fields are atomic because hyper requires `Send`.
pub(crate) struct SendQueue {
    socket: AtomicI32,
    acknowledged: AtomicU64,
}

/// The state of a [`SendQueue`].
pub(crate) struct Sample {
    /// When the peer last acknowledged data, if it has since the previous sample.
    pub(crate) progress: Option<Instant>,
    /// Whether the peer has acknowledged everything.
    pub(crate) is_empty: bool,
}

impl SendQueue {
    /// The interval for polling a queue until it is empty. The kernel has no event for that.
    pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(200);

    /// Creates an observer that must not outlive `socket`.
    pub(crate) fn new(socket: Option<&TcpStream>) -> Self {
        let queue = Self::default();
        queue.set_socket(socket);
        queue
    }

    /// Sets the socket. Its owner must set `None` when it closes it.
    pub(crate) fn set_socket(&self, socket: Option<&TcpStream>) {
        self.socket.store(socket.map_or(NO_SOCKET, AsRawFd::as_raw_fd), Relaxed);
    }

    /// Asks the kernel, which costs a system call.
    pub(crate) fn sample(&self) -> Sample {
        let Ok(state) = tcp_send_queue::send_state(self.socket.load(Relaxed)) else {
            return Sample { progress: None, is_empty: true };
        };
        let has_advanced =
            self.acknowledged.swap(state.acknowledged, Relaxed) != state.acknowledged;
        let progress = Instant::now().checked_sub(state.quiet).filter(|_| has_advanced);
        Sample { progress, is_empty: state.is_empty }
    }

    /// Returns the bytes that the kernel could not send yet, which costs a system call.
    pub(crate) fn unsent(&self) -> usize {
        tcp_send_queue::send_state(self.socket.load(Relaxed)).map_or(0, |it| it.unsent as usize)
    }

    /// Returns the time since the peer's last segment arrived, which costs a system call.
    pub(crate) fn silence(&self) -> Duration {
        let state = tcp_send_queue::send_state(self.socket.load(Relaxed));
        state.map_or(Duration::ZERO, |it| it.since_last_ack)
    }

    /// Returns the time of the last progress, given that of the `previous` one.
    pub(crate) fn last_progress(&self, previous: Instant) -> Instant {
        self.sample().progress.map_or(previous, |time| time.max(previous))
    }
}

impl Default for SendQueue {
    fn default() -> Self {
        Self { socket: NO_SOCKET.into(), acknowledged: 0.into() }
    }
}
