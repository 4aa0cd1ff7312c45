//! Takes a whole site out of one configuration, and puts it into another.

use std::borrow::Cow;
use std::collections::{HashMap, HashSet};
use std::path::{Path, PathBuf};

use crate::config::{
    Config, Destination, Fallback, RouteRule, SiteSettings, UpstreamName, UpstreamSettings,
};
use crate::file_loader::{Contents, Flaw, KeptOwners, LoadedFiles, Unusable};

/// One version of a site. Its upstreams have the names that were written for them.
pub(super) struct Version<'a> {
    /// The configuration that it is from, for the tables that all sites share.
    pub(super) config: &'a Config,
    pub(super) site: SiteSettings,
    pub(super) routes: Vec<RouteRule>,
    pub(super) upstreams: Vec<UpstreamVersion>,
    /// The files that the site or its upstreams have to do without.
    pub(super) unusable: Vec<Unusable>,
    /// The site's usable files of passwords, addresses, client CAs and revocations.
    pub(super) contents: Contents,
}

#[derive(PartialEq)]
pub(super) struct UpstreamVersion {
    pub(super) settings: UpstreamSettings,
    pub(super) lacked: Vec<PathBuf>,
}

/// The sites and upstreams of a configuration.
pub(super) struct Catalog<'a> {
    config: &'a Config,
    routes: Vec<Vec<Cow<'a, RouteRule>>>,
    upstreams: HashMap<&'a UpstreamName, &'a UpstreamSettings>,
}

impl<'a> Catalog<'a> {
    pub(super) fn new(config: &'a Config) -> Self {
        let routes = config.sites_with_routes().map(|(_, routes)| routes).collect();
        let upstreams = config.upstreams.iter().map(|it| (&it.name, it)).collect();
        Self { config, routes, upstreams }
    }

    /// Returns [`Version::unusable`] of a site.
    pub(super) fn unusable(&self, index: usize, files: &LoadedFiles) -> Vec<Unusable> {
        let mut all = files.unusable(self.config.sites[index].name()).to_vec();
        for upstream in self.upstreams_of(index) {
            all.extend_from_slice(files.unusable(&upstream_owner(upstream)));
        }
        all
    }

    pub(super) fn version(&self, index: usize, files: &LoadedFiles) -> Version<'a> {
        let mut upstreams = Vec::new();
        for upstream in self.upstreams_of(index) {
            let name = upstream.name.without_version();
            upstreams.push(UpstreamVersion {
                settings: UpstreamSettings { name, ..upstream.clone() },
                lacked: unloaded(files.unusable(&upstream_owner(upstream))),
            });
        }
        let site = self.config.sites[index].clone();
        let mut routes: Vec<_> = self.routes[index].iter().cloned().map(Cow::into_owned).collect();
        routes.iter_mut().for_each(|route| route.bind_to(&site));
        let unusable = self.unusable(index, files);
        let contents = files.contents(site.name());
        let config = self.config;
        let mut version = Version { config, site, routes, upstreams, unusable, contents };
        version.rename_upstreams(UpstreamName::without_version);
        version
    }

    fn upstreams_of(&self, index: usize) -> Vec<&'a UpstreamSettings> {
        let SiteSettings { to, fallback, forward_auth, .. } = &self.config.sites[index];
        let mut destinations = vec![to];
        destinations.extend(fallback.as_ref().and_then(Fallback::upstream));
        destinations.extend(forward_auth.iter().map(|it| &it.destination));
        for route in &self.routes[index] {
            destinations.extend(&route.to);
            destinations.extend(route.fallback.as_ref().and_then(Fallback::upstream));
            destinations.extend(route.forward_auth.iter().flatten().map(|it| &it.destination));
        }
        let mut seen = HashSet::new();
        let mut all = Vec::new();
        for to in destinations {
            if let Destination::Upstream(name) = to
                && seen.insert(name)
            {
                all.extend(self.upstreams.get(name).copied());
            }
        }
        all
    }
}

impl Version<'_> {
    pub(super) fn lacks(&self, path: &Path) -> bool {
        self.unusable.iter().any(|it| it.path == path)
    }

    pub(super) fn upstream(&self, name: &UpstreamName) -> Option<&UpstreamVersion> {
        self.upstreams.iter().find(|it| it.settings.name == *name)
    }

    /// Returns the settings of each route after inheriting from the site, and those of the site.
    pub(super) fn scopes(&self) -> Vec<SiteSettings> {
        let inherited = self.site.for_routes();
        let routes = self.routes.iter().map(|route| route.apply(&inherited));
        routes.chain([inherited.clone()]).collect()
    }

    /// Renames the references to upstreams in the site and its routes.
    fn rename_upstreams(&mut self, new_name: impl Fn(&UpstreamName) -> UpstreamName) {
        let SiteSettings { to, fallback, forward_auth, .. } = &mut self.site;
        let mut destinations = vec![to];
        let mut fallbacks = vec![fallback];
        destinations.extend(forward_auth.iter_mut().map(|it| &mut it.destination));
        for RouteRule { to, fallback, forward_auth, .. } in &mut self.routes {
            destinations.extend(to);
            destinations.extend(forward_auth.iter_mut().flatten().map(|it| &mut it.destination));
            fallbacks.push(fallback);
        }
        for fallback in fallbacks {
            if let Some(Fallback::Upstream(to)) = fallback {
                destinations.push(to);
            }
        }
        for to in destinations {
            if let Destination::Upstream(name) = to {
                *name = new_name(name);
            }
        }
    }
}

/// Replaces sites of `config`, with their routes and upstreams, by the `kept` versions. `files` are
/// those of `config`. An upstream that other sites need in its edited version is served twice.
pub(super) fn substitute(
    config: &mut Config,
    mut kept: HashMap<usize, Version<'_>>,
    files: &LoadedFiles,
) -> KeptOwners {
    let catalog = Catalog::new(config);
    let edited = (0..config.sites.len()).filter(|index| !kept.contains_key(index));
    let needed = edited.flat_map(|index| catalog.upstreams_of(index));
    let needed: HashMap<_, _> = needed.map(|it| (&it.name, it)).collect();

    let mut owners = KeptOwners::new();
    // The kept upstreams, each with the name under which it is served.
    let mut placed = Vec::<(UpstreamVersion, UpstreamName)>::new();
    let mut sites = Vec::new();
    let mut route_rules = Vec::new();
    for (index, site) in config.sites.iter().enumerate() {
        let Some(mut version) = kept.remove(&index) else {
            sites.push(site.clone());
            route_rules.extend(catalog.routes[index].iter().cloned().map(Cow::into_owned));
            continue;
        };
        let mut names = HashMap::new();
        for upstream in std::mem::take(&mut version.upstreams) {
            let written = upstream.settings.name.clone();
            let edited = needed.get(&written).copied();
            if edited == Some(&upstream.settings)
                && files.unusable(&upstream_owner(&upstream.settings)).is_empty()
            {
                continue;
            }
            if let Some((_, name)) = placed.iter().find(|it| it.0 == upstream) {
                names.insert(written, name.clone());
                continue;
            }
            let earlier = placed.iter().filter(|it| it.0.settings.name == written).count();
            let name = match earlier + usize::from(edited.is_some()) {
                0 => written.clone(),
                number => written.with_version(number),
            };
            names.insert(written, name.clone());
            placed.push((upstream, name));
        }
        version.rename_upstreams(|name| names.get(name).unwrap_or(name).clone());
        // The name depends on the other sites.
        version.site.unique_name.clone_from(&site.unique_name);
        owners.insert(version.site.name().into(), unloaded(&version.unusable));
        sites.push(version.site);
        route_rules.append(&mut version.routes);
    }

    for (UpstreamVersion { settings, lacked }, name) in placed {
        config.upstreams.retain(|it| it.name != name);
        let settings = UpstreamSettings { name, ..settings };
        owners.insert(upstream_owner(&settings), lacked);
        config.upstreams.push(settings);
    }
    config.sites = sites;
    config.routes.clear();
    config.route_rules = route_rules;
    owners
}

/// Returns the name under which an upstream's files are loaded and reported.
pub(in crate::generation) fn upstream_owner(settings: &UpstreamSettings) -> Box<str> {
    format!("upstream {}", settings.label()).into()
}

/// Returns those of `files` that have no last good version.
fn unloaded(files: &[Unusable]) -> Vec<PathBuf> {
    files.iter().filter(|it| it.flaw != Flaw::ServesNobody).map(|it| it.path.clone()).collect()
}
