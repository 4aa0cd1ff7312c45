//! Orders a certificate for the names that the CA validates, so that one dead name does not let a
//! site's other names expire. Certbot's `--allow-subset-of-names` does the same.
//!
//! Every attempt first orders all names. A smaller order follows only if it rescues a name, so a
//! name that stays dead costs one failed validation per attempt, and no further certificates.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use hsm_certs::{AlternativeName, CertificateKind, ServerNames, name_covers};
use time::OffsetDateTime;

use super::{AcmeClient, AcmeSite, Attempt, Schedule};
use crate::acme::error::{AcmeError, Problem};
use crate::acme::order::OrderFlow;
use crate::acme::state::{Omission, Progress};
use crate::acme::{on_blocking_thread, renewal};
use crate::certs::chain::Chain;
use crate::config::AcmeSettings;

/// The kinds of problems that no name can cause.
const GENERAL_PROBLEMS: [&str; 9] = [
    "accountDoesNotExist",
    "badCSR",
    "badNonce",
    "badPublicKey",
    "externalAccountRequired",
    "invalidProfile",
    "orderNotReady",
    "serverInternal",
    "userActionRequired",
];

/// The attempts that don't search for a refused name, by the failures before them. They follow each
/// other quickly, and a search takes an order for each name, which the CA limits for all sites.
const ATTEMPTS_WITHOUT_SEARCH: Range<u32> = 2..9;

/// The period for which Let's Encrypt limits an account's orders.
const ORDER_LIMIT_PERIOD: Duration = Duration::from_hours(3);

impl AcmeClient {
    /// Returns the names that a smaller order may rescue or omit: those that the site's certificate
    /// lacks, or does not serve for much longer.
    pub(super) async fn names_at_risk(
        &self,
        site: &AcmeSite,
        schedule: &mut Schedule,
    ) -> Vec<AlternativeName> {
        let mut names = site.names.as_slice().to_vec();
        // The classical certificate serves all names while the post-quantum order fails.
        if names.len() == 1 || site.kind == CertificateKind::PostQuantum {
            return Vec::new();
        }
        if let Some(chain) = site.stored_certificate().await
            && !self.is_ending(site, &chain, schedule).await
        {
            names.retain(|name| !chain.names().iter().any(|it| name_covers(it, &name.to_string())));
        }
        names
    }

    /// Whether the site's certificate expires soon, or is unusable already.
    pub(super) async fn is_ending(
        &self,
        site: &AcmeSite,
        chain: &Chain,
        schedule: &mut Schedule,
    ) -> bool {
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
        at_risk: &[AlternativeName],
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
            if causes.is_empty()
                && progress.order.is_none()
                && let Some(problem) = name_problem(&error)
            {
                causes = problem.identifiers.to_vec();
                let mut suspects = remaining.clone();
                suspects.retain(|name| at_risk.contains(name));
                // Let's Encrypt names a single culprit only in prose.
                let may_search = !ATTEMPTS_WITHOUT_SEARCH.contains(&progress.failures)
                    || error.retry_after() >= Some(ORDER_LIMIT_PERIOD);
                if causes.is_empty() && suspects.len() > 1 && may_search {
                    // CAA records are checked only later.
                    if !problem.is("caa") {
                        causes = self.refused_alone(settings, &suspects, attempt).await;
                    }
                    // The limit may be that for the same names, which is no reason to drop one.
                    if causes.is_empty() && !problem.is("rateLimited") {
                        let omissions = suspects.iter().rev().map(|name| omission.with(name));
                        let omissions = omissions.collect();
                        let orders = self.order_any(site, settings, progress, attempt, omissions);
                        return orders.await?.ok_or(error);
                    }
                }
            }
            causes.retain(|name| remaining.contains(name));
            remaining.retain(|name| !causes.contains(name));
            // A name that is not at risk still has time for a repair.
            let may_omit = !causes.is_empty() && causes.iter().all(|it| at_risk.contains(it));
            if !may_omit || !remaining.iter().any(|it| at_risk.contains(it)) {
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

    /// Returns the names for which the CA refuses an order of their own. The other orders are left
    /// to expire, so they cost no validation and no certificate.
    async fn refused_alone(
        &self,
        settings: &AcmeSettings,
        suspects: &[AlternativeName],
        attempt: &mut Attempt<'_>,
    ) -> Vec<AlternativeName> {
        let Ok(account) = self.open_account(false).await else { return Vec::new() };
        let mut refused = Vec::new();
        for name in suspects {
            let Ok(names) = ServerNames::new([name.clone()]) else { continue };
            let flow = OrderFlow {
                account: &account,
                keys: &self.keys,
                challenges: &self.challenges,
                settings,
                names: &names,
                dns_lock: &attempt.dns_lock,
            };
            match flow.begin(None).await {
                Ok(_) => {}
                Err(error) if name_problem(&error).is_some() => refused.push(name.clone()),
                Err(_) => return Vec::new(),
            }
        }
        refused
    }

    /// Orders with each omission in turn, until the CA issues a certificate. That finds a name which
    /// the CA refuses only at finalization, as for a new CAA record.
    async fn order_any(
        &self,
        site: &AcmeSite,
        settings: &AcmeSettings,
        progress: &mut Progress,
        attempt: &mut Attempt<'_>,
        omissions: Vec<Omission>,
    ) -> Result<Option<Chain>, AcmeError> {
        for omission in omissions {
            let omitted = omission.names.join(" ");
            tracing::warn!(site = &*site.name, omitted, "ordering the site's other names");
            progress.omission = Some(omission);
            match self.order(site, settings, progress, attempt).await {
                Ok(chain) => return Ok(Some(chain)),
                Err(error) if progress.order.is_none() && name_problem(&error).is_some() => {}
                Err(error) => return Err(error),
            }
        }
        Ok(None)
    }
}

impl Omission {
    fn with(&self, name: &AlternativeName) -> Self {
        let mut omission = self.clone();
        omission.names.push(name.to_string().into());
        omission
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

/// Returns the CA's reason for refusing a whole order, if one of its names may be the cause.
fn name_problem(error: &AcmeError) -> Option<&Problem> {
    let (AcmeError::Refused { problem, .. } | AcmeError::OrderInvalid(problem)) = error else {
        return None;
    };
    let is_general = GENERAL_PROBLEMS.iter().any(|kind| problem.is(kind));
    (!is_general || !problem.identifiers.is_empty()).then_some(problem)
}
