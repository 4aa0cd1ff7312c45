//! Serves HTTP on a client's connection after its TLS handshake, and forwards each request to the
//! upstream of its site.
//!
//! Each worker thread has its own [`Forwarder`], which uses `Rc`, no locks, and tasks by
//! `spawn_local`. Bodies are streamed both ways and never collected.

mod activity;
mod budget;
mod client_stream;
mod drive;
mod exchange;
mod http1;
mod http2;
mod http3;
mod metered;
mod own_address;
mod raw_target;
pub(crate) mod recorder;
mod redirect;
pub(crate) mod relay;
mod response_body;
mod stream;
mod target;
#[cfg(test)]
pub(crate) mod tests;
mod tunnel;

use std::cell::RefCell;
use std::fmt::Display;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use http::{HeaderMap, HeaderValue, Request, StatusCode};
use hyper::body::Incoming;
use hyper::server::conn::http1::Builder as Http1Builder;
use hyper::service::service_fn;
use tracing::debug;

use crate::config::{Limits, Timeouts};
use crate::http::body::ClientBody;
use crate::http::compression::CompressorSlots;
use crate::http::headers::Forwarding;
use crate::metrics::RefusedRequest;
use crate::peers::clients::Clients;
use crate::peers::connection::{ClientConnection, Protocol};
use crate::shutdown::Shutdown;
use crate::sites::Sites;
use crate::upstream::Upstreams;

use activity::Activity;
use client_stream::ClientStream;
use drive::{Commands, ConnectionTimeouts, Ended, drive};
use http1::Http1;
use http1::inspect::Inspector;
use http1::refusal::Refusal;
use http2::Http2;
use http2::flood::FloodGuard;
use http2::watch::Http2Watch;
use metered::{Metered, RefusalReporter, Watch};
use recorder::Recorder;
use tunnel::Tunnel;

/// The most that HTTP/1 reads or writes at once. Together with the limit for header fields, this
/// limits the memory of a connection.
const HTTP1_BUFFER: usize = 128 * 1024;

/// Forwards the requests of one worker's connections. It owns the worker's upstream connections.
pub(crate) struct Forwarder {
    http1: Http1Builder,
    http2: h2::server::Builder,
    /// How long a stream waits for the client's flow control window.
    stream_stall: Duration,
    upstreams: Upstreams,
    compressors: CompressorSlots,
    timeouts: Timeouts,
    longest_line: usize,
    clients: Arc<Clients>,
    limits: Limits,
}

/// One client's connection, shared by all its requests.
struct Client {
    forwarder: Rc<Forwarder>,
    connection: Rc<ClientConnection>,
    sites: Arc<Sites>,
    recorder: Rc<Recorder>,
    activity: Arc<Activity>,
    role: Role,
    forwarding: Forwarding,
    /// What responses tell about HTTP/3.
    alt_svc: Option<HeaderValue>,
    /// Set by the request that switched protocols.
    tunnel: Rc<RefCell<Option<Tunnel>>>,
    /// For a load balancer's connection: the client whose request came last. It often has the next
    /// request, too.
    behind: Option<RefCell<Option<Rc<Self>>>>,
}

impl Client {
    /// Returns the client of a request that came over this connection. If a load balancer forwarded
    /// the request and names a client, it is that one.
    fn of_request(self: Rc<Self>, headers: &HeaderMap) -> Rc<Self> {
        let Some(behind) = &self.behind else { return self };
        let Some(address) = self.sites.load_balancers.client(headers) else { return self };
        let mut last = behind.borrow_mut();
        if let Some(last) = last.as_ref().filter(|last| last.connection.remote.ip() == address) {
            return Rc::clone(last);
        }
        // Load balancers don't tell the client's port.
        let remote = SocketAddr::new(address, 0);
        let connection =
            Rc::new(ClientConnection { remote, ..ClientConnection::clone(&self.connection) });
        let client = Rc::new(Self {
            forwarder: Rc::clone(&self.forwarder),
            forwarding: Forwarding::of(&connection),
            connection,
            sites: Arc::clone(&self.sites),
            recorder: Rc::clone(&self.recorder),
            activity: Arc::clone(&self.activity),
            role: self.role,
            alt_svc: self.alt_svc.clone(),
            tunnel: Rc::clone(&self.tunnel),
            behind: None,
        });
        if let Some(before) = last.replace(Rc::clone(&client)) {
            self.forwarder.upstreams.forget(&before.connection);
        }
        client
    }
}

/// A client's connection, and what is needed to serve it.
pub(crate) struct NewConnection {
    pub(crate) role: Role,
    pub(crate) connection: Rc<ClientConnection>,
    pub(crate) sites: Arc<Sites>,
    pub(crate) recorder: Rc<Recorder>,
    /// When this is requested, running requests are finished, and no further ones are accepted.
    /// This takes at most `timeouts.drain`, or until the caller drops the future.
    pub(crate) shutdown: Shutdown,
}

/// How the requests of a connection are answered.
#[derive(Clone, Copy)]
pub(crate) enum Role {
    /// The upstreams of their sites answer.
    Forward,
    /// The requests came in plain HTTP/1.1. Clients are redirected to HTTPS on this port.
    Redirect { port: u16 },
}

impl Forwarder {
    /// Creates a forwarder without any connections.
    pub(crate) fn new(limits: &Limits, timeouts: &Timeouts, clients: &Arc<Clients>) -> Self {
        let longest_line = limits.header_bytes.max(HTTP1_BUFFER);
        let mut http1 = Http1Builder::new();
        http1
            .half_close(false) // a client that has closed its connection no longer wants a response
            .max_headers(limits.headers)
            .max_header_size(limits.header_bytes)
            .max_buf_size(longest_line);

        let upstreams = Upstreams::new(limits, timeouts);
        Self {
            http1,
            http2: http2::builder(limits),
            // This is longer than every timer of a request, so that those can report a more exact
            // reason.
            stream_stall: timeouts.stall.max(timeouts.upstream_response) + drive::GRACE,
            upstreams,
            compressors: CompressorSlots::default(),
            timeouts: timeouts.clone(),
            longest_line,
            clients: Arc::clone(clients),
            limits: limits.clone(),
        }
    }

    /// Whether to preserve the upper and lower case of HTTP/1 clients' header names, for upstreams
    /// that need it.
    pub(crate) fn keeping_header_case(mut self, keeps: bool) -> Self {
        self.http1.preserve_header_case(keeps);
        self
    }

    /// Serves a connection until it ends, with the negotiated version of HTTP. Must be called
    /// inside a `LocalSet`.
    pub(crate) async fn serve<IO>(self: &Rc<Self>, io: IO, new: NewConnection)
    where
        IO: ClientStream + Send + 'static,
    {
        let protocol = new.connection.protocol;
        let shutdown = new.shutdown.clone();
        let retired = shutdown.clone();
        let client = self.client(new);
        let io = client.metered(io);
        let activity = &client.activity;
        let limits = ConnectionTimeouts::new(&self.timeouts, protocol);
        let ended = if protocol == Protocol::Http1 {
            let service = service_fn({
                let client = Rc::clone(&client);
                move |request: Request<Incoming>| {
                    exchange::exchange(Rc::clone(&client), request.map(ClientBody::of_http1))
                }
            });
            let refused = |refusal: &Refusal| client.refused(refusal);
            let http =
                Box::pin(Http1::new(&self.http1, io, service, activity).on_refusal(&refused));
            let commands = Commands { close: Http1::close, rest: Http1::rest };
            drive(http, commands, activity, &limits, shutdown).await
        } else {
            let http = Box::pin(Http2::new(Rc::clone(&client), io));
            let commands = Commands { close: Http2::close, rest: Http2::rest };
            drive(http, commands, activity, &limits, shutdown).await
        };
        self.ended(&client, ended);
        let tunnel = client.tunnel.take();
        if let Some(tunnel) = tunnel {
            let Timeouts { idle, drain, .. } = self.timeouts;
            // The future is boxed because few connections need it.
            Box::pin(tunnel.run(relay::RelayTimeouts { idle, drain, retired })).await;
        }
    }

    fn client(self: &Rc<Self>, new: NewConnection) -> Rc<Client> {
        let NewConnection { role, connection, sites, recorder, .. } = new;
        Rc::new(Client {
            forwarder: Rc::clone(self),
            forwarding: Forwarding::of(&connection),
            alt_svc: sites.alt_svc.value(connection.local.port()),
            activity: Arc::new(Activity::new()),
            role,
            behind: sites.load_balancers.include(connection.remote.ip()).then(RefCell::default),
            connection,
            sites,
            recorder,
            tunnel: Rc::default(),
        })
    }

    /// Records how a connection has ended, and closes the upstream connections that were its own.
    fn ended(&self, client: &Client, ended: Result<(), Ended>) {
        let activity = &client.activity;
        if let Some(abuse) = activity.abuse() {
            client.recorder.abused(&client.connection, abuse);
            self.clients.abused(client.connection.remote.ip(), abuse, &self.limits);
        }
        if let (Err(Ended::SlowHead), true) = (&ended, activity.has_begun_head()) {
            client.refused(&Refusal::slow());
        }
        if let Err(reason) = ended {
            debug!(client = %client.connection.remote, %reason, "connection ended early");
        }
        self.upstreams.forget(&client.connection);
        if let Some(last) = client.behind.as_ref().and_then(RefCell::take) {
            self.upstreams.forget(&last.connection);
        }
    }
}

impl Client {
    /// Returns the connection with what counts and inspects its bytes.
    fn metered<IO>(&self, io: IO) -> Metered<IO> {
        let watch = if self.connection.protocol == Protocol::Http1 {
            Watch::Http1(Inspector::new(self.forwarder.longest_line))
        } else {
            let refused = Arc::clone(&self.recorder.refused_requests);
            let reporter = RefusalReporter { client: self.connection.remote.ip(), refused };
            let guard = FloodGuard::new(self.forwarder.limits.http2_resets);
            Watch::Http2(Box::new(Http2Watch::new(guard)), reporter)
        };
        Metered::new(io, Arc::clone(&self.activity), watch)
    }

    /// Records a request that hyper refused.
    fn refused(&self, refusal: &Refusal) {
        let Refusal { status, reason, request } = refusal;
        let mut record = self.recorder.begin(&self.connection, request);
        record.answered(status.as_u16());
        record.sent(refusal.answer().1);
        self.report_refusal(*status, reason);
    }

    fn report_refusal(&self, status: StatusCode, reason: &dyn Display) {
        let client = self.connection.remote.ip();
        self.recorder.refused_requests.refused(client, RefusedRequest::of(status), reason);
    }
}
