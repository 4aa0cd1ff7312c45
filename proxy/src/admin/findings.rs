//! The findings of a running proxy, as one list.

use std::collections::{HashMap, HashSet};

use serde::Serialize;

use crate::admin::engine_status::{EngineStatus, is_ready};
use crate::admin::readiness::obstacle;
use crate::finding::{Finding, Kind, Severity};
use crate::generation::Generation;
use crate::metrics::{Collector, Metrics, Page};
use crate::sites::{Site, Upstream};

/// Maximum number of findings from one source. There may be a million sites.
const MAX_PER_SOURCE: usize = 1_000;

/// The number of consecutive samples after which a finding is logged.
const MIN_LOGGED_SAMPLES: u8 = 3;

/// The number of samples for which a site's failed response is reported if no success follows.
const FAILURE_SAMPLES: u8 = 20;

/// Maximum number of log lines per sample, for new and for resolved findings each.
const MAX_LOG_LINES: usize = 20;

/// All findings, the worst first.
#[derive(Default)]
pub(super) struct Findings(Vec<Finding>);

/// The findings in `/readyz` and `/status.json`.
#[derive(Serialize)]
#[serde(rename_all = "kebab-case")]
pub(super) struct Summary<'a> {
    verdict: &'static str,
    finding_count: usize,
    findings: &'a [Finding],
}

/// Follows the rules that need a history, and logs lasting findings.
#[derive(Default)]
pub(super) struct Monitor {
    /// The sites that have had failed requests.
    traffic: HashMap<Box<str>, Traffic>,
    /// The number of consecutive samples that have had each finding.
    ages: HashMap<(Kind, String), u8>,
}

#[derive(Default, Clone, Copy)]
struct Traffic {
    responses: u64,
    failures: u64,
    /// The samples for which the site is still reported, because its last responses all failed.
    samples_left: u8,
}

impl Findings {
    /// Returns the verdict, and the worst `limit` findings.
    pub(super) fn summary(&self, limit: usize) -> Summary<'_> {
        let verdict = match self.0.first().map(|worst| worst.severity) {
            Some(Severity::Critical) => "critical",
            Some(Severity::Warning) => "warning",
            None => "ok",
        };
        Summary {
            verdict,
            finding_count: self.0.len(),
            findings: &self.0[..limit.min(self.0.len())],
        }
    }
}

impl Collector for Findings {
    fn write(&self, page: &mut Page) {
        let mut family = page.gauge("hsm_proxy_critical_findings", "Critical findings, by kind.");
        for kind in Kind::ALL {
            let critical = self.0.iter().filter(|it| it.severity == Severity::Critical);
            family.series(&[("kind", kind.label())], critical.filter(|it| it.kind == kind).count());
        }
        let mut family = page.gauge("hsm_proxy_findings", "Current findings, by kind.");
        for kind in Kind::ALL {
            family.series(
                &[("kind", kind.label())],
                self.0.iter().filter(|it| it.kind == kind).count(),
            );
        }
    }
}

impl Monitor {
    /// Returns all findings. `failure` is the reason why the proxy is not ready.
    pub(super) fn findings(
        &self,
        failure: Option<&str>,
        metrics: &Metrics,
        engines: &EngineStatus,
        generation: &Generation,
    ) -> Findings {
        let mut all = self.service_findings(failure, metrics, engines, generation);
        all.extend(generation.health().problems.iter().map(|it| it.problem.finding(&it.site)));
        all.sort_by(|a, b| (a.severity, a.kind, &a.subject).cmp(&(b.severity, b.kind, &b.subject)));
        all.dedup();
        Findings(all)
    }

    /// Takes a sample. Called every second.
    pub(super) fn sample(
        &mut self,
        metrics: &Metrics,
        engines: &EngineStatus,
        generation: &Generation,
    ) {
        let mut previous = std::mem::take(&mut self.traffic);
        metrics.requests.each_with_failures(|site, responses, failures| {
            let (site, last) = previous.remove_entry(site).unwrap_or_else(|| {
                // The order of the earlier responses is unknown, so the next success decides.
                (site.into(), Traffic { responses, ..Traffic::default() })
            });
            let new_failures = failures.saturating_sub(last.failures);
            let has_success = responses.saturating_sub(last.responses) > new_failures;
            let samples_left = match new_failures {
                _ if has_success => 0,
                0 => last.samples_left.saturating_sub(1),
                _ => FAILURE_SAMPLES,
            };
            self.traffic.insert(site, Traffic { responses, failures, samples_left });
        });
        generation.access_logs().iter().for_each(|log| log.retry());
        // A probe logs its own failure.
        let failure = obstacle(engines, generation);
        self.log_changes(self.service_findings(failure, metrics, engines, generation));
    }

    /// Returns all findings except those of certificates, which are logged as they are evaluated.
    fn service_findings(
        &self,
        failure: Option<&str>,
        metrics: &Metrics,
        engines: &EngineStatus,
        generation: &Generation,
    ) -> Vec<Finding> {
        let mut all: Vec<_> = generation.upstreams.findings().take(MAX_PER_SOURCE).collect();
        if !all.is_empty() {
            let mut seen = HashSet::new();
            let down =
                generation.sites.iter().filter(|it| is_upstream_down(it) && seen.insert(it.name()));
            all.extend(down.take(MAX_PER_SOURCE).map(|site| {
                Finding::critical(
                    Kind::UpstreamDown,
                    site.name(),
                    "no server of its upstream works",
                )
            }));
        }
        let failing = self.traffic.iter().filter(|(name, traffic)| {
            traffic.samples_left > 0
                && generation.sites.named(name).is_some_and(|it| !is_upstream_down(it))
        });
        all.extend(failing.take(MAX_PER_SOURCE).map(|(site, _)| {
            let cause = "its last responses had a 5xx status, or were incomplete";
            Finding::warning(Kind::RequestsFailing, site, cause)
        }));
        all.extend(failure.map(|reason| Finding::critical(Kind::NotReady, "proxy", reason)));
        all.extend(engines.findings());
        all.extend(engines.login_finding());
        all.extend(metrics.acme.findings(MAX_PER_SOURCE));
        // Queues also fill up while nothing signs, and more cores would not help.
        let shortages = metrics.shortages.findings().into_iter();
        all.extend(shortages.filter(|it| it.kind != Kind::Overload || is_ready(&engines.signers)));
        all.extend(metrics.control.findings());
        all.extend(generation.access_logs().iter().filter_map(|log| log.finding()));
        all.extend(metrics.reloads.findings());
        all
    }

    fn log_changes(&mut self, findings: Vec<Finding>) {
        let previous = std::mem::take(&mut self.ages);
        let mut lines = 0;
        for Finding { kind, subject, cause: reason, remedy, .. } in findings {
            let key = (kind, subject);
            let age = previous.get(&key).map_or(1, |age| age.saturating_add(1));
            if age == MIN_LOGGED_SAMPLES && lines < MAX_LOG_LINES {
                lines += 1;
                let kind = kind.label();
                tracing::warn!(subject = key.1, %reason, kind, remedy, "needs attention");
            }
            self.ages.insert(key, age);
        }
        let resolved = previous
            .iter()
            .filter(|(key, age)| **age >= MIN_LOGGED_SAMPLES && !self.ages.contains_key(key));
        for ((kind, subject), _) in resolved.take(MAX_LOG_LINES) {
            tracing::info!(subject, kind = kind.label(), "resolved");
        }
    }
}

pub(super) fn is_upstream_down(site: &Site) -> bool {
    matches!(&site.upstream, Upstream::Http(group) if group.is_reported_down())
}
