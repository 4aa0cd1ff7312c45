use std::collections::HashSet;
use std::sync::{Arc, Mutex, PoisonError};

use time::OffsetDateTime;

use super::{KnownKeys, Problem};
use crate::certs::served::SiteCertificates;
use crate::signing::End;

/// How many problems and expiries are kept. With a million sites, nobody would read them all.
const LISTED: usize = 1_000;

/// How many lines each check may write to the log.
const LINES: usize = 100;

/// The state of the certificates of a configuration at the last check.
#[derive(Debug, Default)]
pub(crate) struct Health {
    /// Problems and warnings, the worst first, [`LISTED`] at most.
    pub(crate) problems: Vec<SiteProblem>,
    /// How many sites refuse clients, or have a certificate that clients refuse.
    pub(crate) failing: usize,
    /// How many certificates are served though their files have others.
    pub(crate) stale: usize,
    /// The certificates that end first, [`LISTED`] at most.
    pub(crate) soonest: Vec<Expiry>,
    /// There are sites, and none of them has a key that signs.
    pub(crate) no_site_signs: bool,
}

/// What is wrong with a site's certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct SiteProblem {
    pub(crate) site: Box<str>,
    pub(crate) problem: Problem,
    /// When the first of the site's certificates ends; `None` if it has no certificate yet.
    pub(crate) ends: Option<OffsetDateTime>,
}

/// When clients begin to refuse the certificate of a site.
#[derive(Debug, Clone)]
pub(crate) struct Expiry {
    /// The site's name.
    pub(crate) site: Box<str>,
    /// The end of the certificate, or of its key if that is deleted before.
    pub(crate) not_after: OffsetDateTime,
}

impl Health {
    pub(crate) fn of<'a>(
        sites: impl Iterator<Item = (&'a Box<str>, &'a SiteCertificates)>,
        keys: &KnownKeys,
        now: OffsetDateTime,
    ) -> Self {
        let mut health = Self::default();
        let (mut count, mut without_key) = (0_usize, 0);
        for (site, certificates) in sites {
            let (before, ends) = (health.problems.len(), certificates.end(keys));
            let problems = certificates.problems(keys, now);
            let problems =
                problems.map(|problem| SiteProblem { site: site.clone(), problem, ends });
            health.problems.extend(problems);
            let problems = &health.problems[before..];
            let has = |is: fn(&Problem) -> bool| {
                problems.iter().filter(|found| is(&found.problem)).count()
            };
            let is_site = certificates.end == End::Server;
            count += usize::from(is_site);
            without_key += usize::from(
                is_site
                    && !certificates.served.is_empty()
                    && has(|problem| matches!(problem, Problem::Key(_)))
                        == certificates.served.len(),
            );
            health.failing += usize::from(has(|problem| problem.weight() > 0) > 0);
            health.stale += has(|problem| matches!(problem, Problem::Stale { .. }));
            health.soonest.extend(ends.map(|not_after| Expiry { site: site.clone(), not_after }));
        }
        health.no_site_signs = count > 0 && without_key == count;
        health.soonest.sort_by_key(|expiry| expiry.not_after);
        health.soonest.truncate(LISTED);
        health
            .problems
            .sort_by_key(|found| (!found.problem.is_error(), u8::MAX - found.problem.weight()));
        health.problems.truncate(LISTED);
        health
    }

    /// The problems that are no warnings, the worst first.
    pub(crate) fn errors(&self) -> impl Iterator<Item = &SiteProblem> {
        self.problems.iter().take_while(|found| found.problem.is_error())
    }
}

/// The problems that are in the log, so that each change is logged once. Stays over reloads.
#[derive(Default)]
pub(crate) struct LoggedProblems(Mutex<HashSet<(Box<str>, LoggedAs)>>);

/// See [`Problem::logged_as`].
type LoggedAs = (&'static str, &'static str);

impl LoggedProblems {
    /// Logs problems that are new, and sites that have none any more.
    pub(crate) fn log_changes(&self, health: &Health) {
        let mut logged = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let known = |found: &SiteProblem| (found.site.clone(), found.problem.logged_as());
        let new: Vec<_> =
            health.problems.iter().filter(|found| !logged.contains(&known(found))).collect();
        for SiteProblem { site, problem, .. } in new.iter().take(LINES) {
            let site = &**site;
            match problem {
                Problem::Stale { reason, .. } => {
                    tracing::error!(site, %reason, "keeping the previous certificate");
                }
                Problem::Pending(reason) => {
                    tracing::warn!(
                        site, %reason,
                        "no certificate yet: clients are refused until one is available"
                    );
                }
                problem if problem.is_error() => {
                    tracing::error!(
                        site, reason = %problem,
                        "the certificate is unusable: handshakes fail"
                    );
                }
                problem => tracing::warn!(site, reason = %problem, "the certificate will not last"),
            }
        }
        if let Some(more) = new.len().checked_sub(LINES).filter(|more| *more > 0) {
            tracing::error!(more, "more sites have certificate problems: see /status.json");
        }
        let now: HashSet<_> = health.problems.iter().map(known).collect();
        let ill: HashSet<&str> = now.iter().map(|(site, _)| &**site).collect();
        let well: HashSet<&str> =
            logged.iter().map(|(site, _)| &**site).filter(|site| !ill.contains(site)).collect();
        for site in well.iter().take(LINES) {
            tracing::info!(site, "the certificate is good again");
        }
        *logged = now;
    }
}

/// The state of the certificates of the configuration in service. Updated at each check.
#[derive(Default)]
pub(crate) struct CurrentHealth(Mutex<Arc<Health>>);

impl CurrentHealth {
    pub(crate) fn get(&self) -> Arc<Health> {
        Arc::clone(&self.0.lock().unwrap_or_else(PoisonError::into_inner))
    }

    pub(crate) fn set(&self, health: Health) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Arc::new(health);
    }
}
