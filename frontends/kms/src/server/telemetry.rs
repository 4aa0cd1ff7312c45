//! Request logging and metrics.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::Duration;

use keycore_service::Throttle;
use keycore_service::metrics::{Buckets, Histogram, Page};

use crate::cluster::Gateway;
use crate::error::{Error, Kind, Result};
use crate::expiring::ExpiringCertificates;
use crate::message::{Request, Response};

/// Logs and counts requests, by API and outcome.
pub(super) struct Telemetry {
    requests: RefCell<BTreeMap<(&'static str, &'static str), Series>>,
    expiring: ExpiringCertificates,
}

impl Telemetry {
    pub(super) fn new(expiring: ExpiringCertificates) -> Self {
        Self { requests: RefCell::default(), expiring }
    }

    pub(super) fn observe(
        &self,
        api: &'static str,
        request: &Request,
        result: &Result<Response>,
        elapsed: Duration,
    ) {
        let error = result.as_ref().err();
        let (outcome, should_warn) = match error.map(|error| error.kind) {
            None if result.as_ref().is_ok_and(|response| response.status().is_success()) => {
                ("ok", false)
            }
            Some(Kind::AccessDenied) => ("denied", true),
            Some(kind) if kind.is_authentication_error() => ("unauthenticated", true),
            Some(kind) if kind.is_cluster_error() => ("failed", true),
            _ => ("refused", false),
        };
        let mut all = self.requests.borrow_mut();
        let series = all.entry((api, outcome)).or_default();
        series.durations.observe(elapsed);
        let id = request.id;
        let problem = error.map(Error::log_message);
        let operation = request.header("x-amz-target").unwrap_or(request.head.uri.path());
        let operation = &operation[..operation.floor_char_boundary(300)];
        if should_warn && let Some(suppressed) = series.warnings.admit() {
            tracing::warn!(
                api,
                asked = operation,
                %id,
                took = ?elapsed,
                problem,
                more = suppressed,
                "request {outcome}"
            );
        } else {
            tracing::debug!(
                api,
                asked = operation,
                %id,
                took = ?elapsed,
                problem,
                "request {outcome}"
            );
        }
    }

    /// Renders the metrics for Prometheus.
    pub(super) fn metrics(&self, gateway: &Gateway) -> String {
        let usable = gateway.pool.status().iter().filter(|engine| engine.state.is_usable()).count();
        let mut page = Page::default();
        page.gauge("hsm_kms_usable_engines", "Engines that accept requests.").value(usable);
        page.counter(
            "hsm_kms_log_lines_dropped_total",
            "Log lines that were dropped because standard error failed or was too slow.",
        )
        .value(keycore_service::log::dropped_lines());
        self.expiring.write(&mut page);
        let mut durations = page.histogram(
            "hsm_kms_request_seconds",
            "Time from a request's headers to its response; failed means an error of the cluster.",
        );
        for (&(api, outcome), series) in &*self.requests.borrow() {
            series.durations.write(&[("api", api), ("outcome", outcome)], &mut durations);
        }
        page.gauge("hsm_kms_unusable_credential_files", "Files in [hsm] that can't be used.")
            .value(gateway.credential_files.problems().len());
        let failure = gateway.identity.login_failure(std::time::Instant::now());
        page.gauge("hsm_kms_login_failing", "Whether the gateway can't get a new session.")
            .value(u8::from(failure.is_some()));
        if let Some(failure) = failure {
            page.gauge("hsm_kms_session_left_seconds", "Time left while the login fails.")
                .value(failure.time_left.as_secs());
        }
        gateway.side_jobs.write(&mut page);
        page.into_text()
    }
}

/// The state for one combination of API and outcome.
#[derive(Default)]
struct Series {
    durations: Histogram<RequestBuckets, 6>,
    /// One warning per second, so that unauthenticated clients can't flood the log.
    warnings: Throttle,
}

struct RequestBuckets;

impl Buckets<6> for RequestBuckets {
    const BOUNDS: &'static [u64; 6] = &[1_000, 5_000, 25_000, 100_000, 250_000, 1_000_000];
}
