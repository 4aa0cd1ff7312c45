//! Opens connections to upstream servers, and sends requests over them.

use std::cell::{Cell, RefCell};
use std::io;
use std::pin::{Pin, pin};
use std::rc::{Rc, Weak};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use http::{HeaderMap, Request, Response};
use tokio::io::AsyncWriteExt;
use tokio::sync::OwnedSemaphorePermit;
use tokio::task::{AbortHandle, spawn_local};
use tokio::time::{Instant, Sleep};
use tracing::debug;

use super::Settings;
use super::body::UpstreamBody;
use super::endpoint::Endpoint;
use super::frames::GoAway;
use super::group::Server;
use super::http1::Http1;
use super::http2::Http2Sender;
use super::login::Login;
use super::no_response::NoResponse;
use super::sharing::{Demand, Scope, Sharing};
use super::stream::Stream;
use crate::config::{UpstreamAddress, UpstreamProtocol};
use crate::http::body::RequestBody;
use crate::http::headers::ForwardedHeaders;
use crate::http::respond::ForwardError;
use crate::http::upstream_error::UpstreamError;
use crate::pace::limit_unsent_to;
use crate::pause;
use crate::peers::connection::ClientConnection;
use crate::peers::postgres;
use crate::peers::proxy_protocol::local_header;
use crate::throttle::Throttle;
use crate::uploads::send_limit;

/// The age from which a connection gets no further requests, as in nginx. Otherwise a busy one
/// would never move to a new server behind a load balancer.
const MAX_LIFETIME: Duration = Duration::from_secs(60 * 60);

/// An open connection: the handle for sending requests, and the task that reads and writes its
/// bytes.
pub(super) struct Connection {
    sender: Sender,
    inner: Rc<Inner>,
    /// The timer of the last response. Postponing a timer is cheaper than registering another.
    pub(super) response_timer: Option<Pin<Box<Sleep>>>,
}

/// The handle for sending requests.
enum Sender {
    Http1(Http1),
    /// Each request has a clone of it, since HTTP/2 can handle many at once.
    Http2(Box<Http2>),
}

struct Http2 {
    sender: Http2Sender,
    /// Whether a request is in progress, so that dropping the handle resets its stream.
    is_open: bool,
}

impl Sender {
    fn http2(sender: Http2Sender) -> Self {
        Self::Http2(Box::new(Http2 { sender, is_open: false }))
    }
}

/// State shared by all handles of a connection. Dropping it closes the connection.
struct Inner {
    /// Only for HTTP/1. An HTTP/2 connection sends its last frames, and then closes.
    task: Option<AbortHandle>,
    /// When the last request on this connection ended.
    last_used: Cell<Instant>,
    /// The client that the connection is bound to, if it started with a PROXY header.
    client: Option<Weak<ClientConnection>>,
    /// The connection-based authentication that binds it to a client, if any.
    login: RefCell<Option<Rc<Login>>>,
    /// How long the connection may stay idle, by `idle-timeout` or as the server has announced.
    idle_limit: Cell<Option<Duration>>,
    /// Set after a response timeout. The connection then gets no further requests.
    is_retired: Cell<bool>,
    /// Whether a response was completed.
    is_reused: Cell<bool>,
    /// Whether the server has selected a protocol in the TLS handshake.
    has_alpn: bool,
    expires: Instant,
    /// Only for HTTP/2.
    sharing: Option<Sharing>,
    permit: Cell<OwnedSemaphorePermit>,
}

impl Connection {
    /// Connects to one address of the server, within the connect timeout. The connection holds
    /// `permit` until it is closed. `only_http1` is for requests that HTTP/2 can't carry. If the
    /// server expects a PROXY header, the header names `client`, or uses the `LOCAL` command if
    /// there is none.
    pub(super) async fn open(
        server: &Server,
        endpoint: &Endpoint,
        settings: &Settings,
        client: Option<&Rc<ClientConnection>>,
        permit: OwnedSemaphorePermit,
        only_http1: bool,
    ) -> Result<Self, ForwardError> {
        let header = match (server.options.sends_proxy_header, client) {
            (false, _) => Vec::new(),
            (true, Some(client)) => client.proxy_header().map_err(ForwardError::Unreachable)?,
            (true, None) => local_header().map_err(ForwardError::Unreachable)?,
        };
        // A health check has no client, and must judge its own address.
        let connecting = connect(server, endpoint, client.is_some(), &header, only_http1, None);
        let connected = pause::timeout(settings.connect, pin!(connecting)).await;
        let stream = connected.map_err(|_| ForwardError::ConnectTimeout(settings.connect))??;
        let is_http2 =
            server.url.protocol() == UpstreamProtocol::Http2 || stream.negotiated_http2();
        if is_http2 {
            stream.enable_keepalive();
        }
        let url = Arc::clone(&server.url);
        let log = move |result: Result<(), UpstreamError>| {
            if let Err(error) = result {
                debug!(upstream = %url, %error, "upstream connection ended");
            }
        };
        let has_alpn =
            matches!(&stream, Stream::Tls(tls) if tls.get_ref().1.alpn_protocol().is_some());
        let sharing = is_http2.then(Sharing::default);
        let (sender, task) = if let Some(sharing) = &sharing {
            if only_http1 {
                return Err(ForwardError::NoUpgrade);
            }
            let handshake = Http2Sender::handshake(stream, Rc::clone(&sharing.peer)).await;
            let (sender, http) =
                handshake.map_err(|error| ForwardError::UpstreamConnection(error.into()))?;
            spawn_local(async move { log(http.await.map_err(Into::into)) });
            (Sender::http2(sender), None)
        } else {
            let keeps_case = server.options.keeps_header_case;
            let builder =
                if keeps_case { &settings.http1_preserving_case } else { &settings.http1 };
            let (sender, http) = Http1::new(stream, Rc::clone(builder), keeps_case);
            let task = spawn_local(async move { log(http.await.map_err(Into::into)) });
            (Sender::Http1(sender), Some(task.abort_handle()))
        };
        let last_used = Cell::new(Instant::now());
        let expires = last_used.get() + MAX_LIFETIME;
        let client = client.filter(|_| server.options.sends_proxy_header).map(Rc::downgrade);
        let inner = Inner {
            task,
            last_used,
            client,
            login: RefCell::default(),
            idle_limit: Cell::new(server.options.idle_timeout),
            is_retired: Cell::new(false),
            is_reused: Cell::new(false),
            has_alpn,
            expires,
            sharing,
            permit: Cell::new(permit),
        };
        Ok(Self { sender, inner: Rc::new(inner), response_timer: None })
    }

    pub(super) fn is_closed(&self) -> bool {
        match &self.sender {
            Sender::Http1(sender) => sender.is_closed(),
            Sender::Http2(_) => self.sharing().is_none_or(|sharing| sharing.peer.is_closed()),
        }
    }

    /// Waits until an HTTP/2 server has announced its limits and allows a request, at most for
    /// `limit` after `start`.
    pub(super) async fn established(
        &self,
        start: Instant,
        limit: Duration,
    ) -> Result<(), ForwardError> {
        let Some(Sharing { peer, .. }) = self.sharing() else { return Ok(()) };
        let now = Instant::now();
        let remaining = limit.saturating_sub(now - pause::restart(start, now));
        match pause::timeout(remaining, pin!(peer.established())).await {
            Ok(Ok(())) => Ok(()),
            Ok(Err(UpstreamError::Protocol(reason))) => Err(ForwardError::UpstreamProtocol(reason)),
            Ok(Err(error)) => Err(ForwardError::UpstreamConnection(error)),
            Err(_) if peer.limits().is_none() => Err(ForwardError::ConnectTimeout(limit)),
            Err(_) => Err(ForwardError::UpstreamConnection(UpstreamError::Io(io::Error::other(
                "it allows no requests (SETTINGS_MAX_CONCURRENT_STREAMS is 0)",
            )))),
        }
    }

    /// Whether this is an HTTP/1.1 connection that can take a request now.
    pub(super) fn is_ready(&self) -> bool {
        matches!(&self.sender, Sender::Http1(sender) if sender.is_ready())
    }

    /// Whether this is an HTTP/2 connection with room for a request. It may be
    /// [retired](Self::is_retired).
    pub(super) fn admits(&self, demand: Demand, scope: Scope) -> bool {
        self.sharing().is_some_and(|sharing| sharing.admits(demand, scope, self.streams()))
    }

    /// Whether the server has confirmed the protocol, with ALPN or with a response.
    pub(super) fn is_confirmed(&self) -> bool {
        self.inner.has_alpn || self.is_reused()
    }

    /// Whether the connection has reached its maximum age. One with a login lasts as long as its
    /// client's connection, because a new one would need another login.
    pub(super) fn is_expired(&self, now: Instant) -> bool {
        now >= self.inner.expires && self.inner.login.borrow().is_none()
    }

    /// Whether an HTTP/2 connection must not get further requests.
    pub(super) fn is_retired(&self, now: Instant) -> bool {
        self.inner.is_retired.get()
            || self.is_closed()
            || self.is_expired(now)
            || self.sharing().is_some_and(Sharing::is_exhausted)
    }

    /// Releases the connection's permit, and holds `permit` instead.
    pub(super) fn replace_permit(&self, permit: OwnedSemaphorePermit) {
        self.inner.permit.set(permit);
    }

    /// The state of an HTTP/2 connection.
    pub(super) fn sharing(&self) -> Option<&Sharing> {
        self.inner.sharing.as_ref()
    }

    /// Returns the last GOAWAY frame that an HTTP/2 server has sent.
    pub(super) fn goaway(&self) -> Option<GoAway> {
        self.sharing()?.peer.goaway()
    }

    /// Whether the connection may carry this client's requests.
    pub(super) fn serves(&self, client: &Rc<ClientConnection>) -> bool {
        self.inner.client.as_ref().is_none_or(|bound| bound.as_ptr() == Rc::as_ptr(client))
            && self.inner.login.borrow().as_ref().is_none_or(|login| login.belongs_to(client))
    }

    /// Whether the connection is bound to a client that has disconnected.
    pub(super) fn is_orphaned(&self) -> bool {
        self.inner.client.as_ref().is_some_and(|bound| bound.strong_count() == 0)
            || self.inner.login.borrow().as_ref().is_some_and(|login| login.is_orphaned())
    }

    /// The login that the connection is bound to, if any.
    pub(super) fn login(&self) -> &RefCell<Option<Rc<Login>>> {
        &self.inner.login
    }

    /// Whether the connection is bound to a login for which `predicate` returns true.
    pub(super) fn has_login(&self, predicate: impl Fn(&Login) -> bool) -> bool {
        self.inner.login.borrow().as_ref().is_some_and(|login| predicate(login))
    }

    /// Sets how long the server keeps the connection open without a request.
    pub(super) fn set_idle_limit(&self, time: Duration) {
        self.inner.idle_limit.update(|limit| Some(limit.map_or(time, |limit| limit.min(time))));
    }

    /// Whether the server may already be closing the connection, given that it has been idle
    /// `since`.
    pub(super) fn is_closing(&self, since: Instant) -> bool {
        self.inner.idle_limit.get().is_some_and(|idle_limit| since.elapsed() >= idle_limit)
    }

    /// Stops sending further requests over an HTTP/2 connection. Requests that wait for a response
    /// continue.
    pub(super) fn retire(&self) {
        self.inner.is_retired.set(true);
    }

    /// Whether the request would be sent without hyper or h2. A failed [`Self::send`] then returns
    /// it, if it is repeatable and has no body.
    pub(super) fn sends_directly(&self, request: &Request<RequestBody>) -> bool {
        matches!(&self.sender, Sender::Http1(sender) if sender.sends_directly(request))
    }

    /// Whether the connection has completed a request before, so that the server may have closed it
    /// in the meantime.
    pub(super) fn is_reused(&self) -> bool {
        self.inner.is_reused.get()
    }

    /// Whether the connection uses HTTP/2.
    pub(super) fn is_http2(&self) -> bool {
        matches!(self.sender, Sender::Http2(_))
    }

    /// Returns another handle of an HTTP/2 connection, for another request. `None` for HTTP/1.
    pub(super) fn share(&self, demand: Demand) -> Option<Self> {
        let Sender::Http2(stream) = &self.sender else { return None };
        self.sharing()?.add(demand, self.streams());
        let sender = Sender::http2(stream.sender.clone());
        Some(Self { sender, inner: Rc::clone(&self.inner), response_timer: None })
    }

    /// Records that the request and the response of an HTTP/2 stream are complete.
    pub(super) fn end_stream(&mut self) {
        if let Sender::Http2(stream) = &mut self.sender {
            stream.is_open = false;
        }
    }

    /// The number of requests on a [shared](Self::share) connection.
    pub(super) fn streams(&self) -> usize {
        // The pool has one of the handles.
        Rc::strong_count(&self.inner) - 1
    }

    pub(super) fn last_used(&self) -> Instant {
        self.inner.last_used.get()
    }

    /// Sends a request, which must be [framed](super::framing) for the connection's version of
    /// HTTP. An HTTP/1 connection is reset if it is dropped before
    /// [`Self::request_done`] was called. Only a direct request may have `forwarded`.
    pub(super) async fn send(
        &mut self,
        request: Box<Request<RequestBody>>,
        forwarded: Option<Rc<ForwardedHeaders>>,
        on_hint: &dyn Fn(HeaderMap),
    ) -> Result<Box<Response<UpstreamBody>>, NoResponse> {
        match &mut self.sender {
            Sender::Http1(sender) => sender.send(request, forwarded, on_hint).await,
            Sender::Http2(stream) => {
                stream.is_open = true;
                Box::pin(stream.sender.send(request, on_hint)).await.map(Box::new)
            }
        }
    }

    /// Gives up on the response to a delivered request. An HTTP/1 connection is closed without a
    /// reset, after which the server might not read the request. HTTP/2 has no such close.
    pub(super) fn close_unanswered(mut self) {
        // Each such close keeps a port in `TIME_WAIT` for a minute, so this uses at most 7,000.
        static CLOSES: LazyLock<Throttle> =
            LazyLock::new(|| Throttle::with_burst(1000, Duration::from_millis(10)));
        if let Sender::Http1(sender) = &mut self.sender
            && CLOSES.admit().is_some()
        {
            sender.close();
        }
    }

    /// Records that the response was read completely.
    pub(super) fn request_done(&self) {
        self.inner.is_reused.set(true);
        if let Sender::Http1(sender) = &self.sender {
            sender.request_done();
        }
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.inner.last_used.set(Instant::now());
        if matches!(&self.sender, Sender::Http2(stream) if stream.is_open)
            && let Some(sharing) = self.sharing()
        {
            sharing.record_reset();
        }
    }
}

impl Drop for Inner {
    /// Closes the connection at once, so that an incomplete request or an unread response does not
    /// continue.
    fn drop(&mut self) {
        if let Some(task) = &self.task {
            task.abort();
        }
    }
}

/// Connects, and sends `header`. With TLS, `alpn` replaces the protocols that the URL implies.
pub(super) async fn connect(
    server: &Server,
    endpoint: &Endpoint,
    can_fall_back: bool,
    header: &[u8],
    only_http1: bool,
    alpn: Option<&[u8]>,
) -> Result<Stream, ForwardError> {
    let connected = server.addresses.connect(endpoint, can_fall_back).await;
    let mut stream = connected.map_err(ForwardError::Unreachable)?;
    if let Stream::Tcp(tcp) = &stream {
        limit_unsent_to(tcp, send_limit());
    }
    // The PROXY header precedes TLS, because it is meant for the program that accepts.
    stream.write_all(header).await.map_err(ForwardError::Unreachable)?;
    let stream = match (stream, &server.tls, server.url.address()) {
        (Stream::Tcp(mut stream), Some(tls), UpstreamAddress::Tcp { authority, .. }) => {
            if server.url.protocol() == UpstreamProtocol::Postgresql {
                postgres::request_tls(&mut stream).await.map_err(ForwardError::UpstreamTls)?;
            }
            let is_fallback = only_http1 && server.url.protocol() == UpstreamProtocol::Negotiated;
            let offer = if is_fallback { UpstreamProtocol::Http1 } else { server.url.protocol() };
            let connected = tls.connect(authority.host(), stream, offer, alpn).await;
            Stream::Tls(Box::new(connected.map_err(|error| match error {
                // Lacking HTTP/1.1 must not count against the server's health.
                error if is_fallback && is_alpn_mismatch(&error) => ForwardError::NoUpgrade,
                error => ForwardError::UpstreamTls(tls.with_advice(error)),
            })?))
        }
        (stream, ..) => stream,
    };
    Ok(stream)
}

/// Whether a handshake failed because the server supports none of the offered protocols (RFC 7301,
/// section 3.2).
fn is_alpn_mismatch(error: &io::Error) -> bool {
    use rustls::AlertDescription::NoApplicationProtocol;
    let error = error.get_ref().and_then(|error| error.downcast_ref::<rustls::Error>());
    matches!(error, Some(rustls::Error::AlertReceived(NoApplicationProtocol)))
}
