//! Orders a certificate for the names that the CA validates, so that one dead name does not let a
//! site's other names expire. Certbot's `--allow-subset-of-names` does the same.
//!
//! Every attempt first orders all names. A smaller order follows only if it rescues a name, so a
//! name that stays dead costs one failed validation per attempt, and no further certificates.

use std::sync::Arc;

use hsm_certs::{AlternativeName, CertificateKind, ServerNames, name_covers};
use time::OffsetDateTime;

use super::{AcmeClient, AcmeSite, Attempt, Schedule};
use crate::acme::error::AcmeError;
use crate::acme::state::{Omission, Progress};
use crate::acme::{on_blocking_thread, renewal};
use crate::certs::chain::Chain;
use crate::config::AcmeSettings;

/// The names of a site that a smaller order may rescue or omit.
#[derive(Default)]
pub(super) struct NamesAtRisk {
    /// The names that the site's own certificate lacks, or does not serve for much longer.
    all: Vec<AlternativeName>,
    /// Those of them that the site is not known to have had a certificate for.
    uncertified: Vec<AlternativeName>,
}

impl NamesAtRisk {
    pub(super) fn is_empty(&self) -> bool {
        self.all.is_empty()
    }
}

impl AcmeClient {
    /// Returns no name for a new site, whose first order gets all names or fails.
    pub(super) async fn names_at_risk(
        &self,
        site: &AcmeSite,
        progress: &Progress,
        schedule: &mut Schedule,
    ) -> NamesAtRisk {
        let names = site.names.as_slice();
        // The classical certificate serves all names while the post-quantum order fails.
        if names.len() == 1 || site.kind == CertificateKind::PostQuantum {
            return NamesAtRisk::default();
        }
        let own = site.stored_certificate().await;
        let certified = own.as_ref().map_or(&site.interim_names[..], Chain::names);
        if certified.is_empty() && progress.origin().is_none() {
            return NamesAtRisk::default();
        }
        let mut uncertified = names.to_vec();
        uncertified.retain(|name| !certified.iter().any(|it| name_covers(it, &name.to_string())));
        let all = match &own {
            Some(chain) if !self.is_ending(site, chain, schedule).await => uncertified.clone(),
            _ => names.to_vec(),
        };
        NamesAtRisk { all, uncertified }
    }

    /// Whether the site's certificate expires soon, or is unusable already.
    async fn is_ending(&self, site: &AcmeSite, chain: &Chain, schedule: &mut Schedule) -> bool {
        if OffsetDateTime::now_utc() >= renewal::subset_time(chain) || site.is_revoked().await {
            return true;
        }
        let window = schedule.suggested_window(self, site, chain).await;
        if window.is_some_and(|it| it.suggests_revocation(chain, OffsetDateTime::now_utc())) {
            return true;
        }
        let keys = Arc::clone(&self.keys);
        let key = chain.spki_sha256();
        matches!(on_blocking_thread(move || Ok(keys.has_confined_key(key)?)).await, Ok(false))
    }

    /// Follows an order that has failed with `error`: orders again without the names that caused
    /// it, as long as a name at risk remains.
    pub(super) async fn order_subset(
        &self,
        site: &AcmeSite,
        settings: &AcmeSettings,
        progress: &mut Progress,
        at_risk: &NamesAtRisk,
        attempt: &mut Attempt<'_>,
        mut error: AcmeError,
    ) -> Result<Chain, AcmeError> {
        let mut omission = Omission {
            names: Vec::new(),
            reason: error.stored_text(),
            retry_after: error.retry_after(),
        };
        let mut remaining = site.names.as_slice().to_vec();
        loop {
            let mut causes = attempt.failed.take_names();
            // An order that the CA has not given up may still yield its certificate.
            if causes.is_empty() && progress.order.is_none() {
                causes = refused_names(&error, &at_risk.uncertified);
            }
            causes.retain(|name| remaining.contains(name));
            remaining.retain(|name| !causes.contains(name));
            // A name that is not at risk still has time for a repair.
            let may_omit = !causes.is_empty() && causes.iter().all(|it| at_risk.all.contains(it));
            if !may_omit || !remaining.iter().any(|it| at_risk.all.contains(it)) {
                return Err(error);
            }
            omission.names.extend(causes.iter().map(|name| name.to_string().into()));
            let omitted = omission.names.join(" ");
            tracing::warn!(site = &*site.name, %error, omitted, "ordering the site's other names");
            progress.abandon_order();
            progress.omission = Some(omission.clone());
            error = match self.order(site, settings, progress, attempt).await {
                Ok(chain) => return Ok(chain),
                Err(error) => error,
            };
        }
    }
}

impl AcmeSite {
    /// Returns the site with only the names of its current order.
    ///
    /// The hosts below an omitted wildcard are omitted too, because an order would publish them.
    pub(super) fn as_ordered(&self, progress: &Progress) -> Self {
        let mut site = self.clone();
        let Some(omission) = &progress.omission else { return site };
        let is_omitted = |name: &str| omission.names.iter().any(|it| name_covers(it, name));
        let names = self.names.as_slice().iter().filter(|name| !is_omitted(&name.to_string()));
        // Only a damaged state file can omit all names.
        if let Ok(names) = ServerNames::new(names.cloned()) {
            site.names = names;
            site.hosts.retain(|host| !is_omitted(host.as_str()));
        }
        site
    }
}

/// Returns the names for which the CA may have refused a whole order.
fn refused_names(error: &AcmeError, uncertified: &[AlternativeName]) -> Vec<AlternativeName> {
    let (AcmeError::Refused { problem, .. } | AcmeError::OrderInvalid(problem)) = error else {
        return Vec::new();
    };
    if !problem.identifiers.is_empty() {
        problem.identifiers.to_vec()
    } else if problem.is("rateLimited") || problem.is("rejectedIdentifier") {
        // Let's Encrypt pauses a name that keeps failing, and identifies it only in prose.
        uncertified.to_vec()
    } else {
        Vec::new()
    }
}
