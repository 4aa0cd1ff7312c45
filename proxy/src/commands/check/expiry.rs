//! Reports the CAs, revocation lists and other inputs that expire soon or have expired.

use time::OffsetDateTime;

use super::{Section, site_section};
use crate::certs::health::{Dependency, Problem};
use crate::config::Config;
use crate::file_loader::FileLoader;
use crate::sites::policy::TlsPolicy;

/// Returns one report per problem.
pub(super) fn reports(config: &Config, now: OffsetDateTime) -> Vec<Section> {
    let files = FileLoader::default();
    let mut reports = Vec::new();
    for site in &config.sites {
        // Unusable files are reported with the site.
        let policy = TlsPolicy::from_settings(config, site, &files).unwrap_or_default();
        let problems = policy.client_certificates.iter().flat_map(|clients| clients.problems(now));
        reports.extend(problems.map(|problem| report(site_section(site), &problem)));
    }
    for (table, dependency) in Dependency::load_outgoing(config) {
        reports
            .extend(dependency.problem(now).map(|problem| report(Section::new(table), &problem)));
    }
    reports
}

fn report(mut report: Section, problem: &Problem) -> Section {
    report.add(problem);
    report
}
