//! Applies reloads to open connections.
//!
//! A connection owns no sites. Each request gets the worker's current [`Settings`] and keeps only
//! its own site, so a reload frees the previous configuration however long connections last.
//!
//! The TLS handshake and the limits of the HTTP layer can't change on an open connection. If a
//! reload affects them, the connection is closed gracefully: see [`ReloadStatus`].

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;

use http::header::CONNECTION;
use http::{HeaderValue, Response, StatusCode};
use tokio::sync::Mutex;
use tokio::task::yield_now;

use super::eviction::OpenConnections;
use super::recorder::Recorder;
use super::site_handle::SiteHandles;
use super::{Client, Forwarder, Role};
use crate::config::MinTls;
use crate::peers::client_identity::ClientIdentity;
use crate::peers::connection::{ClientConnection, Protocol};
use crate::shutdown::Shutdown;
use crate::sites::Sites;

/// One worker's part of a configuration that requests need.
pub(crate) struct Settings {
    /// Reused by reloads that change neither `[limits]` nor `[timeouts]`.
    pub(crate) forwarder: Rc<Forwarder>,
    pub(crate) sites: Arc<Sites>,
    pub(crate) site_handles: Box<SiteHandles>,
    pub(crate) recorder: Rc<Recorder>,
    /// The HTTPS port to which clients of plain HTTP are redirected.
    pub(crate) redirect_port: u16,
    /// Whether the proxy follows a controller.
    pub(crate) has_controller: bool,
    /// Requested when a reload has replaced these settings.
    pub(crate) replaced: Shutdown,
    /// Makes open connections take turns to verify their client certificates again.
    pub(crate) reverification: Mutex<()>,
}

/// Provides the settings of the latest reload.
pub(crate) trait SettingsSource {
    /// Returns the current settings. Called for each request, so it must be cheap.
    fn current(&self) -> Rc<Settings>;

    /// Whether slow clients must make room for others.
    fn are_connections_scarce(&self) -> bool;

    /// Returns the connections among which idle ones make room for others.
    fn open_connections(&self) -> Rc<OpenConnections>;
}

/// How a connection relates to the current configuration.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ReloadStatus {
    /// A new connection would be equivalent.
    Current,
    /// A new connection would have other limits, or be asked for an optional certificate. Requests
    /// are served, but the client is asked to reconnect.
    Outdated,
    /// The handshake would now be refused. Further requests get 421, and the connection is closed
    /// as soon as those in flight have finished.
    Revoked,
}

/// The per-connection state that is needed to apply reloads.
pub(super) struct ReloadTracker {
    source: Rc<dyn SettingsSource>,
    /// The client for the latest settings that were applied. `None` before the first reload.
    latest: RefCell<Option<Rc<Client>>>,
    /// Whether the SNI name had a site of its own, rather than a catch-all or default site.
    was_listed: bool,
    /// Whether the handshake was restricted to the algorithms of CNSA 2.0.
    was_cnsa2: bool,
    /// The digest of the last client certificate policy that accepted the client.
    accepted_by: Cell<[u8; 32]>,
}

impl ReloadTracker {
    /// Creates the state of a connection whose handshake was made for one of `sites`.
    pub(super) fn new(
        source: Rc<dyn SettingsSource>,
        sites: &Sites,
        connection: &ClientConnection,
    ) -> Self {
        let was_cnsa2 = sites.is_cnsa2;
        let sites = sites.on(connection.listener);
        let sni = sites.handshake_host(connection.sni.as_deref(), connection.local.ip());
        let listed = sni.and_then(|name| sites.find_listed(name)).filter(|site| site.has_tls);
        let site = listed.or_else(|| sites.for_sni(sni));
        Self {
            source,
            latest: RefCell::default(),
            was_listed: listed.is_some(),
            was_cnsa2,
            accepted_by: Cell::new(site.map_or([0; 32], |site| site.policy.ticket_context())),
        }
    }

    /// Checks a connection's handshake against the requirements of `sites`. Also returns the
    /// identity that may be forwarded to upstreams.
    fn check_handshake(
        &self,
        connection: &ClientConnection,
        sites: &Sites,
    ) -> (ReloadStatus, Option<ClientIdentity>) {
        const REVOKED: (ReloadStatus, Option<ClientIdentity>) = (ReloadStatus::Revoked, None);
        if sites.is_cnsa2 && !self.was_cnsa2 {
            return REVOKED;
        }
        let sites = sites.on(connection.listener);
        let sni = sites.handshake_host(connection.sni.as_deref(), connection.local.ip());
        let has_lost_site = sni.map_or(self.was_listed, |name| {
            // A catch-all site with listed routes has routes for the name, like a site of its own.
            let catch_all = || sites.find(name).filter(|site| site.routes.are_listed());
            let site = sites.find_listed(name).or_else(catch_all);
            sites.find_passthrough(name).is_some()
                || (self.was_listed && !site.is_some_and(|site| site.has_tls))
        });
        let Some(site) = sites.for_sni(sni).filter(|_| !has_lost_site) else { return REVOKED };
        if site.policy.min_version == MinTls::Tls13 && connection.handshake.version != "TLSv1.3" {
            return REVOKED;
        }
        let Some(clients) = &site.policy.client_certificates else {
            return (ReloadStatus::Current, None);
        };
        if clients.digest() != self.accepted_by.get() {
            if !clients.accepts(connection.identity.as_ref().map_or(&[], ClientIdentity::chain)) {
                return REVOKED;
            }
            self.accepted_by.set(clients.digest());
        }
        match &connection.identity {
            Some(identity) => (ReloadStatus::Current, Some(identity.clone())),
            None => (ReloadStatus::Outdated, Some(ClientIdentity::anonymous().clone())),
        }
    }
}

impl Client {
    /// Returns this connection's client for the current settings.
    pub(super) fn current(self: Rc<Self>) -> Rc<Self> {
        let Some(reload_tracker) = &self.reload_tracker else { return self };
        let settings = reload_tracker.source.current();
        // A weak reference keeps its allocation, so the address identifies the settings.
        let is_current = |client: &Self| client.settings.as_ptr() == Rc::as_ptr(&settings);
        if is_current(&self) {
            return self;
        }
        let latest = self.with_latest_settings();
        if is_current(&latest) { latest } else { self.apply(reload_tracker, &latest, &settings) }
    }

    pub(super) fn are_connections_scarce(&self) -> bool {
        self.reload_tracker.as_ref().is_some_and(|it| it.source.are_connections_scarce())
    }

    pub(super) fn open_connections(&self) -> Option<Rc<OpenConnections>> {
        self.reload_tracker.as_ref().map(|it| it.source.open_connections())
    }

    /// Returns this connection's client for the latest settings that were applied to it.
    pub(super) fn with_latest_settings(self: &Rc<Self>) -> Rc<Self> {
        let latest = self
            .reload_tracker
            .as_ref()
            .and_then(|reload_tracker| reload_tracker.latest.borrow().clone());
        latest.unwrap_or_else(|| Rc::clone(self))
    }

    /// Creates the client for new settings, which succeeds `previous`.
    #[cold]
    fn apply(
        &self,
        reload_tracker: &ReloadTracker,
        previous: &Self,
        settings: &Rc<Settings>,
    ) -> Rc<Self> {
        let (role, (mut reload_status, identity)) = match self.role {
            Role::Forward => {
                (Role::Forward, reload_tracker.check_handshake(&self.connection, &settings.sites))
            }
            Role::Plain { .. } => {
                (Role::Plain { port: settings.redirect_port }, (ReloadStatus::Current, None))
            }
        };
        if reload_status == ReloadStatus::Current
            && !Rc::ptr_eq(&self.forwarder, &settings.forwarder)
        {
            reload_status = ReloadStatus::Outdated;
        }
        // The connection's own timer still has the old timeouts, and must not fire first.
        let timeouts = &settings.forwarder.timeouts;
        self.activity.extend_stall_timeout(timeouts.stall.max(timeouts.upstream_response));
        // Upstream connections are bound to this allocation, so it is kept if possible.
        let connection = if identity == previous.connection.identity {
            Rc::clone(&previous.connection)
        } else {
            Rc::new(ClientConnection { identity, ..ClientConnection::clone(&self.connection) })
        };
        let client = Rc::new(Self {
            reload_status,
            ..Self::new(
                settings,
                role,
                connection,
                Arc::clone(&self.activity),
                Rc::clone(&self.tunnel),
            )
        });
        client.inherit_upstream_connections(previous);
        reload_tracker.latest.replace(Some(Rc::clone(&client)));
        client
    }

    /// Keeps the upstream connections that are bound to `previous`, such as NTLM logins, or closes
    /// them if this client can't use them.
    fn inherit_upstream_connections(&self, previous: &Self) {
        if !Rc::ptr_eq(&self.forwarder, &previous.forwarder)
            || !Rc::ptr_eq(&self.connection, &previous.connection)
        {
            return previous.close_upstream_connections();
        }
        let Some(last) = previous.forwarded_client.as_ref().and_then(RefCell::take) else { return };
        match &self.forwarded_client {
            Some(cache) => {
                cache.replace(Some(self.forwarded(Rc::clone(&last.connection), last.is_limited)));
            }
            None => last.close_upstream_connections(),
        }
    }

    /// Completes when a reload requires a graceful shutdown of the connection. Must be polled by a
    /// single task.
    pub(super) async fn retired(self: &Rc<Self>) {
        let Some(reload_tracker) = &self.reload_tracker else {
            return std::future::pending().await;
        };
        loop {
            // Read first, so that a reload in between can't be missed.
            let replaced = reload_tracker.source.current().replaced.clone();
            let reload_status = Rc::clone(self).current().reload_status;
            match reload_status {
                ReloadStatus::Revoked => return,
                // Closing an idle HTTP/1 connection would lose a request that is in transit, so
                // `announce_close` ends it with its next response.
                ReloadStatus::Outdated if self.connection.protocol != Protocol::Http1 => return,
                ReloadStatus::Outdated | ReloadStatus::Current => {}
            }
            replaced.requested_in_task().await;
            if self.connection.identity.is_some() {
                Box::pin(wait_for_turn(reload_tracker.source.current())).await;
            }
        }
    }

    /// Makes `response` the last one of an HTTP/1 connection that a reload or a drain has retired.
    pub(super) fn announce_close<B>(&self, response: &mut Response<B>) {
        if (self.reload_status != ReloadStatus::Current || self.activity.is_draining())
            && self.connection.protocol == Protocol::Http1
            && response.status() != StatusCode::SWITCHING_PROTOCOLS
        {
            response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
        }
    }
}

/// Lets one connection continue per iteration of the event loop. Otherwise a new CRL would stall
/// the worker until it has verified the certificates of all connections.
pub(crate) async fn wait_for_turn(settings: Rc<Settings>) {
    let _turn = settings.reverification.lock().await;
    yield_now().await;
}
