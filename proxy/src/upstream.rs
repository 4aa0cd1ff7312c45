//! One worker's connections to the upstream servers: HTTP/1.1 and HTTP/2, with or without TLS. They
//! are kept alive, and never shared with another thread.
//!
//! All workers share the [`ServerGroup`]s. These never change, apart from the addresses of
//! their servers and the health of each address. A request chooses a server, then an address.

mod accounting;
mod addresses;
mod balance;
mod body;
mod broadcast;
mod budget;
mod by_name;
mod checks;
mod connect;
mod endpoint;
mod error_rate;
#[cfg(test)]
mod executor;
mod fallback;
mod first_check;
mod frames;
mod framing;
mod group;
mod groups;
mod handshake_probe;
mod head;
mod health;
mod http1;
mod http2;
mod interim;
mod lease;
mod login;
mod lookup;
mod metrics;
mod no_response;
mod own_listeners;
mod pool;
mod probe;
mod relayed;
mod resolve;
mod restart;
mod retry;
mod send;
mod server_pools;
mod sharing;
mod stream;
mod tls;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, HashMap, HashSet};
use std::io;
use std::rc::Rc;
use std::sync::{Arc, Weak};
use std::time::Duration;

use http::header::{AUTHORIZATION, COOKIE, HOST};
use http::{HeaderMap, Response};
use hyper::client::conn::http1::Builder as Http1Builder;
use tokio::time::Instant;

use crate::config::{Balance, Limits, Timeouts, UpstreamUrl};
use crate::http::respond::ForwardError;
use crate::observe::upstream_record::UpstreamRecord;
use crate::peers::connection::ClientConnection;

pub(crate) use body::UpstreamBody;
pub(crate) use checks::{HealthChecks, check_once};
#[cfg(test)]
pub(crate) use executor::Executor;
#[cfg(any(test, feature = "fuzzing"))]
pub use frames::fuzz::UPSTREAM_FRAMES;
pub use group::ServerGroup;
pub(crate) use groups::{EndpointMap, SavedServers, ServerGroups};
pub(crate) use handshake_probe::HandshakeWatch;
#[cfg(any(test, feature = "fuzzing"))]
pub use http1::fuzz::UPSTREAM_RESPONSE;
pub(crate) use lease::{Interruption, Lease};
pub(crate) use login::is_connection_based;
pub(crate) use probe::UpstreamProbe;
pub(crate) use relayed::{RelayedClient, RelayedServer};
pub(crate) use send::Outgoing;
pub(crate) use stream::{Resettable, Stream};

use accounting::{is_deliberate_drop, record_failure};
use balance::{Affinity, Balancer};
use budget::RetryBudget;
use endpoint::Rank;
use fallback::Fallback;
use group::{Server, Sticky};
use pool::Pool;
use retry::{Alternatives, Outcome, Retries, Step};
use server_pools::{Pinned, ServerPools};

/// Maximum size of the read and write buffers of an upstream connection.
const BUFFER_SIZE: usize = 128 * 1024;

/// The maximum number of headers in an upstream's response. Upstreams are trusted more than
/// clients, so this is high.
const MAX_HEADERS: usize = 256;

/// How often a request returns to a name's addresses because one that it has tried accepts
/// connections after all.
const MAX_EXTRA_ROUNDS: u8 = 3;

/// All upstreams of one worker.
pub(crate) struct Upstreams {
    settings: Rc<Settings>,
    /// Whether any connection is bound to a single client.
    has_bound_connections: Rc<Cell<bool>>,
    pools: RefCell<HashMap<u64, Rc<ServerPools>>>,
    /// Each request searches this map, which is cheaper than hashing the key.
    groups: RefCell<BTreeMap<*const ServerGroup, Rc<Group>>>,
    /// The number of groups at which those of earlier configurations are removed next.
    next_cleanup: Cell<usize>,
}

struct Settings {
    http1: Rc<Http1Builder>,
    /// For servers that need header names in their original case. Names from HTTP/2, which are all
    /// lower-case, are written in title case, like `Content-Type`.
    http1_preserving_case: Rc<Http1Builder>,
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
        Self {
            http1: Rc::new(http1),
            http1_preserving_case: Rc::new(http1_preserving_case),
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
    servers: Vec<Rc<ServerPools>>,
    balancer: Balancer,
    budget: RetryBudget,
}

impl Group {
    /// Chooses the server for the next attempt.
    fn choose(&self, upstream: &ServerGroup, affinity: Affinity, tried: &Tried) -> Option<usize> {
        if self.servers.len() == 1 {
            return tried.servers.is_empty().then_some(0);
        }
        let candidate = |index: usize| {
            let member = &upstream.members[index];
            let candidate = self.servers[index].candidate(member, affinity, &tried.pools);
            let candidate = candidate.map(|it| it.with_backup(member.is_backup));
            let is_drained = member.weight == 0 && affinity.sticky_server != Some(index);
            candidate.filter(|_| !is_drained && !tried.servers.contains(&index))
        };
        if let Some(index) = tried.preferred {
            let rank = candidate(index).map(|candidate| candidate.rank);
            if rank == Some(Rank::Up) || upstream.retries == 0 {
                return rank.map(|_| index);
            }
        }
        self.balancer.choose(upstream.balance, affinity, (0..self.servers.len()).map(candidate))
    }

    /// Whether a healthy server is left to try.
    fn has_alternative(&self, upstream: &ServerGroup, tried: &Tried) -> bool {
        self.servers.iter().zip(&upstream.members).any(|(server, member)| {
            let candidate = server.candidate(member, Affinity::default(), &tried.pools);
            member.weight > 0 && candidate.is_some_and(|it| it.rank == Rank::Up)
        })
    }

    /// Calls `decide` with the budget that pays for a retry after `failure`, and logs a refusal.
    fn with_budget(
        &self,
        upstream: &ServerGroup,
        failure: &ForwardError,
        decide: impl FnOnce(&RetryBudget) -> Step,
    ) -> Step {
        if RetryBudget::exempts(failure) {
            return decide(&RetryBudget::new());
        }
        let step = decide(&self.budget);
        if self.budget.take_refusal()
            && let Some(suppressed) = upstream.log_throttle.admit()
        {
            tracing::warn!(upstream = upstream.name(), reason = %failure, more_before = suppressed,
                "not retried: the retry budget of 20% of requests is exhausted");
        }
        step
    }

    /// Logs that no server could be tried. Other failures are logged with their server.
    fn log_if_no_server(upstream: &ServerGroup, failure: &ForwardError) {
        if matches!(failure, ForwardError::NoServer)
            && let Some(suppressed) = upstream.log_throttle.admit()
        {
            tracing::warn!(
                upstream = upstream.name(),
                reason = "all servers fail their health checks or have no address",
                more_before = suppressed,
                "request failed"
            );
        }
    }
}

/// The failed attempts of a request.
#[derive(Default)]
struct Tried {
    pools: Vec<Rc<Pool>>,
    /// The servers that turned out to have no usable address.
    servers: Vec<usize>,
    /// The server whose other addresses come first, because the last one was unreachable.
    preferred: Option<usize>,
    extra_rounds: u8,
    has_awaited_check: bool,
    /// Set once the request waits for a restart of the only server.
    restart_deadline: Option<Instant>,
    fallbacks: Vec<Fallback>,
    /// The address that seemed to drop the request on purpose. Another's success disproves that.
    dropped_by: Option<Rc<Pool>>,
    session: Session,
}

/// The state of the server that a client's sticky cookie names.
#[derive(Default)]
enum Session {
    /// The request has not failed there. Any server that answers gets the session.
    #[default]
    Untried,
    /// It is healthy, and keeps the session although the request takes a detour.
    Healthy,
    /// It has failed, and loses the session if another server does better.
    Failed,
}

impl Tried {
    /// Returns the last response that was retried, or else `failure`.
    #[cold]
    fn give_up(
        &mut self,
        failure: ForwardError,
        record: Option<&UpstreamRecord>,
    ) -> Result<(UpstreamResponse, Option<String>), ForwardError> {
        Ok((self.fallbacks.pop().ok_or(failure)?.deliver(record)?, None))
    }

    /// Records that the address of `pool` failed.
    fn add(&mut self, server: &ServerPools, pool: &Rc<Pool>, failure: &ForwardError) {
        self.pools.push(Rc::clone(pool));
        let is_slower = matches!(failure,
            ForwardError::Unreachable(error) if error.kind() == io::ErrorKind::TimedOut);
        if is_slower && self.extra_rounds < MAX_EXTRA_ROUNDS && !server.has_untried(&self.pools) {
            self.extra_rounds += 1;
            self.pools.retain(|other| other.server().id != server.server.id);
            self.pools.push(Rc::clone(pool));
        }
    }
}

/// The head of an upstream's response, and the connection over which its body will arrive.
pub(crate) type UpstreamResponse = (Box<Response<UpstreamBody>>, Lease);

/// Receives each of a server's [Early Hints](crate::http::early_hints), in the request's task.
type OnHint<'a> = &'a dyn Fn(HeaderMap, &UpstreamUrl);

impl Upstreams {
    /// Creates the worker's upstreams, without any connections.
    pub(crate) fn new(limits: &Limits, timeouts: &Timeouts) -> Self {
        let settings = Rc::new(Settings::new(limits, timeouts));
        Self {
            settings,
            has_bound_connections: Rc::default(),
            pools: RefCell::default(),
            groups: RefCell::default(),
            next_cleanup: Cell::new(0),
        }
    }

    /// Logs that a request got no response within its `exchange-timeout`, and returns the error.
    #[cold]
    pub(crate) fn overdue(upstream: &ServerGroup, timeout: Duration) -> ForwardError {
        if let Some(suppressed) = upstream.log_throttle.admit() {
            let reason = format!("no response within exchange-timeout ({timeout:?})");
            tracing::warn!(
                upstream = upstream.name(),
                reason,
                more_before = suppressed,
                "request failed"
            );
        }
        ForwardError::ResponseTimeout(timeout)
    }

    /// Sends a client's request to a server of `upstream`, and waits for the head of the response.
    /// Dropping the future closes the connection.
    ///
    /// If a server does not respond, another one is tried, as far as [`Retries`] allows. This
    /// requires that the server has not processed the request, or that the request is idempotent
    /// (RFC 9110, section 9.2.2) and has no body or a stored one. If the only server is
    /// unreachable, the request [waits for it](restart).
    ///
    /// Also returns a `Set-Cookie` value that pins the client to the same server, if the group is
    /// sticky and the client is new, or its [`Session`] moves.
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
        on_hint: OnHint<'_>,
    ) -> Result<(UpstreamResponse, Option<String>), ForwardError> {
        let named = upstream.by_name.as_ref().and_then(|by_name| {
            by_name.get(upstream, outgoing.request.headers().get(HOST)?.to_str().ok()?)
        });
        let upstream = named.as_ref().unwrap_or(upstream);
        let group = self.group(upstream);
        group.budget.deposit();
        let path = outgoing.request.uri().path_and_query().cloned();
        if upstream.balance == Balance::Hash {
            outgoing.write_forwarded();
        }
        let headers = outgoing.request.headers();
        let has_session = headers.contains_key(COOKIE) || headers.contains_key(AUTHORIZATION);
        let by_cookie = upstream.sticky(headers);
        let login = self.authenticated_server(&group, client);
        let affinity = Affinity {
            hash: upstream.hash_of(headers, client.remote.ip()),
            sticky_server: login.map(|login| login.0).or(by_cookie.map(|sticky| sticky.server)),
        };
        let mut tried = Tried::default();
        if let Some(((server, _), sticky)) = login.zip(by_cookie)
            && server != sticky.server
            && group.servers[sticky.server].is_up()
        {
            tried.session = Session::Healthy;
        }
        let mut retries = Retries::new(upstream.retries, self.settings.response);
        let mut last_error = ForwardError::NoServer;
        'choose: loop {
            if group.needs_first_check(upstream, &tried) {
                Box::pin(group.await_first_check(upstream, &mut tried, self.settings.connect))
                    .await;
            }
            let addresses: usize = group.servers.iter().map(|server| server.update().max(1)).sum();
            let Some(index) = group.choose(upstream, affinity, &tried) else {
                Group::log_if_no_server(upstream, &last_error);
                return tried.give_up(last_error, record);
            };
            let server = &group.servers[index];
            if server.is_unresolved() {
                if let Some(record) = record {
                    record.begin(&server.server.url.to_string().into());
                }
                // This is rare, so the future is boxed.
                if let Err(failure) = Box::pin(server.resolve()).await {
                    last_error = failure;
                    tried.servers.push(index);
                }
                tried.preferred = Some(index);
                continue;
            }
            let cookie = by_cookie.filter(|sticky| sticky.server == index);
            let pinned = match (login, cookie) {
                (Some((server, pinned)), _) if server == index => Some(pinned),
                (_, Some(sticky)) => Some(sticky.address.map_or(Pinned::Oldest, Pinned::Address)),
                _ => (upstream.sticky_cookie.is_some() && server.is_one_host())
                    .then_some(Pinned::Oldest),
            };
            let Some(pool) = &server.choose(upstream.balance, affinity.hash, pinned, &tried.pools)
            else {
                tried.servers.push(index);
                continue;
            };
            let has_other = tried.pools.len() + 1 < addresses;
            if let Some(record) = record {
                record.begin(&pool.url);
            }
            let mut response = loop {
                let trace = record.and_then(UpstreamRecord::trace);
                let settings = &self.settings;
                let sending = send::send(
                    pool,
                    settings,
                    client,
                    outgoing,
                    &retries,
                    has_other,
                    (trace, on_hint),
                );
                let mut error = match sending.await {
                    Ok(response) => {
                        pool.endpoint().health.succeeded();
                        // Statuses count only now: a URL that fails everywhere must eject none.
                        for Fallback { pool, status, .. } in &tried.fallbacks {
                            let failure = ForwardError::UpstreamStatus(*status);
                            record_failure(upstream, pool, &failure, path.as_ref(), true);
                        }
                        break response;
                    }
                    Err(error) => error,
                };
                let endpoint = pool.endpoint();
                let leads_here = |it: Sticky| it.address.is_none_or(|hash| hash == endpoint.hash);
                if tried.pools.is_empty() && cookie.is_some_and(leads_here) {
                    let has_failed = error.failure.affects_health();
                    tried.session = if has_failed { Session::Failed } else { Session::Healthy };
                }
                server.update();
                tried.add(server, pool, &error.failure);
                let has_sibling = server.has_untried(&tried.pools);
                let falls_back = has_sibling && error.outcome == Outcome::Unreachable;
                let others = Alternatives {
                    has_any: has_other || has_sibling,
                    has_healthy: group.has_alternative(upstream, &tried),
                    has_sibling,
                    may_restart: upstream.members.len() == 1,
                };
                let mut step = group.with_budget(upstream, &error.failure, |budget| {
                    retries.decide(error.outcome, error.replay(), others, budget, Instant::now())
                });
                if step == Step::AwaitRestart {
                    let deadline = &mut tried.restart_deadline;
                    let wait =
                        server.restart_queue.wait(pool.server(), deadline, self.settings.connect);
                    step = if Box::pin(wait).await { step } else { Step::Stop };
                }
                let has_waited = tried.restart_deadline.is_some();
                let is_routine = endpoint.is_standby() || endpoint.is_gone() || has_waited;
                let path = path.as_ref();
                let is_deliberate = is_deliberate_drop(pool, &error.failure);
                // Scanners have no session, so this is a handler that crashes.
                if is_deliberate && has_session && step != Step::Resend {
                    endpoint.error_rate.failed(&error.failure);
                }
                if let Some(record) = record {
                    record.is_deliberate_drop.set(is_deliberate && !has_session);
                }
                match (step, error.response.take()) {
                    (Step::Stop, Some(response)) => {
                        if let Some(progress) = error.outgoing.and_then(|it| it.progress) {
                            progress.release_body();
                        }
                        break response;
                    }
                    (_, Some(response)) => {
                        tried.fallbacks.push(Box::pin(Fallback::read(pool, response)).await);
                    }
                    (Step::Resend, _) => drop(tried.pools.pop()),
                    (Step::AwaitRestart, _) => tried.pools.clear(),
                    _ if falls_back && is_routine => {}
                    _ => record_failure(upstream, pool, &error.failure, path, addresses > 1),
                }
                // Without a retry, nothing would expose a server that crashes on POST requests.
                if is_deliberate
                    && step == Step::Stop
                    && group.has_alternative(upstream, &tried)
                    && upstream.members.iter().all(|it| !it.is_backup)
                {
                    endpoint.health.blame();
                }
                match error.outgoing.filter(|_| step != Step::Stop).and_then(Outgoing::rewind) {
                    Some(again) => outgoing = again,
                    None => return tried.give_up(error.failure, record),
                }
                if step == Step::FailOver {
                    tried.preferred = falls_back.then_some(index);
                    tried.dropped_by = is_deliberate.then(|| Rc::clone(pool));
                    last_error = error.failure;
                }
                if step != Step::Resend {
                    continue 'choose;
                }
            };
            if let Some(latency) = record.and_then(|record| record.answered(response.0.status())) {
                pool.response_times.observe(latency);
            }
            response.1.path = path;
            let status = response.0.status();
            pool.count_response(status);
            // A backup may be a maintenance page, which answers everything.
            if let Some(other) = &tried.dropped_by
                && status.is_success()
                && !upstream.members[index].is_backup
            {
                other.endpoint().health.blame();
                if !has_session {
                    other.endpoint().error_rate.failed(&last_error);
                }
            }
            let is_error = || status.is_server_error() || send::is_listed(pool, status);
            let cookie = match tried.session {
                Session::Healthy => None,
                Session::Failed if is_error() => None,
                _ => new_cookie(upstream, index, server, pool, cookie, client),
            };
            return Ok((response, cookie));
        }
    }

    /// Closes the connections that were bound to a client that has disconnected.
    pub(crate) fn forget(&self, client: &Rc<ClientConnection>) {
        if self.has_bound_connections.get() {
            self.pools.borrow().values().for_each(|pool| pool.forget(client));
        }
    }

    /// Returns the server and address to which this client has an authenticated connection. Others
    /// would require a new login.
    fn authenticated_server(
        &self,
        group: &Group,
        client: &Rc<ClientConnection>,
    ) -> Option<(usize, Pinned)> {
        if !self.has_bound_connections.get() {
            return None;
        }
        let mut servers = group.servers.iter().enumerate();
        servers.find_map(|(index, server)| Some((index, server.login_of(client)?)))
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
            let used = groups.values().flat_map(|group| &group.servers).map(|used| used.server.id);
            let used: HashSet<_> = used.chain(servers.iter().map(|server| server.id)).collect();
            pools.retain(|id, _| used.contains(id));
            // The interval grows with the number of groups, which amortizes the cost.
            self.next_cleanup.set(groups.len() + groups.len() / 16);
        }
        let pool = |server: &&Arc<Server>| {
            let new = || ServerPools::new(server, &self.settings, &self.has_bound_connections);
            Rc::clone(pools.entry(server.id).or_insert_with(new))
        };
        let group = Rc::new(Group {
            shared: Arc::downgrade(shared),
            servers: servers.iter().map(pool).collect(),
            balancer: Balancer::new(shared.hash_balance_factor()),
            budget: RetryBudget::new(),
        });
        groups.insert(Arc::as_ptr(shared), Rc::clone(&group));
        group
    }
}

/// Returns the `Set-Cookie` value for the address of `pool`, unless the client's `cookie` for the
/// server at `index` leads there already.
fn new_cookie(
    upstream: &ServerGroup,
    index: usize,
    server: &ServerPools,
    pool: &Pool,
    cookie: Option<Sticky>,
    client: &ClientConnection,
) -> Option<String> {
    upstream.sticky_cookie.as_ref()?;
    let hash = pool.endpoint().hash;
    let address = (!server.is_one_host()).then_some(hash);
    if cookie.is_some_and(|sticky| [address, Some(hash)].contains(&sticky.address)) {
        return None;
    }
    upstream.set_cookie(Sticky { server: index, address }, client.is_https())
}
