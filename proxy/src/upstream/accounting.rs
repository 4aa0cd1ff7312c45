//! Decides what an attempt says about the health of an address. It does no I/O, apart from logging.

use http::uri::PathAndQuery;

use super::ServerGroup;
use super::pool::Pool;
use crate::http::respond::ForwardError;

/// Logs an upstream error, and counts it against the address's health if appropriate.
pub(super) fn record_failure(
    upstream: &ServerGroup,
    pool: &Pool,
    failure: &ForwardError,
    path: Option<&PathAndQuery>,
    has_others: bool,
) {
    if failure.is_upstream_error() {
        pool.log_failure(failure, path.map_or("", PathAndQuery::path));
    }
    if is_server_at_fault(pool, failure) && !is_deliberate_drop(pool, failure) {
        pool.endpoint().error_rate.failed(failure);
    }
    update_health(upstream, pool, failure, has_others);
}

/// Whether a server that passes its probes has dropped the request, as many do with scanners.
pub(super) fn is_deliberate_drop(pool: &Pool, failure: &ForwardError) -> bool {
    failure.is_dropped() && !pool.endpoint().health.has_failed_probe()
}

fn is_server_at_fault(pool: &Pool, failure: &ForwardError) -> bool {
    // A client must not eject a server by asking for a name that its certificate lacks.
    let may_be_wrong_name = pool.server().options.tls_name_follows_host
        && matches!(failure, ForwardError::UpstreamTls(_));
    failure.affects_health() && !may_be_wrong_name
}

/// Counts a failure against the address's health if appropriate, and logs an ejection.
pub(super) fn update_health(
    upstream: &ServerGroup,
    pool: &Pool,
    failure: &ForwardError,
    has_others: bool,
) {
    if !is_server_at_fault(pool, failure) {
        return;
    }
    let health = &pool.endpoint().health;
    health.set_reason(failure);
    // A scanner must not move the visitors to a backup.
    if is_deliberate_drop(pool, failure) && upstream.members.iter().any(|it| it.is_backup) {
        return health.suspect();
    }
    let ejected = if failure.is_dropped() { health.dropped() } else { health.failed() };
    if let Some(time) = ejected.filter(|_| has_others) {
        let server = &pool.server().url;
        let address = pool.server().addresses.name().and(pool.endpoint().address);
        tracing::warn!(upstream = upstream.name(), %server,
            address = address.map(tracing::field::display), ?time, reason = %failure, "ejected");
    }
}
