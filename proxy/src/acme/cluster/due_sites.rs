//! Which of the cluster's sites are due. Engines find them by week, so a proxy knows only a small
//! part of all sites.

use std::collections::BTreeSet;
use std::sync::Arc;

use hsm_certs::{Renewal, StoredSite};
use keycore_client::Error;
use keycore_wire::{ObjectInfo, ObjectsWanted};

use crate::config::HostPattern;
use crate::signing::{Change, Changes, SharedObjects};

/// How many past weeks are searched at the start, for sites that fell due while no proxy ran.
const WEEKS_BACK: u64 = 60;

pub(super) struct Agenda {
    objects: Arc<dyn SharedObjects>,
    changes: Changes,
    hosts: Vec<HostPattern>,
    /// The last week whose sites were listed.
    listed: Option<u64>,
    /// How many objects the user had at the last listing.
    total: u64,
    /// Times and names. An entry may be outdated, which shows when its site is claimed.
    due: BTreeSet<(u64, Box<str>)>,
}

impl Agenda {
    pub(super) fn new(objects: Arc<dyn SharedObjects>, hosts: Vec<HostPattern>) -> Self {
        let changes = Changes::new(Arc::clone(&objects));
        Self { objects, changes, hosts, listed: None, total: 0, due: BTreeSet::new() }
    }

    /// Learns of changes, and of the sites of a new week. Blocks.
    pub(super) fn update(&mut self, now: u64) -> Result<(), Error> {
        let Self { objects, changes, hosts, listed, total, due } = self;
        let this_week = now / Renewal::WEEK;
        let mut note = |object: &ObjectInfo| {
            if let Some(StoredSite { name, renewal: Some(renewal), .. }) =
                StoredSite::of(&object.content)
                && renewal.due / Renewal::WEEK <= this_week
                && hosts.iter().any(|host| includes(host, name.as_str()))
            {
                due.insert((renewal.due, name.as_str().into()));
            }
        };
        changes.poll(|change| match change {
            Change::Object(object) => note(&object),
            Change::Anything(_) => *listed = None,
        })?;
        // New sites are due in the week 0.
        let oldest = this_week.saturating_sub(WEEKS_BACK);
        let first = listed.map_or(oldest, |week| oldest.max(week + 1));
        for week in listed.is_none().then_some(0).into_iter().chain(first..=this_week) {
            objects.each_page(&ObjectsWanted::WithId(Renewal::of_week(week)), &mut |page| {
                *total = page.total;
                page.objects.iter().for_each(&mut note);
            })?;
        }
        *listed = Some(this_week);
        Ok(())
    }

    /// About how many objects the user has, sites included.
    pub(super) fn objects(&self) -> u32 {
        u32::try_from(self.total.max(self.due.len() as u64)).unwrap_or(u32::MAX)
    }

    pub(super) fn add(&mut self, at: u64, name: &str) {
        self.due.insert((at, name.into()));
    }

    /// Removes the site that has been due for longest.
    pub(super) fn take_due(&mut self, now: u64) -> Option<Box<str>> {
        self.due.first().filter(|(at, _)| *at <= now)?;
        self.due.pop_first().map(|(_, name)| name)
    }
}

/// Whether clients that a `[[site]]` with this host gets may be served the certificate of `name`.
fn includes(host: &HostPattern, name: &str) -> bool {
    fn parent(name: &str) -> Option<&str> {
        name.split_once('.').map(|(_, parent)| parent)
    }
    let is_any_wildcard = host.wildcard_suffix().is_some() || name.starts_with("*.");
    host.is_any()
        || host.as_str() == name
        || is_any_wildcard && parent(name) == parent(host.as_str())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_proxy_orders_only_what_it_may_serve() {
        for (host, name, expected) in [
            ("*", "a.example", true),
            ("a.example", "a.example", true),
            ("a.example", "b.example", false),
            ("*.a.example", "x.a.example", true),
            ("*.a.example", "*.a.example", true),
            ("x.a.example", "*.a.example", true),
            ("*.a.example", "a.example", false),
            ("*.a.example", "y.x.a.example", false),
        ] {
            assert_eq!(includes(&host.parse().unwrap(), name), expected, "{host} {name}");
        }
    }
}
