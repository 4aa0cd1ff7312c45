//! Describes the paths, the checks and the destination of a request.

use std::fmt::Display;

use http::header::{CONTENT_LENGTH, LOCATION};
use http::uri::PathAndQuery;
use http::{Method, Response};

use crate::config::{
    Balance, ClientAuth, Config, Destination, Fallback, Limits, LogTarget, Places, Plain, Redirect,
    Restriction, RouteRule, SiteSettings, UpstreamSettings,
};
use crate::files::Located;
use crate::http::headers::{self, RequestHead};
use crate::http::respond::{self, ForwardError};
use crate::http::variables::RequestInfo;
use crate::sites::Site;
use crate::sites::resolution::{AccessCheck, Answer, Resolution};
use crate::sites::routes::{OtherPath, PathKind, RouteEntry, main_route};

/// The output for one request.
pub(super) struct Report<'a> {
    site: &'a Site,
    settings: &'a SiteSettings,
    /// The routes in the order of the site's entries.
    rules: &'a [&'a RouteRule],
    places: &'a Places,
    info: &'a RequestInfo<'a>,
    text: String,
    /// The answer of the first check that has failed.
    refusal: Option<String>,
}

impl<'a> Report<'a> {
    pub(super) fn new(
        site: &'a Site,
        settings: &'a SiteSettings,
        rules: &'a [&'a RouteRule],
        places: &'a Places,
        info: &'a RequestInfo<'a>,
    ) -> Self {
        Self { site, settings, rules, places, info, text: String::new(), refusal: None }
    }

    pub(super) fn add(&mut self, label: &str, text: impl Display) {
        self.text += &line(label, text);
    }

    /// Sets the answer, whatever the checks and the destination are.
    pub(super) fn set_answer(&mut self, answer: &str) {
        self.refusal = Some(answer.to_owned());
    }

    /// Returns the whole text. The checks are in the order in which the proxy applies them.
    pub(super) async fn finish(
        mut self,
        resolution: Result<Resolution<'_>, ForwardError>,
        is_plain: bool,
        head: RequestHead,
        config: &Config,
    ) -> String {
        if self.settings.client_auth == Some(ClientAuth::Require) && !is_plain {
            self.add("check", "client-auth of the site: the handshake needs a certificate");
        }
        if let Err(error) = headers::check_request(&head.headers) {
            self.refuse(&error);
        }
        if head.method == Method::CONNECT || head.method == Method::TRACE {
            self.refuse(&ForwardError::MethodNotAllowed);
        }
        if let Ok(resolution) = &resolution {
            self.add_paths(resolution, &head);
        }
        let needs_tls =
            resolution.as_ref().map_or(!self.site.plain.site_serves(), Resolution::needs_tls);
        if is_plain && (needs_tls || !self.site.plain.serves_any()) {
            self.add("check", "plain: redirected to HTTPS");
            let route = resolution.as_ref().ok().and_then(Resolution::route);
            if let Some(index) = route.and_then(|route| self.redirecting_route(route)) {
                self.add(
                    "why",
                    format_args!("{} has plain = \"redirect\"", self.owner(Some(index))),
                );
            }
            let status = Redirect::permanent_status(&head.method);
            self.refusal.get_or_insert(format!("{status}: the same URL with https"));
        } else if is_plain {
            self.add("check", "plain: served");
        }
        let answer = match resolution {
            Ok(resolution) => {
                self.add_limits(&resolution, &head, &config.limits);
                let preflight = resolution.preflight(&head);
                let checks = resolution.access_checks(&head.uri);
                if let Some(check) = checks.iter().find(|check| check.access.is_internal)
                    && preflight.is_none()
                {
                    let name = format!("internal of {}", self.owner(check.owner));
                    self.add_check(name, Err::<&str, _>(ForwardError::InternalRoute));
                }
                checks.iter().for_each(|check| self.add_addresses(check));
                for check in checks.iter().filter(|_| preflight.is_none()) {
                    self.add_logins(check, &head).await;
                }
                self.add_log(resolution.access_log(), config);
                if let Some(cors) = &resolution.response_policy().cors {
                    let verdict = match cors.allows(&head.headers) {
                        true => "the origin may read the response",
                        false => "the request has no listed origin",
                    };
                    self.add("cors", verdict);
                }
                match preflight.map(|cors| cors.answer_preflight(&head.headers)) {
                    Some(Ok(response)) => format!("{}: a preflight", response.status()),
                    Some(Err(error)) => format!("{}: {error}", error.status()),
                    None => self.add_destination(&resolution, head, config),
                }
            }
            Err(error) => {
                self.add_ambiguity(&error);
                format!("{}: {error}", error.status())
            }
        };
        self.text + &line("answer", self.refusal.unwrap_or(answer))
    }

    fn add_paths(&mut self, resolution: &Resolution<'_>, head: &RequestHead) {
        let is_earlier =
            |it: &&OtherPath<'_>| matches!(it.kind, PathKind::Rerouted(_) | PathKind::Protected(_));
        let (earlier, later): (Vec<_>, Vec<_>) =
            resolution.other_paths().iter().partition(is_earlier);
        earlier.into_iter().for_each(|other| self.add_other_path(other));
        self.add_path(head.uri.path(), "", resolution.route());
        later.into_iter().for_each(|other| self.add_other_path(other));
    }

    fn add_other_path(&mut self, other: &OtherPath<'_>) {
        let (path, remark) = match &other.kind {
            PathKind::Reading => ("another reading", ""),
            PathKind::Rival(_) => ("another reading", ", with its access control"),
            PathKind::Rerouted(uri) => (uri.path(), ", rerouted"),
            PathKind::Protected(uri) => (uri.path(), ", only for its checks"),
            PathKind::File { uri, .. } => (uri.path(), ", the file's own URL"),
            PathKind::Withheld(uri) => (uri.path(), ", a file that is not sent"),
            PathKind::Internal => ("an internal file", ", which is not sent"),
        };
        self.add_path(path, remark, other.entry);
    }

    /// Adds the route that wins for a path, and then the others that apply to it.
    fn add_path(&mut self, path: &str, remark: &str, route: Option<&RouteEntry>) {
        let main = main_route(route);
        self.add("path", format_args!("{path}{remark}: {}", self.placed(main)));
        let Some(route) = route else { return };
        let mut named = Vec::from_iter(main);
        let layers = route.combination.layers.iter().rev().copied();
        for index in layers.chain(route.combination.members()) {
            if !named.contains(&index) {
                named.push(index);
                self.add("with", self.placed(Some(index)));
            }
        }
    }

    fn redirecting_route(&self, route: &RouteEntry) -> Option<usize> {
        let added = route.combination.additions.restrictions.iter();
        let added = added.filter(|it| it.kind == Restriction::Tls).map(|it| it.route);
        let mut routes = route.combination.winner.into_iter().chain(added);
        routes.find(|&index| self.rules[index].plain == Some(Plain::Redirect))
    }

    fn add_limits(&mut self, resolution: &Resolution<'_>, head: &RequestHead, limits: &Limits) {
        if let Some(rate) = limits.requests_per_ip {
            self.add("check", format_args!("limits.requests-per-ip: {rate}"));
        }
        let mut names = Vec::new();
        for limiter in resolution.rate_limits() {
            if !names.contains(&&limiter.name) {
                names.push(&limiter.name);
                let verdict =
                    if limiter.counts(self.info, head) { "counted" } else { "not counted" };
                self.add("check", format_args!("{}: {verdict}", limiter.name));
            }
        }
        for route in resolution.layers() {
            if let Some(rate) = self.rules[route.index].max_requests {
                let owner = self.owner(Some(route.index));
                self.add("check", format_args!("max-requests of {owner}: {rate}"));
            }
        }
        if let Some(rate) = self.settings.max_requests {
            self.add("check", format_args!("max-requests of the site: {rate}"));
        }
        let limit = resolution.body_limit();
        if limit < u64::MAX {
            let has_limit = |route: &&RouteEntry| {
                self.rules[route.index].body_bytes.is_some_and(|size| size as u64 == limit)
            };
            match resolution.layers().filter(has_limit).last() {
                Some(route) => {
                    let owner = self.owner(Some(route.index));
                    self.add("check", format_args!("body-bytes of {owner}: {limit}"));
                }
                None => self.add("check", format_args!("body-bytes: {limit}")),
            }
        }
        let length = head.headers.get(CONTENT_LENGTH).and_then(|it| it.to_str().ok()?.parse().ok());
        if length.is_some_and(|length: u64| length > limit) {
            self.refuse(&ForwardError::BodyTooLarge);
        }
    }

    fn add_log(&mut self, target: &LogTarget, config: &Config) {
        if *target == LogTarget::Off {
            self.add("log", "off");
        } else if let Some(path) = target.path().or(config.log.access.as_deref()) {
            self.add("log", path.display());
            self.add_list("log", "fields", config.log.fields.iter().map(|field| &field.name));
        }
    }

    /// Adds a line for a setting, unless it has no value.
    fn add_list(&mut self, label: &str, key: &str, values: impl IntoIterator<Item: Display>) {
        let values: Vec<_> = values.into_iter().map(|value| value.to_string()).collect();
        if !values.is_empty() {
            self.add(label, format_args!("{key}: {}", values.join(", ")));
        }
    }

    fn add_upstream(&mut self, upstream: &UpstreamSettings) {
        if upstream.balance == Balance::Hash && upstream.hash_balance_factor.is_none() {
            self.add("server", "hash: the same one while it is up");
        }
        self.add_list("server", "hash-balance-factor", upstream.hash_balance_factor);
        let drained = upstream.servers.iter().zip(&upstream.weights).filter(|it| *it.1 == 0);
        self.add_list("server", "drained", drained.map(|it| it.0));
        for (key, time) in
            [("queue-timeout", upstream.queue_timeout), ("idle-timeout", upstream.idle_timeout)]
        {
            self.add_list("server", key, time.map(|time| format!("{time:?}")));
        }
        self.add_list("then", "retry-statuses", &upstream.retry_statuses);
    }

    fn add_addresses(&mut self, check: &AccessCheck<'_>) {
        let address = self.info.connection.remote.ip();
        if let Err(error @ ForwardError::NoAddressFile) = check.access.check_address(address) {
            let owner = self.owner(check.owner);
            return self
                .add_check(format_args!("allow and deny of {owner}"), Err::<&str, _>(error));
        }
        for lists in &check.access.addresses {
            for found in lists.matches(address) {
                self.add("check", found);
            }
            let has_lists = |rule: &RouteRule| {
                rule.address_filter().is_some_and(|it| it.implies(lists.filter()))
            };
            let owner = self.owner_if(check.owner, has_lists);
            let result = if lists.allows(address) { Ok("passed") } else { Err(lists.refusal()) };
            self.add_check(format_args!("allow and deny of {owner}"), result);
        }
    }

    async fn add_logins(&mut self, check: &AccessCheck<'_>, head: &RequestHead) {
        let info = self.info;
        let address = info.connection.remote.ip();
        if check.access.exempts(address) {
            let exemption = check.route.and_then(|route| route.combination.additions.exemption);
            let owner = self.owner_if(exemption.or(check.owner), |it| it.auth_exempt.is_some());
            return self.add("check", format_args!("auth-exempt of {owner}: no login is needed"));
        }
        if let Some(basic_auth) = &check.access.basic_auth {
            let user = basic_auth.check(&head.headers, address).await;
            let result = user.map(|user| _ = info.user.set(user)).map(|()| "passed");
            let owner = self.owner_if(check.owner, |rule| rule.basic_auth.is_some());
            self.add_check(format_args!("basic-auth of {owner}"), result);
        }
        if check.access.forward_auth.is_some() {
            let target = check.canonical_authority(info).and_then(|_| check.canonical_target());
            let result = target.map(|target| format!("asked about {target}"));
            let owner = self.owner_if(check.owner, |rule| rule.forward_auth.is_some());
            self.add_check(format_args!("forward-auth of {owner}"), result);
        }
    }

    fn add_check(&mut self, name: impl Display, result: Result<impl Display, ForwardError>) {
        match result {
            Ok(verdict) => self.add("check", format_args!("{name}: {verdict}")),
            Err(error) => {
                self.add("check", format_args!("{name}: refused"));
                self.refuse(&error);
            }
        }
    }

    fn add_ambiguity(&mut self, error: &ForwardError) {
        let ForwardError::Ambiguous(ambiguity) = error else { return };
        for (path, route) in &ambiguity.readings {
            let path = String::from_utf8_lossy(path);
            self.add("path", format_args!("{path}, one reading: {}", self.placed(*route)));
        }
        self.add("why", ambiguity.reason);
    }

    fn refuse(&mut self, error: &ForwardError) {
        self.add_ambiguity(error);
        self.refusal.get_or_insert_with(|| format!("{}: {error}", error.status()));
    }

    /// Adds the destination, and returns its answer.
    fn add_destination(
        &mut self,
        resolution: &Resolution<'_>,
        head: RequestHead,
        config: &Config,
    ) -> String {
        let rules = self.rules;
        let combination = resolution.route().map(|it| it.combination.clone()).unwrap_or_default();
        let settings = self.settings.with_routes(combination.layers.iter().map(|&it| &*rules[it]));
        let rule = combination.rewriter.map(|index| rules[index]);
        if resolution.route().is_some() {
            self.add(
                "from",
                format_args!("{} has the destination", self.owner(combination.destination)),
            );
        }
        let target = resolution.rewritten().or(head.uri.path_and_query());
        let target = target.map_or("/", PathAndQuery::as_str).to_owned();
        let policy = resolution.response_policy();
        match resolution.answer() {
            Answer::Upstream(_) => {
                let fallback = settings.fallback.as_ref().and_then(Fallback::upstream);
                let name = match fallback.unwrap_or(&settings.to) {
                    Destination::Server(url) => url.to_string(),
                    Destination::Upstream(name) => name.to_string(),
                    _ => String::new(),
                };
                self.add("to", format_args!("upstream {name}, for {target}"));
                if let Some(upstream) = config.upstreams.iter().find(|it| it.name.as_str() == name)
                {
                    self.add_upstream(upstream);
                }
                self.add_list("then", "intercept-errors", &settings.intercept_errors);
                let restored = rule.filter(|rule| rule.restore_prefix).map(RouteRule::path);
                self.add_list("then", "restore-prefix", restored);
                "the upstream's response".to_owned()
            }
            Answer::File(server, located) => {
                match located {
                    Located::File(file) => {
                        self.add("to", format_args!("file {}", file.path().display()));
                    }
                    _ => self.add("to", format_args!("no file below {}", server.root().display())),
                }
                let path = target.split('?').next().unwrap_or_default();
                if let Some(link) = server.escaping_link(path) {
                    let advice = "leads out of the root: give its target a route with `files:`";
                    self.add("why", format_args!("the link {} {advice}", link.display()));
                }
                summary(&server.respond(located, policy, &head))
            }
            Answer::Handler(handler) => {
                self.add("to", "a fixed response or a redirect");
                let rewritten = resolution.rewritten().cloned();
                summary(&handler.respond(self.info, policy, &mut head.into_parts(), rewritten))
            }
            Answer::Directory => {
                self.add("to", "a redirect to the path with a final slash");
                let status = Redirect::permanent_status(&head.method);
                summary(&respond::redirect(status, target.as_bytes()))
            }
        }
    }

    /// Returns the name of the route at an index, or else of the site.
    fn owner(&self, route: Option<usize>) -> String {
        match route {
            Some(index) => format!("route {}", self.site.routes.entry(index).name()),
            None => "the site".to_owned(),
        }
    }

    /// Like [`Self::owner`], for a key that the route has from the site unless it `states` it.
    fn owner_if(&self, route: Option<usize>, states: impl Fn(&RouteRule) -> bool) -> String {
        self.owner(route.filter(|&index| states(self.rules[index])))
    }

    /// Like [`Self::owner`], with the file and line of a route.
    fn placed(&self, route: Option<usize>) -> String {
        match route.map(|index| self.places.route(self.rules[index])) {
            None | Some("") => self.owner(route),
            Some(place) => format!("{} ({place})", self.owner(route)),
        }
    }
}

/// Formats one line. A file's name may have characters that a terminal would interpret.
pub(super) fn line(label: &str, text: impl Display) -> String {
    let text = keycore_files::printable(&text.to_string());
    format!("{label:<8}{text}\n")
}

/// Returns the status of a response, with its `Location`.
fn summary<B>(response: &Response<B>) -> String {
    match response.headers().get(LOCATION) {
        Some(to) => format!("{}: {}", response.status(), String::from_utf8_lossy(to.as_bytes())),
        None => response.status().to_string(),
    }
}

#[cfg(test)]
mod tests {
    use crate::Explainer;

    /// `keys` follow the required ones of a site.
    fn explain(keys: &str, path: &str) -> String {
        let explainer = Explainer::parse(&format!("[[site]]\nhost = 'a'\ncert = '/c'\n{keys}"));
        let request = http::Request::get(format!("https://a{path}")).body(()).unwrap();
        explainer.unwrap().explain(request, [192, 0, 2, 1].into())
    }

    #[test]
    fn each_check_and_the_destination_are_shown_with_their_route() {
        let routes = [
            "path = '/api'\nto = 'http://c'\nstrip-prefix = true\ndeny = ['10.1.9.0/24']",
            "path = '/api/admin'\nallow = ['192.0.2.0/24']",
            "suffix = ['.pdf']\nforward-auth = 'http://d/auth'",
            "path = '/api/admin/upload'\nbody-bytes = '1KiB'",
        ];
        let routes = routes.map(|keys| format!("[[route]]\nsite = 'a'\n{keys}\n")).concat();
        let keys = format!("to = 'http://b'\ndeny = ['10.2.0.0/16']\n{routes}");
        let text = explain(&keys, "/api/admin/upload/a.pdf");
        let expected = "\
            path    /api/admin/upload/a.pdf: route /api/admin (configuration:12)\n\
            with    route /api/admin/upload (configuration:20)\n\
            with    route /api (configuration:6)\n\
            with    route (?:\\.pdf)$ (configuration:16)\n\
            check   body-bytes of route /api/admin/upload: 1024\n\
            check   allow and deny of route /api: passed\n\
            check   allow and deny of the site: passed\n\
            check   allow and deny of route /api/admin: passed\n\
            check   forward-auth of route (?:\\.pdf)$: asked about /api/admin/upload/a.pdf\n\
            from    route /api has the destination\n\
            to      upstream http://c, for /admin/upload/a.pdf\n";
        assert!(text.contains(expected), "{text}");
    }

    #[test]
    fn a_link_that_leaves_the_root_is_named() {
        let top = tempfile::tempdir().unwrap();
        let root = top.path().join("public");
        std::fs::create_dir(&root).unwrap();
        std::fs::write(top.path().join("a.png"), "").unwrap();
        std::os::unix::fs::symlink("..", root.join("storage")).unwrap();
        let keys = format!("to = 'files:{}'", root.display());
        let text = explain(&keys, "/storage/a.png?b");
        assert!(text.contains(&format!("the link {}/storage leads out", root.display())), "{text}");
        assert!(!explain(&keys, "/missing").contains("the link"));
    }
}
