//! One worker's connections to the upstream servers: HTTP/1.1 and HTTP/2, with or without TLS. They
//! are kept alive, and never shared with another thread.
//!
//! All workers share the [`ServerGroup`]s. These never change, apart from the health of their
//! servers, which consists of a few atomics.

mod balance;
mod body;
mod budget;
mod checks;
mod connect;
mod executor;
mod framing;
mod group;
mod groups;
mod head;
mod health;
mod http1;
mod lease;
mod login;
mod metrics;
mod no_response;
mod pool;
mod probe;
mod resolve;
mod send;
mod stream;
mod tls;

use std::cell::{Cell, RefCell};
use std::collections::{HashMap, HashSet};
use std::rc::Rc;
use std::sync::{Arc, Weak};
use std::time::Duration;

use http::Response;
use http::uri::PathAndQuery;
use hyper::client::conn::http1::Builder as Http1Builder;
use hyper::client::conn::http2;
use hyper_util::rt::TokioTimer;

use crate::config::{Limits, Timeouts};
use crate::http::respond::ForwardError;
use crate::observe::upstream_record::UpstreamRecord;
use crate::peers::connection::ClientConnection;

pub(crate) use body::UpstreamBody;
pub(crate) use checks::check_health;
pub(crate) use connect::connect_to;
pub(crate) use executor::Executor;
pub use group::ServerGroup;
pub(crate) use groups::ServerGroups;
#[cfg(any(test, feature = "fuzzing"))]
pub use http1::fuzz::UPSTREAM_RESPONSE;
pub(crate) use lease::{Interruption, Lease};
pub(crate) use probe::UpstreamProbe;
pub(crate) use resolve::AddressCache;
pub(crate) use send::Outgoing;
pub(crate) use stream::Stream;

use balance::{Affinity, Balancer};
use budget::{Failover, RetryBudget};
use group::Server;
use pool::Pool;
use send::SendError;

/// Maximum size of the read and write buffers of an upstream connection.
const BUFFER_SIZE: usize = 128 * 1024;

/// The maximum number of headers in an upstream's response. Upstreams are trusted more than
/// clients, so this is high.
const MAX_HEADERS: usize = 256;

/// The maximum size of the headers in an HTTP/2 response, in bytes.
const MAX_HEADER_BYTES: u32 = 256 * 1024;

/// How many response bytes an HTTP/2 upstream may send before the client has consumed them. For
/// HTTP/1.1 the limit is [`BUFFER_SIZE`].
const STREAM_WINDOW: u32 = 512 * 1024;

/// The same limit for all responses of one connection together. It is much higher, so that a slow
/// client does not hold up the others.
const CONNECTION_WINDOW: u32 = 16 << 20;

/// The ping interval of an HTTP/2 connection with active requests. gRPC servers close connections
/// that are pinged more than once in five minutes (`too_many_pings`). TCP keepalive detects a dead
/// host sooner.
const PING_INTERVAL: Duration = Duration::from_secs(5 * 60 + 10);

/// How long the response to a ping may take.
const PING_TIMEOUT: Duration = Duration::from_secs(20);

/// All upstreams of one worker.
pub(crate) struct Upstreams {
    settings: Settings,
    /// Whether any connection is bound to a single client.
    has_bound_connections: Rc<Cell<bool>>,
    pools: RefCell<HashMap<u64, Rc<Pool>>>,
    groups: RefCell<HashMap<*const ServerGroup, Rc<Group>>>,
    /// The number of groups at which those of earlier configurations are removed next.
    next_cleanup: Cell<usize>,
}

struct Settings {
    http1: Rc<Http1Builder>,
    /// For servers that need header names in their original case. Names from HTTP/2, which are all
    /// lower-case, are written in title case, like `Content-Type`.
    http1_preserving_case: Rc<Http1Builder>,
    http2: http2::Builder<Executor>,
    connect: Duration,
    response: Duration,
    idle: Duration,
    idle_connections: usize,
    connections: usize,
}

impl Settings {
    fn new(limits: &Limits, timeouts: &Timeouts) -> Self {
        let mut http1 = Http1Builder::new();
        http1.max_headers(MAX_HEADERS).max_buf_size(BUFFER_SIZE);
        let mut http1_preserving_case = http1.clone();
        http1_preserving_case.preserve_header_case(true).title_case_headers(true);
        let mut http2 = http2::Builder::new(Executor);
        http2
            .timer(TokioTimer::new())
            .initial_stream_window_size(STREAM_WINDOW)
            .initial_connection_window_size(CONNECTION_WINDOW)
            .max_send_buf_size(BUFFER_SIZE)
            .max_header_list_size(MAX_HEADER_BYTES)
            .keep_alive_interval(PING_INTERVAL)
            .keep_alive_timeout(PING_TIMEOUT);
        Self {
            http1: Rc::new(http1),
            http1_preserving_case: Rc::new(http1_preserving_case),
            http2,
            connect: timeouts.upstream_connect,
            response: timeouts.upstream_response,
            idle: timeouts.upstream_idle,
            idle_connections: limits.upstream_idle_connections,
            connections: limits.upstream_connections,
        }
    }
}

/// The part of a server group that belongs to one worker.
struct Group {
    /// Keeps the allocation alive, so that its address stays unique as a map key.
    shared: Weak<ServerGroup>,
    pools: Vec<Rc<Pool>>,
    balancer: Balancer,
    budget: RetryBudget,
}

/// The head of an upstream's response, and the connection over which its body will arrive.
pub(crate) type UpstreamResponse = (Response<UpstreamBody>, Lease);

impl Upstreams {
    /// Creates the worker's upstreams, without any connections.
    pub(crate) fn new(limits: &Limits, timeouts: &Timeouts) -> Self {
        let settings = Settings::new(limits, timeouts);
        Self {
            settings,
            has_bound_connections: Rc::default(),
            pools: RefCell::default(),
            groups: RefCell::default(),
            next_cleanup: Cell::new(0),
        }
    }

    /// Sends a client's request to a server of `upstream`, and waits for the head of the response.
    /// Dropping the future closes the connection.
    ///
    /// If a server does not respond, another one is tried, as far as [`Failover`] allows. This
    /// requires that the server has not processed the request, or that the request has no body and
    /// is idempotent (RFC 9110, section 9.2.2).
    ///
    /// Also returns a `Set-Cookie` value that pins the client to the same server, if the group is
    /// sticky and the client does not have that cookie yet.
    ///
    /// Each server that is tried is written to `record`, which also passes the request's trace on
    /// to it, if there is one.
    ///
    /// # Errors
    ///
    /// The variants of [`ForwardError`] for upstream failures, or for a failed request body.
    pub(crate) async fn send(
        &self,
        upstream: &Arc<ServerGroup>,
        client: &Rc<ClientConnection>,
        mut outgoing: Outgoing,
        record: Option<&UpstreamRecord>,
    ) -> Result<(UpstreamResponse, Option<String>), ForwardError> {
        let group = self.group(upstream);
        group.budget.deposit();
        let path = outgoing.request.uri().path_and_query().cloned();
        let headers = outgoing.request.headers();
        let by_cookie = upstream.sticky_server(headers);
        let affinity = Affinity {
            hash: upstream.hash_of(headers, client.remote.ip()),
            sticky_server: self.authenticated_server(&group, client).or(by_cookie),
        };
        let mut tried = Vec::new();
        let mut failover = Failover::new(upstream.retries, self.settings.response);
        let mut last_error = ForwardError::NoServer;
        while let Some(index) = group
            .balancer
            .choose(upstream, affinity, &tried, |index| group.pools[index].in_flight())
        {
            let pool = &group.pools[index];
            let has_other = tried.len() + 1 < group.pools.len();
            let can_fail_over = has_other && failover.may_repeat();
            if let Some(record) = record {
                record.begin(&pool.server().url);
            }
            let trace = record.and_then(UpstreamRecord::trace);
            match send::send(pool, &self.settings, client, outgoing, can_fail_over, trace).await {
                Ok(mut response) => {
                    if let Some(latency) =
                        record.and_then(|record| record.answered(response.0.status()))
                    {
                        pool.server().response_times.observe(latency);
                    }
                    pool.server().health.succeeded();
                    response.1.path = path;
                    let has_cookie = by_cookie == Some(index);
                    let cookie = if has_cookie { None } else { upstream.set_cookie(index) };
                    return Ok((response, cookie));
                }
                Err(SendError { failure, retry }) => {
                    record_failure(
                        upstream,
                        pool,
                        &failure,
                        path.as_ref().map_or("", PathAndQuery::path),
                    );
                    let retry = retry.filter(|_| has_other);
                    match retry.and_then(|retry| failover.admit(retry, &group.budget)) {
                        Some(retry) => outgoing = retry,
                        None => return Err(failure),
                    }
                    tried.push(index);
                    last_error = failure;
                }
            }
        }
        Err(last_error)
    }

    /// Closes the connections that were bound to a client that has disconnected.
    pub(crate) fn forget(&self, client: &Rc<ClientConnection>) {
        if self.has_bound_connections.get() {
            self.pools.borrow().values().for_each(|pool| pool.forget(client));
        }
    }

    /// Returns the server to which this client has an authenticated connection. Another server
    /// would require a new login.
    fn authenticated_server(&self, group: &Group, client: &Rc<ClientConnection>) -> Option<usize> {
        if group.pools.len() == 1 || !self.has_bound_connections.get() {
            return None;
        }
        group.pools.iter().position(|pool| pool.logins.has(client))
    }

    fn group(&self, shared: &Arc<ServerGroup>) -> Rc<Group> {
        let mut groups = self.groups.borrow_mut();
        if let Some(group) = groups.get(&Arc::as_ptr(shared)) {
            return Rc::clone(group);
        }
        let mut pools = self.pools.borrow_mut();
        let servers: Vec<&Arc<Server>> =
            shared.members.iter().map(|member| &member.server).collect();
        // The group is new. After a reload, others may have disappeared.
        if groups.len() >= self.next_cleanup.get() {
            groups.retain(|_, group| group.shared.strong_count() > 0);
            let used = groups.values().flat_map(|group| &group.pools).map(|pool| pool.server().id);
            let used: HashSet<_> = used.chain(servers.iter().map(|server| server.id)).collect();
            pools.retain(|id, _| used.contains(id));
            // The interval grows with the number of groups, which amortizes the cost.
            self.next_cleanup.set(groups.len() + groups.len() / 16);
        }
        let pool = |server: &&Arc<Server>| {
            let new = || {
                Rc::new(Pool::new(Arc::clone(server), &self.settings, &self.has_bound_connections))
            };
            Rc::clone(pools.entry(server.id).or_insert_with(new))
        };
        let group = Rc::new(Group {
            shared: Arc::downgrade(shared),
            pools: servers.iter().map(pool).collect(),
            balancer: Balancer::new(shared),
            budget: RetryBudget::new(),
        });
        groups.insert(Arc::as_ptr(shared), Rc::clone(&group));
        group
    }
}

/// Logs an upstream error, and counts it against the server's health if appropriate.
fn record_failure(upstream: &ServerGroup, pool: &Pool, failure: &ForwardError, path: &str) {
    if failure.is_upstream_error() {
        pool.log_failure(failure, path);
    }
    if !failure.affects_health() {
        return;
    }
    let ejected = pool.server().health.failed();
    if let Some(time) = ejected.filter(|_| upstream.members.len() > 1) {
        let server = &pool.server().url;
        tracing::warn!(upstream = upstream.name(), %server, ?time, reason = %failure, "ejected");
    }
}
