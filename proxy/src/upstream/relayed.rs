//! Connections to the servers of streams. Each belongs to one client, and is never reused.

use std::future::pending;
use std::io;
use std::mem;
use std::pin::{Pin, pin};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, ready};

use http::HeaderMap;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::sync::broadcast::error::RecvError;
use tokio::time::Instant;

use super::accounting::update_health;
use super::balance::Affinity;
use super::connect::connect;
use super::handshake_probe::StartupWatch;
use super::pool::{InFlight, Pool};
use super::retry::{Alternatives, Outcome, Replay, Retries, Step};
use super::stream::is_refusal;
use super::{Group, ServerGroup, Stream, Tried, Upstreams};
use crate::config::{StreamOptions, UpstreamUrl};
use crate::http::respond::ForwardError;
use crate::pause;
use crate::peers::connection::ClientConnection;
use crate::peers::transport::{RecordPosition, Transport};

/// The client of a stream, as its upstream sees it.
#[derive(Clone, Copy)]
pub(crate) struct RelayedClient<'a> {
    pub(crate) connection: &'a ClientConnection,
    /// The protocol that the client has selected.
    pub(crate) alpn: Option<&'a [u8]>,
    /// Whether to send a PROXY header even if the upstream's settings have none.
    pub(crate) sends_proxy_header: bool,
}

impl RelayedClient<'_> {
    /// Returns the PROXY header for the server of `pool`; empty if it gets none.
    pub(super) fn header_for(&self, pool: &Pool) -> Result<Vec<u8>, ForwardError> {
        if !self.sends_proxy_header && !pool.server().options.sends_proxy_header {
            return Ok(Vec::new());
        }
        self.connection.proxy_header_with(self.alpn).map_err(ForwardError::Unreachable)
    }
}

/// The server's side of a stream. It counts as load of that server until it is dropped.
pub(crate) struct RelayedServer {
    stream: Stream,
    load: InFlight,
    upstream: Weak<ServerGroup>,
    /// Whether the server may still refuse the handshake, which with TLS 1.3 it does afterwards.
    is_unconfirmed: bool,
    has_refused: bool,
    startup: Option<StartupWatch>,
}

impl RelayedServer {
    pub(crate) fn url(&self) -> &Arc<UpstreamUrl> {
        &self.load.pool().server().url
    }

    /// Whether the server has refused the handshake instead of sending its first byte.
    pub(crate) fn has_refused(&self) -> bool {
        self.has_refused
    }

    /// Watches whether the server speaks the stream's protocol, if that is known.
    pub(crate) fn expect_protocol(&mut self, options: &StreamOptions) {
        let server = self.load.pool().server();
        // A `tls://` server has already answered a handshake.
        if options.is_postgresql() && server.tls.is_none() {
            let has_header = options.proxy_protocol.is_some() || server.options.sends_proxy_header;
            self.startup = Some(StartupWatch::new(has_header));
        } else {
            // A reload may have corrected the protocol.
            server.addresses.probe.clear();
        }
    }

    /// Completes when the health check has failed, if the upstream then closes its streams.
    pub(crate) fn marked_down(&self) -> impl Future<Output = ()> + use<> {
        let pool = self.load.pool();
        let address = pool.endpoint().address;
        let wait = pool.server().marked_down.as_ref().map(|sender| {
            let mut addresses = sender.subscribe();
            // Each further check repeats the message, so a missed one does not matter.
            Box::pin(async move {
                loop {
                    match addresses.recv().await {
                        Ok(down) if down == address => return,
                        Err(RecvError::Closed) => pending().await,
                        _ => {}
                    }
                }
            })
        });
        async move {
            match wait {
                Some(wait) => wait.await,
                None => pending().await,
            }
        }
    }

    /// Counts a lasting connection as a success, since some servers never send anything.
    pub(crate) fn confirm_if_silent(&self) {
        if self.is_unconfirmed {
            self.load.pool().endpoint().health.succeeded();
        }
    }

    /// Counts the result of the first read for the server's health.
    fn confirm(&mut self, read: &io::Result<()>) {
        let pool = self.load.pool();
        let has_bytes = matches!(&self.stream, Stream::Tls(tls) if !tls.get_ref().1.wants_read());
        match read {
            Err(error) if is_refusal(error) && !has_bytes => {
                self.has_refused = true;
                let failure = ForwardError::UpstreamTls(io::Error::other(error.to_string()));
                pool.log_stream_failure(&failure);
                if let Some(upstream) = self.upstream.upgrade() {
                    update_health(&upstream, pool, &failure, upstream.members.len() > 1);
                }
            }
            _ => pool.endpoint().health.succeeded(),
        }
    }
}

impl Transport for RelayedServer {
    fn tcp(&self) -> Option<&TcpStream> {
        self.stream.tcp()
    }

    fn records(&self) -> Option<RecordPosition> {
        self.stream.records()
    }
}

impl AsyncRead for RelayedServer {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let start = buffer.filled().len();
        let read = Pin::new(&mut this.stream).poll_read(cx, buffer);
        this.startup.take_if(|watch| {
            let bytes = if read.is_ready() {
                Poll::Ready(&buffer.filled()[start..])
            } else {
                Poll::Pending
            };
            watch.poll(cx, bytes, &this.load.pool().server().addresses).is_ready()
        });
        let read = ready!(read);
        if mem::take(&mut this.is_unconfirmed) {
            this.confirm(&read);
        }
        Poll::Ready(read)
    }
}

impl AsyncWrite for RelayedServer {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        if let Some(watch) = &mut self.startup {
            watch.has_request = true;
        }
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

impl Upstreams {
    /// Connects to a server of `upstream`, and tries the others if that fails. None of the client's
    /// bytes have been sent at that point.
    ///
    /// # Errors
    ///
    /// The failure of the last server. All failures are logged.
    pub(crate) async fn connect_relayed(
        &self,
        upstream: &Arc<ServerGroup>,
        client: RelayedClient<'_>,
    ) -> Result<RelayedServer, ForwardError> {
        let sni = client.connection.sni.as_deref();
        let named = upstream.by_name.as_ref().and_then(|by_name| by_name.get(upstream, sni?));
        let upstream = named.as_ref().unwrap_or(upstream);
        let group = self.group(upstream);
        let hash = upstream.hash_of(&HeaderMap::new(), client.connection.remote.ip());
        let affinity = Affinity { hash, sticky_server: None };
        let mut tried = Tried::default();
        let mut retries = Retries::new(upstream.retries, self.settings.response);
        let mut last_error = ForwardError::NoServer;
        loop {
            if group.needs_first_check(upstream, &tried) {
                Box::pin(group.await_first_check(upstream, &mut tried, self.settings.connect))
                    .await;
            }
            let addresses: usize = group.servers.iter().map(|server| server.update().max(1)).sum();
            let Some(index) = group.choose(upstream, affinity, &tried) else {
                Group::log_if_no_server(upstream, &last_error);
                return Err(last_error);
            };
            let server = &group.servers[index];
            if server.is_unresolved() {
                if let Err(failure) = Box::pin(server.resolve()).await {
                    last_error = failure;
                    tried.servers.push(index);
                }
                tried.preferred = Some(index);
                continue;
            }
            let Some(pool) = &server.choose(upstream.balance, hash, None, &tried.pools) else {
                tried.servers.push(index);
                continue;
            };
            let load = InFlight::begin(pool);
            let limit = pool.server().options.max_connections;
            let is_full = limit.is_some_and(|limit| pool.in_flight() as usize > limit);
            let opened = if is_full {
                Err(ForwardError::Unreachable(io::Error::other("max-connections is reached")))
            } else {
                self.open_relayed(pool, client).await
            };
            last_error = match opened {
                Ok(stream) => {
                    let is_unconfirmed = stream.records().is_some();
                    if !is_unconfirmed {
                        pool.endpoint().health.succeeded();
                    }
                    return Ok(RelayedServer {
                        stream,
                        load,
                        upstream: Arc::downgrade(upstream),
                        is_unconfirmed,
                        has_refused: false,
                        startup: None,
                    });
                }
                Err(failure) => failure,
            };
            server.update();
            tried.add(server, pool, &last_error);
            let outcome = Outcome::from_connect_error(&last_error);
            let has_sibling = server.has_untried(&tried.pools);
            let falls_back = has_sibling && outcome == Outcome::Unreachable;
            if !(falls_back && (pool.endpoint().is_standby() || pool.endpoint().is_gone())) {
                pool.log_stream_failure(&last_error);
                if !is_full {
                    update_health(upstream, pool, &last_error, addresses > 1);
                }
            }
            let others = Alternatives { has_any: true, has_sibling, ..Alternatives::default() };
            let replay = Replay::IfUnprocessed;
            if retries.decide(outcome, replay, others, &group.budget, Instant::now()) == Step::Stop
            {
                return Err(last_error);
            }
            tried.preferred = falls_back.then_some(index);
        }
    }

    async fn open_relayed(
        &self,
        pool: &Pool,
        client: RelayedClient<'_>,
    ) -> Result<Stream, ForwardError> {
        let server = pool.server();
        let header = client.header_for(pool)?;
        let limit = self.settings.connect;
        let connecting = connect(server, pool.endpoint(), true, &header, false, client.alpn);
        let connected = pause::timeout(limit, pin!(connecting)).await;
        connected.map_err(|_| ForwardError::ConnectTimeout(limit))?
    }
}
