//! The health of all certificates in a configuration, and logging of its changes.

use std::collections::HashSet;
use std::sync::{Arc, Mutex};

use hsm_certs::CertificateKind;
use keycore_sync::lock;
use time::OffsetDateTime;

use super::{KeyState, KnownKeys, Problem};
use crate::certs::directory::{PostQuantumSurvey, Survey};
use crate::certs::served::SiteCertificates;
use crate::finding::{Finding, Kind};

/// Maximum number of problems and of expiries in a summary. There may be a million sites.
const MAX_LISTED: usize = 1_000;

/// Maximum number of log lines per check, for new problems and for recoveries each.
const MAX_LOG_LINES: usize = 100;

/// The state of the certificates of a configuration at the last check.
#[derive(Debug, Default)]
pub(crate) struct Health {
    /// Errors and warnings, worst first; at most [`MAX_LISTED`].
    pub(crate) problems: Vec<SiteProblem>,
    /// The number of sites whose handshakes fail, or whose certificate clients reject.
    pub(crate) failing: usize,
    /// The number of certificates and other files whose version on disk is not used.
    pub(crate) stale: usize,
    /// The certificates that expire first; at most [`MAX_LISTED`].
    pub(crate) earliest: Vec<Expiry>,
    /// The same for the post-quantum certificates.
    pub(crate) earliest_post_quantum: Vec<Expiry>,
    /// The configured sites with a rotated key; at most [`MAX_LISTED`].
    pub(crate) with_rotated_key: Vec<(CertificateKind, Box<str>)>,
    /// The sites stored in the cluster. The other fields include them, except `with_rotated_key`.
    pub(crate) cluster: Option<Arc<Survey>>,
}

/// A problem with a site's certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct SiteProblem {
    pub(crate) site: Box<str>,
    pub(crate) problem: Problem,
    /// The earliest expiry of the site's certificates; `None` if it has none yet.
    pub(crate) expires_at: Option<OffsetDateTime>,
}

/// When a site's certificate becomes unusable.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Expiry {
    /// The site's name.
    pub(crate) site: Box<str>,
    /// When the certificate expires or its key is deleted, whichever is earlier.
    pub(crate) not_after: OffsetDateTime,
}

impl Health {
    /// Evaluates the certificates of `sites`, and adds the `other` problems.
    pub(crate) fn new<'a>(
        sites: impl Iterator<Item = (&'a Box<str>, &'a SiteCertificates)>,
        other: impl Iterator<Item = (&'a str, Problem)>,
        keys: &KnownKeys,
        now: OffsetDateTime,
    ) -> Self {
        let mut health = Self::default();
        for (site, certificates) in sites {
            let is_rotated = |key| matches!(keys.state(key), KeyState::Signs { until: Some(_) });
            if certificates.all().any(|it| is_rotated(&it.key)) {
                health.with_rotated_key.push((CertificateKind::Classical, site.clone()));
            }
            if certificates.all_negotiated().any(|it| is_rotated(&it.key)) {
                health.with_rotated_key.push((CertificateKind::PostQuantum, site.clone()));
            }
            let expires_at = certificates.usable_until(keys);
            let problems = certificates.problems(keys, now);
            let problems =
                problems.map(|problem| SiteProblem { site: site.clone(), problem, expires_at });
            health.problems.extend(problems);
            let negotiated = certificates.negotiated.iter();
            if let Some(not_after) = negotiated.map(|it| it.certificate.usable_until(keys)).min() {
                health.earliest_post_quantum.push(Expiry { site: site.clone(), not_after });
            }
            health
                .earliest
                .extend(expires_at.map(|not_after| Expiry { site: site.clone(), not_after }));
        }
        health.problems.extend(other.map(|(site, problem)| SiteProblem {
            site: site.into(),
            problem,
            expires_at: None,
        }));
        let failing = health.problems.iter().filter(|entry| entry.problem.severity() > 0);
        health.failing = failing.map(|entry| &entry.site).collect::<HashSet<_>>().len();
        health.stale = health.problems.iter().filter(|entry| entry.problem.is_stale()).count();
        health.with_rotated_key.truncate(MAX_LISTED);
        health.sort_and_truncate();
        health
    }

    /// Adds the sites stored in the cluster, except for names that `is_shadowed` by another site.
    pub(crate) fn add_cluster(&mut self, survey: Arc<Survey>, is_shadowed: impl Fn(&str) -> bool) {
        self.failing += survey.failing;
        let problems = survey.problems.iter().filter(|entry| !is_shadowed(&entry.site));
        self.problems.extend(problems.cloned());
        self.earliest.extend(survey.earliest().filter(|expiry| !is_shadowed(&expiry.site)));
        self.cluster = Some(survey);
        self.sort_and_truncate();
    }

    /// Adds the cluster's post-quantum certificates, for the names to which they are served.
    pub(crate) fn add_post_quantum(&mut self, survey: &Survey, is_served: impl Fn(&str) -> bool) {
        let PostQuantumSurvey { problems, earliest, .. } = &survey.post_quantum;
        self.problems.extend(problems.iter().filter(|it| is_served(&it.site)).cloned());
        let earliest = earliest.iter().filter(|it| is_served(&it.site));
        self.earliest_post_quantum.extend(earliest.cloned());
        self.sort_and_truncate();
    }

    fn sort_and_truncate(&mut self) {
        for earliest in [&mut self.earliest, &mut self.earliest_post_quantum] {
            earliest.sort_by_key(|expiry| expiry.not_after);
            earliest.truncate(MAX_LISTED);
        }
        self.problems
            .sort_by_key(|entry| (!entry.problem.is_error(), u8::MAX - entry.problem.severity()));
        self.problems.truncate(MAX_LISTED);
    }

    /// Returns the problems that are errors, worst first.
    pub(crate) fn errors(&self) -> impl Iterator<Item = &SiteProblem> {
        self.problems.iter().take_while(|entry| entry.problem.is_error())
    }
}

/// The problems that were already logged, so that each change is logged once. Survives reloads.
#[derive(Default)]
pub(crate) struct LoggedProblems(Mutex<HashSet<(Box<str>, LogKey)>>);

/// See [`Problem::log_key`].
type LogKey = (Kind, Arc<str>);

impl LoggedProblems {
    /// Logs new problems, and sites that have recovered.
    pub(crate) fn log_changes(&self, health: &Health) {
        let mut logged = lock(&self.0);
        let key_of = |entry: &SiteProblem| (entry.site.clone(), entry.problem.log_key());
        let new: Vec<_> =
            health.problems.iter().filter(|entry| !logged.contains(&key_of(entry))).collect();
        for SiteProblem { site, problem, .. } in new.iter().take(MAX_LOG_LINES) {
            let site = &**site;
            let Finding { kind, cause: reason, remedy, .. } = problem.finding(site);
            let kind = kind.label();
            let message = log_message(problem);
            // A new ACME site routinely waits for its certificate.
            if problem.is_error() && !matches!(problem, Problem::Pending(_)) {
                tracing::error!(site, %reason, kind, remedy, "{message}");
            } else {
                tracing::warn!(site, %reason, kind, remedy, "{message}");
            }
        }
        if let Some(more) = new.len().checked_sub(MAX_LOG_LINES).filter(|more| *more > 0) {
            tracing::error!(more, "more sites have certificate problems: see /status.json");
        }
        let now: HashSet<_> = health.problems.iter().map(key_of).collect();
        let unhealthy: HashSet<&str> = now.iter().map(|(site, _)| &**site).collect();
        let recovered: HashSet<&str> = logged
            .iter()
            .map(|(site, _)| &**site)
            .filter(|site| !unhealthy.contains(site))
            .collect();
        for site in recovered.iter().take(MAX_LOG_LINES) {
            tracing::info!(site, "the site has no more problems");
        }
        *logged = now;
    }
}

fn log_message(problem: &Problem) -> &'static str {
    match problem {
        Problem::Stale { .. } => "keeping the previous certificate",
        Problem::File(_) | Problem::Lookup(_) => "a file can't be used",
        Problem::Pending(_) => "no certificate yet: clients are refused until one is available",
        Problem::DependencyExpired(_) => "handshakes fail until it is renewed",
        Problem::Absent(_) | Problem::EmptyDirectory(_) => "a certificate is missing",
        Problem::Negotiated(_) => "the post-quantum certificate has a problem",
        Problem::EmptyRoot(_) => "the site has no files",
        Problem::NotStapled(_) => "an OCSP response is not stapled",
        Problem::DependencyExpires(_) | Problem::UpperCaExpires(_) => {
            "a certificate or revocation list needs renewal"
        }
        Problem::NameMismatch(..) => "clients reject the certificate for one of the site's hosts",
        Problem::NoRevocationList(_) | Problem::ClientsRefused(_) => "a revocation list is missing",
        Problem::NoIntermediates(_) | Problem::WeakSignature(_) | Problem::KeyType(_) => {
            "clients may reject the certificate"
        }
        problem if problem.is_error() => "the certificate is unusable: handshakes fail",
        _ => "the certificate or its key is about to expire",
    }
}

/// The state of the certificates of the configuration in service. Updated at each check.
#[derive(Default)]
pub(crate) struct CurrentHealth(Mutex<Arc<Health>>);

impl CurrentHealth {
    pub(crate) fn get(&self) -> Arc<Health> {
        Arc::clone(&lock(&self.0))
    }

    pub(crate) fn set(&self, health: Health) {
        *lock(&self.0) = Arc::new(health);
    }
}
