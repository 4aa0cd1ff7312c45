//! The metrics of certificates.

use std::collections::BTreeSet;

use crate::certs::health::{Expiry, Health};
use crate::certs::ocsp::Staple;
use crate::metrics::{Collector, Page};
use crate::unix_time;

/// Maximum number of sites per metric. There may be a million, and only the earliest expiries
/// matter.
pub(crate) const MAX_LISTED: usize = 1_000;

impl Collector for Health {
    fn write(&self, page: &mut Page) {
        page.gauge(
            "hsm_proxy_stale_certificates",
            "Certificates and other files that are unusable, so their previous versions are used.",
        )
        .value(self.stale);
        page.gauge(
            "hsm_proxy_failing_sites",
            "Sites that clients can't use because of their certificates or other files.",
        )
        .value(self.failing);
        let help = format!("1 for each problem with the site's certificate; {MAX_LISTED} at most.");
        let mut problems = page.gauge("hsm_proxy_site_problem", &help);
        // A site with several certificates may have the same problem twice, but a series must be
        // unique.
        let unique: BTreeSet<_> = self
            .problems
            .iter()
            .take(MAX_LISTED)
            .map(|entry| (&*entry.site, entry.problem.kind().label()))
            .collect();
        for (site, problem) in unique {
            problems.series(&[("site", site), ("problem", problem)], 1);
        }
        let mut expiries = page.gauge(
            "hsm_proxy_post_quantum_expiry_timestamp_seconds",
            "Like hsm_proxy_certificate_expiry_timestamp_seconds, for post-quantum certificates.",
        );
        for Expiry { site, not_after } in &self.earliest_post_quantum {
            expiries.series(&[("site", site)], not_after.unix_timestamp());
        }
        let mut sites =
            page.gauge("hsm_proxy_cluster_sites", "Sites stored in the cluster, by state.");
        for (state, count) in self.cluster.iter().flat_map(|survey| &survey.states) {
            sites.series(&[("state", state.name())], *count);
        }
    }
}

/// Certificate expiry times. The caller passes at most the [`MAX_LISTED`] earliest.
impl Collector for [Expiry] {
    fn write(&self, page: &mut Page) {
        let help = format!(
            "Unix time at which the site's certificate expires or, if earlier, its key is \
             deleted; the {MAX_LISTED} earliest only."
        );
        let mut expiries = page.gauge("hsm_proxy_certificate_expiry_timestamp_seconds", &help);
        for Expiry { site, not_after } in self {
            expiries.series(&[("site", site)], not_after.unix_timestamp());
        }
    }
}

/// When stapled OCSP responses expire.
impl Collector for [Staple] {
    fn write(&self, page: &mut Page) {
        let mut expiries = page.gauge(
            "hsm_proxy_ocsp_expiry_timestamp_seconds",
            "When the site's stapled OCSP response expires, in Unix time; 0 if one is not stapled.",
        );
        for Staple { site, until, .. } in self.iter().take(MAX_LISTED) {
            expiries.series(&[("site", site)], until.map_or(0, unix_time::seconds));
        }
    }
}
