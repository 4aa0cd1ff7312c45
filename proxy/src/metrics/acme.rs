//! Metrics of ACME certificate orders.

use std::collections::BTreeMap;

use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, SystemTime};

use keycore_sync::lock;

use super::{Collector, Page};
use crate::finding::{Finding, Kind};
use crate::unix_time;

/// How long all requests for a CA's renewal information may fail without a finding.
const ARI_GRACE_PERIOD: Duration = Duration::from_secs(2 * 3600);

/// ACME order results per site. The lock is taken for orders and scrapes, never on the connection
/// path.
#[derive(Default)]
pub(crate) struct AcmeMetrics {
    sites: Mutex<BTreeMap<Box<str>, Orders>>,
    /// By the URL of the CA's directory.
    accounts: Mutex<BTreeMap<Box<str>, AccountState>>,
    unmet_preconditions: Mutex<Vec<Finding>>,
    /// The failing renewals by the engines' own CA.
    own_ca: Mutex<Vec<Finding>>,
}

#[derive(Default)]
struct AccountState {
    is_replaced: bool,
    /// The names whose CAA records exclude the account.
    caa: Vec<Finding>,
    ari_failing_since: Option<SystemTime>,
    ari: Option<Finding>,
}

#[derive(Default)]
struct Orders {
    /// The start time of the last attempt.
    last: Option<SystemTime>,
    /// False while an order is failing.
    success: Option<bool>,
    /// Why the last order failed, if that is known.
    failure: Option<String>,
    /// The hosts that the site's certificate lacks while its orders fail.
    missing_names: Vec<Box<str>>,
    next: Option<SystemTime>,
    is_revoked: bool,
    /// Why the certificate is not shared with the other proxies.
    sharing_failure: Option<String>,
    succeeded: u64,
    failed: u64,
}

impl AcmeMetrics {
    pub(crate) fn record_attempt(&self, site: &str, started: SystemTime, succeeded: bool) {
        let mut sites = self.sites();
        let orders = sites.entry(site.into()).or_default();
        orders.last = Some(started);
        *(if succeeded { &mut orders.succeeded } else { &mut orders.failed }) += 1;
    }

    pub(crate) fn set_success(&self, site: &str, success: bool) {
        let mut sites = self.sites();
        let orders = sites.entry(site.into()).or_default();
        orders.success = Some(success);
        if success {
            orders.missing_names.clear();
        }
    }

    pub(crate) fn set_missing_names(&self, site: &str, names: Vec<Box<str>>) {
        self.sites().entry(site.into()).or_default().missing_names = names;
    }

    pub(crate) fn set_reason(&self, site: &str, failure: Option<String>) {
        self.sites().entry(site.into()).or_default().failure = failure;
    }

    /// Returns whether the value has changed.
    pub(crate) fn set_sharing_failure(&self, site: &str, failure: Option<String>) -> bool {
        let mut sites = self.sites();
        let known = &mut sites.entry(site.into()).or_default().sharing_failure;
        std::mem::replace(known, failure) != *known
    }

    pub(crate) fn is_sharing_failing(&self, site: &str) -> bool {
        self.sites().get(site).is_some_and(|orders| orders.sharing_failure.is_some())
    }

    pub(crate) fn next_attempt(&self, site: &str) -> Option<SystemTime> {
        self.sites().get(site)?.next
    }

    /// Returns the number of failed orders of the configured sites.
    pub(crate) fn failures(&self) -> u64 {
        self.sites().values().map(|orders| orders.failed).sum()
    }

    /// Returns up to `limit` failing renewals, and an account that awaits acceptance.
    pub(crate) fn findings(&self, limit: usize) -> Vec<Finding> {
        let sites = self.sites();
        let failing = sites.iter().filter(|(_, orders)| orders.success == Some(false));
        let failing = failing.take(limit).map(|(site, orders)| {
            let reason = orders.failure.as_deref().unwrap_or("see `hsm-proxy check`");
            failed_order_finding(site, reason, &orders.missing_names)
        });
        let account = self.is_account_replaced().then(|| Finding {
            remedy: "see \"A replaced account\" in docs/acme.md",
            ..Finding::warning(Kind::RenewalFailing, "[acme]", "the ACME account was replaced")
        });
        let revoked = sites.iter().filter(|(_, orders)| orders.is_revoked).take(limit);
        let revoked = revoked.map(|(site, _)| Finding::revoked(site));
        let unshared = sites.iter().filter_map(|(site, orders)| {
            let cause =
                format!("its certificate is not shared: {}", orders.sharing_failure.as_ref()?);
            Some(Finding {
                remedy: "see \"Several proxies\" in docs/acme-reference.md",
                ..Finding::warning(Kind::RenewalFailing, &**site, cause)
            })
        });
        let failing = failing.chain(unshared.take(limit));
        let accounts = self.accounts();
        let caa = accounts.values().flat_map(|it| &it.caa).take(limit).cloned();
        let ari = accounts.values().filter_map(|it| it.ari.clone());
        let mut unmet = lock(&self.unmet_preconditions).clone();
        unmet.extend(lock(&self.own_ca).iter().take(limit).cloned());
        failing.chain(revoked).chain(account).chain(caa).chain(ari).chain(unmet).collect()
    }

    /// Ends a reported failure, because the site no longer needs a certificate.
    pub(crate) fn clear_failure(&self, site: &str) {
        if let Some(Orders { success: Some(success), missing_names, .. }) =
            self.sites().get_mut(site)
        {
            *success = true;
            missing_names.clear();
        }
    }

    pub(crate) fn set_next_attempt(&self, site: &str, time: SystemTime) {
        self.sites().entry(site.into()).or_default().next = Some(time);
    }

    pub(crate) fn set_revoked(&self, site: &str, is_revoked: bool) {
        let mut sites = self.sites();
        // The cluster's sites have no entries of their own.
        if is_revoked || sites.contains_key(site) {
            sites.entry(site.into()).or_default().is_revoked = is_revoked;
        }
    }

    pub(crate) fn set_account_replaced(&self, directory: &str, is_replaced: bool) {
        self.accounts().entry(directory.into()).or_default().is_replaced = is_replaced;
    }

    pub(crate) fn set_caa_findings(&self, directory: &str, findings: Vec<Finding>) {
        self.accounts().entry(directory.into()).or_default().caa = findings;
    }

    /// Records the outcome of a request for renewal information.
    pub(crate) fn record_ari(&self, directory: &str, failure: Option<String>, now: SystemTime) {
        let mut accounts = self.accounts();
        let state = accounts.entry(directory.into()).or_default();
        let since = state.ari_failing_since.unwrap_or(now);
        state.ari_failing_since = failure.is_some().then_some(since);
        state.ari = failure.filter(|_| now >= since + ARI_GRACE_PERIOD).map(|cause| Finding {
            remedy: "check the CA's status, and that the proxy may connect to all of its hosts",
            ..Finding::warning(Kind::RenewalFailing, "[acme]", cause)
        });
    }

    pub(crate) fn set_unmet_preconditions(&self, findings: Vec<Finding>) {
        *lock(&self.unmet_preconditions) = findings;
    }

    pub(crate) fn set_own_ca_findings(&self, findings: Vec<Finding>) {
        *lock(&self.own_ca) = findings;
    }

    pub(crate) fn remove_account(&self, directory: &str) {
        self.accounts().remove(directory);
    }

    fn is_account_replaced(&self) -> bool {
        self.accounts().values().any(|it| it.is_replaced)
    }

    fn accounts(&self) -> MutexGuard<'_, BTreeMap<Box<str>, AccountState>> {
        lock(&self.accounts)
    }

    /// Keeps only the sites for which `is_configured` returns true.
    pub(crate) fn retain(&self, is_configured: impl Fn(&str) -> bool) {
        self.sites().retain(|site, _| is_configured(site));
    }

    fn sites(&self) -> MutexGuard<'_, BTreeMap<Box<str>, Orders>> {
        lock(&self.sites)
    }
}

impl Collector for AcmeMetrics {
    fn write(&self, page: &mut Page) {
        page.gauge(
            "hsm_proxy_acme_account_replaced",
            "1 while the operator has not accepted an ACME account that replaced a lost one.",
        )
        .series(&[], u64::from(self.is_account_replaced()));
        let sites = self.sites();
        let mut attempts = page.counter(
            "hsm_proxy_acme_orders_total",
            "Attempts to get a certificate by ACME, by result.",
        );
        for (site, orders) in &*sites {
            attempts.series(&[("site", site), ("result", "success")], orders.succeeded);
            attempts.series(&[("site", site), ("result", "failure")], orders.failed);
        }
        let mut gauge = |name, help, value: fn(&Orders) -> Option<u64>| {
            let mut family = page.gauge(name, help);
            for (site, orders) in &*sites {
                if let Some(value) = value(orders) {
                    family.series(&[("site", site)], value);
                }
            }
        };
        gauge(
            "hsm_proxy_acme_last_attempt_timestamp_seconds",
            "When the last attempt began, in Unix time.",
            |orders| orders.last.map(unix_time::seconds),
        );
        gauge(
            "hsm_proxy_acme_last_attempt_success",
            "0 while a certificate is needed and the last attempt to get it has failed.",
            |orders| orders.success.map(u64::from),
        );
        gauge(
            "hsm_proxy_acme_missing_names",
            "Hosts that the site's certificate lacks while its orders fail.",
            |orders| Some(orders.missing_names.len() as u64),
        );
        gauge(
            "hsm_proxy_acme_next_attempt_timestamp_seconds",
            "When the next attempt is due, in Unix time.",
            |orders| orders.next.map(unix_time::seconds),
        );
    }
}

/// Describes a site's failed order, and the hosts that its certificate lacks.
pub(crate) fn failed_order_finding(site: &str, reason: &str, missing: &[Box<str>]) -> Finding {
    let finding = Finding::failed_order(site, reason);
    if missing.is_empty() {
        return finding;
    }
    Finding {
        cause: format!("its certificate lacks {}; {}", missing.join(", "), finding.cause),
        remedy: "fix the cause and run `hsm-proxy renew`, or remove unused names from `host`",
        ..finding
    }
}

#[cfg(test)]
mod tests {
    use std::time::UNIX_EPOCH;

    use super::*;

    #[test]
    fn removed_sites_are_not_exported() {
        let metrics = AcmeMetrics::default();
        let time = |seconds| UNIX_EPOCH + Duration::from_secs(seconds);
        metrics.record_attempt("a.example", time(10), false);
        metrics.record_attempt("a.example", time(20), true);
        metrics.record_attempt("gone.example", time(30), true);
        metrics.set_success("a.example", false);
        metrics.clear_failure("a.example");
        metrics.set_next_attempt("a.example", time(40));
        metrics.retain(|site| site == "a.example");
        let mut page = Page::default();
        metrics.write(&mut page);
        let text = page.into_text();
        for line in [
            "hsm_proxy_acme_orders_total{site=\"a.example\",result=\"success\"} 1\n",
            "hsm_proxy_acme_orders_total{site=\"a.example\",result=\"failure\"} 1\n",
            "hsm_proxy_acme_last_attempt_timestamp_seconds{site=\"a.example\"} 20\n",
            "hsm_proxy_acme_last_attempt_success{site=\"a.example\"} 1\n",
            "hsm_proxy_acme_next_attempt_timestamp_seconds{site=\"a.example\"} 40\n",
        ] {
            assert!(text.contains(line), "{line} in {text}");
        }
        assert!(!text.contains("gone.example"), "{text}");
    }
}
