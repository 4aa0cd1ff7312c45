//! Combines the routes of a site's TLS server with those of its plain HTTP server.

use toml::Value;

use super::action::Action;
use super::document::Table;
use super::explore::intersect;
use super::listen::HTTPS_PORT;
use super::notes::Notes;
use super::pcre::Regex;
use super::route_table::Route;

/// A path that an ACME server requests (RFC 8555, section 8.3).
const CHALLENGE: &str = "/.well-known/acme-challenge/token";

/// Removes the route for `/` if it redirects as `plain = "redirect"` does for these hosts.
pub(super) fn remove_upgrade(
    routes: &mut Vec<Route<'_>>,
    hosts: &[String],
    redirect_port: u16,
    notes: &Notes,
) {
    let Some(index) = routes.iter().position(is_root) else { return };
    let action = &routes[index].action;
    let redirect = action.to().strip_prefix("redirect-").and_then(|it| it.split_once(":https://"));
    let Some((status, url)) = redirect else { return };
    let url = url.replace(['{', '}'], "");
    let paths = ["$request_uri", "$uri$is_args$args", "$uri?$args"];
    let Some(authority) = paths.iter().find_map(|path| url.strip_suffix(path)) else { return };
    let (host, port) = match authority.split_once(':') {
        Some((host, port)) => (host, port.parse().ok()),
        None => (authority, Some(HTTPS_PORT)),
    };
    if port == Some(redirect_port) && (matches!(host, "$host" | "$http_host") || hosts == [host]) {
        if !matches!(status, "301" | "308") {
            notes.changed(action.source, "the redirect to HTTPS is permanent");
        }
        routes.remove(index);
    }
}

/// Returns the routes of a site. Without a route for `/` in `plain`, the requests that none of its
/// routes matches are redirected to HTTPS.
pub(super) fn merge<'a>(
    mut tls: Vec<Route<'a>>,
    mut plain: Vec<Route<'a>>,
    notes: &Notes,
) -> Vec<Route<'a>> {
    for route in &mut plain {
        serve(&mut route.action);
    }
    if tls.is_empty() || plain.is_empty() {
        tls.append(&mut plain);
        return tls;
    }
    if tls.len() == plain.len() && tls.iter().zip(&plain).all(|(a, b)| a.selector == b.selector) {
        let pairs = tls.into_iter().zip(plain).flat_map(|(mut tls, mut plain)| {
            if agree(&tls, &plain) {
                return vec![plain];
            }
            plain.selector.set("scheme", "http");
            tls.selector.set("scheme", "https");
            vec![plain, tls]
        });
        return pairs.collect();
    }
    // Both servers often start with the same tests.
    let is_common = |(tls, plain): &(&Route<'_>, &Route<'_>)| {
        tls.selector.get("first").is_some() && tls.selector == plain.selector && agree(tls, plain)
    };
    let count = tls.iter().zip(&plain).take_while(is_common).count();
    tls.drain(..count);
    let mut all: Vec<_> = plain.drain(..count).collect();
    for route in &mut plain {
        route.selector.set("scheme", "http");
    }
    match &mut plain[..] {
        [root] if is_root(root) && root.action.is_fixed() => {
            root.selector.remove(&["skip-patterns"]);
            root.selector.set("first", true);
        }
        plain => {
            // Nothing hides a route with `first`.
            let others = || plain.iter().filter(|it| it.selector.get("first").is_none());
            let is_broad = others().any(|it| is_root(it) || text(it, "pattern").is_some());
            for route in &mut tls {
                if is_broad || others().any(|plain| may_hide(route, plain, notes)) {
                    route.selector.set("scheme", "https");
                }
            }
        }
    }
    share_first_pattern(&mut tls, &mut plain);
    all.extend(plain.into_iter().chain(tls));
    all
}

/// Keeps one route for both schemes if their first patterns give the same fixed response, as the
/// rule for dot files does.
fn share_first_pattern<'a>(tls: &mut Vec<Route<'a>>, plain: &mut [Route<'a>]) {
    let is_pattern =
        |it: &Route<'_>| text(it, "pattern").is_some() && it.selector.get("first").is_none();
    let Some(index) = tls.iter().position(is_pattern) else { return };
    let Some(shared) = plain.iter_mut().find(|it| is_pattern(it)) else { return };
    let mut selector = tls[index].selector.clone();
    selector.set("scheme", "http");
    if selector == shared.selector && shared.action.is_fixed() && agree(&tls[index], shared) {
        shared.selector.remove(&["scheme"]);
        tls.remove(index);
    }
}

/// Whether two routes differ only in `plain`.
fn agree(tls: &Route<'_>, plain: &Route<'_>) -> bool {
    let mut keys = plain.action.keys.clone();
    keys.remove(&["plain"]);
    keys == tls.action.keys
}

/// Whether a site with these routes has one for ACME challenges.
pub(super) fn has_webroot(routes: &[Table]) -> bool {
    let paths = routes.iter().flat_map(|route| ["path", "pattern"].map(|key| route.keys.get(key)));
    paths.flatten().filter_map(Value::as_str).any(|path| path.contains("well-known"))
}

/// Whether a route gets all requests of its scheme that no other route matches.
pub(super) fn is_root(route: &Route<'_>) -> bool {
    text(route, "path") == Some("/")
        && route.selector.iter().all(|(key, value)| match *key {
            "path" | "scheme" | "skip-patterns" => true,
            _ => *key == "match" && value.as_str() == Some("prefix"),
        })
}

/// Whether the route of the TLS server may take requests from a prefix of the plain one.
fn may_hide(tls: &Route<'_>, plain: &Route<'_>, notes: &Notes) -> bool {
    let prefix = text(plain, "path").unwrap_or("/");
    let is_challenge = CHALLENGE.starts_with(prefix) && prefix.contains("acme-challenge");
    // A pattern that is too complex to read again matches everything.
    let matches = |pattern| {
        let regex = Regex::new(pattern, false, &notes.budget);
        match is_challenge {
            true => regex.is_match(CHALLENGE),
            false => intersect(prefix, &regex.common_prefix()).is_some(),
        }
    };
    let path = text(tls, "path").unwrap_or("/");
    notes.budget.step(4)
        && (path.starts_with(prefix)
            || (prefix.starts_with(path)
                && text(tls, "pattern").map_or(tls.selector.get("first").is_some(), matches)))
}

fn serve(action: &mut Action<'_>) {
    // The route that is selected afterwards has the setting.
    if !action.is_reroute() {
        action.keys.set("plain", "serve");
    }
}

fn text<'a>(route: &'a Route<'_>, key: &str) -> Option<&'a str> {
    route.selector.get(key).and_then(Value::as_str)
}
