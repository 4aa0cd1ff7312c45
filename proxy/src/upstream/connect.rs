//! Opens connections to upstream servers, and sends requests over them.

use std::cell::{Cell, RefCell};
use std::io;
use std::pin::Pin;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::time::Duration;

use http::{Request, Response};
use hyper::client::conn::http2;
use hyper_util::rt::TokioIo;
use tokio::io::AsyncWriteExt;
use tokio::sync::OwnedSemaphorePermit;
use tokio::task::{AbortHandle, spawn_local};
use tokio::time::{Instant, Sleep, timeout};
use tracing::debug;

use super::Settings;
use super::body::UpstreamBody;
use super::endpoint::Endpoint;
use super::group::Server;
use super::http1::Http1;
use super::login::Login;
use super::no_response::NoResponse;
use super::stream::{ExchangeTracker, Resettable, Stream};
use crate::config::{UpstreamAddress, UpstreamProtocol};
use crate::http::body::RequestBody;
use crate::http::respond::ForwardError;
use crate::outgoing::trust::with_advice;
use crate::peers::connection::ClientConnection;
use crate::peers::proxy_protocol::local_header;

/// The maximum number of simultaneous requests on an HTTP/2 connection. If a server allows fewer,
/// the others wait.
const MAX_STREAMS: u32 = 100;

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
    Http2(Box<http2::SendRequest<RequestBody>>),
}

/// State shared by all handles of a connection. Dropping it closes the connection.
struct Inner {
    task: AbortHandle,
    /// When the last request on this connection ended.
    last_used: Cell<Instant>,
    /// The client that the connection is bound to, if it started with a PROXY header.
    client: Option<Weak<ClientConnection>>,
    /// The connection-based authentication that binds it to a client, if any.
    login: RefCell<Option<Rc<Login>>>,
    /// How long the connection may stay idle, if the server has announced a limit.
    idle_limit: Cell<Option<Duration>>,
    /// Set after a response timeout. The connection then gets no further requests.
    is_retired: Cell<bool>,
    /// Whether a response was completed.
    is_reused: Cell<bool>,
    _permit: OwnedSemaphorePermit,
}

impl Connection {
    /// Connects to one address of the server, within the connect timeout. The
    /// connection holds `permit` until it is closed. `only_http1` is for requests that HTTP/2 can't
    /// carry. If the server expects a PROXY header, the header names `client`, or uses the `LOCAL`
    /// command if there is none.
    pub(super) async fn open(
        server: &Server,
        endpoint: &Endpoint,
        settings: &Settings,
        client: Option<&Rc<ClientConnection>>,
        permit: OwnedSemaphorePermit,
        only_http1: bool,
    ) -> Result<Self, ForwardError> {
        if only_http1 && server.url.protocol() == UpstreamProtocol::Http2 {
            return Err(ForwardError::NoUpgrade);
        }
        let header = match (server.options.sends_proxy_header, client) {
            (false, _) => Vec::new(),
            (true, Some(client)) => client.proxy_header().map_err(ForwardError::Unreachable)?,
            (true, None) => local_header().map_err(ForwardError::Unreachable)?,
        };
        // A health check has no client, and must judge its own address.
        let connecting = connect(server, endpoint, client.is_some(), &header, only_http1);
        let connected = timeout(settings.connect, connecting).await;
        let stream = connected.map_err(|_| ForwardError::ConnectTimeout(settings.connect))??;
        let is_http2 =
            server.url.protocol() == UpstreamProtocol::Http2 || stream.negotiated_http2();
        if is_http2 {
            stream.enable_keepalive();
        }
        let url = Arc::clone(&server.url);
        let log = move |result: hyper::Result<()>| {
            if let Err(error) = result {
                debug!(upstream = %url, %error, "upstream connection ended");
            }
        };
        let (sender, task) = if is_http2 {
            if only_http1 {
                return Err(ForwardError::NoUpgrade);
            }
            let handshake = settings
                .http2
                .handshake(TokioIo::new(Resettable::new(stream, ExchangeTracker::default())))
                .await;
            let (sender, http) =
                handshake.map_err(|error| ForwardError::UpstreamConnection(error.into()))?;
            (Sender::Http2(Box::new(sender)), spawn_local(async move { log(http.await) }))
        } else {
            let keeps_case = server.options.keeps_header_case;
            let builder =
                if keeps_case { &settings.http1_preserving_case } else { &settings.http1 };
            let (sender, http) = Http1::new(stream, Rc::clone(builder), keeps_case);
            (Sender::Http1(sender), spawn_local(async move { log(http.await) }))
        };
        let last_used = Cell::new(Instant::now());
        let client = client.filter(|_| server.options.sends_proxy_header).map(Rc::downgrade);
        let inner = Inner {
            task: task.abort_handle(),
            last_used,
            client,
            login: RefCell::default(),
            idle_limit: Cell::new(None),
            is_retired: Cell::new(false),
            is_reused: Cell::new(false),
            _permit: permit,
        };
        Ok(Self { sender, inner: Rc::new(inner), response_timer: None })
    }

    pub(super) fn is_closed(&self) -> bool {
        match &self.sender {
            Sender::Http1(sender) => sender.is_closed(),
            Sender::Http2(sender) => sender.is_closed(),
        }
    }

    /// Whether the connection can take a request now.
    pub(super) fn is_ready(&self) -> bool {
        match &self.sender {
            Sender::Http1(sender) => sender.is_ready(),
            Sender::Http2(sender) => {
                sender.is_ready()
                    && self.streams() < MAX_STREAMS as usize
                    && !self.inner.is_retired.get()
            }
        }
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
        self.inner.idle_limit.set(Some(time));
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

    /// Whether [`Self::send`] would return this request after a failure, if it is repeatable.
    pub(super) fn keeps(&self, request: &Request<RequestBody>) -> bool {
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
    pub(super) fn share(&self) -> Option<Self> {
        match &self.sender {
            Sender::Http1(..) => None,
            Sender::Http2(sender) => {
                let sender = Sender::Http2(sender.clone());
                Some(Self { sender, inner: Rc::clone(&self.inner), response_timer: None })
            }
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
    /// [`Self::request_done`] was called.
    pub(super) async fn send(
        &mut self,
        request: Box<Request<RequestBody>>,
    ) -> Result<Response<UpstreamBody>, NoResponse> {
        match &mut self.sender {
            Sender::Http1(sender) => sender.send(request).await,
            Sender::Http2(sender) => {
                let response = Box::pin(sender.try_send_request(*request));
                Ok(response.await?.map(UpstreamBody::Hyper))
            }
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
    }
}

impl Drop for Inner {
    /// Closes the connection at once, so that an incomplete request or an unread response does not
    /// continue.
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn connect(
    server: &Server,
    endpoint: &Endpoint,
    can_fall_back: bool,
    header: &[u8],
    only_http1: bool,
) -> Result<Stream, ForwardError> {
    let connected = server.addresses.connect(endpoint, can_fall_back).await;
    let mut stream = connected.map_err(ForwardError::Unreachable)?;
    // The PROXY header precedes TLS, because it is meant for the program that accepts.
    stream.write_all(header).await.map_err(ForwardError::Unreachable)?;
    let stream = match (stream, &server.tls, server.url.address()) {
        (Stream::Tcp(stream), Some(tls), UpstreamAddress::Tcp { authority, .. }) => {
            let is_fallback = only_http1 && server.url.protocol() == UpstreamProtocol::Negotiated;
            let offer = if is_fallback { UpstreamProtocol::Http1 } else { server.url.protocol() };
            let tls = tls.connect(authority.host(), stream, offer).await;
            Stream::Tls(Box::new(tls.map_err(|error| match error {
                // Lacking HTTP/1.1 must not count against the server's health.
                error if is_fallback && is_alpn_mismatch(&error) => ForwardError::NoUpgrade,
                error => ForwardError::UpstreamTls(with_advice(error)),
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
