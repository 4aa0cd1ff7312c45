//! Relays the connection of a `[[stream]]` to its upstream, after the TLS handshake.

pub(super) mod cancel;
mod reset;
mod tls_client;

use std::fmt::Display;
use std::io;
use std::net::IpAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use keycore_wire::SignatureScheme;
use socket2::{SockRef, TcpKeepalive};
use time::OffsetDateTime;
use tokio::time::Instant;
use tokio_rustls::server::TlsStream;

use super::{Worker, WorkerGeneration};
use crate::boxed;
use crate::config::UpstreamUrl;
use crate::forward::relay::{RelayTimeouts, Transferred, relay_with};
use crate::metrics::StreamResult;
use crate::observe::access_log::{RelayEntry, RelayKind};
use crate::peers::connection::ClientConnection;
use crate::peers::socket::Socket;
use crate::sites::listeners::SiteStream;
use crate::sites::{Site, Upstream};
use crate::tls::handshake::HandshakeIo;
use crate::upstream::{RelayedClient, Stream};

use reset::{send_queued, set_reset_on_close};
use tls_client::TlsClient;

/// The idle time before TCP keepalive probes a peer. Cloud load balancers forget a connection after
/// four minutes or more.
const KEEPALIVE_TIME: Duration = Duration::from_secs(180);

/// The interval and number of unanswered probes after which a peer is considered dead.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(30);
const KEEPALIVE_PROBES: u32 = 4;

/// Counts and logs a connection when it has ended, for whatever reason.
struct Record<'a> {
    worker: &'a Worker,
    stream: Arc<SiteStream>,
    client: IpAddr,
    sni: Option<Arc<str>>,
    signature: Option<SignatureScheme>,
    server: Option<Arc<UpstreamUrl>>,
    start: Instant,
    transferred: Transferred,
    result: StreamResult,
}

impl Worker {
    /// Serves a client of the stream `site`. Unless both sides close cleanly, both are reset, so
    /// that neither mistakes a truncated stream for a complete one.
    pub(super) async fn serve_stream(
        &self,
        tls: Box<TlsStream<HandshakeIo<Socket>>>,
        connection: Rc<ClientConnection>,
        site: Arc<Site>,
        serving: Rc<WorkerGeneration>,
    ) {
        let (Some(stream), Upstream::Http(upstream)) = (&site.stream, &site.upstream) else {
            return;
        };
        stream.counters.opened();
        let mut record = Record {
            worker: self,
            stream: Arc::clone(stream),
            client: connection.remote.ip(),
            sni: connection.sni.clone(),
            signature: connection.signature,
            server: None,
            start: Instant::now(),
            transferred: Transferred::default(),
            result: StreamResult::Unreachable,
        };
        let mut client = TlsClient::new(tls).await;
        let relayed = RelayedClient {
            connection: &connection,
            alpn: client.alpn(),
            sends_proxy_header: stream.options.proxy_protocol.is_some(),
        };
        // The future is boxed, so that an idle connection does not keep its space.
        let upstreams = serving.settings.forwarder.upstreams();
        let connected = boxed::pin_with(|| upstreams.connect_relayed(upstream, relayed)).await;
        let Ok((mut server, load)) = connected else { return };
        // Set now, since the kernel would otherwise close it cleanly if this process is killed.
        set_reset_on_close(server.tcp(), true);
        record.server = Some(Arc::clone(load.url()));
        // The result if the worker exits first.
        record.result = StreamResult::Timeout;
        let stall = serving.generation.timeouts.stall;
        let timeouts = RelayTimeouts {
            idle: stream.options.idle,
            stall,
            drain: serving.generation.timeouts.drain,
            shutdown: self.drain_signal.borrow().clone(),
        };
        // The connection may outlive many configurations, and needs none of them.
        drop((serving, site, connection));
        match relay_with(&mut client, &mut server, timeouts, &record.transferred, keep_alive).await
        {
            Ok(()) => {
                record.result = StreamResult::Ok;
                set_reset_on_close(server.tcp(), false);
                client.close();
            }
            Err(error) if error.kind() == io::ErrorKind::TimedOut => {}
            Err(error) => {
                tracing::debug!(client = %record.client, %error, "stream ended early");
                record.result = StreamResult::Broken;
                Box::pin(reset_both(client, server, stall)).await;
            }
        }
    }
}

/// Enables TCP keepalive on both sides.
fn keep_alive(client: &mut TlsClient, server: &mut Stream) {
    let probes = TcpKeepalive::new()
        .with_time(KEEPALIVE_TIME)
        .with_interval(KEEPALIVE_INTERVAL)
        .with_retries(KEEPALIVE_PROBES);
    for tcp in [Some(client.tcp()), server.tcp()].into_iter().flatten() {
        // If this fails, the idle timeout detects a dead peer.
        let _ = SockRef::from(tcp).set_tcp_keepalive(&probes);
    }
}

/// Resets each side as soon as the bytes for it are sent, or after `limit`.
async fn reset_both(client: TlsClient, server: Stream, limit: Duration) {
    let client = async move {
        send_queued(client.tcp(), limit).await;
        drop(client);
    };
    let server = async move {
        if let Some(tcp) = server.tcp() {
            send_queued(tcp, limit).await;
        }
        drop(server);
    };
    tokio::join!(client, server);
}

impl Drop for Record<'_> {
    fn drop(&mut self) {
        let from_client = self.transferred.from_client.get();
        let to_client = self.transferred.to_client.get();
        self.stream.counters.closed(self.result, from_client, to_client);
        let duration = self.start.elapsed();
        self.worker.record_relayed(&RelayEntry {
            kind: RelayKind::Stream,
            received: OffsetDateTime::now_utc() - duration,
            duration,
            client: self.client,
            name: &self.stream.options.name,
            sni: self.sni.as_deref().unwrap_or_default(),
            signature: self.signature,
            upstream: self.server.as_ref().map(|url| url as &dyn Display),
            result: self.result.label(),
            from_client,
            to_client,
        });
    }
}
