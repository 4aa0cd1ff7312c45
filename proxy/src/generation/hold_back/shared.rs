//! Holds back the settings that all sites share. Those of `[hsm]` and `[control]` need a restart.

use std::borrow::Cow;
use std::collections::HashSet;
use std::io;
use std::path::{Path, PathBuf};

use http::StatusCode;

use super::probe::Purpose;
use super::site::{addresses, keeps_restrictions};
use super::{Held, Notes, Owner, RunningSites};
use crate::config::{
    Config, Destination, Network, RouteRule, SiteSettings, Template, TraceSettings,
    UpstreamSettings,
};
use crate::observe::traces::Exporter;
use crate::{acme, file_io, spool};

/// The destination of a kept site to which a default restriction can't be applied.
const REFUSAL: Destination = Destination::Respond(StatusCode::SERVICE_UNAVAILABLE);

/// The body of that response. It also tells later reloads that the site is refused.
const REFUSAL_BODY: &str = "This site is unavailable until its configuration is repaired.\n";

const REFUSED_SITE: &str = "its requests get 503: the restrictions of [site-defaults] can't be \
                            updated for a site that `include` no longer loads; correct `include`";

pub(super) fn hold_back(notes: &mut Notes, config: &mut Config, running: &Config) {
    notes.begin(Owner::Table("[log]".into()));
    notes.path("access", Purpose::AccessLog, &mut config.log.access, running.log.access.as_ref());

    notes.begin(Owner::Table("[limits]".into()));
    if config.limits.buffer_dir != running.limits.buffer_dir
        && let Some(problem) = spool::directory_warning(config)
    {
        notes.add("buffer-dir", &problem);
        config.limits.buffer_dir.clone_from(&running.limits.buffer_dir);
    }

    notes.begin(Owner::Table("[traces]".into()));
    if let Some(problem) = traces_problem(notes, &config.traces, &running.traces) {
        // The previous credentials must not go to a new endpoint.
        notes.add("[traces]", &problem);
        config.traces = running.traces.clone();
    }

    notes.begin(Owner::Table("[acme]".into()));
    let new = &mut config.acme;
    let old = &running.acme;
    if new.state_dir != old.state_dir
        && let Some(problem) = acme::storage_problem(new)
    {
        notes.add("state-dir", &problem);
        new.state_dir.clone_from(&old.state_dir);
    }
    notes.path("ca", Purpose::AcmeCa, &mut new.ca, old.ca.as_ref());
    notes.path("eab-key-file", Purpose::EabKey, &mut new.eab_key_file, old.eab_key_file.as_ref());
    notes.path("dns-program", Purpose::DnsProgram, &mut new.dns_program, old.dns_program.as_ref());

    notes.begin(Owner::Table("[proxy]".into()));
    load_balancers(notes, config, running);
}

impl Notes {
    /// Holds back an optional file that is needed only later.
    pub(super) fn path(
        &mut self,
        key: &str,
        purpose: Purpose,
        new: &mut Option<PathBuf>,
        old: Option<&PathBuf>,
    ) {
        self.restore(key, new, &old.cloned(), |probes, new| probes.problem(purpose, new.as_ref()?));
    }
}

fn traces_problem(notes: &mut Notes, new: &TraceSettings, old: &TraceSettings) -> Option<String> {
    for (path, previous) in [(&new.ca, &old.ca), (&new.headers_file, &old.headers_file)] {
        let Some(path) = path.as_ref().filter(|_| path != previous) else { continue };
        let traces = new.clone();
        let check = move |_: &Path| Exporter::check(&traces).map_err(io::Error::other);
        let problem = match file_io::call(path, check) {
            Ok(()) => notes.probes.problem(Purpose::Traces, path),
            Err(error) => Some(error.to_string()),
        };
        if problem.is_some() {
            return problem;
        }
    }
    None
}

/// Gives each unusable `accept-forwarded-file` the networks that it had, or was to replace.
fn load_balancers(notes: &mut Notes, config: &mut Config, running: &Config) {
    if !config.lacks_load_balancers() {
        return;
    }
    let mut replaced = Vec::new();
    if inline_networks(config).is_empty() {
        replaced.extend(inline_networks(running));
    }
    for old in &running.forwarded_files {
        if !config.proxy.accept_forwarded_file.contains(&old.path) {
            replaced.extend(&old.networks);
        }
    }
    let has_new_rules = !admissions(config).is_subset(&admissions(running));
    let trusted = &mut config.proxy.accept_forwarded_from;
    config.forwarded_files.retain_mut(|file| {
        let Some(problem) = &file.problem else { return true };
        let old = running.forwarded_files.iter().find(|old| old.path == file.path);
        file.networks = match old {
            Some(old) => old.networks.clone(),
            None => std::mem::take(&mut replaced),
        };
        trusted.extend(&file.networks);
        // The running address rules have worked without it, but new ones may rely on it.
        let is_first = old.is_none() && file.networks.is_empty() && !has_new_rules;
        if is_first {
            notes.add("accept-forwarded-file", problem);
        }
        !is_first
    });
}

/// Describes the settings of each site and route that admit clients by their address.
fn admissions(config: &Config) -> HashSet<String> {
    let mut all = HashSet::new();
    for (site, rules) in config.sites_with_routes() {
        let routes =
            rules.iter().map(|rule| (rule.name(), rule.apply(site), &rule.match_clients[..]));
        for (name, settings, conditions) in routes.chain([(String::new(), site.clone(), &[][..])]) {
            let SiteSettings { allow, allow_file, more_allow_files, auth_exempt, .. } = settings;
            let has_files = allow_file.is_some() || !more_allow_files.is_empty();
            if allow.is_some() || has_files || auth_exempt.is_some() || !conditions.is_empty() {
                let rules = (allow, allow_file, more_allow_files, auth_exempt, conditions);
                all.insert(format!("{} {name} {rules:?}", site.name()));
            }
        }
    }
    all
}

/// Returns the networks of `accept-forwarded-from` that come from no file.
fn inline_networks(config: &Config) -> Vec<Network> {
    let from_files: HashSet<_> =
        config.forwarded_files.iter().flat_map(|it| &it.networks).collect();
    let all = config.proxy.accept_forwarded_from.iter();
    all.filter(|it| !from_files.contains(it)).copied().collect()
}

/// Removes no site, route, upstream or passthrough while a new `include` pattern loads nothing. The
/// proxy does not record which of them came from the files that would be dropped.
pub(super) fn keep_included(
    notes: &mut Notes,
    config: &mut Config,
    running: &Config,
    running_sites: &RunningSites<'_>,
) {
    let Some(problem) = empty_include(config, running) else { return };
    notes.begin(Owner::Table("include".into()));
    notes.add("include", &problem);
    config.include.clone_from(&running.include);
    config.included_files.clone_from(&running.included_files);
    let mut rules = Vec::new();
    let mut continued = HashSet::new();
    for (site, own) in config.sites_with_routes() {
        for index in running_sites.with_host_of(site) {
            if continued.insert(index) {
                rules.extend(removed_routes(site, &own, &running_sites.sites[index].1));
            }
        }
    }
    for (index, (site, routes)) in running_sites.sites.iter().enumerate() {
        if !continued.contains(&index) && !site.is_controlled {
            let mut site = (*site).clone();
            if add_default_restrictions(&mut site, config, running) {
                rules.extend(routes.iter().cloned().map(Cow::into_owned));
            } else {
                site.to = REFUSAL;
                site.body = Some(Template::new(REFUSAL_BODY));
                site.fallback = None;
            }
            // The site may also have been refused by an earlier reload.
            if site.body == Some(Template::new(REFUSAL_BODY)) {
                let owner = Owner::Site(site.name().into());
                notes.held.insert(Held { owner, message: REFUSED_SITE.to_owned() });
            }
            config.sites.push(site);
        }
    }
    config.route_rules.append(&mut rules);
    add_upstreams(&mut config.upstreams, running);
    let hosts: HashSet<_> = config.passthroughs.iter().flat_map(|it| it.host.clone()).collect();
    let dropped =
        running.passthroughs.iter().filter(|it| !it.host.iter().any(|it| hosts.contains(it)));
    config.passthroughs.extend(dropped.cloned());
}

/// Gives a site whose file is no longer read the restrictions that `[site-defaults]` has gained.
/// Returns `false` if that can't be done: the site has another restriction of the same kind, and it
/// is unknown whether that is its own or a previous default.
fn add_default_restrictions(site: &mut SiteSettings, config: &Config, running: &Config) -> bool {
    let Some(new) = config.default_settings.as_deref() else { return true };
    let none = SiteSettings::new(Vec::new(), Vec::new(), REFUSAL);
    let old = running.default_settings.as_deref().unwrap_or(&none);
    if site.stream.is_some() || keeps_restrictions(old, new) {
        return true;
    }
    let mut is_applied = true;
    if new.basic_auth.is_some() && new.basic_auth != old.basic_auth {
        if site.basic_auth.is_none() {
            site.basic_auth.clone_from(&new.basic_auth);
            site.basic_auth_realm.clone_from(&new.basic_auth_realm);
        }
        is_applied &= site.basic_auth == new.basic_auth;
    }
    if new.forward_auth.is_some() && new.forward_auth != old.forward_auth {
        if site.forward_auth.is_none() {
            site.forward_auth.clone_from(&new.forward_auth);
            site.forward_auth_headers.clone_from(&new.forward_auth_headers);
            site.forward_auth_redirect.clone_from(&new.forward_auth_redirect);
        }
        is_applied &= site.forward_auth == new.forward_auth;
    }
    if addresses(new) != addresses(&none) && addresses(new) != addresses(old) {
        if site.restrictions().access.addresses.is_none() {
            (site.allow, site.deny, site.more_allow_files, site.more_deny_files) = addresses(new);
        }
        is_applied &= addresses(site) == addresses(new);
    }
    if old.auth_exempt.is_some() && new.auth_exempt != old.auth_exempt {
        is_applied &= site.auth_exempt != old.auth_exempt;
    }
    for header in &new.remove_request_headers {
        let is_new = !old.remove_request_headers.contains(header);
        if is_new && !site.remove_request_headers.contains(header) {
            site.remove_request_headers.push(header.clone());
        }
    }
    is_applied
}

/// Returns the `old` routes that `site` no longer has, as routes of that site. Those that only lift
/// its restrictions are left out, because they may have been removed on purpose.
fn removed_routes(
    site: &SiteSettings,
    own: &[Cow<'_, RouteRule>],
    old: &[Cow<'_, RouteRule>],
) -> Vec<RouteRule> {
    let mut removed = Vec::new();
    for rule in old {
        if own.iter().any(|it| it.matches_same_requests(rule)) {
            continue;
        }
        let route = rule.apply(site);
        let only_lifts = !route.restrictions().refuses
            && keeps_restrictions(site, &route)
            && !keeps_restrictions(&route, site);
        if !only_lifts {
            let mut rule = rule.clone().into_owned();
            rule.bind_to(site);
            removed.push(rule);
        }
    }
    removed
}

/// Describes a new `include` pattern that loads nothing, while included files were dropped.
fn empty_include(config: &Config, running: &Config) -> Option<String> {
    let main = config.file.as_deref()?;
    let loaded: HashSet<_> = config.included_files.iter().collect();
    let dropped = running.included_files.iter().find(|it| !loaded.contains(it))?.display();
    let added = config.include.iter().filter(|it| !running.include.contains(it));
    let mut matches = added.filter_map(|it| it.files(main).ok());
    matches.any(|files| !files.iter().any(|it| loaded.contains(it))).then(|| {
        format!("a new pattern matches no file with content, so {dropped} would be dropped")
    })
}

/// Adds the running upstreams that were removed, because a setting that is held back may name one.
pub(super) fn add_upstreams(upstreams: &mut Vec<UpstreamSettings>, running: &Config) {
    let known: HashSet<_> = upstreams.iter().map(|it| it.name.clone()).collect();
    upstreams.extend(running.upstreams.iter().filter(|it| !known.contains(&it.name)).cloned());
}
