//! The rules of docs/routes-reference.md, written from the manual and without the proxy's code.

use std::cell::RefCell;
use std::collections::HashMap;
use std::ptr;

use regex::Regex;

use super::answer::Answer;
use super::combination::Combination;
use super::site::{FILES, NETWORK_FILES, Request, Site, Table, items, service_admits, unquoted};

pub(super) const ADDRESSES: [&str; 4] = ["allow", "deny", "allow-file", "deny-file"];
pub(super) const ACCESS: [&str; 7] =
    ["allow", "deny", "allow-file", "deny-file", "basic-auth", "forward-auth", "auth-exempt"];
pub(super) const LIMITS: &[&str] = &["rate-limits", "max-requests", "body-bytes"];
pub(super) const CONDITIONS: &[&str] = &[
    "methods",
    "scheme",
    "match-clients",
    "match-headers",
    "match-cookies",
    "match-query",
    "match-uri",
    "except-pattern",
    "share",
];
pub(super) const REWRITING: &[&str] = &["strip-prefix", "rewrite", "rewrite-uri"];

/// The route of the paths that belong to the site: it inherits everything.
pub(super) static SITE: Table = Table(Vec::new());

/// The application of the rules to one request.
pub(super) struct Model<'a> {
    pub(super) site: &'a Site,
    pub(super) request: &'a Request,
    /// The answer if nothing refuses the request.
    pub(super) answer: Answer,
    /// The route that provides the response headers.
    pub(super) responder: &'a Table,
    /// The checks of all the request's paths, each with its path.
    pub(super) routes: Vec<(&'a Table, String)>,
    /// The position of the winner for each path.
    pub(super) winners: Vec<Option<usize>>,
    /// The routes that a server could select for another reading of a path.
    pub(super) rivals: Vec<&'a Table>,
    /// The routes that match another reading, even if they don't win it.
    pub(super) near: Vec<&'a Table>,
    /// Whether the spelling of the request allows the proxy to refuse it.
    pub(super) is_ambiguous: bool,
    /// Whether the manual leaves the answer open. The properties of sent files still hold.
    pub(super) is_undecided: bool,
}

impl<'a> Model<'a> {
    pub(super) fn new(site: &'a Site, request: &'a Request) -> Self {
        let mut model = Self::new_empty(site, request);
        model.answer = model.resolve(&request.path, &[]);
        if model.is_preflight() {
            model.answer =
                Answer::Status(if model.lists_origin(model.responder) { 204 } else { 403 });
        }
        let asks = model.routes.iter().any(|it| model.is_on(it.0, "forward-auth"));
        model.is_ambiguous |=
            asks && ["/.", "//", "%2e"].iter().any(|it| request.path.contains(it));
        model
    }

    fn new_empty(site: &'a Site, request: &'a Request) -> Self {
        Self {
            site,
            request,
            answer: Answer::Status(500),
            responder: &SITE,
            routes: Vec::new(),
            winners: Vec::new(),
            rivals: Vec::new(),
            near: Vec::new(),
            is_ambiguous: false,
            is_undecided: false,
        }
    }

    /// Follows the request to its destination. No generated site has a loop.
    fn resolve(&mut self, spelling: &str, earlier: &[String]) -> Answer {
        let path = normalized(spelling);
        let eligible = |it: &Table| earlier.is_empty() || !it.has(&["first"]) || self.refuses(it);
        let combination = self.combine(&path, &eligible);
        let route = combination.keys;
        let target = rewritten(route, &path);
        self.read(spelling, &combination, !earlier.is_empty());
        if route.has(&["reroute"]) {
            let old = if route.has(&["first"]) { self.protector(&path) } else { combination };
            if ptr::eq(old.winner, &SITE) || old.winner.has(&["reroute"]) {
                // Only the limits of adjusting routes apply.
                self.near.push(old.keys);
            } else {
                self.require(&old, &path);
            }
            return self.resolve(&target, &[earlier, &[path]].concat());
        }
        for path in earlier.iter().chain([&path]) {
            self.require(&combination, path);
        }
        self.responder = route;
        let to = self.to(route);
        let own = route.get("path").unwrap_or("/");
        let is_start_page = own == path && route.has(&["strip-prefix"]) && !self.site.is_listed();
        if let Some(status) = to.strip_prefix("respond:") {
            Answer::Status(status.parse().unwrap())
        } else if to.starts_with("redirect:") {
            Answer::Redirect
        } else if to.starts_with("files:") {
            self.serve(route, &path, &target)
        } else if own.len() > path.len() || is_start_page && self.request.method == "GET" {
            Answer::AddSlash
        } else {
            Answer::Upstream(to, target)
        }
    }

    /// Makes the request pass the checks of a combination, for one of its paths.
    fn require(&mut self, combination: &Combination<'a>, path: &str) {
        self.routes.extend(combination.tables().map(|table| (table, path.to_owned())));
        self.near.extend(&combination.peers);
        self.winners.push(self.site.routes.iter().position(|it| ptr::eq(it, combination.winner)));
    }

    /// Whether a path is below the `path` of a route.
    pub(super) fn covers(route: &Table, path: &str) -> bool {
        let own = route.get("path").unwrap_or("/");
        path.strip_prefix(own).is_some_and(|rest| {
            let is_boundary = rest.starts_with('/') || own.ends_with('/');
            rest.is_empty() || route.get("match").map_or(is_boundary, |it| it == "prefix")
        })
    }

    /// With `is_loose`, a condition needs to hold for only one of several values.
    pub(super) fn matches(&self, route: &Table, path: &str, is_loose: bool) -> bool {
        let Request { method, client, query, cookies, .. } = self.request;
        route.0.iter().all(|&(key, value)| {
            let holds = |test: &dyn Fn(&str) -> bool| {
                let condition = items(value).next().unwrap();
                condition.strip_prefix("not ").map_or_else(|| test(condition), |it| !test(it))
            };
            match key {
                "path" => Self::covers(route, path),
                "suffix" if route.has(&["ignore-case"]) => {
                    items(value).any(|suffix| path.to_lowercase().ends_with(suffix))
                }
                "suffix" => items(value).any(|suffix| path.ends_with(suffix)),
                "pattern" => capture(unquoted(value), path).is_some(),
                "except-pattern" => capture(unquoted(value), path).is_none(),
                "methods" => holds(&|name| name == *method),
                "scheme" => unquoted(value) == self.request.scheme,
                "share" => false,
                "match-clients" => holds(&|network| prefix_length(network, client).is_some()),
                "match-headers" => {
                    holds(&|it| capture(&it["Cookie: ".len()..], &cookies.join("; ")).is_some())
                }
                "match-cookies" => cookies.iter().any(|cookie| cookie.contains("b=2")),
                "match-query" if is_loose || self.is_guarded(route) && !self.site.is_listed() => {
                    query.contains("q=1")
                }
                "match-query" => *query == "?q=1",
                "match-uri" => holds(&|text| query.contains(text)),
                _ => true,
            }
        })
    }

    /// Considers the other readings of a path whose routes are `selected`.
    fn read(&mut self, spelling: &str, selected: &Combination<'a>, is_rerouted: bool) {
        let winner = selected.keys;
        let path = normalized(spelling);
        let mut near = Vec::new();
        let mut rivals = Vec::new();
        let segments = spelling.split('/').map(|segment| segment.split(';').next().unwrap());
        let split = normalized(&segments.collect::<Vec<_>>().join("/").replace("%2F", "/"));
        if split != path {
            let eligible = |it: &Table| !is_rerouted || !it.has(&["first"]) || self.refuses(it);
            let other = self.combine(&split, &eligible);
            let is_rewritten = winner.has(REWRITING) || other.keys.has(REWRITING);
            self.is_ambiguous |= is_rewritten || !agree(winner, other.keys);
            rivals.push(other);
        }
        let owner = |path: &str| self.protector(path);
        let unresolved = decoded(spelling);
        if unresolved != path || split != path {
            rivals.extend(unresolved.contains("/../").then(|| owner(&unresolved)));
            near.extend([owner(&unresolved), owner(&unresolved.replace("%2F", "/"))]);
            near.extend(unresolved.contains("/..").then(|| Combination::of_one(&SITE)));
        }
        let lower = split.to_lowercase();
        let toggled = lower.strip_suffix('/').map_or_else(|| format!("{lower}/"), str::to_owned);
        let script = lower.split_inclusive(".php").next().unwrap().to_owned();
        near.extend((script != lower).then(|| owner(&script)));
        let longest = split.len();
        let mut readings = vec![lower, script, toggled, unresolved, split];
        readings.sort();
        readings.dedup();
        for route in self.site.routes.iter().filter(|it| !self.matches(it, &path, false)) {
            for reading in readings.iter().filter(|it| self.matches(route, it, true)) {
                // The other routes of the request still apply beside it.
                let beside = self.site.routes.iter().filter(|it| self.matches(it, &path, false));
                near.extend([route].into_iter().chain(beside).map(Combination::of_one));
                let combination = owner(reading);
                let is_rival = reading.len() <= longest && ptr::eq(combination.winner, route);
                if is_rival { &mut rivals } else { &mut near }.push(combination);
            }
        }
        near.extend(rivals.clone());
        let near: Vec<_> = near.iter().flat_map(|it| it.tables().chain(it.peers.clone())).collect();
        // A rerouting route wins over the site and the path's owner in any spelling, and a client
        // may avoid listed routes.
        let is_exempt = |it: &Table| {
            winner.has(&["reroute"]) && (ptr::eq(it, &SITE) || ptr::eq(it, owner(&path).winner))
        };
        rivals
            .retain(|it| !self.diverts(it.keys) && !is_exempt(it.winner) && !self.site.is_listed());
        let has_additions = !selected.added.is_empty() || !selected.peers.is_empty();
        self.is_ambiguous |= near.iter().any(|it| {
            let is_guarded = winner.has(&["reroute"]) && self.access(it) != [None; 7];
            // A service can't be asked about every spelling.
            let is_enforced =
                agree(it, winner) && !winner.has(REWRITING) && !self.is_on(it, "forward-auth");
            let is_same = self.is_same_access(it, winner) && !has_additions;
            self.refuses(it) || is_guarded || !(is_same || is_enforced)
        });
        self.near.extend(near);
        // With a repeated parameter, a server could select any other route.
        let is_contested = |it: &Table| it.has(&["match-query"]) && self.matches(it, &path, true);
        if self.request.query.contains('&') && self.site.routes.iter().any(is_contested) {
            self.is_ambiguous = true;
            self.near.extend(self.site.routes.iter().chain([&SITE]));
        }
        self.rivals.extend(rivals.iter().flat_map(Combination::tables));
    }

    /// docs/static-files.md: answers the request for `path`, rewritten to `target`.
    fn serve(&mut self, route: &'a Table, path: &str, target: &str) -> Answer {
        let fallback = self.setting(route, "fallback");
        let missing = match fallback {
            Some(to) if to.starts_with("http:") => Answer::Upstream(to, target.to_owned()),
            _ if self.request.method == "GET" => Answer::Status(404),
            _ => Answer::Status(405),
        };
        if self.request.method != "GET" {
            return missing;
        }
        let root = &self.to(route)["files:DIR".len()..];
        let index = items(self.setting(route, "index").unwrap_or("['index.html']"));
        let index: Vec<_> = index.map(|page| format!("/{page}")).collect();
        let tried = items(self.setting(route, "try-files").unwrap_or("['$uri', '$uri/']"));
        let pages = fallback.filter(|page| page.starts_with('/')).map(|page| (page, false));
        for (template, may_be_tried) in tried.map(|it| (it, true)).chain(pages) {
            let name = expanded(template, route, path).replace("$uri", target);
            let is_directory = template.ends_with('/');
            let names = match is_directory {
                true => index.iter().map(|it| name.trim_end_matches('/').to_owned() + it).collect(),
                false => vec![name],
            };
            let exists = |name: &String| FILES.contains(&&*format!("{root}{name}"));
            let is_hidden = |name: &String| name.contains("/.") && !self.is_on(route, "dotfiles");
            let Some(name) = names.into_iter().find(|it| exists(it) && !is_hidden(it)) else {
                continue;
            };
            let is_page = name != target;
            let is_tried = is_page && may_be_tried && !is_directory;
            let count = self.routes.len();
            if !self.may_send(route, root, &name, is_page, is_tried) {
                continue;
            } else if is_directory && !path.ends_with('/') {
                self.routes.truncate(count);
                return Answer::AddSlash;
            }
            return Answer::File(format!("{root}{name}"));
        }
        missing
    }

    /// Returns whether the file `name` below `root` is sent. Adds its own URLs' routes.
    fn may_send(
        &mut self,
        route: &'a Table,
        root: &str,
        name: &str,
        is_page: bool,
        is_tried: bool,
    ) -> bool {
        let file = format!("{root}{name}");
        let is_alias = is_tried || route.has(REWRITING);
        let mut urls = self.own_urls(&file);
        urls.retain(|url| is_alias || url == name);
        // The manual does not say which routes apply to a page without an own URL below its root.
        self.is_undecided |= is_page && !urls.iter().any(|url| url == name);
        let mut urls: Vec<_> = urls.into_iter().map(|url| (url, is_alias)).collect();
        if is_page && route.has(&["strip-prefix", "rewrite"]) {
            let rest = name.strip_prefix(route.get("rewrite").unwrap_or(""));
            urls.splice(..0, rest.map(|it| (route.get("path").unwrap().to_owned() + it, is_tried)));
        }
        self.is_undecided |= is_page && route.has(&["rewrite-uri"]);
        let mut is_sent = true;
        let mut responder = None;
        for (url, is_alias) in urls {
            let is_script = url.contains(".php");
            let combination = match is_page || is_alias {
                true => self.combine(&url, &|it| is_script || !self.diverts(it)),
                false => Combination::of_one(route),
            };
            let own = combination.keys;
            self.read(&url, &combination, false);
            let sends = match self.to(own).strip_prefix("files:DIR") {
                _ if own.has(&["reroute"]) => false,
                Some(root) => file.starts_with(root) || !own.has(&["to"]),
                None if self.refuses(own) => true,
                None => self.to(own).starts_with("redirect:") && is_page && !is_script,
            };
            let later = self.later_forwarding(own, &url);
            is_sent &= sends && later.is_none();
            responder = responder.or(Some(own));
            self.is_undecided |= own.has(&["reroute"]) || later.is_some_and(|it| self.diverts(it));
            self.near.extend(&combination.peers);
            for route in combination.tables().chain(later) {
                // The service is not asked again about an index or fallback page.
                let same = self.routes.iter().find(|it| self.is_same_access(it.0, route));
                let same = same.filter(|_| !is_alias && sends && later != Some(route));
                self.routes.push((route, same.map_or(&url, |it| &it.1).clone()));
            }
        }
        if is_sent && is_page && !self.site.is_listed() {
            self.responder = responder.unwrap_or(route);
        }
        is_sent
    }

    pub(super) fn own_urls(&self, file: &str) -> Vec<String> {
        let owners = [&SITE].into_iter().chain(&self.site.routes);
        let urls = owners.filter(|it| !it.has(REWRITING)).filter_map(|route| {
            let url = file.strip_prefix(self.to(route).strip_prefix("files:DIR")?)?;
            self.matches(route, url, false).then(|| url.to_owned())
        });
        urls.collect()
    }

    /// Returns the listed route that would forward a script, if `route` merely inherits files.
    fn later_forwarding(&self, route: &Table, url: &str) -> Option<&'a Table> {
        let hides = |it: &Table| !it.has(&["to", "reroute"]) && self.to(it).starts_with("files:");
        if !self.site.is_listed() || !url.contains(".php") || !hides(route) {
            return None;
        }
        let remains =
            |it: &Table| it.has(&["reroute"]) || !(hides(it) || self.to(it).starts_with("re"));
        let other = self.combine(url, &remains).keys;
        (self.forwards(other) || other.has(&["reroute"])).then_some(other)
    }

    /// Whether a route forwards this URL, and no route is explicitly set to send it as a file.
    pub(super) fn is_forwarded_script(&self, url: &str) -> bool {
        let routes = || self.site.routes.iter().filter(|it| self.matches(it, url, false));
        let overrides = |it: &Table| {
            it.get("to").is_some_and(|to| to.starts_with("files:"))
                || it.get("skip-patterns") == Some("true")
        };
        url.contains(".php")
            && routes().any(|it| it.has(&["to"]) && self.forwards(it))
            && !routes().any(overrides)
    }

    /// Returns the routes whose checks protect a path.
    pub(super) fn protector(&self, url: &str) -> Combination<'a> {
        self.combine(url, &|it| !self.diverts(it))
    }

    /// Whether a route that is near the request, or overlaps one of its paths, requires TLS. For a
    /// path that servers split differently, any route counts.
    pub(super) fn may_need_tls(&self) -> bool {
        let is_split = [";", "%2F"].iter().any(|it| self.request.path.contains(it));
        let mut paths: Vec<_> = self.routes.iter().map(|it| it.1.clone()).collect();
        if let Answer::File(file) = &self.answer {
            paths.extend(self.own_urls(file));
        }
        let overlaps =
            |it: &&Table| is_split || paths.iter().any(|path| self.matches(it, path, false));
        let mut routes = self.site.routes.iter().filter(overlaps).chain(self.near.iter().copied());
        routes.any(|route| self.needs_tls(route))
    }

    fn needs_tls(&self, route: &Table) -> bool {
        self.request.scheme == "http" && self.setting(route, "plain") != Some("serve")
    }

    /// Returns the answers of the checks that the request fails.
    pub(super) fn refusals(&self) -> Vec<Answer> {
        let mut refusals = Vec::new();
        for (route, path) in &self.routes {
            let login = self.lacks_token(route, path);
            refusals.extend(self.needs_tls(route).then_some(Answer::ToTls));
            refusals.extend(self.is_too_large(route).then_some(Answer::Status(413)));
            refusals.extend(self.denial(route).or(login.then_some(Answer::Login)));
            refusals.extend(
                (self.refuses(route) && !self.is_preflight()).then_some(Answer::Status(410)),
            );
        }
        refusals
    }

    /// Returns the answer of a route that excludes the client, whatever the path is.
    pub(super) fn refusal(&self, route: &Table) -> Option<Answer> {
        self.denial(route).or(self.refuses(route).then_some(Answer::Status(410)))
    }

    /// Whether the lists of a route, or of its site, exclude the client.
    fn excludes(&self, route: &Table) -> bool {
        let longest = |table: &Table, key: &str| {
            let file = table.get(&format!("{key}-file")).unwrap_or_default();
            let listed = NETWORK_FILES.iter().filter(|it| file.ends_with(it.0)).map(|it| it.1);
            let networks = items(table.get(key).unwrap_or_default()).chain(listed);
            networks.filter_map(|it| prefix_length(it, self.request.client)).max()
        };
        let is_denied = |table: &Table| {
            longest(table, "deny").is_some_and(|denied| longest(table, "allow") <= Some(denied))
        };
        let has_allow = |table: &&Table| table.has(&["allow", "allow-file"]);
        let tables = [Some(route), self.inherited_addresses(route)].into_iter().flatten();
        let allowing = tables.clone().find(has_allow);
        tables.clone().any(is_denied) || allowing.is_some_and(|it| longest(it, "allow").is_none())
    }

    /// Returns the site's keys, unless a route lifts their address lists.
    fn inherited_addresses(&self, route: &Table) -> Option<&'a Table> {
        // Only the tables for added restrictions have this `allow`.
        let is_lifted =
            route.get("deny") == Some("[]") || route.get("allow") == Some("['0.0.0.0/0']");
        (!is_lifted).then_some(&self.site.keys)
    }

    /// Returns a value that is equal for routes whose address lists admit the same clients.
    pub(super) fn addresses(&self, route: &Table) -> [Option<&'static str>; 4] {
        ADDRESSES.map(|key| self.setting(route, key).filter(|value| *value != "[]"))
    }

    fn denial(&self, route: &Table) -> Option<Answer> {
        if self.excludes(route) {
            return Some(Answer::Status(403));
        }
        let file = self.setting(route, "basic-auth").filter(|file| *file != "off")?;
        let is_known = self.request.user.is_some_and(|it| it == "root" || file.ends_with(it));
        (!is_known && self.needs_login(route)).then_some(Answer::Status(401))
    }

    fn needs_login(&self, route: &Table) -> bool {
        let mut exempt = items(self.setting(route, "auth-exempt").unwrap_or_default());
        !self.is_preflight() && exempt.all(|it| prefix_length(it, self.request.client).is_none())
    }

    /// Whether the route has a service that refuses the request for this path.
    pub(super) fn lacks_token(&self, route: &Table, path: &str) -> bool {
        self.is_on(route, "forward-auth")
            && self.needs_login(route)
            && !service_admits(path, self.request.has_token)
    }

    /// Whether the proxy answers the request as a preflight.
    pub(super) fn is_preflight(&self) -> bool {
        self.request.method == "OPTIONS" && self.is_on(self.responder, "cors")
    }

    pub(super) fn lists_origin(&self, route: &Table) -> bool {
        self.setting(route, "cors").is_some_and(|cors| cors.contains(self.request.origin))
    }

    pub(super) fn is_too_large(&self, route: &Table) -> bool {
        self.request.has_body && self.setting(route, "body-bytes") == Some("10B")
    }

    /// Returns the value of a route, or else the site's.
    pub(super) fn setting(&self, route: &Table, key: &str) -> Option<&'static str> {
        let is_replaced = match key {
            "fallback" | "try-files" => route.has(&["to"]),
            _ if ADDRESSES.contains(&key) && self.inherited_addresses(route).is_none() => true,
            "allow" | "allow-file" => route.has(&["allow", "allow-file"]),
            _ => false,
        };
        route.get(key).or_else(|| self.site.keys.get(key).filter(|_| !is_replaced))
    }

    pub(super) fn is_on(&self, route: &Table, key: &str) -> bool {
        self.setting(route, key).is_some_and(|value| value != "off" && value != "[]")
    }

    fn to(&self, route: &Table) -> &'static str {
        self.setting(route, "to").unwrap()
    }

    pub(super) fn forwards(&self, route: &Table) -> bool {
        self.to(route).starts_with("http:") && !route.has(&["reroute"])
    }

    pub(super) fn refuses(&self, route: &Table) -> bool {
        self.to(route) == "respond:410" && !route.has(&["reroute"])
    }

    /// Whether a route takes requests away from the route that protects their path.
    fn diverts(&self, route: &Table) -> bool {
        route.has(&["first", "reroute"]) && !self.refuses(route)
    }

    fn access(&self, route: &Table) -> [Option<&'static str>; 7] {
        let has_login = self.is_on(route, "basic-auth") || self.is_on(route, "forward-auth");
        let applies = |key| self.is_on(route, key) && (key != "auth-exempt" || has_login);
        ACCESS.map(|key| self.setting(route, key).filter(|_| applies(key)))
    }

    /// Whether a route refuses or has access control.
    fn is_guarded(&self, route: &Table) -> bool {
        self.refuses(route) || self.access(route) != [None; 7] && !route.has(&["reroute"])
    }

    pub(super) fn is_same_access(&self, one: &Table, other: &Table) -> bool {
        let lists = |it: &Table| ADDRESSES.map(|key| it.get(key).filter(|value| *value != "[]"));
        let is_inherited =
            |it: &Table| lists(it) == [None; 4] || lists(it) == lists(&self.site.keys);
        let has_same_lists =
            lists(one) == lists(other) || (is_inherited(one) && is_inherited(other));
        self.access(one) == self.access(other) && has_same_lists
    }

    pub(super) fn has_own_access(&self, route: &Table) -> bool {
        // In a site that refuses, inherited access control also counts as the route's own.
        let is_own = !self.is_same_access(route, &SITE) || self.refuses(&SITE);
        is_own && self.access(route) != [None; 7] && !route.has(&["reroute"])
    }
}

/// Whether two routes certainly treat a request alike, apart from checks and response headers.
fn agree(one: &Table, other: &Table) -> bool {
    let free = ["path", "match", "suffix", "pattern", "add-headers", "append-headers", "cors"];
    let is_free = |key| {
        free.contains(&key)
            || ACCESS.contains(&key)
            || LIMITS.contains(&key)
            || CONDITIONS.contains(&key)
    };
    one.0.iter().chain(&other.0).all(|(key, _)| is_free(key) || one.get(key) == other.get(key))
}

fn rewritten(route: &Table, path: &str) -> String {
    if let Some(template) = route.get("rewrite-uri") {
        return expanded(template.split('?').next().unwrap(), route, path);
    }
    let Some(prefix) = route.get("path").filter(|_| route.has(REWRITING)) else {
        return path.to_owned();
    };
    normalized(&format!("{}{}", route.get("rewrite").unwrap_or("/"), &path[prefix.len()..]))
}

fn expanded(template: &str, route: &Table, path: &str) -> String {
    let group = route.get("pattern").and_then(|pattern| capture(pattern, path));
    template.replace("$1", &group.unwrap_or_default())
}

/// Returns the first group of a pattern that matches, or an empty string if it has none.
fn capture(pattern: &str, text: &str) -> Option<String> {
    thread_local!(static COMPILED: RefCell<HashMap<String, Regex>> = RefCell::default());
    COMPILED.with_borrow_mut(|compiled| {
        let regex =
            compiled.entry(pattern.to_owned()).or_insert_with(|| Regex::new(pattern).unwrap());
        Some(regex.captures(text)?.get(1).map_or("", |group| group.as_str()).to_owned())
    })
}

/// Returns the length of the network's prefix if it contains the address.
fn prefix_length(network: &str, address: &str) -> Option<usize> {
    let (start, length) = network.split_once('/').unwrap();
    let length: usize = length.parse().unwrap();
    start.split('.').take(length / 8).eq(address.split('.').take(length / 8)).then_some(length)
}

/// Decodes the escapes that the generator writes, except the slash.
fn decoded(path: &str) -> String {
    path.replace("%61", "a").replace("%2e", ".")
}

pub(super) fn normalized(path: &str) -> String {
    let path = decoded(path);
    let mut segments = Vec::new();
    for segment in path.split('/') {
        match segment {
            "" | "." => {}
            ".." => drop(segments.pop()),
            name => segments.push(name),
        }
    }
    segments.extend(path.ends_with('/').then_some(""));
    format!("/{}", segments.join("/"))
}
