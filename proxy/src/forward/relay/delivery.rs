//! Closes connections whose relay has failed, without losing what was written to them.

use std::time::Duration;

use tcp_send_queue::unacknowledged;
use tokio::io::Interest;
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep};

use crate::peers::transport::Transport;

/// The initial and the maximum interval for polling a send queue. The kernel has no event for an
/// empty one.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(1);
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Drops each side as soon as it has acknowledged all its bytes, or none for `stall`.
///
/// A reset discards the send queue, so a lost packet would never be sent again. Even a normal close
/// becomes a reset if the peer is still sending.
pub(crate) async fn close_after_delivery(
    client: impl Transport,
    server: impl Transport,
    stall: Duration,
) {
    tokio::join!(close_one(client, stall), close_one(server, stall));
}

/// Like [`close_after_delivery`], for one side.
pub(crate) async fn close_one(peer: impl Transport, stall: Duration) {
    let Some(tcp) = peer.tcp() else { return };
    // The peer may not read until its own writes succeed.
    let discard = async {
        let read = || Ok(rustix::io::read(tcp, &mut [0_u8; 16 * 1024])?);
        while let Ok(1..) = tcp.async_io(Interest::READABLE, read).await {}
        std::future::pending::<()>().await;
    };
    tokio::select! {
        biased;
        () = await_acknowledgement(tcp, stall) => {}
        () = discard => {}
    }
}

async fn await_acknowledgement(tcp: &TcpStream, stall: Duration) {
    let mut interval = MIN_POLL_INTERVAL;
    let mut progress = (u32::MAX, Instant::now());
    // After a reset, the socket has no peer, and its count never falls.
    while let (Ok(count @ 1..), Ok(_)) = (unacknowledged(tcp), tcp.peer_addr()) {
        if count < progress.0 {
            progress = (count, Instant::now());
        } else if progress.1.elapsed() >= stall {
            return;
        }
        sleep(interval).await;
        interval = MAX_POLL_INTERVAL.min(interval * 2);
    }
}
