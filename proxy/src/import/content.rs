//! The phases of a location that follow its script: access control, and an upstream or files.

use std::collections::HashSet;
use std::path::Path;

use super::access::{self, Addresses};
use super::action::{Action, Keys, Rewrite};
use super::globals::Globals;
use super::location::{Kind, Location};
use super::notes::{Note, Notes};
use super::scope::Scope;
use super::script::{Effect, Interpreter, Script};
use super::syntax::Directive;
use super::upstream::{Target, Upstreams};
use super::variables::Variables;
use super::{headers, settings};

/// Translates the locations of one server.
pub(super) struct Handlers<'a, 'b> {
    pub(super) root: &'b Location<'a>,
    /// The arguments of the server's `auth_request` directives.
    pub(super) auth_paths: &'b HashSet<&'a str>,
    /// The variables after the server's script.
    pub(super) variables: &'b Variables,
    /// The site's URL without a path, if it has only one host.
    pub(super) origin: Option<&'b str>,
    /// The directory of `nginx.conf`.
    pub(super) directory: &'b Path,
    pub(super) globals: &'b Globals<'a>,
    pub(super) upstreams: &'b Upstreams<'a>,
    pub(super) notes: &'b Notes,
}

impl<'a> Handlers<'a, '_> {
    /// Returns a location's own script, which runs after the server's.
    pub(super) fn script(&self, location: &Location<'a>) -> Script<'a> {
        let variables = self.variables.clone();
        match location.kind {
            Kind::Server => Script { rules: Vec::new(), last: None, variables },
            _ => Interpreter { scope: &location.scope, origin: self.origin, notes: self.notes }
                .run(variables),
        }
    }

    /// Returns the action of a location with `internal`, which is 404 for all clients.
    pub(super) fn internal(&self, location: &Location<'a>) -> Action<'a> {
        if let Some(internal) = location.scope.get("internal")
            && !location.kind.path().is_some_and(|path| self.auth_paths.contains(path))
        {
            let reason =
                "clients get 404, and internal redirects like X-Accel-Redirect are not followed";
            self.notes.add(Note::refused(internal, reason));
        }
        self.error(location, 404, &location.scope, self.variables)
    }

    /// Reports each `error_page`, except for one that redirects to a login page.
    pub(super) fn report_error_pages(&self, scope: &Scope<'a>) {
        let has_auth = || scope.get("auth_request").is_some() || !self.auth_paths.is_empty();
        for page in scope.all("error_page") {
            if self.login_page(page, self.variables).is_none() || !has_auth() {
                self.notes.ignored(page, "see `error-pages`, a directory with pages like 502.html");
            }
        }
    }

    /// Sets the body limit, which nginx checks before it runs a location's script.
    pub(super) fn limit_body(&self, action: &mut Action<'a>, scope: &Scope<'a>) {
        match settings::body_limit(scope) {
            Ok(Some(size)) if action.refusal.is_none() => action.keys.set("body-bytes", size),
            Ok(_) => {}
            Err(reason) => *action = Action::refusal(action.source, reason, self.notes),
        }
    }

    /// Returns the action for a location. `scope` is the location's, or that of its `limit_except`.
    pub(super) fn content(
        &self,
        location: &Location<'a>,
        scope: &Scope<'a>,
        variables: &Variables,
        rewrite: Option<&Rewrite>,
    ) -> Action<'a> {
        self.try_content(location, scope, variables, rewrite)
            .unwrap_or_else(|reason| Action::refusal(location.directive, reason, self.notes))
    }

    fn try_content(
        &self,
        location: &Location<'a>,
        scope: &Scope<'a>,
        variables: &Variables,
        rewrite: Option<&Rewrite>,
    ) -> Result<Action<'a>, Note> {
        scope.check()?;
        access::check_satisfy(scope)?;
        let mut keys = match access::addresses(scope)? {
            Addresses::None => return Ok(self.error(location, 403, scope, variables)),
            Addresses::All => Keys::default(),
            Addresses::Some(keys) => self.globals.check_client_address(scope).map(|()| keys)?,
        };
        keys.extend(access::basic_auth(scope, variables, self.directory)?);
        keys.extend(self.forward_auth(scope, variables)?);
        if let Some(rate) = self.globals.max_requests(scope, self.notes)? {
            keys.set("max-requests", rate);
        }
        keys.set_list("add-headers", headers::response(scope, true, variables, self.notes));
        keys.extend(settings::compression(scope));
        let mut action = match pass_directive(scope).or_else(|| pass_directive(&location.scope)) {
            Some(pass) => self.upstream(location, pass, scope, variables, rewrite)?,
            None => self.files(location, scope, variables, rewrite)?,
        };
        action.keys.extend(keys);
        self.add_fallback(&mut action, scope);
        if action.serves_files() {
            headers::add_to_files(&mut action, scope, self.notes);
        }
        Ok(action)
    }

    fn error(
        &self,
        location: &Location<'a>,
        status: u16,
        scope: &Scope<'a>,
        variables: &Variables,
    ) -> Action<'a> {
        let mut action = Action::new(location.directive, format!("respond:{status}"));
        headers::add_to_fixed_response(&mut action, status, scope, variables, self.notes);
        action
    }

    fn upstream(
        &self,
        location: &Location<'a>,
        pass: &'a Directive,
        scope: &Scope<'a>,
        variables: &Variables,
        rewrite: Option<&Rewrite>,
    ) -> Result<Action<'a>, Note> {
        if let Some(try_files) = scope.own("try_files").first() {
            return Err(Note::refused(try_files, "it can't be combined with an upstream"));
        }
        let target = Target::parse(pass, variables)?;
        let rewrite = match (&target.path, rewrite) {
            (Some(_), _) if target.has_variables => {
                return Err(Note::refused(pass, "with variables, a path is not supported"));
            }
            (None, Some(_)) if pass.value().ends_with("$request_uri") => None,
            // After `rewrite … break`, nginx ignores the path of `proxy_pass`.
            (_, Some(rewrite)) => Some(rewrite.clone()),
            (Some(path), None) => {
                Some(Rewrite::new(scope.path().ok_or_else(|| Note::invalid(pass))?, path))
            }
            (None, None) => None,
        };
        let mut variables = variables.clone();
        variables.set("proxy_host", target.proxy_host());
        let to = self.upstreams.destination(&target, scope, &variables, self.notes)?;
        let mut action = Action { rewrite, ..Action::new(location.directive, to) };
        action.keys.extend(headers::forwarded(scope, target.module, &variables, self.notes)?);
        action.keys.extend(settings::forwarding(scope, target.module, self.notes)?);
        Ok(action)
    }

    fn files(
        &self,
        location: &Location<'a>,
        scope: &Scope<'a>,
        variables: &Variables,
        rewrite: Option<&Rewrite>,
    ) -> Result<Action<'a>, Note> {
        let try_files = scope.own("try_files").first().copied();
        let Some(owner) = scope.innermost(&["alias", "root"]) else {
            let reason = "it has no `root`, and nginx's default directory is not served";
            if !matches!(location.kind, Kind::Server) || try_files.is_some() {
                self.notes.add(Note::refused(location.directive, reason));
            }
            return Ok(Action::new(location.directive, "respond:404"));
        };
        if let Some(directive) =
            scope.get("disable_symlinks").filter(|_| scope.is_on("disable_symlinks"))
        {
            return Err(Note::refused(directive, "links within the root are always followed"));
        }
        let alias = owner.own("alias").first().copied();
        let directive = alias.or_else(|| owner.get("root")).unwrap_or(location.directive);
        let path = variables.constant(directive, directive.value())?;
        if !path.starts_with('/') {
            return Err(Note::refused(
                directive,
                "write an absolute path: nginx's prefix is unknown",
            ));
        }
        let is_rewritten = rewrite.is_some();
        let (root, rewrite) = match (alias, owner.path(), rewrite) {
            (None, ..) => (path.trim_end_matches('/'), rewrite.cloned()),
            // nginx appends the rest of the path to the alias, even within its last segment.
            (Some(_), Some(prefix), None) => {
                let (root, name) = path.split_at(path.rfind('/').unwrap_or_default());
                (root, Some(Rewrite::new(prefix, name)))
            }
            _ => return Err(Note::refused(directive, "it can't be combined with a pattern")),
        };
        let to = format!("files:{}", if root.is_empty() { "/" } else { root });
        let mut action = Action { rewrite, ..Action::new(location.directive, to) };
        action.keys.set("index", self.index_files(scope));
        if !scope.is_on("gzip_static") && !scope.is_on("brotli_static") {
            action.keys.set("precompressed", false);
        }
        if let Some(try_files) = try_files {
            self.try_files(&mut action, try_files)?;
        }
        if is_rewritten && !action.keys.list("index").is_empty() {
            // nginx looks for the location of an index file by the rewritten path.
            self.notes.changed(location.directive, "index files are not served after `rewrite`");
            action.keys.set("index", Vec::<String>::new());
        }
        Ok(action)
    }

    fn index_files(&self, scope: &Scope<'a>) -> Vec<&'a str> {
        let mut names = Vec::new();
        for directive in scope.all("index") {
            for name in directive.arguments() {
                if name.contains(['/', '$']) {
                    self.notes
                        .changed(directive, format!("{name} is left out: it is not a file name"));
                } else {
                    names.push(name);
                }
            }
        }
        if scope.get("index").is_none() { vec!["index.html"] } else { names }
    }

    /// Translates a `try_files` that begins with the requested file, except for a named location.
    fn try_files(&self, action: &mut Action<'a>, directive: &'a Directive) -> Result<(), Note> {
        let arguments = directive.arguments();
        let [candidates @ .., last] = &arguments[..] else { return Err(Note::invalid(directive)) };
        if !candidates.contains(&"$uri") {
            return Err(Note::refused(directive, "it does not try $uri"));
        }
        let is_page = |path: &str| path.starts_with('/') && !path.contains('$');
        let mut index = Vec::new();
        let mut page = None;
        for &candidate in candidates.iter().skip_while(|candidate| **candidate != "$uri") {
            match candidate.strip_prefix("$uri/") {
                Some("") if !self.notes.budget.hold(action.size()) => break,
                Some("") => index.extend(action.keys.list("index")),
                Some(name) if !name.contains(['/', '$']) => index.push(name.to_owned()),
                _ if candidate == "$uri" => {}
                _ if is_page(candidate) && action.rewrite.is_none() => {
                    page = page.or(Some(candidate));
                }
                _ => self.notes.changed(directive, format!("{candidate} is not tried")),
            }
        }
        if candidates[0] != "$uri" {
            self.notes.changed(directive, "the files before $uri are not tried");
        }
        index.dedup();
        action.keys.set("index", index);
        let path = last.split('?').next().unwrap_or_default().trim_end_matches("$is_args$args");
        match page {
            Some(page) if !last.starts_with('@') => action.keys.set("fallback", page),
            Some(page) => self.notes.changed(directive, format!("{page} is not tried")),
            None if is_page(path) => action.fallback = Some((directive, path.to_owned())),
            None if *last == "=404" || last.starts_with('@') => {}
            None => self.notes.changed(directive, "missing files get 404"),
        }
        Ok(())
    }

    /// Makes the named location of a `try_files` the fallback of `action`.
    fn add_fallback(&self, action: &mut Action<'a>, scope: &Scope<'a>) {
        let Some(&try_files) = scope.own("try_files").first() else { return };
        let name = try_files.arguments().pop().filter(|name| name.starts_with('@'));
        let Some(name) = name.filter(|_| action.serves_files()) else { return };
        let fallback = self.root.named(name).and_then(|named| {
            let script = self.script(named);
            let is_plain = script.rules.is_empty()
                && script.last.is_none()
                && pass_directive(&named.scope).is_some()
                && named.scope.own("limit_except").is_empty();
            is_plain.then(|| self.content(named, &named.scope, &script.variables, None))
        });
        let fallback = fallback.filter(|fallback| {
            // An alias would also rewrite the upstream's path.
            !fallback.is_fixed() && fallback.admits_clients_of(action) && action.rewrite.is_none()
        });
        let Some(Action { mut keys, .. }) = fallback else {
            let reason =
                format!("missing files get 404: {name} must only pass requests to an upstream");
            return self.notes.add(Note::refused(try_files, reason));
        };
        // One route has one list of headers. The upstream's responses must not become cacheable.
        let mut merged = keys.list("add-headers");
        let own = action.keys.list("add-headers");
        if merged != own && self.notes.budget.step(merged.len() * own.len()) {
            let reason =
                format!("files and {name} get the headers of both, but only its Cache-Control");
            self.notes.changed(try_files, reason);
            let is_new = |header: &String| {
                let name = header.split(':').next().unwrap_or_default();
                !["cache-control", "expires"].iter().any(|name| headers::has_name(header, name))
                    && !merged.iter().any(|other| headers::has_name(other, name))
            };
            let added: Vec<_> = own.into_iter().filter(is_new).collect();
            merged.extend(added);
        }
        action.keys.remove(&["add-headers"]);
        keys.set_list("add-headers", merged);
        if let Some(to) = keys.get("to") {
            action.keys.set("fallback", to.clone());
        }
        keys.remove(&["to"]);
        action.keys.extend(keys);
    }

    /// Translates `auth_request`, whose location must only pass requests to an upstream.
    fn forward_auth(&self, scope: &Scope<'a>, variables: &Variables) -> Result<Keys, Note> {
        let mut keys = Keys::default();
        let Some(directive) = scope.get("auth_request").filter(|auth| auth.value() != "off") else {
            return Ok(keys);
        };
        let unsupported =
            || Note::refused(directive, "its location must only pass requests to an upstream");
        let path = directive.value();
        let location = self.root.find(path);
        let service = &location.scope;
        service.check()?;
        let script = self.script(location);
        let is_plain = script.rules.is_empty()
            && script.last.is_none()
            && ["limit_except", "try_files"].iter().all(|name| service.own(name).is_empty())
            && ["proxy_method", "proxy_set_body"].iter().all(|name| service.get(name).is_none())
            && service.with_value("proxy_pass_request_headers", "off").is_none()
            && !path.contains(['$', '?'])
            // A pattern without an equivalent may match here, although it does not in nginx.
            && service.path().is_some();
        let pass =
            service.own("proxy_pass").first().filter(|_| is_plain).ok_or_else(unsupported)?;
        let target = Target::parse(pass, &script.variables)?;
        access::check_auth_headers(service, &script.variables, self.notes)?;
        let path = match (&target.path, service.path()) {
            (Some(to), _) if target.has_variables => Some(to.clone()),
            (Some(to), Some(from)) => Rewrite::new(from, to).apply(path),
            (None, _) if !pass.value().ends_with("$request_uri") => Some(path.to_owned()),
            _ => None,
        };
        let path = path.ok_or_else(unsupported)?;
        let server = self.upstreams.destination(&target, service, &script.variables, self.notes)?;
        let separator = if server.starts_with("unix:") { ":" } else { "" };
        keys.set("forward-auth", format!("{server}{separator}{path}"));
        let mut pages = scope.all("error_page").iter();
        if let Some(url) = pages.find_map(|page| self.login_page(page, variables)) {
            keys.set("forward-auth-redirect", url);
        }
        Ok(keys)
    }

    /// Returns the URL to which an `error_page 401` redirects.
    fn login_page(&self, page: &Directive, variables: &Variables) -> Option<String> {
        let target = match page.arguments()[..] {
            ["401", target] => target,
            ["401", status, target] if status.starts_with('=') => target,
            _ => return None,
        };
        let Some(named) = self.root.named(target) else {
            return variables.expand(target).ok().filter(|url| url.starts_with("http"));
        };
        let script = self.script(named);
        let Some(Effect::Answer(action)) = script.last else { return None };
        let (_, url) = action.to().strip_prefix("redirect-")?.split_once(':')?;
        (script.rules.is_empty() && action.rewrite.is_none()).then(|| url.to_owned())
    }
}

/// Returns the block's own `proxy_pass` or `grpc_pass`, which nested locations don't inherit.
fn pass_directive<'a>(scope: &Scope<'a>) -> Option<&'a Directive> {
    scope.own("proxy_pass").iter().chain(scope.own("grpc_pass")).copied().next()
}
