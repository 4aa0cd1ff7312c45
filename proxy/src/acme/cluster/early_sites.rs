//! Tracks the sites that this proxy processes before they are due: those whose key is missing or
//! rotated, and those whose last order had other settings.
//!
//! The settings are compared once, when they take effect. Proxies with different settings therefore
//! replace each other's certificates only once.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use hsm_certs::{CertificateKind, StoredSite};
use keycore_client::Error;
use keycore_wire::{ListObjects, MAX_PAGE, ObjectFilter};

use super::host::ClusterHosts;
use super::post_quantum;
use crate::acme::site::{AcmeClient, changed_setting};
use crate::acme::state::Progress;
use crate::acme::storage::parse_chain;
use crate::config::SiteAcmeSettings;
use crate::signing::SharedObjects;

/// How long one update may spend on listing sites.
const LISTING_TIME: Duration = Duration::from_millis(100);

pub(super) struct EarlySites {
    kind: CertificateKind,
    client: Arc<AcmeClient>,
    objects: Arc<dyn SharedObjects>,
    hosts: Arc<ClusterHosts>,
    /// The request for the next page; `None` once all sites were compared with the settings.
    listing: Option<ListObjects>,
    /// The sites without a key at the last update.
    without_key: BTreeSet<Box<str>>,
    /// The same for sites whose key was rotated.
    with_rotated_key: BTreeSet<Box<str>>,
    /// When to process each site, in Unix time; `u64::MAX` while it is being processed.
    sites: BTreeMap<Box<str>, u64>,
}

impl EarlySites {
    pub(super) fn new(
        kind: CertificateKind,
        client: Arc<AcmeClient>,
        objects: Arc<dyn SharedObjects>,
        hosts: Arc<ClusterHosts>,
    ) -> Self {
        let listing = Some(ListObjects { which: ObjectFilter::All, after: None, limit: MAX_PAGE });
        Self {
            kind,
            client,
            objects,
            hosts,
            listing,
            without_key: BTreeSet::new(),
            with_rotated_key: BTreeSet::new(),
            sites: BTreeMap::new(),
        }
    }

    /// Adds the sites that have lost their key or will lose it, and continues the listing. Returns
    /// the listed sites that may still lack the object of their post-quantum order. Blocks.
    pub(super) fn update(&mut self) -> Result<Vec<Box<str>>, Error> {
        let names = |subjects: &BTreeSet<Box<str>>| -> BTreeSet<Box<str>> {
            subjects
                .iter()
                .filter_map(|it| self.kind.name_from_subject(it))
                .map(Box::from)
                .collect()
        };
        let without_key = names(&self.client.observed.borrow().without_key);
        let with_rotated_key = names(&self.client.observed.borrow().with_rotated_key);
        let rotated = with_rotated_key.difference(&self.with_rotated_key);
        for name in without_key.difference(&self.without_key).chain(rotated) {
            if self.hosts.find(name).is_some() {
                self.sites.entry(name.clone()).or_default();
            }
        }
        self.without_key = without_key;
        self.with_rotated_key = with_rotated_key;
        let started = Instant::now();
        let mut settled = Vec::new();
        while started.elapsed() < LISTING_TIME
            && let Some(request) = &self.listing
        {
            let page = match self.objects.list(request) {
                Ok(page) => page,
                Err(error) if settled.is_empty() => return Err(error),
                // The next call repeats the request.
                Err(_) => break,
            };
            let after = page.objects.last().map(|last| last.id);
            self.listing = page.more.then(|| ListObjects { after, ..request.clone() });
            for object in &page.objects {
                let Some(site) = StoredSite::from_any_content(&object.content) else { continue };
                let Some(overrides) = self.hosts.find(site.name.as_str()) else { continue };
                if site.kind != self.kind {
                    if post_quantum::is_settled(&site) {
                        settled.push(site.name.as_str().into());
                    }
                } else if self.is_outdated(&site, overrides) {
                    self.sites.entry(site.name.as_str().into()).or_default();
                }
            }
        }
        Ok(settled)
    }

    /// Whether the site's certificate or its failed order had other settings.
    fn is_outdated(&self, site: &StoredSite, overrides: &SiteAcmeSettings) -> bool {
        let Some(renewal) = &site.renewal else { return false };
        let progress = Progress::parse(&renewal.progress);
        let settings = overrides.apply(&self.client.settings).for_kind(self.kind);
        self.client.has_failed_with_other_settings(&progress, overrides)
            || parse_chain(&site.chain)
                .is_ok_and(|chain| changed_setting(&settings, &chain, &progress).is_some())
    }

    /// Returns a site that is to be processed now.
    pub(super) fn next(&self, now: u64) -> Option<Box<str>> {
        // Sites that are down come first.
        let down = self.without_key.iter().filter_map(|name| self.sites.get_key_value(name));
        down.chain(&self.sites).find(|(_, time)| **time <= now).map(|(name, _)| name.clone())
    }

    /// Marks a site as being processed. Returns whether it is one of these sites.
    pub(super) fn begin(&mut self, name: &str) -> bool {
        self.sites.get_mut(name).map(|time| *time = u64::MAX).is_some()
    }

    /// Schedules a site again, or forgets it.
    pub(super) fn finish(&mut self, name: &str, again_at: Option<u64>) {
        match (self.sites.get_mut(name), again_at) {
            (Some(time), Some(again_at)) => *time = again_at,
            _ => drop(self.sites.remove(name)),
        }
    }
}
