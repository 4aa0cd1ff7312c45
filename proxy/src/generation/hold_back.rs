//! Holds back the settings of a reload that name an unusable file.
//!
//! Such a setting keeps its last working value, and all other edits apply. A restriction that has
//! no such value is not held back, so its requests are refused. If only the content of a file is
//! damaged, the [`FileLoader`](crate::file_loader::FileLoader) has a last good version instead.

mod probe;
mod shared;
mod site;

use std::borrow::Cow;
use std::collections::{BTreeSet, HashMap, HashSet};
use std::path::{Path, PathBuf};

use time::OffsetDateTime;

use super::{Generation, Required, SharedResources, StartError};
use crate::certs::served::SiteCertificates;
use crate::config::{Config, HostPattern, RouteRule, SiteSettings, UpstreamName};
use crate::file_loader::{Effect, FileProblem};
use crate::signing::Side;
use probe::Probes;

/// A file may hide the problem of another one, as `tls-ca` does for `client-cert`. Each round holds
/// back at least one of those that depend on each other.
const MAX_ROUNDS: usize = 4;

/// The result of a reload.
pub(crate) struct Reloaded {
    pub(crate) generation: Generation,
    /// The configuration from which it was built, if that differs from the one in the file.
    pub(crate) effective: Option<Config>,
    pub(crate) held: BTreeSet<Held>,
}

/// A setting that is held back.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Held {
    owner: Owner,
    message: String,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Owner {
    Site(Box<str>),
    /// An upstream, or a table such as `[log]`.
    Table(Box<str>),
}

/// Collects the settings that are held back.
struct Notes {
    held: BTreeSet<Held>,
    /// The owner of the settings that are being examined, and the route if they are a route's.
    owner: Owner,
    route: Option<String>,
    probes: Probes,
}

/// Compares the sites and upstreams of a reload with the running ones.
struct Comparison<'a> {
    notes: &'a mut Notes,
    resources: &'a SharedResources,
    /// The configuration of this round, and the generation that was built from it.
    config: &'a Config,
    new: &'a Generation,
    old: &'a Generation,
    /// The upstreams that can't work, each with the reason.
    broken: HashMap<UpstreamName, String>,
}

type SiteWithRoutes<'a> = (&'a SiteSettings, Vec<Cow<'a, RouteRule>>);

/// The running sites, by the hosts of HTTP sites and of streams.
struct RunningSites<'a> {
    sites: Vec<SiteWithRoutes<'a>>,
    by_host: HashMap<(&'a str, bool), Vec<usize>>,
}

impl SharedResources {
    /// Builds the generation that follows `previous`, which was built from `running`. Blocks.
    ///
    /// # Errors
    ///
    /// Those of [`Self::generation`].
    pub(crate) fn reload(
        &self,
        wanted: &Config,
        running: &Config,
        previous: &Generation,
        mut required: Required,
    ) -> Result<Reloaded, StartError> {
        let running_sites = RunningSites::new(running);
        if running_sites.pair(wanted).iter().any(Option::is_some) {
            // That site fails only if it did before, or for a new restriction, which must apply.
            required = Required::Nothing;
        }
        let mut notes = Notes::new();
        let mut config = wanted.clone();
        shared::hold_back(&mut notes, &mut config, running);
        shared::keep_included(&mut notes, &mut config, running, &running_sites);
        let mut generation = self.generation(&config, Some(previous), required)?;
        for _ in 0..MAX_ROUNDS {
            let comparison = Comparison {
                notes: &mut notes,
                resources: self,
                config: &config,
                new: &generation,
                old: previous,
                broken: HashMap::new(),
            };
            let Some(next) = comparison.hold_back(running, &running_sites) else { break };
            config = next;
            generation = self.generation(&config, Some(previous), required)?;
        }
        generation.report(&notes.held);
        let is_changed = !notes.held.is_empty() || config.forwarded_files != wanted.forwarded_files;
        Ok(Reloaded { generation, effective: is_changed.then_some(config), held: notes.held })
    }
}

impl Generation {
    fn report(&mut self, all: &BTreeSet<Held>) {
        for Held { owner, message } in all {
            let (owners, name, side) = match owner {
                Owner::Site(name) => (&mut self.site_certificates, name, Side::Server),
                Owner::Table(name) => (&mut self.client_certs, name, Side::Client),
            };
            let reason = message.as_str().into();
            let owner = owners.entry(name.clone()).or_insert_with(|| SiteCertificates::new(side));
            owner.file_problems.push(FileProblem {
                effect: Effect::Substituted,
                reason,
                is_error: true,
            });
        }
        if !all.is_empty() {
            self.update_health(&self.known_keys, OffsetDateTime::now_utc());
        }
    }
}

impl Notes {
    fn new() -> Self {
        let owner = Owner::Table(Box::default());
        Self { held: BTreeSet::new(), owner, route: None, probes: Probes::default() }
    }

    fn begin(&mut self, owner: Owner) {
        self.owner = owner;
        self.route = None;
    }

    /// Records that the setting `key` is held back.
    fn add(&mut self, key: &str, problem: &str) {
        let scope = self.route.as_ref().map(|it| format!(" in {it}")).unwrap_or_default();
        let message = format!(
            "{problem}; the edit of `{key}`{scope} is held back, and its previous value is used \
             until the proxy restarts"
        );
        self.held.insert(Held { owner: self.owner.clone(), message });
    }

    /// Gives a changed setting its `old` value if `problem` finds one. Returns whether it did.
    fn restore<T: Clone + PartialEq>(
        &mut self,
        key: &str,
        new: &mut T,
        old: &T,
        problem: impl FnOnce(&mut Probes, &T) -> Option<String>,
    ) -> bool {
        if new == old {
            return false;
        }
        let Some(problem) = problem(&mut self.probes, new) else { return false };
        self.add(key, &problem);
        new.clone_from(old);
        true
    }
}

impl Comparison<'_> {
    /// Returns the configuration for the next round, if anything more is held back.
    fn hold_back(mut self, running: &Config, running_sites: &RunningSites<'_>) -> Option<Config> {
        let before = self.notes.held.len();
        let mut upstreams = self.upstreams(running);
        let mut sites = Vec::new();
        let mut route_rules = Vec::new();
        let pairs = running_sites.pair(self.config);
        for ((site, rules), old) in self.config.sites_with_routes().zip(pairs) {
            let mut rules: Vec<_> = rules.into_iter().map(Cow::into_owned).collect();
            sites.push(match old {
                Some(index) => self.site(site, &mut rules, &running_sites.sites[index]),
                None => site.clone(),
            });
            route_rules.append(&mut rules);
        }
        if self.notes.held.len() == before {
            return None;
        }
        shared::add_upstreams(&mut upstreams, running);
        Some(Config { sites, routes: Vec::new(), route_rules, upstreams, ..self.config.clone() })
    }

    fn unusable(&self, path: &Path) -> Option<String> {
        // A controller may withdraw what it has provided.
        self.new
            .files
            .unusable(path)
            .filter(|_| !self.config.is_in_document(path))
            .map(str::to_owned)
    }

    /// Whether the running proxy has a version of one of these files.
    fn any_works(&self, paths: &[PathBuf]) -> bool {
        paths.iter().any(|path| self.old.files.unusable(path).is_none())
    }

    /// Replaces the unusable files that were added to a list by those that were removed from it.
    /// Returns whether there were any.
    fn list(&mut self, key: &str, new: &mut Vec<PathBuf>, old: &[PathBuf]) -> bool {
        let len = new.len();
        new.retain(|path| match self.unusable(path) {
            Some(problem) if !old.contains(path) => {
                self.notes.add(key, &problem);
                false
            }
            _ => true,
        });
        let is_held = new.len() < len;
        if is_held {
            add_missing(new, old);
        }
        is_held
    }
}

impl<'a> RunningSites<'a> {
    fn new(running: &'a Config) -> Self {
        let mut by_host = HashMap::<_, Vec<_>>::new();
        for (index, site) in running.sites.iter().enumerate() {
            for host in &site.host {
                by_host.entry((host.as_str(), site.stream.is_some())).or_default().push(index);
            }
        }
        Self { sites: running.sites_with_routes().collect(), by_host }
    }

    /// Returns the running sites that have one of the hosts of `site`.
    fn with_host_of(&self, site: &SiteSettings) -> Vec<usize> {
        let of_host =
            |host: &HostPattern| self.by_host.get(&(host.as_str(), site.stream.is_some())).cloned();
        site.host.iter().filter_map(of_host).flatten().collect()
    }

    /// Returns the running site that each site of `config` continues: the one that has served its
    /// clients, or else one that has moved to other listeners.
    fn pair(&self, config: &Config) -> Vec<Option<usize>> {
        let mut pairs = Vec::new();
        for site in &config.sites {
            let shares_listener = |&index: &usize| {
                let old = self.sites[index].0;
                site.listen.is_empty() || site.listen.iter().any(|&it| old.listens_on(it))
            };
            pairs.push(self.with_host_of(site).into_iter().find(shares_listener));
        }
        let continued: HashSet<_> = pairs.iter().flatten().copied().collect();
        for (pair, site) in pairs.iter_mut().zip(&config.sites) {
            if pair.is_none() {
                *pair = self.with_host_of(site).into_iter().find(|it| !continued.contains(it));
            }
        }
        pairs
    }
}

fn add_missing(list: &mut Vec<PathBuf>, others: &[PathBuf]) {
    for path in others {
        if !list.contains(path) {
            list.push(path.clone());
        }
    }
}
