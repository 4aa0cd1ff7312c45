//! Connections that have switched from HTTP to another protocol.

use std::io;
use std::time::Duration;

use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use tokio::io::AsyncWriteExt;
use tracing::debug;

use crate::forward::metered::Metered;
use crate::forward::relay::{Cause, Relay, Transferred, close_after_delivery};
use crate::peers::send_queue::SendQueue;
use crate::peers::transport::Transport;
use crate::upstream::{Lease, Resettable};

/// A client and an upstream that have switched protocols (RFC 9110, section 7.8). Bytes are copied
/// both ways without being parsed.
pub(super) struct Tunnel {
    pub(super) client: OnUpgrade,
    pub(super) upstream: OnUpgrade,
    /// Keeps the upstream connection until the tunnel ends.
    pub(super) lease: Lease,
    /// The idle timeout of the site or route.
    pub(super) idle: Duration,
}

impl Tunnel {
    /// Runs until both sides have closed, one of them fails, a time limit is reached, or `drained`
    /// completes. Calls `on_stall` if it times out with data for the client.
    pub(super) async fn run(
        self,
        stall: Duration,
        drained: impl Future<Output = Cause>,
        on_stall: impl FnOnce(),
    ) {
        let Self { client, upstream, mut lease, idle } = self;
        // The path keeps the buffer of its request alive.
        lease.path = None;
        let upstream_url = lease.upstream();
        let joined = tokio::time::timeout(idle, async { tokio::try_join!(client, upstream) }).await;
        // The relay needs the sockets, to tell how a side has ended and what it has received.
        let parts = joined.ok().and_then(Result::ok).and_then(|(client, server)| {
            let client = client.downcast::<TokioIo<Metered>>().ok()?;
            Some((client, server.downcast::<TokioIo<Resettable>>().ok()?))
        });
        let Some((client, server)) = parts else {
            return debug!(upstream = %upstream_url, "a side has left before the tunnel began");
        };
        let relay = Relay { from_server: server.read_buf.into(), ..Relay::new(idle, stall) };
        let mut server = server.io.into_inner();
        let server = server.for_tunnel();
        let unread = client.read_buf;
        let mut client = client.io.into_inner();
        client.unread(unread);
        let transferred = Transferred::default();
        let ending = relay.run((&mut client, server), &transferred, drained, |_, _| {}).await;
        if !ending.is_complete() {
            debug!(upstream = %upstream_url, ?ending, "tunnel ended early");
        }
        if matches!(ending.cause, Cause::Idle | Cause::Stall)
            && !SendQueue::new(client.tcp()).sample().is_empty
        {
            on_stall();
        }
        if ending.awaits_delivery() {
            Box::pin(close_after_delivery(client, server, stall)).await;
        }
    }
}

/// Closes a connection on which an upgrade was requested but did not take place.
///
/// When such a connection ends, even after later requests, hyper passes it to `upgrade` instead of
/// shutting it down. Dropping it would skip `close_notify` and the lingering close, so a client
/// that is still uploading would get a reset instead of its response.
pub(super) async fn close_declined(upgrade: OnUpgrade) -> io::Result<()> {
    let Ok(connection) = upgrade.await else { return Ok(()) };
    TokioIo::new(connection).shutdown().await
}
