//! The connection pool of one upstream server.

mod open;
mod queue;

use std::cell::{Cell, RefCell};
use std::collections::{HashMap, VecDeque};
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use http::{Request, Response, StatusCode};
use tokio::sync::{Mutex, Semaphore};
use tokio::time::{Instant, sleep, timeout_at};
use tracing::warn;

use super::Settings;
use super::connect::Connection;
use super::endpoint::Endpoint;
use super::group::Server;
use super::login::{Credentials, Login, Logins};
use super::sharing::{Demand, MAX_SAFE_HEADER_LIST, Scope};
use crate::boxed::spawn_local;
use crate::config::UpstreamProtocol;
use crate::http::body::{AbortReason, RequestBody};
use crate::http::respond::ForwardError;
use crate::metrics::{RequestTimes, ServerError};
use crate::peers::connection::{ClientConnection, Protocol};

pub(super) use open::Counted;
use queue::Queue;

/// The number of HTTP/2 connections from which clients share them.
const MAX_UNSHARED_CONNECTIONS: usize = 256;

/// How many retired HTTP/2 connections may finish their requests outside the connection limit.
const MAX_DRAINING_CONNECTIONS: usize = 64;

/// How many characters of a path are logged. The path may have 64 KiB.
const MAX_LOGGED_PATH_CHARS: usize = 200;

/// One worker's connections to one address of a server.
pub(super) struct Pool {
    server: Arc<Server>,
    endpoint: Arc<Endpoint>,
    /// HTTP/2 connections, each of which serves many requests.
    shared: RefCell<Vec<Connection>>,
    /// Held while an HTTP/2 connection is being opened, so that new requests wait and then share
    /// it. There is one lock per client, or one for all if clients share connections.
    connect_lock: RefCell<HashMap<*const ClientConnection, Weak<Mutex<()>>>>,
    /// The number of connections that are being opened.
    opening: Cell<usize>,
    speaks_http2: Cell<bool>,
    /// Whether the server is known to speak only HTTP/2.
    lacks_http1: Cell<bool>,
    /// The size of the largest header list that is safe on an HTTP/2 connection.
    header_limit: Cell<usize>,
    /// Whether the server has refused an HTTP/2 request and demanded HTTP/1.1 for it.
    pub(super) wants_http1: Cell<bool>,
    /// Connection-based logins.
    pub(super) logins: Logins,
    /// Whether any connection of this worker is bound to a single client.
    has_bound_connections: Rc<Cell<bool>>,
    /// The number of requests for this server, including those that wait for a connection.
    in_flight: Cell<u32>,
    waiting: Cell<usize>,
    queue: Queue,
    /// Held by the one waiting request that [rechecks](Self::recheck) the HTTP/2 connections.
    recheck_lock: Mutex<()>,
    /// Idle HTTP/1.1 connections. The most recently used one is at the back and is taken first, so
    /// that surplus ones expire at the front.
    idle: RefCell<VecDeque<Idle>>,
    /// Limits the number of connections, both active and idle.
    permits: Arc<Semaphore>,
    /// The permits that retired HTTP/2 connections get in exchange for theirs.
    draining_permits: Arc<Semaphore>,
    max_idle: usize,
    max_age: Duration,
    sweeping: Cell<bool>,
    /// This worker's copy of the server's URL, for the records of requests.
    pub(super) url: Rc<str>,
    /// This worker's part of the server's response times.
    pub(super) response_times: Arc<RequestTimes>,
    /// This worker's part of the address's successful requests.
    successes: Arc<AtomicU64>,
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
            successes: Arc::clone(endpoint.error_rate.successes.local(&AtomicU64::default)),
            endpoint,
            shared: RefCell::default(),
            connect_lock: RefCell::default(),
            opening: Cell::new(0),
            speaks_http2: Cell::new(server.url.protocol() == UpstreamProtocol::Http2),
            lacks_http1: Cell::new(server.url.protocol() == UpstreamProtocol::Http2),
            header_limit: Cell::new(MAX_SAFE_HEADER_LIST),
            wants_http1: Cell::new(false),
            logins: Logins::default(),
            has_bound_connections: Rc::clone(has_bound_connections),
            url: server.url.to_string().into(),
            response_times: Arc::clone(server.response_times.local(&RequestTimes::default)),
            max_age: server.options.idle_timeout.unwrap_or(settings.idle),
            server,
            in_flight: Cell::new(0),
            waiting: Cell::new(0),
            queue: Queue::default(),
            recheck_lock: Mutex::default(),
            idle: RefCell::default(),
            permits: Arc::new(Semaphore::new(connections)),
            draining_permits: Arc::new(Semaphore::new(MAX_DRAINING_CONNECTIONS)),
            max_idle: settings.idle_connections,
            sweeping: Cell::new(false),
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

    /// Takes a connection that is ready for a request of `client`: an HTTP/2 connection if the
    /// server speaks it, or else the HTTP/1.1 connection that was used last.
    pub(super) fn take(
        &self,
        client: &Rc<ClientConnection>,
        request: &Request<RequestBody>,
        only_http1: bool,
    ) -> Option<Connection> {
        self.take_suitable(client, request, only_http1, |connection| connection.serves(client))
    }

    fn take_suitable(
        &self,
        client: &Rc<ClientConnection>,
        request: &Request<RequestBody>,
        only_http1: bool,
        is_suitable: impl Fn(&Connection) -> bool,
    ) -> Option<Connection> {
        if self.speaks_http2.get() && !only_http1 {
            let demand = Demand::new(client, request);
            if !self.avoids_http2(demand) {
                return self.take_shared(demand, is_suitable);
            }
        }
        self.take_idle(is_suitable)
    }

    /// Whether a request should use HTTP/1.1 because of its large headers. The server can then
    /// refuse it with a response, instead of closing the connection.
    fn avoids_http2(&self, demand: Demand) -> bool {
        demand.exceeds(self.header_limit.get()) && !demand.is_grpc && !self.lacks_http1.get()
    }

    /// Whether clients must share HTTP/2 connections, because there are too many for one each.
    fn is_crowded(&self) -> bool {
        self.shared.borrow().len() + self.opening.get() >= MAX_UNSHARED_CONNECTIONS
            || self.permits.available_permits() == 0
    }

    /// Returns a stream of a suitable HTTP/2 connection that no other client is using. If there is
    /// none and the pool is crowded, uses the connection with the fewest streams.
    fn take_shared(
        &self,
        demand: Demand,
        is_suitable: impl Fn(&Connection) -> bool,
    ) -> Option<Connection> {
        self.find_shared(demand, Scope::SameClient, &is_suitable).or_else(|| {
            self.is_crowded().then(|| self.find_shared(demand, Scope::AnyClient, &is_suitable))?
        })
    }

    fn find_shared(
        &self,
        demand: Demand,
        scope: Scope,
        is_suitable: impl Fn(&Connection) -> bool,
    ) -> Option<Connection> {
        let mut shared = self.shared.borrow_mut();
        loop {
            let mut candidates = shared.iter().enumerate().filter(|(_, connection)| {
                connection.admits(demand, scope) && is_suitable(connection)
            });
            let (index, connection) = match scope {
                // The first one, so that surplus connections expire.
                Scope::SameClient => candidates.next(),
                Scope::AnyClient => candidates.min_by_key(|(_, connection)| connection.streams()),
            }?;
            if !self.release_if_retired(connection, Instant::now()) {
                return connection.share(demand);
            }
            shared.remove(index);
        }
    }

    /// Returns whether an HTTP/2 connection is retired, in which case the caller must remove it.
    ///
    /// It then stops counting against the connection limit, since one long stream could otherwise
    /// block its successor. Clients can retire connections at will, so this exemption is limited.
    fn release_if_retired(&self, connection: &Connection, now: Instant) -> bool {
        let is_retired = connection.is_retired(now);
        if is_retired && let Ok(permit) = Arc::clone(&self.draining_permits).try_acquire_owned() {
            connection.replace_permit(permit);
        }
        is_retired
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
        request: &Request<RequestBody>,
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
                let shared =
                    || self.find_shared(Demand::for_login(client), Scope::AnyClient, is_bound);
                let bound = if only_http1 { None } else { shared() };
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
        self.take_suitable(client, request, only_http1 || credentials.is_some(), is_free)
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
    pub(super) fn put(self: &Rc<Self>, mut connection: Connection) {
        let is_address_stale = self.endpoint.is_gone();
        if connection.is_http2() {
            connection.end_stream();
            if is_address_stale {
                // The connection gets no further requests, but its current ones continue.
                self.drain();
            }
            return;
        }
        let now = Instant::now();
        if self.max_idle == 0
            || is_address_stale
            || connection.is_expired(now)
            || connection.is_closed()
            || connection.is_orphaned()
        {
            return;
        }
        // During a login, only the client's next request may get the connection.
        if !self.queue.is_empty() && !connection.has_login(Login::is_in_progress) {
            self.hand_over(connection);
            return;
        }
        let mut idle = self.idle.borrow_mut();
        if idle.len() >= self.max_idle {
            idle.pop_front();
        }
        let is_logged_in = connection.has_login(|_| true);
        idle.push_back(Idle { connection, since: now });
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

    /// Logs that a request for this path failed, at most once a second for each reason.
    pub(super) fn log_failure(&self, failure: &ForwardError, path: &str) {
        if let Some(suppressed) = self.endpoint.log_throttle.admit(&failure.to_string()) {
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

    /// Counts a response for the address's error rate.
    #[inline]
    pub(super) fn count_response(&self, status: StatusCode) {
        if ServerError::from_status(status.as_u16()) == Some(ServerError::Failure) {
            self.endpoint.error_rate.failed(&ForwardError::UpstreamStatus(status));
        } else {
            self.successes.fetch_add(1, Relaxed);
        }
    }

    /// Logs that a stream could not connect, at most once a second for each reason.
    pub(super) fn log_stream_failure(&self, failure: &ForwardError) {
        if let Some(suppressed) = self.endpoint.log_throttle.admit(&failure.to_string()) {
            let upstream = &self.server.url;
            warn!(%upstream, reason = %failure, more_before = suppressed, "stream failed");
        }
    }

    /// Counts and logs a response that the server did not finish.
    pub(super) fn record_abort(&self, abort_reason: AbortReason, reason: &str, path: &str) {
        self.server.aborted.count(abort_reason);
        if let Some(suppressed) = self.endpoint.log_throttle.admit(reason) {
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
        if !self.0.queue.is_empty() {
            self.0.serve_waiters();
        }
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
        let mut unused = 0;
        let mut is_alive = |connection: &Connection| {
            unused += usize::from(connection.streams() == 0);
            connection.streams() > 0
                || (now < connection.last_used() + max_age
                    && !connection.is_orphaned()
                    && unused <= pool.max_idle)
        };
        shared
            .retain(|connection| !pool.release_if_retired(connection, now) && is_alive(connection));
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
