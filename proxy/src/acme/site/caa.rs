//! Reports CAA records that will make a renewal fail, long before it is due.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use hsm_certs::AlternativeName;
use tokio::time::timeout;

use super::{AcmeClient, AcmeSite};
use crate::acme::adoption::is_wildcard_copy;
use crate::acme::caa::CaaAccount;
use crate::acme::dns::caa_records;
use crate::acme::storage::Storage;

/// The time between lookups. While there is a finding, it is `acme.retry`.
const INTERVAL: Duration = Duration::from_secs(3600);

impl AcmeClient {
    /// Looks up the records of the sites' names, until the task is aborted.
    pub(in crate::acme) async fn monitor_caa(self: Arc<Self>, sites: Vec<AcmeSite>) {
        let mut urls = self.account_url.subscribe();
        let ca = &self.settings.directory;
        let mut findings = BTreeMap::<&str, _>::new();
        loop {
            let url = urls.borrow_and_update().clone();
            if let Some(url) = url
                && let Ok(directory) = self.directory.get(&self.https, ca).await
                && let Some(account) = CaaAccount::new(directory.caa_identities(), url)
            {
                let has_plain_listener = self.observed.borrow().has_plain_listener;
                for site in &sites {
                    let hosts = site.hosts.clone();
                    let is_copy = move |storage: &Storage| {
                        Ok(matches!(storage, Storage::Files(it) if is_wildcard_copy(it, &hosts)))
                    };
                    if site.wildcard.is_some() && site.storage.run(is_copy).await.unwrap_or(false) {
                        findings.retain(|name, _| site.hosts.iter().all(|it| it.as_str() != *name));
                        continue;
                    }

                    let settings = self.settings_of(site);
                    for name in site.names.as_slice() {
                        let AlternativeName::Dns(name) = name else { continue };
                        // A failed lookup leaves the last result.
                        let Ok(set) = caa_records(&settings.dns_resolvers, name).await else {
                            continue;
                        };
                        let verdict = account.judge_name(name, &set, &settings, has_plain_listener);
                        findings.insert(name.as_str(), verdict.finding(name, &set));
                    }
                }
            }
            let current: Vec<_> = findings.values().flatten().cloned().collect();
            let interval =
                if current.is_empty() { INTERVAL } else { self.settings.retry.min(INTERVAL) };
            self.metrics.set_caa_findings(&ca.to_string(), current);
            let _elapsed = timeout(interval, urls.changed()).await;
        }
    }
}
