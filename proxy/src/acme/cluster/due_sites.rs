//! Tracks which of the cluster's sites are due. Sites are indexed by week, so a proxy holds only a
//! small fraction of them in memory.

use std::collections::BTreeSet;
use std::sync::Arc;

use hsm_certs::{CertificateKind, Renewal, StoredSite};
use keycore_client::Error;
use keycore_wire::{ObjectFilter, ObjectInfo};

use super::host::ClusterHosts;
use super::post_quantum;
use crate::signing::{Change, ChangeTracker, SharedObjects};

/// How many past weeks are searched at the start, for sites that fell due while no proxy ran.
const LOOKBACK_WEEKS: u64 = 60;

pub(super) struct DueSites {
    kind: CertificateKind,
    objects: Arc<dyn SharedObjects>,
    changes: ChangeTracker,
    hosts: Arc<ClusterHosts>,
    /// The last week whose sites were listed.
    listed_week: Option<u64>,
    /// How many objects the user had at the last listing.
    total: u64,
    /// Due times and site names. An entry may be stale; that is detected when the site is claimed.
    due: BTreeSet<(u64, Box<str>)>,
}

impl DueSites {
    pub(super) fn new(
        kind: CertificateKind,
        objects: Arc<dyn SharedObjects>,
        hosts: Arc<ClusterHosts>,
    ) -> Self {
        let changes = ChangeTracker::new(Arc::clone(&objects));
        Self { kind, objects, changes, hosts, listed_week: None, total: 0, due: BTreeSet::new() }
    }

    /// Applies changes, and lists the sites of a newly started week. Blocks.
    pub(super) fn update(&mut self, now: u64) -> Result<(), Error> {
        let Self { kind, objects, changes, hosts, listed_week, total, due } = self;
        let this_week = now / Renewal::WEEK;
        let mut record = |object: &ObjectInfo, is_changed: bool| {
            let Some(site) = StoredSite::from_any_content(&object.content) else { return };
            let due_at = match &site.renewal {
                Some(renewal) if site.kind == *kind => renewal.due,
                // A post-quantum order may have waited for the classical one.
                Some(_) if is_changed && post_quantum::is_settled(&site) => now,
                _ => return,
            };
            if due_at / Renewal::WEEK <= this_week && hosts.find(site.name.as_str()).is_some() {
                due.insert((due_at, site.name.as_str().into()));
            }
        };
        changes.poll(|change| match change {
            Change::Object(object) => record(&object, true),
            Change::Reset(_) => *listed_week = None,
        })?;
        // New sites are due in week 0.
        let oldest = this_week.saturating_sub(LOOKBACK_WEEKS);
        let first = listed_week.map_or(oldest, |week| oldest.max(week + 1));
        for week in listed_week.is_none().then_some(0).into_iter().chain(first..=this_week) {
            objects.each_page(&ObjectFilter::WithId(Renewal::week_id(week)), &mut |page| {
                *total = page.total;
                page.objects.iter().for_each(|object| record(object, false));
            })?;
        }
        *listed_week = Some(this_week);
        Ok(())
    }

    /// Returns the approximate number of the user's objects, including sites.
    pub(super) fn object_count(&self) -> u32 {
        u32::try_from(self.total.max(self.due.len() as u64)).unwrap_or(u32::MAX)
    }

    pub(super) fn add(&mut self, due_at: u64, name: &str) {
        self.due.insert((due_at, name.into()));
    }

    /// Removes and returns the most overdue site.
    pub(super) fn take_due(&mut self, now: u64) -> Option<Box<str>> {
        self.due.first().filter(|(due_at, _)| *due_at <= now)?;
        self.due.pop_first().map(|(_, name)| name)
    }
}
