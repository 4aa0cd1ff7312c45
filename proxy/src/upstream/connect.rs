//! Opens connections to upstream servers, and sends requests over them.

use std::cell::{Cell, RefCell};
use std::io;
use std::net::SocketAddr;
use std::rc::{Rc, Weak};
use std::time::Duration;

use http::{Request, StatusCode};
use hyper::client::conn::{http1, http2};
use hyper_util::rt::TokioIo;
use keycore_client::eyeballs;
use tokio::io::AsyncWriteExt;
use tokio::net::UnixStream;
use tokio::sync::OwnedSemaphorePermit;
use tokio::task::{AbortHandle, spawn_local};
use tokio::time::{Instant, timeout};
use tracing::debug;

use super::Settings;
use super::group::Server;
use super::login::Login;
use super::resolve::Addresses;
use super::send::Sent;
use super::stream::{Busy, Resettable, Stream};
use crate::config::{UpstreamPlace, UpstreamScheme};
use crate::http::body::RequestBody;
use crate::http::respond::Failure;
use crate::outgoing::trust::explained;
use crate::peers::connection::ClientConnection;
use crate::peers::proxy_protocol::own_header;

/// The greatest number of simultaneous requests on an HTTP/2 connection. If a server allows fewer,
/// the others wait.
const STREAMS: u32 = 100;

/// An open connection: the handle for sending requests, and the task that reads and writes its
/// bytes.
pub(super) struct Connection {
    sender: Sender,
    open: Rc<Open>,
}

/// The HTTP library's handle for sending requests.
enum Sender {
    Http1(http1::SendRequest<RequestBody>, Busy),
    /// Each request has a clone of it, since HTTP/2 can handle many at once.
    Http2(http2::SendRequest<RequestBody>),
}

/// The connection itself. It is closed when the last reference is dropped.
struct Open {
    /// The server's address, if the connection uses TCP.
    address: Option<SocketAddr>,
    task: AbortHandle,
    /// When the last request on this connection ended.
    used: Cell<Instant>,
    /// The only client that it serves, if a PROXY header has named the client to the server.
    client: Option<Weak<ClientConnection>>,
    /// The login of the only client that it serves, if the connection is logged in.
    login: RefCell<Option<Rc<Login>>>,
    /// How long the connection may stay unused, if the server has told it.
    idle_limit: Cell<Option<Duration>>,
    /// Whether a response did not arrive in time. Then the connection gets no further requests.
    is_retired: Cell<bool>,
    _room: OwnedSemaphorePermit,
}

impl Connection {
    /// Connects to the first address of the server that accepts, within the connect timeout. The
    /// connection holds `room` until it is closed. `only_http1` is for requests that HTTP/2 can't
    /// carry. If the server expects a PROXY header, it names `client`; without a client, the
    /// connection is the proxy's own.
    pub(super) async fn open(
        server: &Server,
        addresses: &Addresses,
        settings: &Settings,
        client: Option<&Rc<ClientConnection>>,
        room: OwnedSemaphorePermit,
        only_http1: bool,
    ) -> Result<Self, Failure> {
        if only_http1 && server.url.scheme() == UpstreamScheme::H2c {
            return Err(Failure::NoUpgrade);
        }
        let header = match (server.options.sends_proxy_header, client) {
            (false, _) => Vec::new(),
            (true, Some(client)) => client.header().map_err(Failure::Unreachable)?,
            (true, None) => own_header().map_err(Failure::Unreachable)?,
        };
        let connected =
            timeout(settings.connect, connect(server, addresses, &header, only_http1)).await;
        let (stream, address) =
            connected.map_err(|_| Failure::ConnectTimeout(settings.connect))??;
        let is_http2 = server.url.scheme() == UpstreamScheme::H2c || stream.has_chosen_http2();
        if is_http2 {
            stream.keep_alive();
        }
        let busy = Busy::default();
        let io = TokioIo::new(Resettable::new(stream, busy.clone()));
        let url = server.url.clone();
        let (sender, task) = if is_http2 {
            if only_http1 {
                return Err(Failure::NoUpgrade);
            }
            let (sender, http) =
                settings.http2.handshake(io).await.map_err(Failure::UpstreamLost)?;
            let task = spawn_local(async move {
                if let Err(error) = http.await {
                    debug!(upstream = %url, %error, "upstream connection ended");
                }
            });
            (Sender::Http2(sender), task)
        } else {
            let http1 = if server.options.keeps_header_case {
                &settings.http1_as_written
            } else {
                &settings.http1
            };
            let (sender, http) = http1.handshake(io).await.map_err(Failure::UpstreamLost)?;
            let task = spawn_local(async move {
                if let Err(error) = http.with_upgrades().await {
                    debug!(upstream = %url, %error, "upstream connection ended");
                }
            });
            (Sender::Http1(sender, busy), task)
        };
        let used = Cell::new(Instant::now());
        let client = client.filter(|_| server.options.sends_proxy_header).map(Rc::downgrade);
        let open = Open {
            address,
            task: task.abort_handle(),
            used,
            client,
            login: RefCell::default(),
            idle_limit: Cell::new(None),
            is_retired: Cell::new(false),
            _room: room,
        };
        Ok(Self { sender, open: Rc::new(open) })
    }

    pub(super) fn is_closed(&self) -> bool {
        match &self.sender {
            Sender::Http1(sender, _) => sender.is_closed(),
            Sender::Http2(sender) => sender.is_closed(),
        }
    }

    /// Whether the connection can take a request now.
    pub(super) fn is_ready(&self) -> bool {
        match &self.sender {
            Sender::Http1(sender, _) => sender.is_ready(),
            Sender::Http2(sender) => {
                sender.is_ready()
                    && self.streams() < STREAMS as usize
                    && !self.open.is_retired.get()
            }
        }
    }

    /// Whether the connection may carry this client's requests.
    pub(super) fn serves(&self, client: &Rc<ClientConnection>) -> bool {
        self.open.client.as_ref().is_none_or(|only| only.as_ptr() == Rc::as_ptr(client))
            && self.open.login.borrow().as_ref().is_none_or(|login| login.is_of(client))
    }

    /// Whether the connection belonged to a client that has disconnected.
    pub(super) fn is_orphaned(&self) -> bool {
        self.open.client.as_ref().is_some_and(|only| only.strong_count() == 0)
            || self.open.login.borrow().as_ref().is_some_and(|login| login.is_over())
    }

    /// The login that the connection is bound to, if any.
    pub(super) fn login(&self) -> &RefCell<Option<Rc<Login>>> {
        &self.open.login
    }

    /// Whether the connection is bound to a login for which `is_it` returns true.
    pub(super) fn has_login(&self, is_it: impl Fn(&Login) -> bool) -> bool {
        self.open.login.borrow().as_ref().is_some_and(|login| is_it(login))
    }

    /// Sets how long the server keeps the connection open without a request.
    pub(super) fn set_idle_limit(&self, time: Duration) {
        self.open.idle_limit.set(Some(time));
    }

    /// Whether the server may already be closing the connection, if it is unused since this time.
    pub(super) fn is_closing(&self, since: Instant) -> bool {
        self.open.idle_limit.get().is_some_and(|idle_limit| since.elapsed() >= idle_limit)
    }

    /// Stops sending further requests over an HTTP/2 connection. Requests that wait for a response
    /// continue.
    pub(super) fn retire(&self) {
        self.open.is_retired.set(true);
    }

    /// Returns the beginning of the last response after the connection was closed. Empty for
    /// HTTP/2.
    pub(super) fn last_head(&self) -> Vec<u8> {
        match &self.sender {
            Sender::Http1(_, busy) => busy.last_head(),
            Sender::Http2(_) => Vec::new(),
        }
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
                Some(Self { sender: Sender::Http2(sender.clone()), open: Rc::clone(&self.open) })
            }
        }
    }

    /// The number of requests on a [shared](Self::share) connection.
    pub(super) fn streams(&self) -> usize {
        // The pool has one of the handles.
        Rc::strong_count(&self.open) - 1
    }

    pub(super) fn address(&self) -> Option<SocketAddr> {
        self.open.address
    }

    pub(super) fn used(&self) -> Instant {
        self.open.used.get()
    }

    /// Sends a request, which must be [framed](super::framing) for the connection's version of
    /// HTTP. An HTTP/1 connection is reset if it is dropped before
    /// [`Self::request_done`] was called.
    pub(super) async fn send(&mut self, request: Request<RequestBody>) -> Sent {
        match &mut self.sender {
            Sender::Http1(sender, busy) => {
                busy.begin();
                let sent = sender.try_send_request(request).await;
                if matches!(&sent, Ok(response) if response.status() == StatusCode::SWITCHING_PROTOCOLS)
                {
                    busy.end();
                }
                sent
            }
            Sender::Http2(sender) => sender.try_send_request(request).await,
        }
    }

    /// The response was read completely.
    pub(super) fn request_done(&self) {
        if let Sender::Http1(_, busy) = &self.sender {
            busy.end();
        }
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.open.used.set(Instant::now());
    }
}

impl Drop for Open {
    /// Closes the connection at once, so that an incomplete request or an unread response does not
    /// continue.
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn connect(
    server: &Server,
    addresses: &Addresses,
    header: &[u8],
    only_http1: bool,
) -> Result<(Stream, Option<SocketAddr>), Failure> {
    let (stream, address) = connect_to(server.url.place(), addresses, header).await?;
    let stream = match (stream, &server.tls, server.url.place()) {
        (Stream::Tcp(stream), Some(tls), UpstreamPlace::Tcp { authority, .. }) => {
            let tls = tls.connect(authority.host(), stream, only_http1).await;
            Stream::Tls(Box::new(tls.map_err(|error| match error {
                // It is not the server's fault that it has no HTTP/1.1.
                error if only_http1 && has_no_such_protocol(&error) => Failure::NoUpgrade,
                error => Failure::UpstreamTls(explained(error)),
            })?))
        }
        (stream, ..) => stream,
    };
    Ok((stream, address))
}

/// Connects to this place, at the first of its addresses that accepts, and sends `header`. The
/// header comes before TLS, because it is for the program that accepts the connection.
pub(crate) async fn connect_to(
    place: &UpstreamPlace,
    addresses: &Addresses,
    header: &[u8],
) -> Result<(Stream, Option<SocketAddr>), Failure> {
    let (mut stream, address) = match place {
        UpstreamPlace::Unix(path) => {
            let stream = UnixStream::connect(path).await.map_err(Failure::Unreachable)?;
            (Stream::Unix(stream), None)
        }
        UpstreamPlace::Tcp { authority, port } => {
            let found = addresses.find(authority, *port).await?;
            let (stream, address) =
                eyeballs::connect(&found).await.map_err(Failure::Unreachable)?;
            addresses.answered(&found, address);
            // Otherwise a small request would wait until the previous one is acknowledged.
            let _ = stream.set_nodelay(true);
            (Stream::Tcp(stream), Some(address))
        }
    };
    stream.write_all(header).await.map_err(Failure::Unreachable)?;
    Ok((stream, address))
}

/// Whether a handshake failed because the server supports none of the offered protocols (RFC 7301,
/// section 3.2).
fn has_no_such_protocol(error: &io::Error) -> bool {
    use rustls::AlertDescription::NoApplicationProtocol;
    let error = error.get_ref().and_then(|error| error.downcast_ref::<rustls::Error>());
    matches!(error, Some(rustls::Error::AlertReceived(NoApplicationProtocol)))
}
