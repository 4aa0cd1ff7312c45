//! Active health checks, which one worker runs at fixed intervals on behalf of all.

mod once;
mod recovery;

use std::collections::HashMap;
use std::mem;
use std::net::SocketAddr;
use std::num::NonZeroU16;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::header::{CONNECTION, HOST, HeaderValue, USER_AGENT};
use http::{Method, Request, StatusCode, Uri};
use http_body_util::BodyExt;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, interval, timeout};

use super::Settings;
use super::addresses::Endpoints;
use super::body::UpstreamBody;
use super::connect::{Connection, connect};
use super::endpoint::Endpoint;
use super::group::Server;
use super::groups::ServerGroups;
use super::resolve::follow_names;
use super::send::adapt_request;
use crate::config::{HealthCheck, HostHeader, Limits, Timeouts, UpstreamAddress};
use crate::http::body::RequestBody;
use crate::http::respond::ForwardError;
use crate::http::upstream_error::UpstreamError;
use crate::pause;
use crate::peers::proxy_protocol::local_header;

pub(crate) use once::check_once;

/// The part of a response's body that an HTTP check reads.
const MAX_CHECKED_BODY: usize = 64 * 1024;

/// How a server is checked.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Check {
    pub(super) kind: HealthCheck,
    /// The port to check instead of the server's own.
    pub(super) port: Option<NonZeroU16>,
    /// Whether the streams to an address are closed when it is marked as down.
    pub(super) closes_streams: bool,
    /// The expected status of an HTTP check. If absent, any 2xx or 3xx passes.
    pub(super) status: Option<StatusCode>,
    /// The `Host` of an HTTP check. If absent, it is that of the server's URL.
    pub(super) host: Option<HostHeader>,
    pub(super) interval: Duration,
    /// The time limit for a check, from connecting to the head of the response.
    pub(super) timeout: Duration,
    /// How many consecutive successes mark a server as up, and how many failures mark it as down.
    pub(super) rise: u32,
    pub(super) fall: u32,
}

impl Check {
    /// Whether a pass shows that the server answers requests, so that it needs no other probe.
    fn is_request(&self) -> bool {
        matches!(self.kind, HealthCheck::Http(_)) && self.port.is_none()
    }
}

/// Why a check failed.
#[derive(Debug, thiserror::Error)]
enum CheckError {
    #[error("no answer within {0:?}")]
    Timeout(Duration),
    #[error("unexpected status {0}")]
    Status(StatusCode),
    #[error(transparent)]
    ForwardError(#[from] ForwardError),
    #[error("its connection failed: {0}")]
    ConnectionFailed(UpstreamError),
    /// This is only reported: the status decides whether the server gets requests.
    #[error("the body of its response is incomplete: {0}")]
    IncompleteBody(UpstreamError),
}

/// Runs health checks, probes and DNS lookups until it is dropped. Only one worker may have one.
#[derive(Default)]
pub(crate) struct HealthChecks {
    lookups: JoinSet<()>,
    probes: JoinSet<()>,
    /// The task of each server, by the server's id and the connect timeout.
    checks: HashMap<(u64, Duration), JoinSet<()>>,
}

impl HealthChecks {
    /// Switches to a configuration. The checks of unchanged servers keep running: frequent reloads
    /// would otherwise cancel each check before its timeout.
    pub(crate) fn update(
        &mut self,
        upstreams: &ServerGroups,
        limits: &Limits,
        timeouts: &Timeouts,
    ) {
        self.lookups = JoinSet::new();
        follow_names(upstreams, &mut self.lookups);
        let settings = Rc::new(Settings::new(limits, timeouts));
        self.probes = JoinSet::new();
        self.probes.spawn_local(crate::boxed::task(recovery::probe_failing(
            upstreams,
            Rc::clone(&settings),
        )));
        let mut previous = mem::take(&mut self.checks);
        for (name, server) in upstreams.servers() {
            let Some(check) = &server.options.check else { continue };
            let key = (server.id, settings.connect);
            let mut task = previous.remove(&key).unwrap_or_default();
            if task.is_empty() {
                let server = Arc::clone(server);
                task.spawn_local(crate::boxed::task(monitor(
                    name.into(),
                    server,
                    check.clone(),
                    Rc::clone(&settings),
                )));
            }
            self.checks.insert(key, task);
        }
    }
}

/// Checks each address that the server has or gains.
async fn monitor(upstream: Rc<str>, server: Arc<Server>, check: Check, settings: Rc<Settings>) {
    let mut changes = server.addresses.subscribe();
    let mut tasks = JoinSet::new();
    let mut checked = Endpoints::default();
    loop {
        let endpoints = changes.borrow_and_update().clone().unwrap_or_default();
        for endpoint in endpoints.iter() {
            if !checked.iter().any(|other| Arc::ptr_eq(other, endpoint)) {
                tasks.spawn_local(crate::boxed::task(monitor_address(
                    Rc::clone(&upstream),
                    Arc::clone(&server),
                    Arc::clone(endpoint),
                    check.clone(),
                    Rc::clone(&settings),
                )));
            }
        }
        checked = endpoints;
        while tasks.try_join_next().is_some() {}
        if changes.changed().await.is_err() {
            return;
        }
    }
}

/// Checks an address until it is gone.
async fn monitor_address(
    upstream: Rc<str>,
    server: Arc<Server>,
    endpoint: Arc<Endpoint>,
    check: Check,
    settings: Rc<Settings>,
) {
    let address = server.addresses.name().and(endpoint.address).map(tracing::field::display);
    let mut ticks = interval(check.interval);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut logged_reason = String::new();
    loop {
        ticks.tick().await;
        let result = run(&server, &endpoint, &check, &settings).await;
        // Streams outlive their address, and each holds a reference to it.
        let may_close_streams = server.marked_down.is_some() && !endpoint.health.is_down();
        if endpoint.is_gone() && !(may_close_streams && Arc::strong_count(&endpoint) > 1) {
            return;
        }
        match &result {
            Ok(()) => endpoint.health.report_passed_check(),
            Err(reason) => endpoint.health.report_failed_check(reason),
        }
        if check.is_request() && endpoint.health.begin_probe() {
            endpoint.health.record_probe(result.is_ok());
        }
        let result = match result {
            Err(CheckError::IncompleteBody(_)) => Ok(()),
            other => other,
        };
        if result.is_err() && !endpoint.is_reachable() {
            // An attempt to connect that timed out is not recorded yet.
            server.addresses.record_unreachable(&endpoint);
        }
        if result.is_err() && !endpoint.is_standby() {
            // A server that is down gets no requests that could reveal an outdated address.
            server.addresses.lookup_wanted.notify_one();
        }
        let is_first = endpoint.health.is_pending();
        let fall = if is_first { 1 } else { check.fall };
        let streak = endpoint.health.record_check(result.is_ok());
        match result {
            Ok(()) if streak >= check.rise => {
                // A check of another port does not connect to the address, which ends a standby.
                endpoint.mark_reachable();
                endpoint.health.mark_up();
                tracing::info!(%upstream, server = %server.url, address,
                    "up again: health check passed");
            }
            Err(_) if streak >= fall && endpoint.is_standby() => endpoint.health.mark_down(),
            Err(reason) if streak >= fall => {
                endpoint.health.mark_down();
                tracing::warn!(%upstream, server = %server.url, address, %reason,
                    "down: health check failed");
                logged_reason = reason.to_string();
            }
            Err(reason)
                if endpoint.health.is_down()
                    && !endpoint.is_standby()
                    && reason.to_string() != logged_reason =>
            {
                tracing::warn!(%upstream, server = %server.url, address, %reason, "still down");
                logged_reason = reason.to_string();
            }
            _ => {}
        }
        if is_first {
            endpoint.health.mark_checked();
        }
        if let Some(streams) = server.marked_down.as_ref().filter(|_| endpoint.health.is_down()) {
            // This fails only if there are no streams.
            let _ = streams.send(endpoint.address);
        }
    }
}

/// Runs one check, within its time limit.
async fn run(
    server: &Server,
    endpoint: &Endpoint,
    check: &Check,
    settings: &Settings,
) -> Result<(), CheckError> {
    let result =
        pause::timeout(check.timeout, pin!(probe(server, endpoint, check, settings))).await;
    result.unwrap_or(Err(CheckError::Timeout(check.timeout)))
}

/// Runs one check over a new connection: an idle one would not show whether the server accepts
/// connections.
async fn probe(
    server: &Server,
    endpoint: &Endpoint,
    check: &Check,
    settings: &Settings,
) -> Result<(), CheckError> {
    let address = endpoint.address.zip(check.port);
    let other =
        address.and_then(|(it, port)| server.for_health_port(SocketAddr::new(it.ip(), port.get())));
    let other_endpoints = other.as_ref().map(|other| other.addresses.all()).unwrap_or_default();
    let target = other.as_ref().unwrap_or(server);
    let endpoint = other_endpoints.first().map_or(endpoint, Arc::as_ref);
    let HealthCheck::Http(path) = &check.kind else {
        return Ok(probe_connection(target, endpoint, check, settings).await?);
    };
    let started = Instant::now();
    let limit_reached = |_| ForwardError::ConnectionLimit(check.timeout);
    let permit = Arc::new(Semaphore::new(1)).acquire_owned().await.map_err(limit_reached)?;
    let mut connection = Connection::open(target, endpoint, settings, None, permit, false).await?;
    let mut request = Request::new(RequestBody::empty());
    *request.uri_mut() = Uri::from(path.clone());
    if path.as_str() == "*" {
        *request.method_mut() = Method::OPTIONS;
    }
    let headers = request.headers_mut();
    let url_host = || match server.url.address() {
        UpstreamAddress::Tcp { authority, .. } => HeaderValue::try_from(authority.as_str()).ok(),
        UpstreamAddress::Unix(_) => None,
    };
    let host = check.host.as_ref().map(|host| host.0.clone()).or_else(url_host);
    headers.insert(HOST, host.unwrap_or(HeaderValue::from_static("localhost")));
    headers.insert(USER_AGENT, HeaderValue::from_static("hsm-proxy health check"));
    headers.insert(CONNECTION, HeaderValue::from_static("close"));
    adapt_request(&mut request, &connection, target.url.scheme(), None)?;
    let response = connection
        .send(Box::new(request), None, &drop)
        .await
        .map_err(|error| CheckError::ConnectionFailed(error.error))?;
    let status = response.status();
    let is_healthy = match check.status {
        Some(expected) => status == expected,
        None => status.is_success() || status.is_redirection(),
    };
    if !is_healthy {
        return Err(CheckError::Status(status));
    }
    // A body may be slow or endless, so this ends before the check's timeout.
    let limit = check.timeout.saturating_sub(started.elapsed()) / 2;
    let body = timeout(limit, discard(response.into_body())).await;
    body.unwrap_or(Ok(())).map_err(CheckError::IncompleteBody)
}

/// Reads a body up to its end or [`MAX_CHECKED_BODY`].
async fn discard(mut body: UpstreamBody) -> Result<(), UpstreamError> {
    let mut length = 0;
    while length < MAX_CHECKED_BODY
        && let Some(frame) = body.frame().await
    {
        length += frame?.data_ref().map_or(0, Bytes::len);
    }
    Ok(())
}

/// Checks that the server accepts a connection and, with TLS, the proxy's handshake.
async fn probe_connection(
    server: &Server,
    endpoint: &Endpoint,
    check: &Check,
    settings: &Settings,
) -> Result<(), ForwardError> {
    let started = Instant::now();
    let header = server.options.sends_proxy_header.then(local_header).transpose();
    let header = header.map_err(ForwardError::Unreachable)?.unwrap_or_default();
    let connecting = pin!(connect(server, endpoint, false, &header, false, None));
    let connected = pause::timeout(settings.connect, connecting);
    let stream = connected.await.map_err(|_| ForwardError::ConnectTimeout(settings.connect))??;
    // A server that stays silent has not refused, so this ends before the check's timeout.
    let limit = check.timeout.saturating_sub(started.elapsed()) / 2;
    stream.close_probe(limit).await.map_err(ForwardError::UpstreamTls)
}

#[cfg(test)]
mod tests;
