//! Connections that have switched from HTTP to another protocol.

use std::io;
use std::time::Duration;

use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use tokio::io::AsyncWriteExt;
use tracing::debug;

use crate::forward::drive::GRACE_PERIOD;
use crate::forward::relay::{RelayTimeouts, Transferred, relay};
use crate::upstream::Lease;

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
    /// Runs until both sides have closed, one of them fails, or a time limit is reached.
    pub(super) async fn run(self, timeouts: RelayTimeouts) {
        let Self { client, upstream, lease, idle } = self;
        let timeouts = RelayTimeouts { idle, ..timeouts };
        let joined =
            tokio::time::timeout(timeouts.idle, async { tokio::try_join!(client, upstream) }).await;
        let result = match joined {
            Ok(Ok((client, upstream))) => {
                relay(
                    TokioIo::new(client),
                    TokioIo::new(upstream),
                    timeouts,
                    &Transferred::default(),
                )
                .await
            }
            Ok(Err(error)) => Err(io::Error::other(error)),
            Err(_) => Err(io::ErrorKind::TimedOut.into()),
        };
        if let Err(error) = result {
            debug!(upstream = %lease.upstream(), %error, "tunnel ended early");
        }
    }
}

/// Closes a connection on which an upgrade was requested but did not take place.
///
/// When such a connection ends, even after later requests, hyper passes it to `upgrade` instead of
/// shutting it down. Dropping it would skip `close_notify` and the lingering close, so a client
/// that is still uploading would get a reset instead of its response.
pub(super) async fn close_declined(upgrade: OnUpgrade) {
    let Ok(connection) = upgrade.await else { return };
    let _client_gone =
        tokio::time::timeout(GRACE_PERIOD, TokioIo::new(connection).shutdown()).await;
}
