//! Holds back the settings of sites, routes and upstreams.

use std::borrow::Cow;
use std::collections::HashMap;
use std::net::Ipv4Addr;
use std::path::PathBuf;

use super::probe::Purpose;
use super::{Comparison, Owner, SiteWithRoutes, add_missing};
use crate::certs::client_auth::NOBODY;
use crate::certs::served::SiteCertificates;
use crate::config::{
    ClientAuth, Config, Destination, Fallback, Network, RouteRule, SiteSettings, UpstreamSettings,
};
use crate::file_loader::Effect;
use crate::files::RequiredRoots;

impl Comparison<'_> {
    /// Returns the upstreams of the next round, and records those that stay broken.
    pub(super) fn upstreams(&mut self, running: &Config) -> Vec<UpstreamSettings> {
        let mut upstreams = self.config.upstreams.clone();
        for new in &mut upstreams {
            let name = format!("upstream {}", new.label());
            let Some(problem) = self.new.client_certs.get(&*name).and_then(refusal) else {
                continue;
            };
            let mut files = new.tls_ca.iter().chain(&new.client_cert);
            if files.any(|path| self.config.is_in_document(path)) {
                continue;
            }
            let mut is_held = false;
            if let Some(old) = running.upstreams.iter().find(|old| old.name == new.name) {
                self.notes.begin(Owner::Table(name.into()));
                let is_ca = new.tls_ca.as_ref().is_some_and(|it| self.unusable(it).is_some());
                let (key, path, previous) = if is_ca {
                    ("tls-ca", &mut new.tls_ca, &old.tls_ca)
                } else {
                    ("client-cert", &mut new.client_cert, &old.client_cert)
                };
                is_held = self.notes.restore(key, path, previous, |_, _| Some(problem.clone()));
            }
            if !is_held {
                self.broken.insert(new.name.clone(), problem);
            }
        }
        upstreams
    }

    /// Returns the site for the next round, and updates its `rules`.
    pub(super) fn site(
        &mut self,
        wanted: &SiteSettings,
        rules: &mut [RouteRule],
        (old, old_rules): &SiteWithRoutes<'_>,
    ) -> SiteSettings {
        self.notes.begin(Owner::Site(wanted.name().into()));
        let mut site = wanted.clone();
        if !site.is_controlled {
            self.certificate(&mut site, old);
        }
        self.client_auth(&mut site, old);
        self.list("ocsp", &mut site.ocsp, &old.ocsp);
        let new_acme = &mut site.acme;
        let old_acme = &old.acme;
        for (key, purpose, path, previous) in [
            ("acme.ca", Purpose::AcmeCa, &mut new_acme.ca, &old_acme.ca),
            (
                "acme.eab-key-file",
                Purpose::EabKey,
                &mut new_acme.eab_key_file,
                &old_acme.eab_key_file,
            ),
            (
                "acme.dns-program",
                Purpose::DnsProgram,
                &mut new_acme.dns_program,
                &old_acme.dns_program,
            ),
        ] {
            self.notes.path(key, purpose, path, previous.as_ref());
        }
        let may_hold_to = admits_nobody_new(wanted, rules, old, old_rules);
        if may_hold_to
            && site.to != old.to
            && let Some(root) = RequiredRoots::site_root(&site)
            && let Some(problem) = self.notes.probes.problem(Purpose::Content, root)
        {
            self.notes.add("to", &problem);
            copy_destination(&mut site, old);
        }
        self.http(&mut site, old, may_hold_to);
        let keeps_destination = site.to != wanted.to;

        let mut by_path = HashMap::<_, Vec<_>>::new();
        for rule in old_rules {
            by_path.entry(rule.path()).or_default().push(rule);
        }
        for rule in rules.iter_mut().filter(|rule| !rule.reroute) {
            let mut candidates = by_path.get(rule.path()).into_iter().flatten();
            // A new route has nothing to keep, and an unchanged one follows its site.
            let Some(old_rule) = candidates.find(|it| it.matches_same_requests(rule)) else {
                continue;
            };
            if *rule != ***old_rule {
                self.notes.route = Some(rule.name());
                let mut desired = rule.apply(&wanted.for_routes());
                let previous = old_rule.apply(&old.for_routes());
                if keeps_destination && rule.to.is_none() {
                    copy_destination(&mut desired, &previous);
                }
                self.http(&mut desired, &previous, may_hold_to);
                adjust(rule, old_rule, &site, desired);
            }
        }
        if site.listen != wanted.listen {
            for rule in rules.iter_mut() {
                rule.bind_to(&site);
            }
        }
        site
    }

    /// A site whose certificates come from files before and after keeps the previous ones itself.
    fn certificate(&mut self, site: &mut SiteSettings, old: &SiteSettings) {
        // Without TLS, the site could not check the certificates of its clients.
        if site.cert == old.cert || (site.client_auth.is_some() && !old.has_tls()) {
            return;
        }
        let mut problem = None;
        if let Some(directory) = site.cert.directory() {
            problem = self.notes.probes.problem(Purpose::Content, directory);
        } else if let Some(own) = self.new.site_certificates.get(site.name())
            && own.in_use().next().is_none()
            && !site.cert.files().is_empty()
        {
            problem = refusal(own);
        }
        let problem =
            problem.or_else(|| self.new.source_problem(site, old, self.old, self.resources));
        let Some(problem) = problem else { return };
        self.notes.add("cert", &problem);
        site.cert = old.cert.clone();
        site.acme = old.acme.clone();
        if !old.has_tls() {
            site.plain = old.plain;
            site.listen.clone_from(&old.listen);
        }
    }

    fn client_auth(&mut self, site: &mut SiteSettings, old: &SiteSettings) {
        let is_required = |it: &SiteSettings| it.client_auth == Some(ClientAuth::Require);
        if is_required(site) && !is_required(old) {
            return;
        }
        if old.client_auth.is_none() {
            // `request` refuses nobody, so it can wait for its files.
            let mut files = site.client_ca.iter().chain(&site.client_crl);
            if let Some(problem) = files.find_map(|path| self.unusable(path)) {
                self.notes.add("client-auth", &problem);
                (site.client_auth, site.client_ca) = (None, None);
                site.client_crl.clear();
                site.client_names.clear();
            }
            return;
        }
        if self.any_works(&old.client_crl) {
            self.list("client-crl", &mut site.client_crl, &old.client_crl);
        }
        let problem = site.client_ca.as_ref().and_then(|path| self.unusable(path));
        if self.restriction("client-ca", &mut site.client_ca, old.client_ca.as_ref()) {
            // The previous CAs need their own lists.
            add_missing(&mut site.client_crl, &old.client_crl);
        }
        if site.client_ca == old.client_ca
            && site.client_names != old.client_names
            && let Some(path) = &site.client_ca
        {
            // New names were meant for the new CAs, also if those have the same path.
            let problem = problem.or_else(|| Some(self.new.files.rejected(path)?.to_owned()));
            let names = common_names(&site.client_names, &old.client_names);
            self.notes.restore("client-names", &mut site.client_names, &names, |_, _| problem);
        }
    }

    /// Holds back the settings that a route can have too.
    fn http(&mut self, new: &mut SiteSettings, old: &SiteSettings, may_hold_to: bool) {
        self.restriction("basic-auth", &mut new.basic_auth, old.basic_auth.as_ref());
        self.addresses(new, old);
        if may_hold_to
            && new.to != old.to
            && self.old_destination_works(&old.to)
            && let Some(problem) = self.destination_problem(&new.to)
        {
            self.notes.add("to", &problem);
            copy_destination(new, old);
        }
        let fallback = new.fallback.as_ref().and_then(Fallback::upstream).filter(|_| may_hold_to);
        let problem = fallback.and_then(|it| self.destination_problem(it));
        self.notes.restore("fallback", &mut new.fallback, &old.fallback, |_, _| problem);
        if let Some(service) = new.forward_auth.as_ref().filter(|_| old.forward_auth.is_some()) {
            let problem = self.destination_problem(&service.destination);
            let previous = &old.forward_auth;
            self.notes.restore("forward-auth", &mut new.forward_auth, previous, |_, _| problem);
        }
        let problem = new.error_pages.as_ref().and_then(|it| self.unusable(it));
        self.notes.restore("error-pages", &mut new.error_pages, &old.error_pages, |_, _| problem);
        self.notes.restore("access-log", &mut new.access_log, &old.access_log, |probes, log| {
            probes.problem(Purpose::AccessLog, log.path()?)
        });
    }

    /// Holds back the file of a restriction, if its previous file works. Returns whether it did.
    fn restriction(&mut self, key: &str, new: &mut Option<PathBuf>, old: Option<&PathBuf>) -> bool {
        let old = old.cloned();
        let problem = new.as_ref().and_then(|path| self.unusable(path));
        self.any_works(old.as_slice()) && self.notes.restore(key, new, &old, |_, _| problem)
    }

    fn addresses(&mut self, new: &mut SiteSettings, old: &SiteSettings) {
        let mut files = allow_files(new);
        let previous = allow_files(old);
        let inline = old.allow.as_deref();
        let had_list = inline.is_some() || self.any_works(&previous);
        let was_open = inline.is_some_and(|networks| networks.iter().any(is_everybody));
        let replaces_inline = new.allow.is_none() && previous.iter().all(|it| files.contains(it));
        if had_list && !was_open && self.list("allow-file", &mut files, &previous) {
            (new.allow_file, new.more_allow_files) = (None, files);
            if replaces_inline {
                new.allow.clone_from(&old.allow);
            }
        }
        let mut files = deny_files(new);
        let previous = deny_files(old);
        let had_list =
            old.deny.as_ref().is_some_and(|it| !it.is_empty()) || self.any_works(&previous);
        let replaces_inline = new.deny.is_none() && previous.iter().all(|it| files.contains(it));
        if had_list && self.list("deny-file", &mut files, &previous) {
            (new.deny_file, new.more_deny_files) = (None, files);
            if replaces_inline {
                new.deny.clone_from(&old.deny);
            }
        }
    }

    fn destination_problem(&self, to: &Destination) -> Option<String> {
        match to {
            Destination::Files(root) => self.unusable(root),
            Destination::Upstream(name) => self.broken.get(name).cloned(),
            _ => None,
        }
    }

    fn old_destination_works(&self, to: &Destination) -> bool {
        !matches!(to, Destination::Files(root) if self.old.files.unusable(root).is_some())
    }
}

/// Changes `rule`, so that it gives the `desired` settings on `site`.
fn adjust(rule: &mut RouteRule, old: &RouteRule, site: &SiteSettings, desired: SiteSettings) {
    let actual = rule.apply(&site.for_routes());
    if addresses(&actual) != addresses(&desired) {
        (rule.allow, rule.deny, rule.more_allow_files, rule.more_deny_files) = addresses(&desired);
        (rule.allow_file, rule.deny_file) = (None, None);
    }
    if actual.to != desired.to {
        rule.to.clone_from(&old.to);
        rule.body.clone_from(&old.body);
        rule.try_files.clone_from(&old.try_files);
        rule.add_request_headers.clone_from(&old.add_request_headers);
        rule.append_request_headers.clone_from(&old.append_request_headers);
    }
    if actual.fallback != desired.fallback {
        rule.fallback = desired.fallback;
    }
    if actual.basic_auth != desired.basic_auth {
        rule.basic_auth = Some(desired.basic_auth);
    }
    if actual.forward_auth != desired.forward_auth {
        rule.forward_auth = Some(desired.forward_auth);
    }
    if actual.error_pages != desired.error_pages {
        rule.error_pages = desired.error_pages;
    }
    if actual.access_log != desired.access_log {
        rule.access_log = Some(desired.access_log);
    }
}

/// Copies `to`, and the settings that were meant for it.
fn copy_destination(new: &mut SiteSettings, old: &SiteSettings) {
    new.to = old.to.clone();
    new.body.clone_from(&old.body);
    new.fallback.clone_from(&old.fallback);
    new.try_files.clone_from(&old.try_files);
    new.add_request_headers.clone_from(&old.add_request_headers);
    new.append_request_headers.clone_from(&old.append_request_headers);
}

/// Whether an edit leaves every restriction of a site and its routes in place. Otherwise its new
/// destinations may be public ones, and a previous destination must not stand in for them.
fn admits_nobody_new(
    site: &SiteSettings,
    rules: &[RouteRule],
    old: &SiteSettings,
    old_rules: &[Cow<'_, RouteRule>],
) -> bool {
    let keeps_client_auth = old.client_auth.is_none()
        || (site.client_auth == old.client_auth
            && site.client_ca == old.client_ca
            && site.client_crl == old.client_crl
            && site.client_names == old.client_names);
    let has_same_clients = site.listen == old.listen && site.host == old.host;
    if !keeps_client_auth || !has_same_clients || !exposes_no_more(site, old) {
        return false;
    }
    let site = site.for_routes();
    let old = old.for_routes();
    let mut previous = old_rules.iter().peekable();
    for rule in rules {
        let new = rule.apply(&site);
        let is_kept = |it: &Cow<'_, RouteRule>| exposes_no_more(&new, &it.apply(&old));
        let is_as_strict = match previous.next_if(|it| it.matches_same_requests(rule)) {
            // Without its new `to`, it would inherit the site's new one.
            Some(old_rule) if rule.to.is_some() && old_rule.to.is_none() && site.to != old.to => {
                false
            }
            Some(old_rule) => is_kept(old_rule) && has_same_effect(rule, old_rule),
            None if rule.to.is_some() => true,
            None if rule.rewrite().is_some() || rule.rewrite_uri().is_some() => false,
            None if has_request_headers(rule) => false,
            // A new route may take requests from any other.
            None => exposes_no_more(&new, &old) && old_rules.iter().all(is_kept),
        };
        if !is_as_strict {
            return false;
        }
    }
    previous.next().is_none()
}

fn has_request_headers(rule: &RouteRule) -> bool {
    !rule.add_request_headers.is_empty() || !rule.append_request_headers.is_empty()
}

/// Whether two routes with the same conditions win the same requests, and pass them on alike.
fn has_same_effect(new: &RouteRule, old: &RouteRule) -> bool {
    // A route's own `to` is held back together with its headers.
    let keeps_headers = new.to.is_some()
        || (new.add_request_headers == old.add_request_headers
            && new.append_request_headers == old.append_request_headers);
    keeps_headers
        && new.skip_patterns == old.skip_patterns
        && new.first == old.first
        && new.reroute == old.reroute
        && new.rewrite() == old.rewrite()
        && new.rewrite_uri() == old.rewrite_uri()
}

/// Whether the destination of `old` would show nobody more with the settings of `new`.
fn exposes_no_more(new: &SiteSettings, old: &SiteSettings) -> bool {
    keeps_restrictions(new, old)
        && new.plain == old.plain
        && new.is_default == old.is_default
        && new.route_order == old.route_order
        && new.refuse_invalid_paths == old.refuse_invalid_paths
        && new.drop_underscore_headers == old.drop_underscore_headers
        && new.index == old.index
        && new.dotfiles == old.dotfiles
        && new.host_header == old.host_header
        && new.upgrades == old.upgrades
        && new.cors == old.cors
        && old.forward_auth_headers.iter().all(|it| new.forward_auth_headers.contains(it))
        && old.remove_headers.iter().all(|it| new.remove_headers.contains(it))
}

/// Returns the `client-names` that both lists admit. An empty list admits every name.
fn common_names(new: &[String], old: &[String]) -> Vec<String> {
    if new.is_empty() || old.is_empty() {
        return [new, old].concat();
    }
    let common: Vec<_> = new.iter().filter(|name| old.contains(name)).cloned().collect();
    if common.is_empty() { vec![NOBODY.to_owned()] } else { common }
}

/// Whether `new` has every restriction of `old`, unchanged.
pub(super) fn keeps_restrictions(new: &SiteSettings, old: &SiteSettings) -> bool {
    let allow = |it: &SiteSettings| (it.allow.clone(), allow_files(it));
    let deny = |it: &SiteSettings| (it.deny.clone(), deny_files(it));
    let no_list = (None, Vec::new());
    (old.basic_auth.is_none() || new.basic_auth == old.basic_auth)
        && (old.forward_auth.is_none() || new.forward_auth == old.forward_auth)
        && (new.auth_exempt.is_none() || new.auth_exempt == old.auth_exempt)
        && (allow(old) == no_list || allow(new) == allow(old))
        && (deny(old) == no_list || deny(new) == deny(old))
        && old.remove_request_headers.iter().all(|it| new.remove_request_headers.contains(it))
}

/// `allow`, `deny`, and the files of each.
type AddressLists = (Option<Vec<Network>>, Option<Vec<Network>>, Vec<PathBuf>, Vec<PathBuf>);

pub(super) fn addresses(settings: &SiteSettings) -> AddressLists {
    (settings.allow.clone(), settings.deny.clone(), allow_files(settings), deny_files(settings))
}

fn allow_files(settings: &SiteSettings) -> Vec<PathBuf> {
    settings.allow_file.iter().chain(&settings.more_allow_files).cloned().collect()
}

fn deny_files(settings: &SiteSettings) -> Vec<PathBuf> {
    settings.deny_file.iter().chain(&settings.more_deny_files).cloned().collect()
}

fn is_everybody(network: &Network) -> bool {
    network.contains(Ipv4Addr::UNSPECIFIED.into()) && network.contains(Ipv4Addr::BROADCAST.into())
}

/// Returns why the files of a site or upstream refuse its clients.
fn refusal(owner: &SiteCertificates) -> Option<String> {
    let problem = owner.file_problems.iter().find(|it| it.effect != Effect::Substituted)?;
    Some(problem.reason.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a site with a protected route, and one with these further lines.
    fn config(site: &str, protected: &str, open: &str) -> Config {
        let text = format!(
            "proxy.plain-listen = ['127.0.0.1:1']\n\
             [[site]]\nhost = 'a'\nplain = 'serve'\nto = 'http://b'\n{site}\n\
             [[route]]\nsite = 'a'\npath = '/admin'\nbasic-auth = '/users'\n{protected}\n\
             [[route]]\nsite = 'a'\npath = '/static'\nstall = '9s'\n{open}"
        );
        Config::parse(&text).unwrap()
    }

    #[test]
    fn no_destination_is_kept_for_settings_that_would_expose_more_of_it() {
        let new_route = "[[route]]\nsite = 'a'\npath = '/new'\nbasic-auth = '/users'";
        let old = config("", "skip-patterns = true", "");
        let (old, old_rules) = old.sites_with_routes().next().unwrap();
        for (site, protected, open, may_keep) in [
            ("compress = ['gzip']", "skip-patterns = true", "to = 'files:/a'", true),
            ("", "skip-patterns = true", new_route, true),
            ("", "skip-patterns = false", "", false),
            ("", "skip-patterns = true", "to = 'files:/a'\nstrip-prefix = true", false),
            ("", "skip-patterns = true", "rewrite = '/admin'", false),
            ("", "skip-patterns = true", "rewrite-uri = '/admin'", false),
            ("", "skip-patterns = true", &format!("{new_route}\nstrip-prefix = true"), false),
            ("", "skip-patterns = true", "to = 'files:/a'\ndotfiles = true", false),
            ("host-header = 'internal'", "skip-patterns = true", "", false),
        ] {
            let new = config(site, protected, open);
            let (new, rules) = new.sites_with_routes().next().unwrap();
            let rules: Vec<_> = rules.into_iter().map(Cow::into_owned).collect();
            let is_kept = admits_nobody_new(new, &rules, old, &old_rules);
            assert_eq!(is_kept, may_keep, "{site} {protected} {open}");
        }
    }

    #[test]
    fn no_route_gets_a_destination_or_loses_a_header_that_it_was_not_meant_to() {
        let header = "add-request-headers = ['X-Role: guest']";
        let old = config("", "", header);
        let (old, old_rules) = old.sites_with_routes().next().unwrap();
        let own = format!("{header}\nto = 'files:/a'");
        let added = "add-request-headers = ['X-Role: guest', 'X-Token: new']";
        let appended = format!("{header}\nappend-request-headers = ['X-Token: new']");
        let new_route = format!(
            "{header}\n[[route]]\nsite = 'a'\npath = '/new'\nbasic-auth = '/users'\n{added}"
        );
        for (open, may_keep) in [
            (header, true),
            ("", false),
            (&own, false),
            (added, false),
            (&appended, false),
            (&new_route, false),
        ] {
            let mut new = config("", "", open);
            new.sites[0].to = "http://c".parse().unwrap();
            let (new, rules) = new.sites_with_routes().next().unwrap();
            let rules: Vec<_> = rules.into_iter().map(Cow::into_owned).collect();
            assert_eq!(admits_nobody_new(new, &rules, old, &old_rules), may_keep, "{open}");
        }
    }
}
