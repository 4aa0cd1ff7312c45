//! Checks the certificates that only clients with their trust anchor get. Their problems are
//! warnings, because those clients can get the site's other certificate.

use std::path::Path;

use time::OffsetDateTime;

use super::acme_sites::AcmeSites;
use super::{Section, check_chain, site_section};
use crate::certs::chain::Chain;
use crate::certs::health::Problem;
use crate::config::SiteSettings;
use crate::finding::Kind;
use crate::signing::Side;
use crate::signing::engine_keys::EngineKeys;

/// Whether the file at `path` has one of the site's negotiated certificates.
pub(super) fn has(state: &AcmeSites, site: &SiteSettings, path: &Path) -> bool {
    state.certificates(site).is_some_and(|it| it.negotiated.iter().any(|it| it.path == path))
}

/// Returns a report for each of them.
pub(super) fn check(
    site: &SiteSettings,
    state: &AcmeSites,
    keys: &EngineKeys,
    now: OffsetDateTime,
) -> Vec<Section> {
    let Some(certificates) = state.certificates(site) else { return Vec::new() };
    let mut reports = Vec::new();
    for served in &certificates.negotiated {
        let mut report = Section { file: Some(served.path.clone()), ..site_section(site) };
        served.name_problems.iter().for_each(|problem| report.add(problem));
        if let Err(error) = served.certificate.audience.anchor() {
            report.add(&Problem::unusable_negotiated(error));
        }
        match Chain::load(&served.path) {
            Ok(chain) => {
                let path = &served.path;
                check_chain(Side::Server, &chain, path, site.name(), keys, now, &mut report);
            }
            Err(error) => report.warn(Kind::PostQuantum, error.to_string()),
        }
        for entry in &mut report.entries {
            entry.is_error = false;
        }
        reports.push(report);
    }
    if let Some(problem) = &certificates.unreadable_post_quantum {
        let mut report = site_section(site);
        report.add(problem);
        reports.push(report);
    }
    reports
}
