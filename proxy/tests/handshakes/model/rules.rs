//! The rules of docs/routes-reference.md, written from the manual and without the proxy's code.

use std::cell::RefCell;
use std::cmp::Reverse;
use std::collections::HashMap;
use std::ptr;

use regex::Regex;

use super::answer::Answer;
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
const REWRITING: &[&str] = &["strip-prefix", "rewrite", "rewrite-uri"];

/// The route of the paths that belong to the site: it inherits everything.
static SITE: Table = Table(Vec::new());

/// The application of the rules to one request.
pub(super) struct Model<'a> {
    pub(super) site: &'a Site,
    pub(super) request: &'a Request,
    /// The answer if nothing refuses the request.
    pub(super) answer: Answer,
    /// The route that provides the response headers.
    pub(super) responder: &'a Table,
    /// The routes of all the request's paths (rule 3), each with its path.
    pub(super) routes: Vec<(&'a Table, String)>,
    /// The routes that a server could select for another reading of a path (rule 8).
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
            rivals: Vec::new(),
            near: Vec::new(),
            is_ambiguous: false,
            is_undecided: false,
        }
    }

    /// Rules 3 and 5: follows the request to its destination. No generated site has a loop.
    fn resolve(&mut self, spelling: &str, earlier: &[String]) -> Answer {
        let path = normalized(spelling);
        let eligible = |it: &Table| earlier.is_empty() || !it.has(&["first"]) || self.refuses(it);
        let (route, guard) = self.select(&path, &eligible);
        let target = rewritten(route, &path);
        self.routes.extend(guard.map(|guard| (guard, path.clone())));
        self.read(spelling, route, !earlier.is_empty());
        self.read_skipped_reroutes(route, spelling);
        if route.has(&["reroute"]) {
            return self.resolve(&target, &[earlier, &[path]].concat());
        }
        self.routes.extend(earlier.iter().chain([&path]).map(|path| (route, path.clone())));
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

    /// Rule 7 depends on where a skipped pattern leads, so the path there must be unambiguous too.
    fn read_skipped_reroutes(&mut self, prefix: &Table, spelling: &str) {
        let path = normalized(spelling);
        let is_protected = self.has_own_access(prefix) && self.to(prefix).starts_with("files:");
        for route in self.site.routes.iter().filter(|it| is_protected && it.has(&["reroute"])) {
            if route.has(&["pattern"]) && self.matches(route, &path, false) {
                let target = rewritten(route, spelling);
                let mut other = Self::new_empty(self.site, self.request);
                other.read(&target, other.protector(&normalized(&target)), true);
                self.is_ambiguous |= other.is_ambiguous;
            }
        }
    }

    /// Rule 1: returns the route of a path, and another route whose checks also apply.
    fn select(
        &self,
        path: &str,
        eligible: &dyn Fn(&Table) -> bool,
    ) -> (&'a Table, Option<&'a Table>) {
        let all = self.site.routes.iter().filter(|it| eligible(it));
        let routes = all.clone().filter(|route| self.matches(route, path, false));
        if self.site.is_listed() {
            return (routes.min_by_key(|it| !it.has(&["hosts"])).unwrap_or(&SITE), None);
        }
        let routes: Vec<_> = routes.collect();
        if let Some(first) = routes.iter().find(|route| route.has(&["first"])) {
            let guard = first.has(&["reroute"]).then(|| self.protector(path));
            return (first, guard.filter(|it| !ptr::eq(*it, &SITE)));
        }
        let (patterns, mut prefixes): (Vec<_>, Vec<_>) =
            routes.into_iter().partition(|route| route.has(&["suffix", "pattern"]));
        if path == "/app" && prefixes.iter().all(|it| it.get("path") != Some(path)) {
            let below = all.filter(|it| it.get("path") == Some("/app/") && self.forwards(it));
            let below = below.filter(|it| self.matches(it, "/app/", false));
            if let Some(directory) = below.min_by_key(|it| !it.has(CONDITIONS)) {
                return (directory, None);
            }
        }
        let is_exact = |route: &Table| route.get("match") == Some("exact");
        prefixes.sort_by_key(|it| {
            (!is_exact(it), Reverse(it.get("path").unwrap().len()), !it.has(CONDITIONS))
        });
        let Some(&prefix) = prefixes.first() else {
            return (patterns.first().unwrap_or(&&SITE), None);
        };
        let wins = |pattern: &Table| match prefix.get("skip-patterns") {
            _ if is_exact(prefix) => false,
            Some(skips) => skips == "false",
            None => {
                let is_alike = self.is_same_access(prefix, pattern) && !pattern.has(&["reroute"]);
                let is_open = !self.has_own_access(prefix) || is_alike;
                let is_within = pattern.get("path").is_some_and(|it| Self::covers(prefix, it));
                self.refuses(pattern) || is_within || is_open && !self.refuses(prefix)
            }
        };
        if let Some(pattern) = patterns.iter().find(|it| wins(it)) {
            return (pattern, None);
        }
        // Rule 7.
        let is_explicit = |it: &&Table| is_exact(it) || it.get("skip-patterns") == Some("true");
        let sends_files = self.to(prefix).starts_with("files:") && !prefix.has(&["reroute"]);
        let is_skipped = sends_files && !prefixes.iter().any(is_explicit);
        match patterns.first().filter(|it| is_skipped && self.leads_upstream(it, path)) {
            Some(pattern) => (pattern, Some(prefix)),
            None => (prefix, None),
        }
    }

    fn leads_upstream(&self, route: &Table, path: &str) -> bool {
        if !route.has(&["reroute"]) {
            return self.forwards(route);
        }
        let target = rewritten(route, path);
        let eligible = |it: &Table| !it.has(&["first"]) || self.refuses(it);
        self.leads_upstream(self.select(&target, &eligible).0, &target)
    }

    /// Whether a path is below the `path` of a route.
    fn covers(route: &Table, path: &str) -> bool {
        let own = route.get("path").unwrap_or("/");
        path.strip_prefix(own).is_some_and(|rest| {
            let is_boundary = rest.starts_with('/') || own.ends_with('/');
            rest.is_empty() || route.get("match").map_or(is_boundary, |it| it == "prefix")
        })
    }

    /// With `is_loose`, a condition needs to hold for only one of several values.
    fn matches(&self, route: &Table, path: &str, is_loose: bool) -> bool {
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

    /// Rule 8: considers the other readings of a path whose route is `winner`.
    fn read(&mut self, spelling: &str, winner: &'a Table, is_rerouted: bool) {
        let path = normalized(spelling);
        let mut near = Vec::new();
        let mut rivals = Vec::new();
        let segments = spelling.split('/').map(|segment| segment.split(';').next().unwrap());
        let split = normalized(&segments.collect::<Vec<_>>().join("/").replace("%2F", "/"));
        if split != path {
            let eligible = |it: &Table| !is_rerouted || !it.has(&["first"]) || self.refuses(it);
            let [one, other] = [&path, &split].map(|it| self.select(it, &eligible));
            rivals.extend([other.0].into_iter().chain(other.1));
            let is_rewritten = winner.has(REWRITING) || other.0.has(REWRITING);
            let is_guarded = one.1.or(other.1).is_some();
            self.is_ambiguous |= is_rewritten || is_guarded || !agree(winner, other.0);
        }
        let owner = |path: &str| self.protector(path);
        let unresolved = decoded(spelling);
        if unresolved != path || split != path {
            rivals.extend(unresolved.contains("/../").then(|| owner(&unresolved)));
            near.extend([owner(&unresolved), owner(&unresolved.replace("%2F", "/"))]);
            near.extend(unresolved.contains("/..").then_some(&SITE));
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
                near.push(route);
                let is_rival = reading.len() <= longest && ptr::eq(owner(reading), route);
                rivals.extend(is_rival.then_some(route));
            }
        }
        near.extend(&rivals);
        // A rerouting route wins over the site and the path's owner in any spelling, and a client
        // may avoid listed routes.
        let is_exempt = |it: &Table| {
            winner.has(&["reroute"]) && (ptr::eq(it, &SITE) || ptr::eq(it, owner(&path)))
        };
        rivals.retain(|it| !self.diverts(it) && !is_exempt(it) && !self.site.is_listed());
        self.is_ambiguous |= near.iter().any(|it| {
            let is_guarded = winner.has(&["reroute"]) && self.access(it) != [None; 7];
            // A service can't be asked about every spelling.
            let is_enforced =
                agree(it, winner) && !winner.has(REWRITING) && !self.is_on(it, "forward-auth");
            self.refuses(it) || is_guarded || !(self.is_same_access(it, winner) || is_enforced)
        });
        // With a repeated parameter, a server could select any other route.
        let is_contested = |it: &Table| it.has(&["match-query"]) && self.matches(it, &path, true);
        if self.request.query.contains('&') && self.site.routes.iter().any(is_contested) {
            self.is_ambiguous = true;
            near.extend(self.site.routes.iter().chain([&SITE]));
        }
        self.near.extend(near);
        self.rivals.extend(rivals);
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

    /// Rules 6 and 7: whether the file `name` below `root` is sent. Adds its own URLs' routes.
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
            let (own, guard) = match is_page || is_alias {
                true => self.select(&url, &|it| is_script || !self.diverts(it)),
                false => (route, None),
            };
            self.read(&url, own, false);
            let sends = match self.to(own).strip_prefix("files:DIR") {
                _ if own.has(&["reroute"]) => false,
                Some(root) => file.starts_with(root) || !own.has(&["to"]),
                None if self.refuses(own) => true,
                None => self.to(own).starts_with("redirect:") && is_page && !is_script,
            };
            let hidden = self.hidden_route(own, &url);
            is_sent &= sends && hidden.is_none();
            responder = responder.or(Some(own));
            self.is_undecided |= own.has(&["reroute"]) || hidden.is_some_and(|it| self.diverts(it));
            for route in [own].into_iter().chain(guard).chain(hidden) {
                // The service is not asked again about an index or fallback page.
                let same = self.routes.iter().find(|it| self.is_same_access(it.0, route));
                let same = same.filter(|_| !is_alias && sends && hidden != Some(route));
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

    /// Rule 7: returns the route that would forward the URL, if `route` merely inherits files.
    fn hidden_route(&self, route: &Table, url: &str) -> Option<&'a Table> {
        let is_script = url.contains(".php");
        let hides = |it: &Table| {
            let is_explicit = it.has(&["to", "reroute"]) || it.get("skip-patterns") == Some("true");
            let is_protected = self.has_own_access(it) && !it.has(REWRITING);
            !is_explicit && self.to(it).starts_with("files:") && (is_script || is_protected)
        };
        let remains = |it: &Table| {
            !hides(it) && !self.to(it).starts_with("re") && (is_script || !self.diverts(it))
        };
        let other = hides(route).then(|| self.select(url, &remains).0)?;
        (self.forwards(other) || other.has(&["reroute"])).then_some(other)
    }

    /// Whether a route forwards this URL, and no route is explicitly set to send it as a file.
    pub(super) fn is_forwarded_script(&self, url: &str) -> bool {
        let routes = || self.site.routes.iter().filter(|it| self.matches(it, url, false));
        let overrides = |it: &Table| {
            it.get("to").is_some_and(|to| to.starts_with("files:"))
                || it.get("skip-patterns") == Some("true")
        };
        url.contains(".php") && routes().any(|it| self.forwards(it)) && !routes().any(overrides)
    }

    /// Returns the route whose checks protect a path.
    pub(super) fn protector(&self, url: &str) -> &'a Table {
        let (route, guard) = self.select(url, &|it| !self.diverts(it));
        guard.unwrap_or(route)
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

    /// Rule 4: returns the answers of the checks that the request fails.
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

    fn denial(&self, route: &Table) -> Option<Answer> {
        let [allow, deny] = ["allow", "deny"].map(|key| {
            let file = self.setting(route, &format!("{key}-file")).unwrap_or_default();
            let listed = NETWORK_FILES.iter().filter(|it| file.ends_with(it.0)).map(|it| it.1);
            items(self.setting(route, key).unwrap_or_default())
                .chain(listed)
                .filter_map(|it| prefix_length(it, self.request.client))
                .max()
        });
        if allow <= deny
            && (deny.is_some() || self.is_on(route, "allow") || self.is_on(route, "allow-file"))
        {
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

    /// Rule 2.
    pub(super) fn setting(&self, route: &Table, key: &str) -> Option<&'static str> {
        let is_replaced = match key {
            "fallback" | "try-files" => route.has(&["to"]),
            _ if ADDRESSES.contains(&key) => route.has(&ADDRESSES),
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

    fn forwards(&self, route: &Table) -> bool {
        self.to(route).starts_with("http:") && !route.has(&["reroute"])
    }

    fn refuses(&self, route: &Table) -> bool {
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

    fn is_same_access(&self, one: &Table, other: &Table) -> bool {
        self.access(one) == self.access(other)
    }

    fn has_own_access(&self, route: &Table) -> bool {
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
