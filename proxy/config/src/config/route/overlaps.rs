//! Warnings about routes whose destinations overlap in ways that their authors may not expect.

use super::nesting::Nesting;
use super::{PathMatch, RouteRule};
use crate::config::{Destination, Fallback, Restrictions, SiteSettings};

/// The most routes of each kind that are compared in a site.
const MAX_ROUTES: usize = 1_000;

/// A route with its effective settings.
type Route<'a> = (&'a RouteRule, SiteSettings);

pub(in crate::config) fn warnings(
    site: &SiteSettings,
    rules: &[&RouteRule],
    nesting: &Nesting<'_>,
) -> Vec<String> {
    let rules = rules.iter().enumerate().filter(|(_, rule)| !rule.reroute && !rule.first);
    let routes = rules.take(MAX_ROUTES).map(|(index, rule)| (*rule, nesting.settings(index)));
    let routes: Vec<_> = routes.collect();
    let mut warnings = withheld_pages(site, &routes);
    warnings.extend(rewrites_to_protected_paths(site, &routes));
    warnings
}

/// Finds the site's index and fallback pages that count as missing, because a route forwards them.
fn withheld_pages(site: &SiteSettings, routes: &[Route<'_>]) -> Vec<String> {
    if !matches!(site.to, Destination::Files(_)) || upstream(site).is_some() {
        return Vec::new();
    }
    let mut pages: Vec<_> = site.index.iter().map(|name| format!("/{name}")).collect();
    if let Some(Fallback::Page(page)) = &site.fallback {
        pages.push(page.0.to_string());
    }
    let mut warnings = Vec::new();
    for (rule, settings) in routes {
        if rule.to.is_none() || rule.is_conditional() || upstream(settings) != Some(&settings.to) {
            continue;
        }
        let Some(pattern) = rule.compiled_regex() else { continue };
        for page in &pages {
            if rule.path_match.matches(rule.path().as_bytes(), page.as_bytes())
                && pattern.is_match(page.as_bytes())
            {
                warnings.push(format!(
                    "site {}: {page} is never sent as an index or fallback page, because {} \
                     forwards it; to forward those requests, set `fallback` to its upstream",
                    site.name(),
                    rule.name(),
                ));
            }
        }
    }
    warnings
}

/// Finds routes that rewrite requests to a path which another route protects on the same upstream.
fn rewrites_to_protected_paths(site: &SiteSettings, routes: &[Route<'_>]) -> Vec<String> {
    let rules = routes.iter().map(|(rule, settings)| (*rule, settings));
    let own = rules.clone().filter(|(_, settings)| has_own_restrictions(settings, site));
    let protected: Vec<_> = own
        .filter(|(rule, _)| rule.regex().is_none() && !rule.is_conditional())
        .map(|(rule, settings)| (rule, settings, settings.restrictions()))
        .collect();
    let mut warnings = Vec::new();
    for (rule, settings) in rules {
        let (Some((start, is_open)), Some(to)) = (target_start(rule), upstream(settings)) else {
            continue;
        };
        let own = settings.restrictions();
        let is_guarded = |rest: &str, bypassed: &RouteRule| {
            protected.iter().any(|it| it.0 != bypassed && it.0.path().ends_with(rest))
        };
        let bypassed = protected.iter().find(|(other, its_settings, restrictions)| {
            let is_reached = match other.path().strip_prefix(start).filter(|it| !it.is_empty()) {
                Some(rest) => is_open && !is_guarded(rest, other),
                None => other.path_match.matches(other.path().as_bytes(), start.as_bytes()),
            };
            is_reached
                && *restrictions != own
                && (rule.regex().is_some() || !rule.encloses(other))
                && other.rewrite().is_none()
                && other.rewrite_uri.is_none()
                && upstream(if restrictions.refuses { site } else { its_settings }) == Some(to)
        });
        let opens_site = is_open
            && start == "/"
            && own == Restrictions::default()
            && site.restrictions() != own
            && upstream(site) == Some(to);
        let bypassed = bypassed.map(|(other, ..)| (other.path(), other.name()));
        let bypassed =
            bypassed.or_else(|| opens_site.then(|| ("every path", "the site".to_owned())));
        warnings.extend(bypassed.map(|(path, owner)| {
            format!(
                "{} rewrites requests to {path} on the same upstream, without the checks of \
                 {owner}: set them for the requests that lead there",
                rule.name(),
            )
        }));
    }
    warnings
}

/// Returns the start of the path to which a route rewrites, and whether the client chooses the
/// rest. `None` if the route does not rewrite, or the client chooses only a part of the rest.
fn target_start(rule: &RouteRule) -> Option<(&str, bool)> {
    let Some(template) = &rule.rewrite_uri else {
        return Some((rule.rewrite()?, rule.path_match != PathMatch::Exact));
    };
    let path = template.as_str().split('?').next()?;
    let Some((start, reference)) = path.split_once('$') else { return Some((path, false)) };
    let captures_all = rule.regex().is_some_and(|it| it.contains(".*") || it.contains(".+"));
    let is_open = captures_all && reference != "uri" && !reference.contains(['/', '.', '$']);
    is_open.then_some((if start.is_empty() { "/" } else { start }, true))
}

fn has_own_restrictions(settings: &SiteSettings, site: &SiteSettings) -> bool {
    ![Restrictions::default(), site.restrictions()].contains(&settings.restrictions())
}

/// Returns the upstream that gets all requests, or those for missing files.
fn upstream(settings: &SiteSettings) -> Option<&Destination> {
    match &settings.to {
        to @ (Destination::Server(_) | Destination::Upstream(_)) => Some(to),
        _ => settings.fallback.as_ref().and_then(Fallback::upstream),
    }
}
