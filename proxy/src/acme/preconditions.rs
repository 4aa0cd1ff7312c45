//! Reports local faults that will make a renewal fail, long before it is due.

use std::sync::Arc;
use std::time::Duration;

use keycore_client::Error;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep};

use super::dns::update_method_warning;
use super::warnings::storage_problem;
use crate::config::{AcmeSettings, Config};
use crate::finding::{Finding, Kind};
use crate::metrics::AcmeMetrics;
use crate::signing::CertificateKeys;

/// The time between tests of the state directory, and of a DNS program that has failed.
const INTERVAL: Duration = Duration::from_secs(5);

/// The same for a working DNS method, whose test starts the helper or writes an audit record.
const DNS_INTERVAL: Duration = Duration::from_secs(600);

/// The same for a TSIG key that has failed, or could not be tested.
const TSIG_RETRY_INTERVAL: Duration = Duration::from_secs(30);

/// Something on this machine that orders with these settings need.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Precondition {
    Storage(AcmeSettings),
    Dns(AcmeSettings),
}

impl Precondition {
    pub(super) fn from_config(config: &Config) -> Vec<Self> {
        let mut all =
            Vec::from_iter(config.acme_sites().first().map(|_| Self::Storage(config.acme.clone())));
        let sites = config.sites.iter().filter(|site| config.may_order(site));
        let settings = sites.map(|site| site.acme.apply(&config.acme));
        for dns in settings.filter(AcmeSettings::can_update_dns).map(Self::Dns) {
            if !all.contains(&dns) {
                all.push(dns);
            }
        }
        all
    }

    /// Applies the rule of `hsm-proxy check`. Blocks.
    fn test(&self, keys: &dyn CertificateKeys) -> Result<Option<Finding>, Error> {
        let cause = match self {
            Self::Storage(settings) => storage_problem(settings),
            Self::Dns(settings) => update_method_warning(settings, keys)?,
        };
        let remedy = "fix it before the next renewal is due";
        Ok(cause
            .map(|it| Finding { remedy, ..Finding::warning(Kind::RenewalFailing, "[acme]", it) }))
    }
}

/// Tests the preconditions, until the task is aborted.
pub(super) async fn monitor(
    all: Vec<Precondition>,
    keys: Arc<dyn CertificateKeys>,
    metrics: Arc<AcmeMetrics>,
) {
    let mut schedule: Vec<_> =
        all.into_iter().map(|it| (it, Instant::now(), None::<Finding>)).collect();
    loop {
        for (precondition, due, finding) in &mut schedule {
            if *due > Instant::now() {
                continue;
            }
            let owned = precondition.clone();
            let keys = Arc::clone(&keys);
            let result = spawn_blocking(move || owned.test(&*keys)).await;
            if let Precondition::Dns(settings) = precondition {
                if matches!(result, Ok(Ok(None))) {
                    *due = Instant::now() + DNS_INTERVAL;
                } else if settings.dns_tsig_key.is_some() {
                    *due = Instant::now() + TSIG_RETRY_INTERVAL;
                }
            }
            // An outage of the engines has its own finding, and leaves the last result.
            if let Ok(Ok(current)) = result {
                *finding = current;
            }
        }
        metrics.set_unmet_preconditions(schedule.iter().filter_map(|it| it.2.clone()).collect());
        sleep(INTERVAL).await;
    }
}
