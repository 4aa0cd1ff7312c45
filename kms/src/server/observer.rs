//! What is logged and counted of requests.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use keycore_client::Pool;

use crate::error::{Error, Kind, Result};
use crate::message::{Request, Response};

/// Upper bounds of the histogram, in seconds.
const BUCKETS: [f64; 7] = [0.001, 0.005, 0.025, 0.1, 0.25, 1.0, f64::INFINITY];

/// One warning of each sort in this time: strangers must not fill the log.
const QUIET: Duration = Duration::from_secs(1);

/// Counts by API and outcome.
#[derive(Default)]
pub(super) struct Observer(RefCell<BTreeMap<(&'static str, &'static str), Counts>>);

#[derive(Default)]
struct Counts {
    within: [u64; BUCKETS.len()],
    time: Duration,
    last_warning: Option<Instant>,
}

impl Observer {
    pub(super) fn observe(
        &self,
        api: &'static str,
        request: &Request,
        answer: &Result<Response>,
        took: Duration,
    ) {
        let error = answer.as_ref().err();
        let (outcome, deserves_warning) = match error.map(|error| error.kind) {
            None if answer.as_ref().is_ok_and(|it| it.status().is_success()) => ("ok", false),
            Some(Kind::AccessDenied) => ("denied", true),
            Some(kind) if kind.is_of_authentication() => ("unauthenticated", true),
            Some(kind) if kind.is_of_cluster() => ("failed", true),
            _ => ("refused", false),
        };
        let mut all = self.0.borrow_mut();
        let counts = all.entry((api, outcome)).or_default();
        counts.time += took;
        for (count, bound) in counts.within.iter_mut().zip(BUCKETS) {
            *count += u64::from(took.as_secs_f64() <= bound);
        }
        let (id, problem) = (request.id, error.map(Error::for_operators));
        let asked = request.field("x-amz-target").unwrap_or(request.head.uri.path());
        let asked = &asked[..asked.floor_char_boundary(300)];
        if deserves_warning && counts.last_warning.is_none_or(|at| at.elapsed() >= QUIET) {
            counts.last_warning = Some(Instant::now());
            tracing::warn!(api, asked, %id, ?took, problem, "request {outcome}");
        } else {
            tracing::debug!(api, asked, %id, ?took, problem, "request {outcome}");
        }
    }

    /// The page for Prometheus.
    pub(super) fn metrics(&self, pool: &Pool) -> String {
        let usable = pool.status().iter().filter(|engine| engine.state.is_usable()).count();
        let name = "hsm_kms_request_seconds";
        let mut page = format!(
            "# HELP hsm_kms_usable_engines Engines that take requests.\n\
             # TYPE hsm_kms_usable_engines gauge\n\
             hsm_kms_usable_engines {usable}\n\
             # HELP {name} Time from the head of a request to its response.\n\
             # TYPE {name} histogram\n"
        );
        for ((api, outcome), Counts { within: within @ [.., all], time, .. }) in &*self.0.borrow() {
            let labels = format!("api=\"{api}\",outcome=\"{outcome}\"");
            for (count, bound) in within.iter().zip(BUCKETS) {
                let bound = if bound.is_finite() { bound.to_string() } else { "+Inf".to_owned() };
                page += &format!("{name}_bucket{{{labels},le=\"{bound}\"}} {count}\n");
            }
            page += &format!("{name}_sum{{{labels}}} {}\n", time.as_secs_f64());
            page += &format!("{name}_count{{{labels}}} {all}\n");
        }
        page
    }
}
