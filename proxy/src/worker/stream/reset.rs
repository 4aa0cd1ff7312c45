//! Ends TCP connections with a reset.

use std::io;
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use socket2::SockRef;
use tokio::io::Interest;
use tokio::net::TcpStream;
use tokio::time::sleep;

/// Sets whether closing the socket resets its connection. Unix sockets have no reset.
pub(super) fn set_reset_on_close(tcp: Option<&TcpStream>, resets: bool) {
    if let Some(tcp) = tcp {
        // This fails only for an invalid descriptor.
        let _ = SockRef::from(tcp).set_linger(resets.then_some(Duration::ZERO));
    }
}

/// Waits at most `limit` until the kernel has sent everything that was written, which a reset
/// would discard. Many clients close without `close_notify` right after their last message.
pub(super) async fn send_queued(tcp: &TcpStream, limit: Duration) {
    // From now on, the socket is writable only if it has no unsent byte (see `tcp(7)`).
    if SockRef::from(tcp).set_tcp_notsent_lowat(1).is_err() {
        return;
    }
    let sent = tcp.async_io(Interest::WRITABLE, || {
        let now = Timespec { tv_sec: 0, tv_nsec: 0 };
        match poll(&mut [PollFd::new(tcp, PollFlags::OUT)], Some(&now))? {
            0 => Err(io::ErrorKind::WouldBlock.into()),
            _ => Ok(()),
        }
    });
    // The peer may not read until its own writes succeed.
    let discard = async {
        let read = || Ok(rustix::io::read(tcp, &mut [0_u8; 16 * 1024])?);
        while let Ok(1..) = tcp.async_io(Interest::READABLE, read).await {}
        std::future::pending::<()>().await;
    };
    tokio::select! {
        biased;
        _ = sent => {}
        () = sleep(limit) => {}
        () = discard => {}
    }
}
