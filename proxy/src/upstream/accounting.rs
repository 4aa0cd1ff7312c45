//! Decides what an attempt says about the health of an address. It does no I/O, apart from logging.

use http::StatusCode;
use http::uri::PathAndQuery;

use super::ServerGroup;
use super::attempts::{Attempts, Target};
use super::fallback::Fallback;
use super::pool::Pool;
use super::retry::Step;
use crate::http::respond::ForwardError;

/// The result of an attempt.
///
/// A response that is retried has no variant. It counts once another address has answered.
#[derive(Clone, Copy)]
pub(super) enum AttemptResult<'a> {
    /// The status is not one of `retry-statuses`.
    Answered(StatusCode),
    /// The status is one of `retry-statuses`, which are all errors, but the client gets it.
    NotRetried(StatusCode),
    Failed(&'a FailedAttempt<'a>),
}

/// An attempt that got no response.
pub(super) struct FailedAttempt<'a> {
    pub(super) failure: &'a ForwardError,
    /// The step that follows it.
    pub(super) step: Step,
    /// The result of [`is_deliberate_drop`].
    pub(super) is_deliberate: bool,
    /// Whether the address was unreachable, and its server has another one to try.
    pub(super) falls_back: bool,
}

/// Counts the result of an attempt for the health and the error rate of its address, and of the
/// addresses that the request has tried before.
///
/// Each caller passes a fixed variant, so inlining leaves only that arm.
#[inline(always)]
pub(super) fn account(attempts: &Attempts<'_>, target: &Target<'_>, result: AttemptResult<'_>) {
    let Attempts { upstream, group, tried, path, .. } = attempts;
    let pool = &target.pool;
    let endpoint = pool.endpoint();
    match result {
        AttemptResult::Answered(status) => {
            endpoint.health.succeeded();
            // Statuses count only now: a URL that fails everywhere must eject none.
            for Fallback { pool, status, .. } in &tried.fallbacks {
                let failure = ForwardError::UpstreamStatus(*status);
                record_failure(upstream, pool, &failure, path.as_ref(), true);
            }
            pool.count_response(status);
            // A backup may be a maintenance page, which answers everything.
            if let Some(other) = &tried.dropped_by
                && status.is_success()
                && !upstream.members[target.index].is_backup
            {
                other.endpoint().health.blame();
                if !attempts.has_session {
                    other.endpoint().error_rate.failed(&attempts.last_error);
                }
            }
        }
        AttemptResult::NotRetried(status) => pool.count_response(status),
        AttemptResult::Failed(&FailedAttempt { failure, step, is_deliberate, falls_back }) => {
            // The address gets the request again, so only that attempt counts.
            if step == Step::Resend {
                return;
            }
            // Scanners have no session, so this is a handler that crashes.
            if is_deliberate && attempts.has_session {
                endpoint.error_rate.failed(failure);
            }
            let has_waited = tried.restart_deadline.is_some();
            let is_routine = endpoint.is_standby() || endpoint.is_gone() || has_waited;
            let is_excused = step == Step::AwaitRestart || (falls_back && is_routine);
            if !is_excused {
                record_failure(upstream, pool, failure, path.as_ref(), target.addresses > 1);
            }
            // Without a retry, nothing would expose a server that crashes on POST requests.
            if is_deliberate
                && step == Step::Stop
                && group.has_alternative(upstream, tried)
                && upstream.members.iter().all(|it| !it.is_backup)
            {
                endpoint.health.blame();
            }
        }
    }
}

/// Logs an upstream error, and counts it against the address's health if appropriate.
fn record_failure(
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
