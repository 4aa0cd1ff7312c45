//! Active health checks. One worker makes them for all, at fixed intervals.

use std::sync::Arc;
use std::time::Duration;

use http::header::{CONNECTION, HOST, HeaderValue, USER_AGENT};
use http::{Request, StatusCode, Uri};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval, timeout};

use super::Settings;
use super::connect::Connection;
use super::group::Server;
use super::groups::ServerGroups;
use super::resolve::Addresses;
use super::send::framed;
use crate::config::{HealthCheck, Limits, Timeouts, UpstreamPlace};
use crate::http::body::RequestBody;
use crate::http::respond::Failure;

/// How a server is checked.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Check {
    pub(super) what: HealthCheck,
    /// The expected status of an HTTP check. If absent, any 2xx or 3xx is good.
    pub(super) status: Option<StatusCode>,
    pub(super) interval: Duration,
    /// The time limit for a check, from connecting to the head of the response.
    pub(super) timeout: Duration,
    /// How many successes in a row bring a server back, and how many failures take it out.
    pub(super) rise: u32,
    pub(super) fall: u32,
}

/// Why a check failed.
#[derive(Debug, thiserror::Error)]
enum Bad {
    #[error("no answer within {0:?}")]
    Late(Duration),
    #[error("it answers {0}")]
    Status(StatusCode),
    #[error(transparent)]
    Failure(#[from] Failure),
    #[error("its connection failed: {0}")]
    Lost(hyper::Error),
}

/// Checks the health of these servers until the returned set is dropped. Only one worker may do it.
pub(crate) fn check_health(
    upstreams: &ServerGroups,
    limits: &Limits,
    timeouts: &Timeouts,
) -> JoinSet<()> {
    let mut checking = JoinSet::new();
    let settings = Arc::new(Settings::new(limits, timeouts));
    for (name, server) in upstreams.servers() {
        if let Some(check) = server.options.check.clone() {
            let name = name.into();
            let server = Arc::clone(server);
            checking.spawn_local(follow(name, server, check, Arc::clone(&settings)));
        }
    }
    checking
}

async fn follow(upstream: Box<str>, server: Arc<Server>, check: Check, settings: Arc<Settings>) {
    let addresses = Addresses::new(server.options.resolve_interval);
    let mut ticks = interval(check.interval);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    // The number of results in a row that contradict the server's current state.
    let mut row = 0;
    loop {
        ticks.tick().await;
        let found =
            match timeout(check.timeout, probe(&server, &addresses, &check, &settings)).await {
                Ok(found) => found,
                Err(_elapsed) => Err(Bad::Late(check.timeout)),
            };
        let is_down = server.health.is_down();
        row = if found.is_ok() == is_down { row + 1 } else { 0 };
        match found {
            Ok(()) if row >= check.rise => {
                server.health.came_back();
                tracing::info!(%upstream, server = %server.url, "up again, says its health check");
            }
            Err(reason) if row >= check.fall => {
                server.health.went_down();
                tracing::warn!(%upstream, server = %server.url, %reason, "down, says its health \
                    check");
            }
            _ => continue,
        }
        row = 0;
    }
}

/// Makes one check over a new connection: an idle one would not show whether the server accepts
/// connections.
async fn probe(
    server: &Server,
    addresses: &Addresses,
    check: &Check,
    settings: &Settings,
) -> Result<(), Bad> {
    let no_room = |_| Failure::NoRoom(check.timeout);
    let room = Arc::new(Semaphore::new(1)).acquire_owned().await.map_err(no_room)?;
    let mut connection = Connection::open(server, addresses, settings, None, room, false).await?;
    let HealthCheck::Http(path) = &check.what else { return Ok(()) };
    let mut request = Request::new(RequestBody::empty());
    *request.uri_mut() = Uri::from(path.clone());
    let headers = request.headers_mut();
    let of_url = || match server.url.place() {
        UpstreamPlace::Tcp { authority, .. } => HeaderValue::try_from(authority.as_str()).ok(),
        UpstreamPlace::Unix(_) => None,
    };
    let host = server.options.host.as_ref().map(|host| host.0.clone()).or_else(of_url);
    headers.insert(HOST, host.unwrap_or(HeaderValue::from_static("localhost")));
    headers.insert(USER_AGENT, HeaderValue::from_static("hsm-proxy health check"));
    headers.insert(CONNECTION, HeaderValue::from_static("close"));
    framed(&mut request, &connection, server.url.scheme(), None)?;
    let answer = connection.send(request).await.map_err(|error| Bad::Lost(error.into_error()))?;
    let status = answer.status();
    let is_good = match check.status {
        Some(wanted) => status == wanted,
        None => status.is_success() || status.is_redirection(),
    };
    if is_good { Ok(()) } else { Err(Bad::Status(status)) }
}

#[cfg(test)]
mod tests;
