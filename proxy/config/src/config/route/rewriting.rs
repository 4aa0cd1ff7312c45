//! The keys of a route that use the captures of its pattern, and those that divert requests.

use super::{RouteOrder, RouteRule};
use crate::config::{AddedField, Destination, Redirect, SiteSettings, Template, Variable};

impl RouteRule {
    /// Returns `rewrite-uri`, with its captures resolved.
    pub fn rewrite_uri(&self) -> Option<Template> {
        self.rewrite_uri.as_ref().map(|uri| self.with_captures(uri))
    }

    /// Resolves the captures in the route's own redirect and `try-files`.
    pub(super) fn bind_captures(&self, settings: &mut SiteSettings) {
        if let Some(to) = self.own_redirect(settings.route_order) {
            settings.to = Destination::Redirect(to);
        }
        if let Some(files) = &self.try_files {
            settings.try_files = files.iter().map(|file| self.with_captures(file)).collect();
        }
    }

    /// Returns the reason why the keys of this module can't be used as they are.
    pub(super) fn rewriting_violation(&self) -> Option<&'static str> {
        let answers = matches!(self.to, Some(Destination::Redirect(_) | Destination::Respond(_)));
        Some(if self.first && !answers && !self.reroute {
            "first needs a fixed response, a redirect or reroute = true, because it would bypass \
             the access control of other routes"
        } else if self.rewrite_uri.is_some() && self.rewrite().is_some() {
            "rewrite-uri can't be combined with rewrite or strip-prefix"
        } else if self.rewrite_uri().is_some_and(|uri| !uri.is_target()) {
            "write rewrite-uri like \"/new/$1?a=$2\": percent-encoded, without . or .. segments, \
             and with no variables but $uri and the groups of `pattern`"
        } else if self.reroute && self.rewrite_uri.is_none() {
            "reroute needs rewrite-uri"
        } else if self.reroute && *self != self.without_settings() {
            "with reroute, the destination and all settings come from the route of the new path: \
             set them there"
        } else if self.own_redirect(RouteOrder::Nginx).is_some_and(|to| to.has_capture_in_host()) {
            "a capture can't be part of the redirect's host: write a slash before it"
        } else {
            return None;
        })
    }

    /// Warns about a reference to a group of `pattern` that is not replaced by its capture.
    pub(super) fn rewriting_warning(&self) -> Option<String> {
        let has_capture = |template: &Template| self.with_captures(template).pattern().is_some();
        let responses = self.add_headers.iter().chain(&self.append_headers);
        let requests = self.add_request_headers.iter().chain(&self.append_request_headers);
        let texts = responses.chain(requests).map(AddedField::template).chain(self.body.clone());
        // An unknown name has its own warning.
        let mut texts = texts.filter(|template| template.warning().is_none());
        let reason = if self.rewrite().is_some_and(|path| has_capture(&Template::new(path))) {
            "`rewrite` has no captures, so $ is literal; use `rewrite-uri`".to_owned()
        } else if texts.any(|template| has_capture(&template)) {
            "headers and `body` have no captures, so $ is literal".to_owned()
        } else {
            let name = self.hidden_group()?;
            format!("${name} is a variable, and not the group of that name: rename the group")
        };
        Some(format!("{}: {reason}", self.name()))
    }

    /// Returns a group that the route seems to use, but that has the name of a variable.
    fn hidden_group(&self) -> Option<&str> {
        let redirect = match &self.to {
            Some(Destination::Redirect(redirect)) => Some(redirect.address()),
            _ => None,
        };
        let templates = self.try_files.iter().flatten().chain(&self.rewrite_uri).chain(redirect);
        self.pattern.as_ref()?.group_names().into_iter().find(|name| {
            let variable = Variable::from_name(name);
            templates.clone().flat_map(Template::variables).any(|it| Some(it) == variable.as_ref())
        })
    }

    /// Returns the route's redirect if it has captures.
    fn own_redirect(&self, order: RouteOrder) -> Option<Redirect> {
        let Some(Destination::Redirect(redirect)) = &self.to else { return None };
        redirect.with_captures(|address| {
            let mut address = self.with_captures(address);
            address.keeps_slashes = order == RouteOrder::Listed;
            address
        })
    }

    fn with_captures(&self, template: &Template) -> Template {
        let pattern = template.as_str().contains('$').then(|| self.compiled_regex()).flatten();
        Template::with_captures(template.as_str(), pattern)
    }

    /// Whether the route has a key besides those that select requests.
    pub(super) fn states_anything(&self) -> bool {
        self.rewrite_uri.is_some()
            || self.skip_patterns.is_some()
            || *self != self.without_settings()
    }

    /// Returns the keys that select and rewrite requests.
    fn without_settings(&self) -> Self {
        let all = self.clone();
        Self {
            site: all.site,
            listen: all.listen,
            hosts: all.hosts,
            share: all.share,
            path: all.path,
            path_match: all.path_match,
            suffix: all.suffix,
            pattern: all.pattern,
            ignore_case: all.ignore_case,
            skip_patterns: all.skip_patterns,
            except_pattern: all.except_pattern,
            first: all.first,
            methods: all.methods,
            match_headers: all.match_headers,
            match_query: all.match_query,
            match_cookies: all.match_cookies,
            match_uri: all.match_uri,
            match_clients: all.match_clients,
            scheme: all.scheme,
            rewrite_uri: all.rewrite_uri,
            reroute: all.reroute,
            ..Self::default()
        }
    }
}
