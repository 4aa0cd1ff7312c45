//! Counting and rate-limited logging of rejected requests.

use std::fmt::Display;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use crate::metrics::{Metrics, RefusedRequest};
use crate::throttle::Throttle;

/// Burst size of the log throttle for each status.
const BURST: u64 = 50;

/// Interval between lines once the burst is used up.
const PERIOD: Duration = Duration::from_secs(1);

/// Counts and logs requests rejected for client errors. Each status has its own throttle, so that a
/// flood of one kind does not hide the others.
pub(crate) struct RefusedRequests {
    metrics: Arc<Metrics>,
    throttles: [Throttle; RefusedRequest::ALL.len()],
}

impl RefusedRequests {
    pub(crate) fn new(metrics: Arc<Metrics>) -> Self {
        let throttle = |_| Throttle::with_burst(BURST, PERIOD);
        Self { metrics, throttles: RefusedRequest::ALL.map(throttle) }
    }

    /// Counts and logs a request whose head could not be parsed. It is attributed to no site.
    pub(crate) fn refused_unparsed(
        &self,
        client: IpAddr,
        refused: RefusedRequest,
        reason: &dyn Display,
    ) {
        self.metrics.requests.no_site.count(Some(400), 0);
        self.refused(client, None, refused, reason);
    }

    /// Counts and logs a rejected request. `reason` must not contain client-supplied text.
    pub(crate) fn refused(
        &self,
        client: IpAddr,
        site: Option<&str>,
        refused: RefusedRequest,
        reason: &dyn Display,
    ) {
        self.metrics.refusals.requests.count(refused);
        if let Some(suppressed) = self.throttles[refused as usize].admit() {
            tracing::info!(
                %client,
                status = refused.label(),
                %reason,
                site,
                held_back = suppressed,
                "request refused"
            );
        }
    }
}
