//! The phases of a request in its location: the script, access control, and an upstream or files.

use std::cell::RefCell;
use std::collections::{HashMap, HashSet};
use std::path::Path;

use super::access::{self, Addresses};
use super::action::{Action, Keys, Rewrite};
use super::condition::MAX_METHODS;
use super::dependencies::{Conflicts, Dependencies};
use super::directives::Context;
use super::explore::Check;
use super::files::TryFiles;
use super::globals::Globals;
use super::location::{Kind, Location};
use super::notes::{Note, Notes};
use super::scope::Scope;
use super::script::{self, Flow, State, Uri};
use super::syntax::{self, Directive};
use super::upstream::{Target, Upstreams};
use super::variables::{self, Variables};
use super::{cookies, headers, rate_limits, settings};

/// The most internal redirects that are followed for one request.
const MAX_REDIRECTS: usize = 4;

/// Groups of keys that restrict requests.
const RESTRICTIONS: [&[&str]; 4] = [
    &["allow", "deny"],
    &["basic-auth", "basic-auth-realm"],
    &["forward-auth", "forward-auth-redirect"],
    &["rate-limits"],
];

/// Translates the locations of one server.
pub(super) struct Handlers<'a, 'b> {
    pub(super) root: &'b Location<'a>,
    /// The `internal` locations to which the configuration itself redirects.
    internal_targets: HashSet<*const Directive>,
    dependencies: Dependencies<'a>,
    pub(super) conflicts: Conflicts,
    /// The directory of `nginx.conf`.
    pub(super) directory: &'b Path,
    pub(super) globals: &'b Globals<'a>,
    /// The highest `client_max_body_size` of any location, in bytes.
    max_body_limit: u64,
    upstreams: &'b Upstreams<'a>,
    /// The statuses that have an error page in each directory that was examined.
    pub(super) page_directories: RefCell<HashMap<String, Vec<u16>>>,
    pub(super) notes: &'b Notes,
}

/// An `error_page` directive.
pub(super) struct ErrorPage<'a> {
    pub(super) directive: &'a Directive,
    pub(super) statuses: Vec<&'a str>,
    /// The text after `=`, if the status is replaced.
    pub(super) new_status: Option<&'a str>,
    pub(super) target: &'a str,
}

impl<'a, 'b> Handlers<'a, 'b> {
    pub(super) fn new(
        root: &'b Location<'a>,
        directory: &'b Path,
        globals: &'b Globals<'a>,
        upstreams: &'b Upstreams<'a>,
        notes: &'b Notes,
    ) -> Self {
        let block = root.scope.block();
        let mut internal_targets = HashSet::new();
        if !syntax::find_all(vec![block], &["internal"]).is_empty() {
            let names = ["auth_request", "error_page", "mirror", "rewrite", "try_files"];
            let users = syntax::find_all(vec![block], &names);
            let users = users.iter().chain(root.scope.all("error_page"));
            let paths = users.filter_map(|user| match &user.arguments()[..] {
                [_, path, ..] if user.name == "rewrite" => Some(*path),
                all => all.last().copied(),
            });
            let paths = paths.filter(|path| path.starts_with('/') && !path.contains('$'));
            internal_targets.extend(paths.map(|it| std::ptr::from_ref(root.find(it).directive)));
        }
        let limits = root.descendants().into_iter().map(|it| settings::body_bytes(&it.scope));
        let max_body_limit = limits.max().unwrap_or(0);
        let dependencies = Dependencies::new(&root.scope, &globals.maps);
        let conflicts = dependencies.clone().into_conflicts(&root.scope);
        Self {
            root,
            internal_targets,
            dependencies,
            conflicts,
            directory,
            globals,
            max_body_limit,
            upstreams,
            page_directories: RefCell::default(),
            notes,
        }
    }

    /// Returns the action for a client's request to a location.
    pub(super) fn request(&self, location: &Location<'a>, variables: Variables<'a>) -> Action<'a> {
        let Location { directive, scope, .. } = location;
        let mut state = State::new(scope, variables);
        if let Kind::Regex(regex) = &location.kind {
            state.variables.capture_path(regex);
        }
        let result = scope.check().and_then(|()| {
            let mut action = match scope.get("internal") {
                Some(internal) => {
                    let hides_dotfiles = directive.arguments().concat().contains(r"/\.");
                    // Servers often include the location for `auth_request` without using it.
                    let is_for_login = matches!(location.kind, Kind::Exact(_))
                        && scope.with_value("proxy_pass_request_body", "off").is_some();
                    if self.internal_targets.contains(&std::ptr::from_ref(*directive))
                        || hides_dotfiles
                        || is_for_login
                    {
                        self.error(directive, 404, scope, &state)?
                    } else {
                        self.internal(location, internal, &state)?
                    }
                }
                None => self.enter(location, state)?,
            };
            // nginx checks the length of the body before it runs the script.
            let limit = settings::body_limit(scope)?;
            if let Some(size) = limit.filter(|_| action.refusal.is_none() && !action.is_reroute()) {
                action.keys.set("body-bytes", size);
            }
            if action.is_reroute() && settings::body_bytes(scope) < self.max_body_limit {
                let source = scope.get("client_max_body_size").unwrap_or(action.source);
                self.notes.needed(source, "only the body limit of the next location applies");
            }
            ErrorPage::find(scope, 413).inspect(|page| self.report_page(page, scope));
            Ok(action)
        });
        result.unwrap_or_else(|reason| Action::refusal(directive, reason, self.notes))
    }

    /// Returns the action for an `internal` location that only `X-Accel-Redirect` can reach.
    fn internal(
        &self,
        location: &Location<'a>,
        source: &'a Directive,
        state: &State<'a>,
    ) -> Result<Action<'a>, Note> {
        // The location for all paths gives the site its destination.
        let is_for_all = matches!(location.kind, Kind::Server) || location.kind.path() == Some("/");
        let refusal = self.error(location.directive, 404, &location.scope, state)?;
        // `error_page` may give clients another answer than an internal route does.
        if !is_for_all
            && refusal.status() == Some(404)
            && let Ok(mut action) = self.enter(location, state.clone())
            && (action.serves_files() || action.is_upstream())
        {
            action.keys.set("internal", true);
            return Ok(action);
        }
        self.notes.needed(source, "clients get 404, and X-Accel-Redirect is not followed to it");
        Ok(refusal)
    }

    /// Returns the action after an internal redirect by `source` to a named location or a path.
    pub(super) fn redirect_to(
        &self,
        source: &'a Directive,
        target: &str,
        state: &State<'a>,
    ) -> Result<Action<'a>, Note> {
        let redirects = state.redirects + 1;
        if redirects > MAX_REDIRECTS {
            return Err(Note::refused(source, "it leads to too many internal redirects"));
        }
        let mut state = State { rewritten_by: None, if_missing: None, redirects, ..state.clone() };
        if target.starts_with('@') {
            let missing = || Note::refused(source, "its named location was not found");
            let named = self.root.named(target).ok_or_else(missing)?;
            if settings::body_bytes(&named.scope) < settings::body_bytes(&state.scope) {
                let limit = named.scope.get("client_max_body_size").unwrap_or(source);
                self.notes
                    .changed(limit, format!("the lower body limit of {target} does not apply"));
            }
            return self.enter(named, state);
        }
        // Unlike `rewrite`, these directives drop the query.
        let target = state.variables.path(source, target)?;
        let target = script::new_uri(source, &format!("{target}?"))?;
        state.uri = Uri::Whole(target.clone(), state.variables.pattern_for(&target));
        state.rewritten_by = Some(source);
        self.reroute(state)
    }

    /// Returns the action for a status that nginx generates itself, which `error_page` may handle.
    pub(super) fn error(
        &self,
        source: &'a Directive,
        status: u16,
        scope: &Scope<'a>,
        state: &State<'a>,
    ) -> Result<Action<'a>, Note> {
        let page = ErrorPage::find(scope, status).filter(|_| state.redirects == 0);
        if let Some(page) = page {
            let redirect_status = page
                .new_status
                .filter(|status| matches!(*status, "301" | "302" | "303" | "307" | "308"))
                .unwrap_or("302");
            if script::is_url(page.target) {
                let url = state.variables.template(page.directive, page.target)?;
                let mut action = Action::new(source, format!("redirect-{redirect_status}:{url}"));
                headers::add_to_fixed_response(
                    &mut action,
                    302,
                    scope,
                    &state.variables,
                    self.notes,
                );
                return Ok(action);
            }
            // Only a response may follow the server's script, and only its own status is final.
            if page.new_status == Some("") && state.scope.context() != Context::Server {
                return self.redirect_to(page.directive, page.target, state);
            }
            self.report_page(&page, scope);
        }
        Ok(self.fixed(source, status, scope, &state.variables))
    }

    fn fixed(
        &self,
        source: &'a Directive,
        status: u16,
        scope: &Scope<'a>,
        variables: &Variables<'a>,
    ) -> Action<'a> {
        let mut action = Action::new(source, format!("respond:{status}"));
        headers::add_to_fixed_response(&mut action, status, scope, variables, self.notes);
        action.keys.extend(self.error_page_keys(scope));
        action
    }

    /// Runs all phases of a location.
    fn enter(&self, location: &Location<'a>, mut state: State<'a>) -> Result<Action<'a>, Note> {
        let scope = &location.scope;
        scope.check()?;
        state.scope = scope.clone();
        // For the other methods, nginx runs neither the location's script nor its `try_files`.
        if let Some(&directive) = scope.own("limit_except").first() {
            let others = scope.enter(directive, Context::LimitExcept);
            others.check()?;
            if !state.variables.decide(Check::Methods(limited_methods(directive)?)) {
                state.scope = others;
                return self.content(location, state);
            }
        }
        let flow = match location.kind {
            Kind::Server => Flow::Continue,
            _ => self.script(scope, &mut state),
        };
        self.after_script(location, flow, state)
    }

    pub(super) fn after_script(
        &self,
        location: &Location<'a>,
        flow: Flow<'a>,
        state: State<'a>,
    ) -> Result<Action<'a>, Note> {
        match (flow, state.rewritten_by) {
            (Flow::Answer(action), _) => Ok(action),
            (_, Some(_)) => self.reroute(state),
            (_, None) => self.content(location, state),
        }
    }

    /// Searches for the location of a rewritten path.
    fn reroute(&self, mut state: State<'a>) -> Result<Action<'a>, Note> {
        let action = state.reroute().ok_or_else(|| Note::invalid(self.root.directive))?;
        let path = action.new_uri().and_then(|uri| uri.split('?').next()).unwrap_or_default();
        // The route of an internal location responds with 404, so it is run here.
        let may_be_internal = !path.contains('$') && !self.internal_targets.is_empty();
        let location = may_be_internal.then(|| self.root.find(path));
        match location.filter(|location| location.scope.get("internal").is_some()) {
            Some(location) if state.redirects < MAX_REDIRECTS => {
                state.variables.set("uri", path);
                let redirects = state.redirects + 1;
                self.enter(location, State { rewritten_by: None, redirects, ..state })
            }
            _ => {
                self.check_lost_variables(action.source, &state)?;
                Ok(action)
            }
        }
    }

    /// Reports a `set` whose variable another location may read after `source` has led there.
    fn check_lost_variables(&self, source: &Directive, state: &State<'a>) -> Result<(), Note> {
        let Some(location) = state.scope.levels().find(|it| it.context() == Context::Location)
        else {
            return Ok(());
        };
        let sets = syntax::find_all(vec![location.block()], &["set"]);
        let mut names: Vec<_> =
            sets.iter().flat_map(|set| variables::names_in(set.value())).collect();
        // Without a `set`, a named capture is unknown in the next location.
        let declared = &state.variables.site.declared;
        names.extend(state.variables.captured.iter().filter(|it| declared.contains(*it)).cloned());
        if names.is_empty() {
            return Ok(());
        }
        let own = syntax::find_all(vec![location.block()], &["if"]);
        let all = syntax::find_all(vec![self.root.scope.block()], &["if"]);
        let others = all.iter().filter(|it| !own.iter().any(|own| std::ptr::eq(*own, **it)));
        let mut tested = others.flat_map(|it| self.dependencies.read_by(it));
        let reason = "the next location does not get the variables";
        if self.notes.budget.step(all.len() * (own.len() + 4))
            && tested.any(|it| names.contains(&it))
        {
            return Err(Note::refused(source, reason));
        }
        self.notes.needed(source, reason);
        Ok(())
    }

    /// Runs the phases that follow the script.
    fn content(&self, location: &Location<'a>, mut state: State<'a>) -> Result<Action<'a>, Note> {
        let scope = &state.scope.clone();
        scope.check()?;
        for set in scope.all("auth_request_set") {
            let [name, value] = set.arguments()[..] else { return Err(Note::invalid(set)) };
            state.variables.set(name.trim_start_matches('$'), value);
        }
        let variables = &state.variables;
        let Some(mut keys) = self.restrictions(scope, &state)? else {
            return self.error(location.directive, 403, scope, &state);
        };
        let pass = pass_directive(scope).or_else(|| pass_directive(&location.scope));
        let try_files = TryFiles::parse(scope)?;
        // Without a `root`, the files of an application are not in nginx's default directory.
        let never_finds = |it: &TryFiles<'_>| {
            it.candidates.is_empty()
                || (pass.is_some()
                    && it.last.starts_with('@')
                    && scope.innermost(&["alias", "root"]).is_none())
        };
        let mut action = match (pass, &try_files) {
            (_, Some(try_files)) if never_finds(try_files) => {
                if !try_files.candidates.is_empty() {
                    self.notes
                        .changed(try_files.directive, "without `root`, all files count as missing");
                }
                let mut action = match try_files.status() {
                    Some(status) => self.error(try_files.directive, status, scope, &state)?,
                    None => self.redirect_to(try_files.directive, try_files.last, &state)?,
                };
                let own = headers::response(scope, false, variables, self.notes);
                if !keys.is_empty() && headers::withhold_from_errors(&mut action.keys, &own) {
                    let reason = "errors get only the headers that both locations add to them";
                    self.notes.changed(try_files.directive, reason);
                }
                return restrict(action, &keys, try_files.directive);
            }
            (Some(pass), _) => {
                if let Some(test) = try_files.as_ref().map(|it| it.directive).or(state.if_missing) {
                    return Err(Note::refused(test, "it can't be combined with an upstream"));
                }
                keys.extend(headers::response(scope, true, variables, self.notes));
                self.upstream(location, pass, &state)?
            }
            (None, _) => {
                keys.extend(headers::for_files(scope, variables, self.notes));
                keys.extend(settings::compression(scope));
                keys.extend(self.error_page_keys(scope));
                self.report_refusal_pages(scope, &keys, &state);
                return self.files(location, try_files.as_ref(), keys, &state);
            }
        };
        keys.extend(settings::compression(scope));
        keys.extend(self.error_page_keys(scope));
        let removed = [action.keys.list("remove-headers"), keys.list("remove-headers")].concat();
        action.keys.extend(keys);
        action.keys.set_list("remove-headers", removed);
        Ok(action)
    }

    /// Returns the keys for rate limits and access control, or `None` if all clients are denied.
    fn restrictions(&self, scope: &Scope<'a>, state: &State<'a>) -> Result<Option<Keys>, Note> {
        let variables = &state.variables;
        let mut keys = Keys::default();
        let mut needs_login = true;
        if access::satisfies_any(scope, variables)? {
            needs_login = !access::is_allowed(scope, variables)?;
        } else {
            match access::addresses(scope)? {
                Addresses::None => return Ok(None),
                Addresses::All => {}
                Addresses::Some(own) => keys = own,
            }
        }
        if needs_login {
            keys.extend(access::basic_auth(scope, variables, self.directory)?);
            keys.extend(self.forward_auth(scope, state)?);
        }
        let limits = rate_limits::translate(scope, self.globals, variables, self.notes)?;
        keys.set_list("rate-limits", limits);
        Ok(Some(keys))
    }

    fn upstream(
        &self,
        location: &Location<'a>,
        pass: &'a Directive,
        state: &State<'a>,
    ) -> Result<Action<'a>, Note> {
        let scope = &state.scope;
        let mut variables = state.variables.clone();
        let target = Target::parse(pass, &variables)?;
        let is_exact = matches!(location.kind, Kind::Exact(_));
        let uri = match (target.path.as_deref(), &state.uri) {
            (Some("${request_uri}"), _) => Uri::Original,
            // With variables, the path replaces the request's whole target.
            (Some(path), _) if target.has_variables => {
                let uri = script::new_uri(pass, &format!("{path}?"))?;
                Uri::Whole(uri.clone(), variables.pattern_for(&uri))
            }
            (Some(path), Uri::Original) if path.contains('?') && is_exact => {
                Uri::Whole(path.to_owned(), None)
            }
            (Some(path), Uri::Original) => {
                Uri::Prefix(Rewrite::new(scope.path().ok_or_else(|| Note::invalid(pass))?, path))
            }
            // After `rewrite … break`, nginx ignores the path of `proxy_pass`.
            (_, uri) => uri.clone(),
        };
        variables.set("proxy_host", target.proxy_host());
        let keys = self.upstreams.route_keys(&target, scope, &variables, self.notes)?;
        let mut action = Action { keys, ..Action::new(location.directive, "") };
        match uri {
            Uri::Original => {}
            Uri::Prefix(rewrite) => action.rewrite = Some(rewrite),
            Uri::Whole(uri, pattern) => {
                action.keys.set("rewrite-uri", variables::print(&uri));
                action.pattern = pattern;
            }
        }
        action.keys.extend(headers::forwarded(scope, target.module, &variables, self.notes)?);
        action.keys.extend(settings::forwarding(scope, target.module, self.notes)?);
        if target.module == "proxy" {
            let authority = &target.authority;
            let keys = headers::addresses_in_responses(scope, authority, &variables, self.notes);
            action.keys.extend(keys);
            action.keys.extend(cookies::translate(scope, self.notes));
        }
        self.report_upstream_errors(scope, state, target.module);
        Ok(action)
    }

    /// Reports the `error_page` directives for the errors of an upstream.
    fn report_upstream_errors(&self, scope: &Scope<'a>, state: &State<'a>, module: &str) {
        let intercepts = scope.is_on(&format!("{module}_intercept_errors"));
        for page in ErrorPage::all(scope) {
            let is_login = page.statuses == ["401"] && scope.is_on("auth_request");
            if is_login && self.login_page(&page, state).is_some() {
                continue;
            }
            let has_client_errors = page.statuses.iter().any(|status| *status < "500");
            if is_login || (intercepts && has_client_errors && page.is_functional()) {
                self.notes.needed(page.directive, "the error is passed on to the client");
            } else if page.is_functional() {
                let reason = "the proxy's own errors keep their status; for a page, save it under \
                              a name like 502.html in a directory, and set `error-pages` to that";
                self.notes.ignored(page.directive, reason);
            } else {
                self.report_page(&page, scope);
            }
        }
    }

    /// Reports the `error_page` directives for the refusals of a route with these keys.
    fn report_refusal_pages(&self, scope: &Scope<'a>, keys: &Keys, state: &State<'a>) {
        let is_restricted = !keys.select(&RESTRICTIONS.concat()).is_empty();
        for status in [401, 403, 405, 429, 503] {
            let Some(page) = ErrorPage::find(scope, status) else { continue };
            let is_translated = status == 401
                && keys.get("forward-auth").is_some()
                && keys.get("basic-auth").is_none()
                && self.login_page(&page, state).is_some();
            if !is_translated && (is_restricted || matches!(status, 403 | 405)) {
                self.report_page(&page, scope);
            }
        }
    }

    /// Translates `auth_request`, whose location must only pass requests to an upstream.
    fn forward_auth(&self, scope: &Scope<'a>, state: &State<'a>) -> Result<Keys, Note> {
        let mut keys = Keys::default();
        let Some(directive) = scope.get("auth_request").filter(|auth| auth.value() != "off") else {
            return Ok(keys);
        };
        let unsupported =
            || Note::refused(directive, "its location must only pass requests to an upstream");
        let path = directive.value();
        let mut service = &self.root.find(path).scope;
        // A pattern without an equivalent may match here, although it does not in nginx.
        let own_path = service.path().filter(|_| !path.contains(['$', '?']));
        let own_path = own_path.ok_or_else(unsupported)?;
        let mut request = State::new(service, state.variables.clone());
        for _ in 0..2 {
            service.check()?;
            // `return` and `rewrite` could lead back here.
            let is_plain = ["if", "limit_except", "return", "rewrite"]
                .iter()
                .all(|name| service.own(name).is_empty());
            if !is_plain || matches!(self.script(service, &mut request), Flow::Answer(_)) {
                return Err(unsupported());
            }
            let Some(try_files) = TryFiles::parse(service)? else { break };
            let named = self.root.named(try_files.last).filter(|_| try_files.candidates.is_empty());
            service = &named.ok_or_else(unsupported)?.scope;
        }
        let is_plain = service.own("try_files").is_empty()
            && ["proxy_method", "proxy_set_body"].iter().all(|name| service.get(name).is_none())
            && service.with_value("proxy_pass_request_headers", "off").is_none();
        let pass =
            service.own("proxy_pass").first().filter(|_| is_plain).ok_or_else(unsupported)?;
        let variables = &request.variables;
        let target = Target::parse(pass, variables)?;
        if settings::body_bytes(service) < settings::body_bytes(scope) {
            self.notes.changed(directive, "the body limit of its location does not apply");
        }
        access::check_auth_headers(service, variables, self.notes)?;
        let path = match &target.path {
            Some(to) if target.has_variables => Some(to.clone()).filter(|to| !to.contains('$')),
            Some(to) => Rewrite::new(own_path, to).apply(path),
            None => Some(path.to_owned()),
        };
        let path = path.ok_or_else(unsupported)?;
        let server = self.upstreams.destination(&target, service, variables, self.notes)?;
        let separator = if server.starts_with("unix:") { ":" } else { "" };
        keys.set("forward-auth", format!("{server}{separator}{path}"));
        if let Some(url) = ErrorPage::find(scope, 401).and_then(|it| self.login_page(&it, state)) {
            keys.set("forward-auth-redirect", url);
        }
        Ok(keys)
    }

    /// Returns the URL to which an `error_page 401` redirects.
    fn login_page(&self, page: &ErrorPage<'a>, state: &State<'a>) -> Option<String> {
        if matches!(page.target, "/oauth2/sign_in" | "/oauth2/start") {
            self.notes.changed(page.directive, "the client is redirected to this page");
            return Some(format!("{}?rd=$escaped_request_uri", page.target));
        }
        let Some(named) = self.root.named(page.target) else {
            if page.new_status.is_some_and(|status| status.starts_with('3') && status != "302") {
                self.notes.changed(page.directive, "the redirect to the login has status 302");
            }
            let is_url = |url: &String| script::is_url(url) || page.new_status == Some("302");
            return state.variables.expand(page.target).ok().filter(is_url);
        };
        // With further redirects used up, `error_page` does not apply again.
        let state = State::new(&named.scope, state.variables.clone());
        let mut state = State { redirects: MAX_REDIRECTS, ..state };
        let Flow::Answer(action) = self.script(&named.scope, &mut state) else { return None };
        let (status, url) = action.to().strip_prefix("redirect-")?.split_once(':')?;
        if status != "302" {
            self.notes.changed(action.source, "the redirect to the login has status 302");
        }
        action.pattern.is_none().then(|| url.to_owned())
    }
}

impl<'a> ErrorPage<'a> {
    pub(super) fn all(scope: &Scope<'a>) -> Vec<Self> {
        let parse = |&directive: &&'a Directive| {
            let mut statuses = directive.arguments();
            let target = statuses.pop()?;
            let new_status = statuses.pop_if(|it| it.starts_with('=')).map(|it| &it[1..]);
            Some(Self { directive, statuses, new_status, target })
        };
        scope.all("error_page").iter().filter_map(parse).collect()
    }

    pub(super) fn find(scope: &Scope<'a>, status: u16) -> Option<Self> {
        Self::all(scope).into_iter().find(|page| page.statuses.contains(&&*status.to_string()))
    }

    /// Whether it does more than change the look of an error.
    pub(super) fn is_functional(&self) -> bool {
        self.new_status.is_some_and(|status| status < "400")
            || script::is_url(self.target)
            || self.target.ends_with("/index.html")
    }
}

/// Adds the restrictions of the location that has redirected a request to `action`.
pub(super) fn restrict<'a>(
    mut action: Action<'a>,
    own: &Keys,
    source: &Directive,
) -> Result<Action<'a>, Note> {
    if action.refusal.is_some() {
        return Ok(action);
    }
    for group in RESTRICTIONS {
        let own = own.select(group);
        let other = action.keys.select(group);
        // nginx applies only the rate limits of the first location that has some.
        let fits = other.is_empty() || other == own || group == ["rate-limits"];
        if !own.is_empty() && (action.is_reroute() || !fits) {
            return Err(Note::refused(source, "a route can't have the checks of both locations"));
        }
        action.keys.extend(own);
    }
    Ok(action)
}

/// Returns the methods that a `limit_except` lists.
fn limited_methods(directive: &Directive) -> Result<Vec<String>, Note> {
    let mut methods: Vec<_> =
        directive.arguments().into_iter().map(str::to_ascii_uppercase).collect();
    if methods.is_empty() || methods.len() > MAX_METHODS {
        return Err(Note::invalid(directive));
    }
    let has = |name: &str| methods.iter().any(|method| method == name);
    if has("GET") && !has("HEAD") {
        methods.push("HEAD".to_owned());
    }
    Ok(methods)
}

/// Returns the block's own `proxy_pass` or `grpc_pass`, which nested locations don't inherit.
fn pass_directive<'a>(scope: &Scope<'a>) -> Option<&'a Directive> {
    scope.own("proxy_pass").iter().chain(scope.own("grpc_pass")).copied().next()
}
