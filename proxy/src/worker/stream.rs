//! Relays the connection of a `[[stream]]` to its upstream, after the TLS handshake.

pub(super) mod cancel;
mod revocation;
mod tls_client;

use std::fmt::Display;
use std::future::poll_fn;
use std::net::IpAddr;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use keycore_wire::SignatureScheme;
use socket2::{SockRef, TcpKeepalive};
use time::OffsetDateTime;
use tokio::time::{Instant, timeout};
use tokio_rustls::server::TlsStream;

use super::{Worker, WorkerGeneration};
use crate::boxed;
use crate::config::UpstreamUrl;
use crate::forward::relay::{Cause, Ending, Relay, Transferred, close_after_delivery, close_one};
use crate::metrics::StreamResult;
use crate::observe::access_log::{RelayEntry, RelayKind};
use crate::peers::client_identity::{ClientIdentity, SERIAL, SUBJECT};
use crate::peers::connection::ClientConnection;
use crate::peers::postgres;
use crate::peers::socket::Socket;
use crate::peers::transport::Transport;
use crate::sites::listeners::SiteStream;
use crate::sites::{Site, Upstream};
use crate::tls::handshake::HandshakeIo;
use crate::upstream::{RelayedClient, RelayedServer};

use tls_client::{TlsClient, set_reset_on_close};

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
    resumed: bool,
    identity: Option<Box<ClientIdentity>>,
    server: Option<Arc<UpstreamUrl>>,
    start: Instant,
    transferred: Transferred,
    result: StreamResult,
    ending: Option<Ending>,
}

impl<'a> Record<'a> {
    fn new(worker: &'a Worker, stream: &Arc<SiteStream>, connection: &ClientConnection) -> Self {
        stream.counters.opened();
        Self {
            worker,
            stream: Arc::clone(stream),
            client: connection.remote.ip(),
            sni: connection.sni.clone(),
            signature: connection.signature,
            resumed: connection.handshake.resumed,
            identity: connection.identity.clone().map(Box::new),
            server: None,
            start: Instant::now(),
            transferred: Transferred::default(),
            result: StreamResult::Unreachable,
            ending: None,
        }
    }
}

impl Worker {
    /// Serves a client of the stream `site`. If a side fails or times out, the other is reset, so
    /// that it does not mistake a truncated stream for a complete one.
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
        let mut record = Record::new(self, stream, &connection);
        let mut client = TlsClient::new(tls);
        let relayed = RelayedClient {
            connection: &connection,
            alpn: client.alpn(),
            sends_proxy_header: stream.options.proxy_protocol.is_some(),
        };
        let timeouts = &serving.generation.timeouts;
        // The future is boxed, so that an idle connection does not keep its space.
        let upstreams = serving.settings.forwarder.upstreams();
        let connected = boxed::pin_with(|| upstreams.connect_relayed(upstream, relayed)).await;
        let mut server = match connected {
            Ok(server) => server,
            Err(error) => {
                record.ending = Some(Ending::unreachable(&error));
                if site.is_postgresql() {
                    let refusal = postgres::refuse_unavailable(&mut client);
                    if let Ok(Ok(())) = Box::pin(timeout(timeouts.handshake, refusal)).await {
                        client.close();
                    }
                }
                return;
            }
        };
        // Set now, since the kernel would otherwise close it cleanly if this process is killed.
        set_reset_on_close(&server, true);
        server.expect_protocol(&stream.options);
        record.server = Some(Arc::clone(server.url()));
        // The result if the worker exits first.
        record.result = StreamResult::Timeout;
        record.ending = Some(Ending::by_proxy(Cause::Drain));
        let stall = timeouts.stall;
        let relay = Relay {
            requires_close_notify: stream.options.requires_close_notify,
            ..Relay::new(stream.options.idle, stall)
        };
        let policy = site.policy.client_certificates.as_ref();
        let mut revocations =
            policy.map(|it| Box::pin(self.report_revocations(Rc::clone(&connection), it.digest())));
        // The connection may outlive many configurations, and needs none of them.
        drop((serving, site, connection));
        let mut marked_down = pin!(server.marked_down());
        let interrupt = poll_fn(move |cx| {
            if let Some(revocations) = &mut revocations {
                let _always_pending = revocations.as_mut().poll(cx);
            }
            marked_down.as_mut().poll(cx).map(|()| Cause::ServerDown)
        });
        let sides = (&mut client, &mut server);
        let ending = relay.run(sides, &record.transferred, interrupt, on_long_lived).await;
        let ending = record.ending.insert(ending);
        match ending.cause {
            Cause::Closed | Cause::ClosedWithoutNotify => {
                record.result = StreamResult::Ok;
                set_reset_on_close(&server, false);
                client.close();
            }
            Cause::Failed(_) => {
                let has_refused = server.has_refused();
                record.result =
                    if has_refused { StreamResult::Unreachable } else { StreamResult::Broken };
                Box::pin(close_after_delivery(client, server, stall)).await;
            }
            // Queued writes must not reach a former primary when its network returns.
            Cause::ServerDown => {
                record.result = StreamResult::Broken;
                drop(server);
                Box::pin(close_one(client, stall)).await;
            }
            Cause::ServerHasClosed => {
                Box::pin(close_after_delivery(&mut client, server, stall)).await;
                client.close();
            }
            // A slow side may still be reading what the kernel has queued for it.
            Cause::Idle => {
                let limit = record.stream.options.idle.min(stall);
                Box::pin(close_after_delivery(client, server, limit)).await;
            }
            Cause::Stall | Cause::Drain => {}
        }
    }
}

/// Enables TCP keepalive on both sides, and counts the connection for the server's health.
fn on_long_lived(client: &TlsClient, server: &RelayedServer) {
    server.confirm_if_silent();
    let probes = TcpKeepalive::new()
        .with_time(KEEPALIVE_TIME)
        .with_interval(KEEPALIVE_INTERVAL)
        .with_retries(KEEPALIVE_PROBES);
    for tcp in [client.tcp(), server.tcp()].into_iter().flatten() {
        // If this fails, the idle timeout detects a dead peer.
        let _ = SockRef::from(tcp).set_tcp_keepalive(&probes);
    }
}

impl Drop for Record<'_> {
    fn drop(&mut self) {
        let from_client = self.transferred.from_client.get();
        let to_client = self.transferred.to_client.get();
        self.stream.counters.closed(self.result, from_client, to_client);
        let duration = self.start.elapsed();
        let field = |name| Some(self.identity.as_ref()?.get(name)?.as_bytes());
        let [subject, serial] = [SUBJECT, SERIAL];
        self.worker.record_relayed(&RelayEntry {
            kind: RelayKind::Stream,
            received: OffsetDateTime::now_utc() - duration,
            duration,
            client: self.client,
            name: &self.stream.options.name,
            sni: self.sni.as_deref().unwrap_or_default(),
            signature: self.signature,
            resumed: Some(self.resumed),
            certificate: field(&subject).zip(field(&serial)),
            ending: self.ending.as_ref().map(Ending::for_log),
            upstream: self.server.as_ref().map(|url| url as &dyn Display),
            result: self.result.label(),
            from_client,
            to_client,
        });
    }
}
