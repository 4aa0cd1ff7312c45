//! Decides which version of a site is served while it names an unusable file. Does no I/O.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};

use super::names::NameChanges;
use super::version::Version;
use crate::config::{
    Change, Config, Destination, ListenerKind, Network, RouteOrder, RouteRule, SiteSettings,
};
use crate::file_loader::{Flaw, Unusable};

#[derive(Debug)]
pub(super) enum Verdict<'a> {
    /// The site keeps its settings and the last good contents of its files. Its edits, if it has
    /// any, wait for these files.
    Previous(Vec<&'a Unusable>),
    /// The site is served as after a restart.
    Edited,
}

/// Compares two versions of a site, and ignores the restrictions that an `awaited` file replaces.
struct Comparison<'a> {
    previous: &'a Version<'a>,
    edited: &'a Version<'a>,
    awaited: &'a [&'a Unusable],
}

/// The inline entries and the files of one restriction.
#[derive(PartialEq)]
pub(super) struct List<'a> {
    pub(super) inline: Option<&'a [Network]>,
    pub(super) files: Vec<&'a PathBuf>,
}

pub(super) fn decide<'a>(
    previous: &Version<'_>,
    edited: &'a Version<'_>,
    name_changes: &NameChanges<'_>,
) -> Verdict<'a> {
    // The previous version was not written for a name that falls to the site now.
    if name_changes.affect(&edited.site) {
        return Verdict::Edited;
    }
    // The files without which a restart would refuse requests that are served now.
    let mut awaited = Vec::new();
    let mut has_last_good = false;
    for file in &edited.unusable {
        if previous.unusable.iter().any(|it| it.path == file.path && it.flaw == file.flaw) {
            continue;
        }
        has_last_good |= file.flaw != Flaw::ServesNobody;
        match file.flaw {
            Flaw::Unloadable => awaited.push(file),
            // If the path is not new, the previous version would serve nobody either.
            Flaw::ServesNobody if !names(previous, &file.path) => awaited.push(file),
            Flaw::ServesNobody | Flaw::Dispensable => {}
        }
    }
    if (Comparison { previous, edited, awaited: &[] }).change() == Change::None {
        return if has_last_good { Verdict::Previous(Vec::new()) } else { Verdict::Edited };
    }
    if awaited.is_empty() {
        return Verdict::Edited;
    }
    let change = Comparison { previous, edited, awaited: &awaited }.change();
    match change {
        Change::None => Verdict::Previous(awaited),
        // The new contents may admit clients who are meant only for the new destination.
        Change::Harmless if has_new_contents(previous, edited) => Verdict::Edited,
        // A controller's previous certificates and servers may no longer be the site's.
        Change::Harmless if !edited.site.is_controlled => Verdict::Previous(awaited),
        _ => Verdict::Edited,
    }
}

impl Comparison<'_> {
    fn change(&self) -> Change {
        let Self { previous, edited, .. } = self;
        if !self.has_same_shared_restrictions() || edited.routes.len() != previous.routes.len() {
            return Change::Restriction;
        }
        let mut change = self.settings(edited.site.clone(), &previous.site);
        let mut services: Vec<_> = edited.site.forward_auth.iter().collect();
        let inherited = [&edited.site, &previous.site].map(SiteSettings::for_routes);
        for (new, old) in ordered_routes(edited).into_iter().zip(ordered_routes(previous)) {
            let settings = self.settings(new.apply(&inherited[0]), &old.apply(&inherited[1]));
            change = change.max(settings).max(with_access_of(new, old).change_from(old));
            services.extend(new.forward_auth.iter().flatten());
        }
        for new in &edited.upstreams {
            // Otherwise the setting that names it has changed.
            let Some(old) = previous.upstream(&new.settings.name) else { continue };
            let old = &old.settings;
            let mut new = new.settings.clone();
            // Without `tls-ca`, the system's CAs are the working restriction.
            if self.replaces(new.tls_ca.as_deref(), old.tls_ca.as_deref()) {
                new.tls_ca.clone_from(&old.tls_ca);
            }
            if self.replaces(new.client_cert.as_deref(), old.client_cert.as_deref()) {
                new.client_cert.clone_from(&old.client_cert);
            }
            let destination = Destination::Upstream(new.name.clone());
            let decides_access = services.iter().any(|it| it.destination == destination);
            if decides_access && new.servers != old.servers {
                return Change::Restriction;
            }
            change = change.max(new.change_from(old));
        }
        change
    }

    /// Compares the settings of a site, or those that a route has after inheriting from its site.
    fn settings(&self, mut new: SiteSettings, old: &SiteSettings) -> Change {
        for (new, old) in
            [(&mut new.basic_auth, &old.basic_auth), (&mut new.client_ca, &old.client_ca)]
        {
            if old.is_some() && self.replaces(new.as_deref(), old.as_deref()) {
                new.clone_from(old);
            }
        }
        let was_open = old.allow.iter().flatten().any(is_everybody);
        if !was_open && self.replaces_list(&allowed(&new), &allowed(old)) {
            new.allow.clone_from(&old.allow);
            new.allow_file.clone_from(&old.allow_file);
            new.more_allow_files.clone_from(&old.more_allow_files);
        }
        let denied_nobody = old.deny == Some(Vec::new()) && denied(old).files.is_empty();
        if !denied_nobody && self.replaces_list(&denied(&new), &denied(old)) {
            new.deny.clone_from(&old.deny);
            new.deny_file.clone_from(&old.deny_file);
            new.more_deny_files.clone_from(&old.more_deny_files);
        }
        if self.replaces_list(&revoked(&new), &revoked(old)) {
            new.client_crl.clone_from(&old.client_crl);
        }
        new.change_from(old)
    }

    /// Whether the shared tables let the same clients reach the site.
    fn has_same_shared_restrictions(&self) -> bool {
        let listeners = |version: &Version<'_>| -> BTreeSet<_> {
            let own = version.config.proxy.listeners().filter(|it| version.site.listens_on(it.0));
            own.map(|(address, kind)| (address, kind == ListenerKind::Tls)).collect()
        };
        let new = self.edited.config;
        let old = self.previous.config;
        listeners(self.edited) == listeners(self.previous)
            && (new.tls.preset, new.is_cnsa2) == (old.tls.preset, old.is_cnsa2)
            && trusts_same_load_balancers(new, old)
    }

    fn is_awaited(&self, path: &Path) -> bool {
        self.awaited.iter().any(|it| it.path == path)
    }

    /// Whether `new` is an awaited file, and `old` worked.
    fn replaces(&self, new: Option<&Path>, old: Option<&Path>) -> bool {
        new.is_some_and(|it| self.is_awaited(it)) && !old.is_some_and(|it| self.previous.lacks(it))
    }

    fn replaces_list(&self, new: &List<'_>, old: &List<'_>) -> bool {
        new.replaces(old, |it| self.is_awaited(it), |it| !self.previous.lacks(it))
    }
}

impl List<'_> {
    /// Whether this list only has unusable files in place of working parts of `old`. A file that is
    /// added beside all of them is a new restriction.
    fn replaces(
        &self,
        old: &Self,
        is_unusable: impl Fn(&Path) -> bool,
        worked: impl Fn(&Path) -> bool,
    ) -> bool {
        let added: Vec<_> = self.files.iter().filter(|it| !old.files.contains(it)).collect();
        if added.is_empty() || !added.iter().all(|it| is_unusable(it)) {
            return false;
        }
        if self.inline != old.inline {
            return self.inline.is_none();
        }
        old.files.iter().any(|it| !self.files.contains(it) && worked(it))
    }
}

/// Whether an edit leaves the trust in load balancers as it is, apart from replacing some by an
/// unusable `accept-forwarded-file`.
pub(super) fn trusts_same_load_balancers(new: &Config, old: &Config) -> bool {
    let is_unusable = |config: &Config, path: &Path| {
        config.forwarded_files.iter().any(|it| it.path == path && it.problem.is_some())
    };
    let worked = |path: &Path| {
        old.forwarded_files.iter().any(|it| it.path == path && !it.networks.is_empty())
    };
    let [list, old_list] = [new, old].map(load_balancers);
    (list == old_list || list.replaces(&old_list, |it| is_unusable(new, it), worked))
        && new.proxy.forwarded_header == old.proxy.forwarded_header
        && new.proxy.forwarded_address == old.proxy.forwarded_address
        && new.proxy.accept_proxy_protocol_from == old.proxy.accept_proxy_protocol_from
}

/// Returns the networks that are written in `accept-forwarded-from`. Those of files follow them.
pub(super) fn inline_load_balancers(config: &Config) -> &[Network] {
    let all = &config.proxy.accept_forwarded_from;
    let from_files: usize = config.forwarded_files.iter().map(|it| it.networks.len()).sum();
    &all[..all.len().saturating_sub(from_files)]
}

fn load_balancers(config: &Config) -> List<'_> {
    let inline = Some(inline_load_balancers(config)).filter(|it| !it.is_empty());
    List { inline, files: config.proxy.accept_forwarded_file.iter().collect() }
}

fn allowed(settings: &SiteSettings) -> List<'_> {
    let files = settings.allow_file.iter().chain(&settings.more_allow_files);
    List { inline: settings.allow.as_deref(), files: files.collect() }
}

pub(super) fn denied(settings: &SiteSettings) -> List<'_> {
    let files = settings.deny_file.iter().chain(&settings.more_deny_files);
    List { inline: settings.deny.as_deref(), files: files.collect() }
}

fn revoked(settings: &SiteSettings) -> List<'_> {
    List { inline: None, files: settings.client_crl.iter().collect() }
}

fn is_everybody(network: &Network) -> bool {
    network.contains(Ipv4Addr::UNSPECIFIED.into()) && network.contains(Ipv4Addr::BROADCAST.into())
}

/// Whether a usable file that both versions name has changed.
fn has_new_contents(previous: &Version<'_>, edited: &Version<'_>) -> bool {
    edited.contents.iter().any(|(path, digest)| {
        previous.contents.iter().any(|old| old.0 == *path && old.1 != *digest)
    })
}

/// Whether the site or a route has this root, password file or `allow-file`.
fn names(version: &Version<'_>, path: &Path) -> bool {
    version.scopes().iter().any(|settings| {
        matches!(&settings.to, Destination::Files(root) if root == path)
            || settings.basic_auth.as_deref() == Some(path)
            || allowed(settings).files.iter().any(|it| *it == path)
    })
}

/// Returns the routes in an order that is the same for all files that mean the same.
fn ordered_routes<'a>(version: &'a Version<'_>) -> Vec<&'a RouteRule> {
    let mut routes: Vec<_> = version.routes.iter().collect();
    if version.site.route_order == RouteOrder::Nginx {
        // The sort is stable, so the routes whose position matters keep their order.
        routes.sort_by_key(|&route| {
            let is_ordered = route.is_conditional() || route.first || route.regex().is_some();
            (!is_ordered).then(|| (route.path(), route.path_match as u8))
        });
    }
    routes
}

/// Returns `route` with the access control of `other`, which is compared after inheritance.
fn with_access_of(route: &RouteRule, other: &RouteRule) -> RouteRule {
    let mut route = route.clone();
    route.basic_auth.clone_from(&other.basic_auth);
    route.forward_auth.clone_from(&other.forward_auth);
    route.allow.clone_from(&other.allow);
    route.deny.clone_from(&other.deny);
    route.more_allow_files.clone_from(&other.more_allow_files);
    route.more_deny_files.clone_from(&other.more_deny_files);
    route
}

#[cfg(test)]
mod tests;
