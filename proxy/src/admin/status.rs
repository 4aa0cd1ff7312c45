//! The status page: `/` serves a self-contained HTML page, and `/status.json` and `/routes.json`
//! its data.
//!
//! The proxy keeps one sample per second for the last [`WINDOW`], so a page opened after an
//! incident still shows it.

mod history;
pub(crate) mod page;
mod report;
pub(super) mod routes;
mod sampler;

use std::cell::RefCell;
use std::sync::Arc;
use std::time::Duration;

use time::OffsetDateTime;

use crate::admin::Sources;
use crate::admin::engine_status::EngineStatus;
use crate::admin::findings::{Findings, Monitor};
use crate::admin::readiness::Readiness;
use crate::generation::Generation;
use crate::shutdown::Shutdown;
use history::History;
pub(crate) use page::PAGE;
use sampler::Sampler;

/// How much history is kept.
const WINDOW: Duration = Duration::from_secs(15 * 60);

/// The sampling interval.
const INTERVAL: Duration = Duration::from_secs(1);

/// The state behind the status page, owned by the worker that serves the admin listener.
pub(crate) struct Status {
    sources: Arc<Sources>,
    pub(super) readiness: Readiness,
    started: OffsetDateTime,
    history: RefCell<History>,
    monitor: RefCell<Monitor>,
}

impl Status {
    pub(crate) fn new(sources: Arc<Sources>) -> Self {
        let capacity = usize::try_from(WINDOW.as_secs() / INTERVAL.as_secs()).unwrap_or(usize::MAX);
        Self {
            readiness: Readiness::new(Arc::clone(&sources)),
            sources,
            started: OffsetDateTime::now_utc(),
            history: RefCell::new(History::new(capacity)),
            monitor: RefCell::default(),
        }
    }

    /// Takes a sample every [`INTERVAL`]. Never returns.
    pub(crate) async fn run_sampler(&self, shutdown: &Shutdown) {
        let mut sampler = Sampler::new();
        let mut ticks = tokio::time::interval(INTERVAL);
        // Missed ticks need no catching up, because each sample records its own duration.
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            ticks.tick().await;
            self.readiness.sample_handshakes();
            let engine_status = self.sources.engine_status.all().await;
            let generation = Arc::clone(&self.sources.generation.borrow());
            let now = OffsetDateTime::now_utc();
            if !shutdown.is_requested() {
                let mut monitor = self.monitor.borrow_mut();
                monitor.sample(&self.sources.metrics, &engine_status, &generation);
            }
            sampler.sample(
                now,
                &self.sources.metrics,
                &engine_status,
                &generation,
                &mut self.history.borrow_mut(),
            );
        }
    }

    /// Returns all findings. `failure` is the reason why the proxy is not ready.
    pub(super) fn findings(
        &self,
        failure: Option<&Arc<str>>,
        engines: &EngineStatus,
        generation: &Generation,
    ) -> Findings {
        self.monitor.borrow().findings(
            failure.map(Arc::as_ref),
            &self.sources.metrics,
            engines,
            generation,
        )
    }

    /// Returns the body of `/status.json`: the current state, plus the samples and events after
    /// `since` (Unix time in milliseconds).
    pub(crate) async fn json(&self, shutdown: &Shutdown, since: u64) -> String {
        let engine_status = self.sources.engine_status.all().await;
        let failure = self.readiness.verdict(&engine_status, shutdown.is_requested()).await.err();
        let generation = Arc::clone(&self.sources.generation.borrow());
        let now = OffsetDateTime::now_utc();
        let history = self.history.borrow();
        let findings = self.findings(failure.as_ref(), &engine_status, &generation);
        let report = report::Report::new(
            &report::Sources {
                metrics: &self.sources.metrics,
                engine_status: &engine_status,
                generation: &generation,
                history: &history,
                findings: &findings,
                failure: failure.as_deref(),
                workers: self.sources.engine_status.workers(),
                has_disposable_keys: self.sources.engine_status.has_disposable_keys,
            },
            report::Times { started: self.started, now, since, draining: shutdown.is_requested() },
        );
        // This can't fail: the report has only strings and numbers.
        serde_json::to_string(&report).unwrap_or_default()
    }
}

/// Unix time in milliseconds; 0 before 1970.
fn millis(time: OffsetDateTime) -> u64 {
    u64::try_from(time.unix_timestamp_nanos() / 1_000_000).unwrap_or(0)
}
