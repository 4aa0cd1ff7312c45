//! Serves HTTP on a client connection, with or without TLS, and forwards each request to its site's
//! upstream.
//!
//! Each worker thread has its own [`Forwarder`], which uses `Rc` and `spawn_local` and takes no
//! locks. Bodies are streamed in both directions unless a site asks for [`buffering`].
//!
//! Code that is specific to one protocol version is in [`http1`], [`http2`] and [`http3`].

mod access;
mod activity;
mod admission;
mod budget;
mod buffering;
mod client_stream;
mod deadline;
mod drive;
pub(crate) mod eviction;
mod exchange;
mod hint_queue;
mod http1;
mod http2;
mod http3;
mod linger;
mod metered;
mod no_content;
pub(crate) mod plain;
mod priority;
mod raw_target;
pub(crate) mod recorder;
mod redirect;
pub(crate) mod relay;
pub(crate) mod reload;
mod response_body;
mod site_handle;
mod stream;
mod target;
#[cfg(test)]
pub(crate) mod tests;
mod tunnel;
mod url_rewrite;
mod waiting_upload;

use std::cell::{Cell, RefCell};
use std::fmt::Display;
use std::net::SocketAddr;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::time::Duration;

use http::request::Parts;
use http::{HeaderMap, HeaderValue, Request, StatusCode};
use hyper::body::Incoming;
use hyper::server::conn::http1::Builder as Http1Builder;
use hyper::service::service_fn;
use hyper::upgrade::OnUpgrade;
use tracing::debug;

use crate::config::{Limits, Timeouts};
use crate::files::FileCache;
use crate::http::body::ClientBody;
use crate::http::compression::CompressorSlots;
use crate::http::headers::{ForgeryFilter, Forwarding};
use crate::http::respond::ForwardError;
use crate::metrics::{Cut, RefusedRequest};
use crate::peers::client_identity::ClientIdentity;
use crate::peers::clients::Clients;
use crate::peers::connection::{ClientConnection, Protocol};
use crate::shutdown::Shutdown;
use crate::sites::Site;
use crate::spool::{SpoolStorage, SpoolUsage};
use crate::throttle::Throttle;
use crate::upstream::Upstreams;

use activity::Activity;
use client_stream::BoxedStream;
use drive::{ConnectionTimeouts, Controls, ServeError, drive};
use http1::Http1;
use http1::inspect::Inspector;
use http1::refusal::Refusal;
use http2::flood::FloodGuard;
use http2::inspect::Http2Inspector;
use http2::{Http2, StreamPacer};
use metered::{Inspection, Metered, RefusalReporter};
use recorder::Recorder;
use reload::{ReloadStatus, ReloadTracker, Settings, SettingsSource};
use site_handle::SiteHandle;
use tunnel::Tunnel;
#[cfg(any(test, feature = "fuzzing"))]
pub use {http1::fuzz::HTTP1_REQUEST, http2::fuzz::HTTP2, http3::fuzz::HTTP3};

/// hyper's default limit on the number of headers in a request.
const HYPER_MAX_HEADERS: usize = 100;

/// Maximum size of the HTTP/1 read and write buffers. Together with the header size limit, it
/// bounds a connection's memory.
const HTTP1_BUFFER_SIZE: usize = 128 * 1024;

/// Forwards the requests of one worker's connections. It owns the worker's upstream connections.
pub(crate) struct Forwarder {
    http1: Http1Builder,
    http2: h2::server::Builder,
    streams: StreamPacer,
    /// How long a stream waits while its window is closed, or its connection delivers nothing.
    stream_stall: Duration,
    upstreams: Upstreams,
    compressors: CompressorSlots,
    files: FileCache,
    /// For the warnings about an `X-Accel-Redirect` that is not followed.
    redirect_log: Throttle,
    request_spools: Rc<SpoolStorage>,
    response_spools: Rc<SpoolStorage>,
    timeouts: Timeouts,
    max_line_len: usize,
    clients: Arc<Clients>,
    limits: Limits,
}

/// One client's connection with the settings of one configuration. A connection keeps the instance
/// that it began with, and each request gets its own from [`Client::for_request`].
struct Client {
    forwarder: Rc<Forwarder>,
    connection: Rc<ClientConnection>,
    /// Weak, so that open connections and slow requests don't keep replaced sites in memory.
    settings: Weak<Settings>,
    reload_status: ReloadStatus,
    /// Set only in the instance that the connection began with.
    reload_tracker: Option<ReloadTracker>,
    recorder: Rc<Recorder>,
    activity: Arc<Activity>,
    role: Role,
    forwarding: Forwarding,
    forgery_filter: ForgeryFilter,
    /// The host of an earlier request, and its site.
    last_site: RefCell<(Box<str>, Weak<SiteHandle>)>,
    /// The `Alt-Svc` response header, which advertises HTTP/3.
    alt_svc: Option<HeaderValue>,
    /// Whether `limits.requests-per-ip` applies even if the address is that of a load balancer.
    is_limited: bool,
    /// Set by the request that switched protocols.
    tunnel: Rc<RefCell<Option<Tunnel>>>,
    /// Only for connections from a load balancer: caches the client of the previous request, which
    /// often sends the next one too.
    forwarded_client: Option<RefCell<Option<Rc<Self>>>>,
}

impl Client {
    fn new(
        settings: &Rc<Settings>,
        role: Role,
        connection: Rc<ClientConnection>,
        activity: Arc<Activity>,
        tunnel: Rc<RefCell<Option<Tunnel>>>,
    ) -> Self {
        let sites = &settings.sites;
        Self {
            forwarder: Rc::clone(&settings.forwarder),
            forwarding: Forwarding::new(&connection),
            last_site: RefCell::default(),
            forgery_filter: ForgeryFilter::new(&sites.load_balancers, connection.remote.ip()),
            alt_svc: match role {
                Role::Forward => sites.alt_svc.value(connection.local.port()),
                Role::Plain { .. } => None,
            },
            forwarded_client: sites
                .load_balancers
                .contains(connection.remote.ip())
                .then(RefCell::default),
            connection,
            settings: Rc::downgrade(settings),
            reload_status: ReloadStatus::Current,
            reload_tracker: None,
            recorder: Rc::clone(&settings.recorder),
            activity,
            role,
            is_limited: false,
            tunnel,
        }
    }

    /// Returns the client that sent a request, with the current settings: the one named by a
    /// trusted load balancer, if any, and otherwise the connection's peer.
    fn for_request(self: Rc<Self>, headers: &HeaderMap) -> Rc<Self> {
        let peer = self.current();
        let Some(forwarded_client) = &peer.forwarded_client else { return peer };
        let Some(settings) = peer.settings.upgrade() else { return peer };
        let load_balancers = &settings.sites.load_balancers;
        let is_forwarded_https = peer.connection.is_forwarded_https
            || (!peer.connection.is_https() && load_balancers.is_https(headers));
        let remote = match load_balancers.client(headers) {
            // Load balancers don't report the client's port.
            Some(address) => SocketAddr::new(address, 0),
            None if is_forwarded_https => peer.connection.remote,
            None => return peer,
        };
        let is_limited = remote != peer.connection.remote && load_balancers.limits(remote.ip());
        let mut last = forwarded_client.borrow_mut();
        if let Some(last) = last.as_ref()
            && last.connection.remote == remote
            && last.is_limited == is_limited
            && last.connection.is_forwarded_https == is_forwarded_https
        {
            return Rc::clone(last);
        }
        let connection = ClientConnection {
            remote,
            is_forwarded_https,
            ..ClientConnection::clone(&peer.connection)
        };
        let client = peer.forwarded(Rc::new(connection), is_limited);
        if let Some(previous) = last.replace(Rc::clone(&client)) {
            previous.close_upstream_connections();
        }
        client
    }

    /// Whether the connection's peer is a trusted load balancer in the current settings.
    fn is_load_balancer(self: &Rc<Self>) -> bool {
        Rc::clone(self).current().forwarded_client.is_some()
    }

    /// Returns a client on whose behalf this load balancer sends requests.
    fn forwarded(&self, connection: Rc<ClientConnection>, is_limited: bool) -> Rc<Self> {
        Rc::new(Self {
            forwarder: Rc::clone(&self.forwarder),
            forwarding: Forwarding::new(&connection),
            last_site: RefCell::default(),
            forgery_filter: self.forgery_filter.clone(),
            connection,
            settings: Weak::clone(&self.settings),
            reload_status: self.reload_status,
            reload_tracker: None,
            recorder: Rc::clone(&self.recorder),
            activity: Arc::clone(&self.activity),
            role: self.role,
            alt_svc: self.alt_svc.clone(),
            is_limited,
            tunnel: Rc::clone(&self.tunnel),
            forwarded_client: None,
        })
    }

    /// Returns the site that answers a request for `host`. Call this before the request first
    /// waits, because a reload may then free the sites.
    fn site_for(&self, host: &str) -> Result<Rc<SiteHandle>, ForwardError> {
        let settings =
            self.settings.upgrade().filter(|_| self.reload_status != ReloadStatus::Revoked);
        let Settings { sites, site_handles, .. } =
            settings.as_deref().ok_or(ForwardError::Misdirected)?;
        let mut last = self.last_site.borrow_mut();
        if *last.0 == *host
            && let Some(handle) = last.1.upgrade()
        {
            return Ok(handle);
        }
        let ClientConnection { listener, sni, local, .. } = &*self.connection;
        let site = match self.role {
            Role::Forward => sites.for_tls_request(*listener, sni.as_deref(), local.ip(), host),
            Role::Plain { .. } => sites.for_plain_request(*listener, host),
        };
        let handle = site.map(|site| site_handles.get(site));
        // Whether another name may use a TLS connection depends on certificates, which can change.
        let is_fixed = matches!(self.role, Role::Plain { .. }) || sni.as_deref() == Some(host);
        if let Some(handle) = handle.as_ref().filter(|_| is_fixed) {
            *last = (host.into(), Rc::downgrade(handle));
        }
        handle.ok_or_else(|| match sites.on(*listener).is_unknown(sni.as_deref(), host) {
            true => ForwardError::UnknownHost,
            false => ForwardError::Misdirected,
        })
    }

    /// Returns the client's certificate, if `site` asks for one. A client without TLS is described
    /// like any other that sent none, so that the rules for those apply to it.
    fn identity(&self, site: &Site) -> Option<&ClientIdentity> {
        match self.role {
            Role::Forward => self.connection.identity.as_ref(),
            Role::Plain { .. } => {
                site.policy.client_certificates.is_some().then(ClientIdentity::anonymous)
            }
        }
    }

    /// Closes the upstream connections that are bound to this client.
    fn close_upstream_connections(&self) {
        self.forwarder.upstreams.forget(&self.connection);
        if let Some(last) = self.forwarded_client.as_ref().and_then(RefCell::take) {
            last.close_upstream_connections();
        }
    }
}

/// An accepted client connection and the context needed to serve it.
pub(crate) struct NewConnection {
    pub(crate) role: Role,
    pub(crate) connection: Rc<ClientConnection>,
    /// The settings that the handshake was made with. A reload may have replaced them since.
    pub(crate) settings: Rc<Settings>,
    pub(crate) source: Rc<dyn SettingsSource>,
    /// Starts a graceful shutdown: in-flight requests finish, and no new ones are accepted. This
    /// lasts until its time is over, or until the caller drops the future.
    pub(crate) shutdown: Shutdown,
    pub(crate) place: Rc<eviction::Place>,
}

/// How the requests of a connection are answered.
#[derive(Clone, Copy)]
pub(crate) enum Role {
    /// Requests arrive over TLS, and are forwarded to their site's upstream.
    Forward,
    /// Requests arrive without TLS. Unless their site or route serves them, they are redirected to
    /// HTTPS on this port.
    Plain { port: u16 },
}

impl Forwarder {
    pub(crate) fn upstreams(&self) -> &Upstreams {
        &self.upstreams
    }

    /// Creates a forwarder without any connections.
    pub(crate) fn new(limits: &Limits, timeouts: &Timeouts, clients: &Arc<Clients>) -> Self {
        let max_line_len = limits.header_bytes.max(HTTP1_BUFFER_SIZE);
        let mut http1 = Http1Builder::new();
        http1
            .half_close(true) // `Metered` detects a disconnect instead
            .max_header_size(limits.header_bytes)
            .max_buf_size(max_line_len);
        // With any explicit limit, hyper allocates its header array for each request.
        if limits.headers != HYPER_MAX_HEADERS {
            http1.max_headers(limits.headers);
        }

        let upstreams = Upstreams::new(limits, timeouts);
        let spools = SpoolStorage::new(limits, &SpoolUsage::default());
        Self {
            http1,
            http2: http2::builder(limits),
            streams: StreamPacer::default(),
            // Longer than all per-request timers, so that those fire first and report a more
            // specific reason.
            stream_stall: timeouts.stall.max(timeouts.upstream_response) + drive::GRACE_PERIOD,
            upstreams,
            compressors: CompressorSlots::default(),
            files: FileCache::default(),
            redirect_log: Throttle::with_burst(5, Duration::from_secs(10)),
            response_spools: Rc::new(spools.for_responses()),
            request_spools: Rc::new(spools),
            timeouts: timeouts.clone(),
            max_line_len,
            clients: Arc::clone(clients),
            limits: limits.clone(),
        }
    }

    /// Makes buffered bodies share their limits with the other forwarders that use `usage`.
    pub(crate) fn with_spool_usage(mut self, usage: &SpoolUsage) -> Self {
        self.request_spools = Rc::new(SpoolStorage::new(&self.limits, usage));
        self.response_spools = Rc::new(self.request_spools.for_responses());
        self
    }

    /// Sets whether to preserve the case of HTTP/1 clients' header names, for upstreams that need
    /// it.
    pub(crate) fn with_header_case(mut self, preserve: bool) -> Self {
        self.http1.preserve_header_case(preserve);
        self
    }
}

/// Splits an HTTP/1 request, and keeps its upgrade. This is out of line so that the service stays
/// small enough to be inlined into hyper, which otherwise copies its future twice.
#[inline(never)]
fn split_http1(
    request: Request<Incoming>,
    last_upgrade: &Cell<Option<OnUpgrade>>,
) -> (Box<Parts>, ClientBody) {
    if let Some(upgrade) = request.extensions().get::<OnUpgrade>() {
        last_upgrade.set(Some(upgrade.clone()));
    }
    let (head, body) = exchange::split(request);
    (head, ClientBody::from_http1(body))
}

impl NewConnection {
    /// Serves the connection until it ends, with the negotiated version of HTTP. Must be called
    /// inside a `LocalSet`.
    pub(crate) fn serve(self, io: BoxedStream) -> impl Future<Output = ()> {
        self.serve_with(io, Arc::new(Activity::new()))
    }

    async fn serve_with(self, io: BoxedStream, activity: Arc<Activity>) {
        let protocol = self.connection.protocol;
        let shutdown = self.shutdown.clone();
        let source = Rc::clone(&self.source);
        let place = Rc::clone(&self.place);
        let client = self.into_client_with(activity);
        let io = client.metered(io);
        let limits = ConnectionTimeouts::new(&client.forwarder.timeouts, protocol);
        let last_upgrade = Cell::new(None);
        let result = if protocol == Protocol::Http1 {
            let service = service_fn({
                let client = Rc::clone(&client);
                let last_upgrade = &last_upgrade;
                move |request| {
                    let request = split_http1(request, last_upgrade);
                    // Many HTTP/1 clients would mistake a hint for the response.
                    exchange::exchange(Rc::clone(&client), request, None)
                }
            });
            let refused = |refusal: &Refusal| client.with_latest_settings().refused(refusal);
            let http = Box::pin(
                Http1::new(&client.forwarder.http1, io, service, &client.activity)
                    .on_refusal(&refused),
            );
            let controls = Controls { close: Http1::close, hibernate: Http1::hibernate };
            drive(http, controls, &client, &limits, &shutdown, &place).await
        } else {
            let http = Box::pin(Http2::new(Rc::clone(&client), io));
            let controls = Controls { close: Http2::close, hibernate: Http2::hibernate };
            drive(http, controls, &client, &limits, &shutdown, &place).await
        };
        client.activity.uploads_ended().await;
        client.with_latest_settings().finish(result);
        let tunnel = client.tunnel.take();
        if let Some(tunnel) = tunnel {
            let stall = client.with_latest_settings().forwarder.timeouts.stall;
            let connection = Rc::clone(&client.connection);
            let on_stall = || source.current().recorder.record_cut(&connection, Cut::Stall);
            // A tunnel may outlive many configurations, and needs none of them.
            drop(client);
            let drained = async {
                shutdown.requested_in_task().await;
                let timeouts = Timeouts::clone(&source.current().forwarder.timeouts);
                // Boxed, because a tunnel would otherwise reserve space for it all the time.
                Box::pin(shutdown.expired(&timeouts)).await;
                relay::Cause::Drain
            };
            // The future is boxed because few connections need it.
            Box::pin(tunnel.run(stall, drained, on_stall)).await;
        } else if let Some(upgrade) = last_upgrade.take() {
            let closing = Box::pin(tunnel::close_declined(upgrade));
            let controls = Controls::close_only(|| {});
            let result =
                Box::pin(drive(closing, controls, &client, &limits, &shutdown, &place)).await;
            client.with_latest_settings().finish(result);
        }
    }

    fn into_client(self) -> Rc<Client> {
        self.into_client_with(Arc::new(Activity::new()))
    }

    fn into_client_with(self, activity: Arc<Activity>) -> Rc<Client> {
        let Self { role, connection, settings, source, .. } = self;
        let reload_tracker = ReloadTracker::new(source, &settings.sites, &connection);
        Rc::new(Client {
            reload_tracker: Some(reload_tracker),
            ..Client::new(&settings, role, connection, activity, Rc::default())
        })
    }
}

impl Client {
    /// Records how a connection ended, and closes the upstream connections that were bound to it.
    fn finish(&self, result: Result<(), ServeError>) {
        if let Some(abuse) = self.activity.abuse() {
            let Forwarder { clients, limits, .. } = &*self.forwarder;
            self.recorder.record_abuse(&self.connection, abuse);
            clients.record_abuse(self.connection.remote.ip(), abuse, limits);
        }
        if let (Err(ServeError::HeadTimeout), true) = (&result, self.activity.has_partial_head()) {
            self.refused(&Refusal::timeout());
        }
        if let Err(reason) = result {
            match reason {
                ServeError::Stalled => self.record_cut(Cut::Stall),
                ServeError::PingTimeout => self.record_cut(Cut::Ping),
                ServeError::DrainTimeout => self.record_cut(Cut::Drain),
                _ => {}
            }
            debug!(client = %self.connection.remote, %reason, "connection ended early");
        }
        self.close_upstream_connections();
    }

    fn record_cut(&self, cut: Cut) {
        self.recorder.record_cut(&self.connection, cut);
    }

    /// Wraps `io` in the layer that meters and inspects its bytes.
    fn metered(&self, io: BoxedStream) -> Metered {
        let inspection = if self.connection.protocol == Protocol::Http1 {
            Inspection::Http1(Inspector::new(self.forwarder.max_line_len))
        } else {
            let refused = Arc::clone(&self.recorder.refused_requests);
            let reporter = RefusalReporter { client: self.connection.remote.ip(), refused };
            let guard = FloodGuard::new(self.forwarder.limits.http2_resets);
            Inspection::Http2(Box::new(Http2Inspector::new(guard)), reporter)
        };
        Metered::new(io, Arc::clone(&self.activity), inspection)
    }

    /// Records a request that hyper refused.
    fn refused(&self, refusal: &Refusal) {
        let Refusal { status, reason, request } = refusal;
        let head = request.clone().into_parts().0;
        let mut record = self.recorder.begin(&self.connection, &head);
        target::log_refused(self, &head, &mut record);
        record.set_status(status.as_u16());
        record.add_sent(refusal.answer().1);
        self.report_refusal(None, *status, reason);
    }

    fn report_refusal(&self, site: Option<&str>, status: StatusCode, reason: &dyn Display) {
        let client = self.connection.remote.ip();
        self.recorder.refused_requests.refused(
            client,
            site,
            RefusedRequest::from_status(status),
            reason,
        );
    }
}
