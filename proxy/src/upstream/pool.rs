//! The connection pool of one upstream server.

use std::cell::{Cell, RefCell};
use std::collections::{HashMap, VecDeque};
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::time::Duration;

use http::{Request, Response};
use tokio::sync::{Mutex, OwnedSemaphorePermit, Semaphore};
use tokio::task::spawn_local;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tracing::warn;

use super::Settings;
use super::connect::Connection;
use super::endpoint::Endpoint;
use super::group::Server;
use super::login::{Credentials, Login, Logins};
use crate::config::UpstreamProtocol;
use crate::http::body::{AbortReason, RequestBody};
use crate::http::respond::ForwardError;
use crate::peers::connection::{ClientConnection, Protocol};
use crate::throttle::Throttle;

/// How many characters of a path are logged. The path may have 64 KiB.
const MAX_LOGGED_PATH_CHARS: usize = 200;

/// One worker's connections to one address of a server.
pub(super) struct Pool {
    server: Arc<Server>,
    endpoint: Arc<Endpoint>,
    /// HTTP/2 connections, each of which serves many requests.
    shared: RefCell<Vec<Connection>>,
    /// Held while an HTTP/2 connection is being opened, so that new requests wait and then share
    /// it. There is one lock for all clients, or one per client if connections are bound to
    /// clients.
    connect_lock: RefCell<HashMap<*const ClientConnection, Weak<Mutex<()>>>>,
    speaks_http2: Cell<bool>,
    /// Whether the server has refused an HTTP/2 request and demanded HTTP/1.1 for it.
    pub(super) wants_http1: Cell<bool>,
    /// Connection-based logins.
    pub(super) logins: Logins,
    /// Whether any connection of this worker is bound to a single client.
    has_bound_connections: Rc<Cell<bool>>,
    /// The number of requests for this server, including those that wait for a connection.
    in_flight: Cell<u32>,
    waiting: Cell<usize>,
    /// Idle HTTP/1.1 connections. The most recently used one is at the back and is taken first, so
    /// that surplus ones expire at the front.
    idle: RefCell<VecDeque<Idle>>,
    /// Limits the number of connections, both active and idle.
    permits: Arc<Semaphore>,
    max_idle: usize,
    max_age: Duration,
    sweeping: Cell<bool>,
    /// Rate-limits log messages about failed requests.
    log_throttle: Throttle,
}

struct Idle {
    connection: Connection,
    since: Instant,
}

impl Pool {
    pub(super) fn new(
        server: Arc<Server>,
        endpoint: Arc<Endpoint>,
        settings: &Settings,
        has_bound_connections: &Rc<Cell<bool>>,
    ) -> Self {
        if server.options.sends_proxy_header {
            has_bound_connections.set(true);
        }
        let connections = server.options.max_connections.unwrap_or(settings.connections);
        Self {
            endpoint,
            shared: RefCell::default(),
            connect_lock: RefCell::default(),
            speaks_http2: Cell::new(server.url.protocol() == UpstreamProtocol::Http2),
            wants_http1: Cell::new(false),
            logins: Logins::default(),
            has_bound_connections: Rc::clone(has_bound_connections),
            server,
            in_flight: Cell::new(0),
            waiting: Cell::new(0),
            idle: RefCell::default(),
            permits: Arc::new(Semaphore::new(connections)),
            max_idle: settings.idle_connections,
            max_age: settings.idle,
            sweeping: Cell::new(false),
            log_throttle: Throttle::new(),
        }
    }

    pub(super) fn server(&self) -> &Arc<Server> {
        &self.server
    }

    pub(super) fn endpoint(&self) -> &Arc<Endpoint> {
        &self.endpoint
    }

    /// Closes the connections to an address that is gone. Those in use close after their requests.
    pub(super) fn drain(&self) {
        self.idle.borrow_mut().clear();
        self.shared.borrow_mut().clear();
    }

    pub(super) fn in_flight(&self) -> u32 {
        self.in_flight.get()
    }

    /// Takes a connection that is ready for a request of `client`: an HTTP/2 connection, or else
    /// the HTTP/1.1 connection that was used last.
    pub(super) fn take(
        &self,
        client: &Rc<ClientConnection>,
        _request: &Request<RequestBody>,
        only_http1: bool,
    ) -> Option<Connection> {
        let serves = |connection: &Connection| connection.serves(client);
        if self.speaks_http2.get()
            && !only_http1
            && let Some(connection) = self.take_shared(serves)
        {
            return Some(connection);
        }
        self.take_idle(serves)
    }

    /// Returns a suitable HTTP/2 connection.
    fn take_shared(&self, is_suitable: impl Fn(&Connection) -> bool) -> Option<Connection> {
        let mut shared = self.shared.borrow_mut();
        shared.retain(|connection| !connection.is_closed());
        shared
            .iter()
            .find(|connection| is_suitable(connection) && connection.is_ready())
            .and_then(Connection::share)
    }

    /// Returns the suitable HTTP/1.1 connection that was used last.
    fn take_idle(&self, is_suitable: impl Fn(&Connection) -> bool) -> Option<Connection> {
        let mut idle = self.idle.borrow_mut();
        for index in (0..idle.len()).rev() {
            let Idle { connection, since } = &idle[index];
            if connection.is_closed() || connection.is_closing(*since) {
                idle.remove(index);
            } else if is_suitable(connection) && connection.is_ready() {
                return idle.remove(index).map(|idle| idle.connection);
            }
            // Otherwise the connection stays in the pool. It may be suitable but not ready, because
            // the upstream is still receiving the rest of a request that it has answered.
        }
        None
    }

    /// Like [`Self::take`], for clients that use connection-based authentication. Returns the
    /// connection on which `client` is logged in, waiting for it briefly if necessary. Falls back
    /// to an unbound connection, which a request with credentials then binds to the client.
    pub(super) async fn take_bound(
        &self,
        settings: &Settings,
        client: &Rc<ClientConnection>,
        _request: &Request<RequestBody>,
        credentials: Option<Credentials>,
        only_http1: bool,
    ) -> Option<Connection> {
        // A request without credentials can use another connection. At worst, the client must log
        // in again.
        let limit = if credentials.is_some() { settings.connect } else { settings.connect / 5 };
        let deadline = Instant::now() + limit;
        // An HTTP/1 client has only one request at a time. So the connection on which it logged in
        // last is the right one.
        let is_http1_client = client.protocol == Protocol::Http1;
        let is_suitable = |login: &Login| {
            login.belongs_to(client)
                && match credentials {
                    _ if is_http1_client => true,
                    Some(Credentials::ChallengeResponse) => login.is_in_progress(),
                    Some(Credentials::Initial | Credentials::Complete) => !login.is_in_progress(),
                    None => login.is_done(),
                }
        };
        loop {
            let changed = self.logins.changed.notified();
            let should_wait = self.logins.should_wait(client, credentials);
            if credentials != Some(Credentials::Initial) || !should_wait {
                let is_bound = |connection: &Connection| connection.has_login(is_suitable);
                let bound = if only_http1 { None } else { self.take_shared(is_bound) };
                if let Some(bound) = bound.or_else(|| self.take_idle(is_bound)) {
                    return Some(bound);
                }
            }
            if !should_wait || timeout_at(deadline, changed).await.is_err() {
                break;
            }
        }
        let is_free = |connection: &Connection| {
            connection.serves(client)
                && (is_http1_client || !connection.has_login(Login::is_in_progress))
        };
        let may_share = credentials.is_none() && !only_http1 && self.speaks_http2.get();
        let shared = if may_share { self.take_shared(is_free) } else { None };
        shared.or_else(|| self.take_idle(is_free))
    }

    /// Opens a connection that is bound to `client` for a login. It uses HTTP/1.1 if possible,
    /// because servers support connection-based authentication only there.
    pub(super) async fn open_for_login(
        self: &Rc<Self>,
        settings: &Settings,
        client: &Rc<ClientConnection>,
        _request: &Request<RequestBody>,
        only_http1: bool,
    ) -> Result<Connection, ForwardError> {
        if self.server.url.protocol() == UpstreamProtocol::Negotiated {
            match self.open_new(settings, client, true, true).await {
                Err(ForwardError::NoUpgrade) if !only_http1 => {}
                opened => return opened,
            }
        }
        self.open_new(settings, client, only_http1, true).await
    }

    /// Opens a connection for `client` as soon as the limits allow it. The result may also be an
    /// HTTP/2 connection that another request has opened.
    pub(super) async fn open(
        self: &Rc<Self>,
        settings: &Settings,
        client: &Rc<ClientConnection>,
        request: &Request<RequestBody>,
        only_http1: bool,
    ) -> Result<Connection, ForwardError> {
        if only_http1 || !self.speaks_http2.get() {
            return self.open_new(settings, client, only_http1, false).await;
        }
        let connect_lock = self.connect_lock(client);
        let _guard = match connect_lock.try_lock() {
            Ok(connect_lock) => connect_lock,
            Err(_) => {
                let _waiting = self.register_waiter()?;
                let connect_lock = timeout(settings.connect, connect_lock.lock()).await;
                connect_lock.map_err(|_| ForwardError::ConnectTimeout(settings.connect))?
            }
        };
        match self.take(client, request, false) {
            Some(connection) => Ok(connection),
            None => self.open_new(settings, client, false, false).await,
        }
    }

    fn connect_lock(&self, client: &Rc<ClientConnection>) -> Rc<Mutex<()>> {
        let key = if self.server.options.sends_proxy_header {
            Rc::as_ptr(client)
        } else {
            std::ptr::null()
        };
        let mut locks = self.connect_lock.borrow_mut();
        if let Some(connect_lock) = locks.get(&key).and_then(Weak::upgrade) {
            return connect_lock;
        }
        locks.retain(|_, connect_lock| connect_lock.strong_count() > 0);
        let connect_lock = Rc::default();
        locks.insert(key, Rc::downgrade(&connect_lock));
        connect_lock
    }

    /// Counts a request that waits for a connection.
    ///
    /// # Errors
    ///
    /// [`ForwardError::QueueFull`] if `max-pending` requests are already waiting.
    fn register_waiter(&self) -> Result<Waiting<'_>, ForwardError> {
        if self.waiting.get() >= self.server.options.max_pending {
            return Err(ForwardError::QueueFull);
        }
        Ok(Waiting::begin(&self.waiting))
    }

    async fn open_new(
        self: &Rc<Self>,
        settings: &Settings,
        client: &Rc<ClientConnection>,
        only_http1: bool,
        for_login: bool,
    ) -> Result<Connection, ForwardError> {
        let limit_reached = || ForwardError::ConnectionLimit(settings.connect);
        let permit = match self.try_acquire_permit() {
            Some(permit) => permit,
            None => {
                let _waiting = self.register_waiter()?;
                timeout(settings.connect, Arc::clone(&self.permits).acquire_owned())
                    .await
                    .map_err(|_| limit_reached())?
                    .map_err(|_| limit_reached())?
            }
        };
        let server = &self.server;
        let endpoint = &self.endpoint;
        let connection =
            Connection::open(server, endpoint, settings, Some(client), permit, only_http1).await?;
        if for_login {
            // This must be done before the connection is shared.
            self.record_credentials_sent(&connection, client);
        }
        if !only_http1 {
            self.speaks_http2.set(connection.is_http2());
        }
        if let Some(shared) = connection.share().filter(|_| self.max_idle > 0) {
            self.shared.borrow_mut().push(shared);
            self.start_sweeping();
        }
        Ok(connection)
    }

    /// Acquires a connection permit without waiting. If connections are bound to clients, this may
    /// close another client's idle connection.
    fn try_acquire_permit(&self) -> Option<OwnedSemaphorePermit> {
        let try_acquire = || Arc::clone(&self.permits).try_acquire_owned().ok();
        try_acquire().or_else(|| {
            if self.has_bound() && self.evict() {
                return try_acquire();
            }
            None
        })
    }

    /// Whether any connection is bound to a single client.
    fn has_bound(&self) -> bool {
        self.server.options.sends_proxy_header || !self.logins.is_empty()
    }

    /// Closes an unused connection: the oldest HTTP/1.1 one, or else the oldest HTTP/2 one. Returns
    /// whether there was one.
    fn evict(&self) -> bool {
        let mut idle = self.idle.borrow_mut();
        let oldest = idle.iter().position(|idle| !idle.connection.has_login(Login::is_in_progress));
        oldest.and_then(|oldest| idle.remove(oldest)).is_some() || self.evict_shared()
    }

    fn evict_shared(&self) -> bool {
        let mut shared = self.shared.borrow_mut();
        let unused = shared.iter().enumerate().filter(|(_, connection)| connection.streams() == 0);
        let Some((oldest, _)) = unused.min_by_key(|(_, connection)| connection.last_used()) else {
            return false;
        };
        shared.swap_remove(oldest);
        true
    }

    /// Closes an idle HTTP/2 connection if another request is waiting for a permit and connections
    /// are bound to clients.
    fn request_ended(&self) {
        let has_waiters = self.waiting.get() > 0 && self.permits.available_permits() == 0;
        if has_waiters && self.has_bound() {
            self.evict_shared();
        }
    }

    /// Closes the connections that were kept for a client that has disconnected.
    pub(super) fn forget(&self, client: &Rc<ClientConnection>) {
        if self.server.options.sends_proxy_header {
            self.idle.borrow_mut().retain(|idle| !idle.connection.serves(client));
            self.shared.borrow_mut().retain(|shared| !shared.serves(client));
        } else if self.logins.has(client) {
            let is_bound =
                |connection: &Connection| connection.has_login(|login| login.belongs_to(client));
            self.idle.borrow_mut().retain(|idle| !is_bound(&idle.connection));
            self.shared.borrow_mut().retain(|shared| !is_bound(shared));
        }
        self.logins.forget(client);
    }

    /// Returns a connection to the pool, or closes it if it should not be reused.
    pub(super) fn put(self: &Rc<Self>, connection: Connection) {
        // If no permits are left, close the connection, because requests may be waiting for its
        // permit. That would end a login, so close an authenticated connection only if a request is
        // really waiting, and never during a login.
        let may_close = !connection.has_login(|_| true)
            || (self.waiting.get() > 0 && !connection.has_login(Login::is_in_progress));
        let is_full = may_close && self.permits.available_permits() == 0;
        let is_address_stale = self.endpoint.is_gone();
        if connection.is_http2() {
            if is_address_stale {
                // The connection gets no further requests, but its current ones continue.
                self.drain();
            }
            return;
        }
        if self.max_idle == 0
            || is_full
            || is_address_stale
            || connection.is_closed()
            || connection.is_orphaned()
        {
            return;
        }
        let mut idle = self.idle.borrow_mut();
        if idle.len() >= self.max_idle {
            idle.pop_front();
        }
        let is_logged_in = connection.has_login(|_| true);
        idle.push_back(Idle { connection, since: Instant::now() });
        drop(idle);
        if is_logged_in {
            self.logins.changed.notify_waiters();
        }
        self.start_sweeping();
    }

    fn start_sweeping(self: &Rc<Self>) {
        if !self.sweeping.replace(true) {
            spawn_local(sweep(Rc::downgrade(self), self.max_age));
        }
    }

    /// Logs that a request for this path failed, at most once a second.
    pub(super) fn log_failure(&self, failure: &ForwardError, path: &str) {
        if let Some(suppressed) = self.log_throttle.admit() {
            let path = truncate_path(path);
            warn!(
                upstream = %self.server.url,
                path,
                reason = %failure,
                more_before = suppressed,
                "request failed"
            );
        }
    }

    /// Counts and logs a response that the server did not finish.
    pub(super) fn record_abort(&self, abort_reason: AbortReason, reason: &str, path: &str) {
        self.server.aborted.count(abort_reason);
        if let Some(suppressed) = self.log_throttle.admit() {
            let path = truncate_path(path);
            warn!(
                upstream = %self.server.url,
                path,
                reason,
                more_before = suppressed,
                "response aborted"
            );
        }
    }

    /// Records that credentials of `client` are sent over the connection, which binds it to this
    /// client.
    pub(super) fn record_credentials_sent(
        &self,
        connection: &Connection,
        client: &Rc<ClientConnection>,
    ) {
        self.has_bound_connections.set(true);
        self.logins.record_credentials(connection.login(), client);
    }

    /// Records the response to a request of `client` with these credentials. If the server demands
    /// connection-based authentication, the connection is bound to this client, unless it is shared
    /// with others.
    pub(super) fn record_response<B>(
        &self,
        connection: &Connection,
        client: &Rc<ClientConnection>,
        credentials: Option<Credentials>,
        response: &Response<B>,
    ) {
        if connection.is_http2() && !connection.has_login(|_| true) {
            return;
        }
        if self.logins.record_response(connection.login(), client, credentials, response) {
            self.has_bound_connections.set(true);
        }
    }
}

fn truncate_path(path: &str) -> &str {
    path.char_indices().nth(MAX_LOGGED_PATH_CHARS).map_or(path, |(end, _)| &path[..end])
}

/// Guard that counts a request as waiting for a connection.
struct Waiting<'a>(&'a Cell<usize>);

impl<'a> Waiting<'a> {
    fn begin(count: &'a Cell<usize>) -> Self {
        count.set(count.get() + 1);
        Self(count)
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.0.set(self.0.get() - 1);
    }
}

/// Guard that counts a request as in flight until the end of its response.
pub(super) struct InFlight(Rc<Pool>);

impl InFlight {
    pub(super) fn begin(pool: &Rc<Pool>) -> Self {
        pool.in_flight.set(pool.in_flight.get() + 1);
        Self(Rc::clone(pool))
    }

    pub(super) fn pool(&self) -> &Rc<Pool> {
        &self.0
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        self.0.in_flight.set(self.0.in_flight.get() - 1);
        self.0.request_ended();
    }
}

/// Closes connections that have been idle for `max_age`. Returns when none are left.
async fn sweep(pool: Weak<Pool>, max_age: Duration) {
    loop {
        sleep(max_age / 2 + Duration::from_millis(1)).await;
        let Some(pool) = pool.upgrade() else { return };
        let now = Instant::now();
        let mut idle = pool.idle.borrow_mut();
        idle.retain(|idle| {
            let connection = &idle.connection;
            // Keep an authenticated connection for as long as its client stays connected. The
            // client connection has its own timeout.
            let is_in_use = connection.has_login(Login::is_done) && !connection.is_orphaned();
            !connection.is_closed() && (is_in_use || now < idle.since + max_age)
        });
        let mut shared = pool.shared.borrow_mut();
        let is_alive = |connection: &Connection| {
            connection.streams() > 0
                || (now < connection.last_used() + max_age && !connection.is_orphaned())
        };
        shared.retain(|connection| !connection.is_closed() && is_alive(connection));
        if idle.is_empty() && shared.is_empty() {
            pool.sweeping.set(false);
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_paths_are_truncated_in_logs() {
        assert_eq!(truncate_path("/gr\u{fc}n"), "/gr\u{fc}n");
        assert_eq!(truncate_path(&"\u{fc}".repeat(60_000)), "\u{fc}".repeat(MAX_LOGGED_PATH_CHARS));
    }
}
