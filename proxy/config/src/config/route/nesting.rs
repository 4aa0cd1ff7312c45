//! Finds the destination of a route that has none of its own, as far as no request is needed.

use std::cell::OnceCell;
use std::cmp::{Reverse, max_by_key};

use super::{Combination, Matches, PathMatch, Pattern, Rank, Role, RouteOrder, RouteRule};
use crate::config::{Destination, SiteSettings};
use crate::prefix_map::PrefixMap;
use crate::script_name::is_script;

/// The routes of one site.
pub(in crate::config) struct Nesting<'a> {
    site: &'a SiteSettings,
    rules: &'a [&'a RouteRule],
    /// Empty if no route gets its destination from another one.
    roles: Vec<Role>,
    /// All routes but those with `first`, which are often temporary.
    paths: PrefixMap<Vec<usize>>,
    patterns: Vec<OnceCell<Option<Pattern>>>,
}

/// A fixed error that answers all requests of a route without `to`.
pub(in crate::config) struct Refusal {
    /// Whether the status is 5xx, as during maintenance.
    pub(in crate::config) is_temporary: bool,
    pub(in crate::config) message: String,
}

impl<'a> Nesting<'a> {
    /// For many routes, pass [`SiteSettings::for_routes`].
    pub(in crate::config) fn new(site: &'a SiteSettings, rules: &'a [&'a RouteRule]) -> Self {
        let is_nested = site.route_order == RouteOrder::Nginx
            && rules.iter().any(|rule| rule.to.is_none() && !rule.reroute);
        let nested = if is_nested { rules } else { &[] };
        let paths = nested.iter().enumerate().filter(|(_, rule)| !rule.first);
        Self {
            site,
            rules,
            roles: nested.iter().map(|rule| Role::new(rule, &rule.apply(site), site)).collect(),
            paths: PrefixMap::from_indexed(paths.map(|(index, rule)| (index, rule.path()))),
            patterns: vec![OnceCell::new(); nested.len()],
        }
    }

    /// Returns the settings of a route, with the destination that it has where no further route
    /// matches.
    pub(in crate::config) fn settings(&self, index: usize) -> SiteSettings {
        let mut settings = self.rules[index].apply(self.site);
        if let Some(other) = self.enclosing(index).and_then(|routes| self.destination(&routes)) {
            let outer = self.rules[index].apply(&self.rules[other].apply(self.site));
            settings.to = outer.to;
            settings.body = outer.body;
            settings.fallback = outer.fallback;
            settings.try_files = outer.try_files;
        }
        settings
    }

    /// Returns the refusal that all requests of a route without `to` are certain to get.
    pub(in crate::config) fn refusal(&self, index: usize) -> Option<Refusal> {
        let rule = self.rules[index];
        let routes = self.enclosing(index)?;
        let refusing = self.destination(&routes);
        let status = self.error_status(refusing)?;
        for other in self.overlapping(rule).filter(|other| !routes.contains(other)) {
            if self.roles[other].has_destination() && !self.roles[other].refuses() {
                self.error_status(self.destination(&[&routes[..], &[other]].concat()))?;
            }
        }
        let owner = refusing.map_or_else(|| "the site".to_owned(), |it| self.rules[it].name());
        let message = format!(
            "{}: all its requests get the status {} of {owner}, because it has no `to`: remove the \
             route, or only if they must be served, add a line like to = \"http://127.0.0.1:3000\"",
            rule.name(),
            status.as_u16(),
        );
        Some(Refusal { is_temporary: status.is_server_error(), message })
    }

    /// Returns an error if a route without `to` seems to be written for the site's destination, but
    /// gets another one that exposes something.
    pub(in crate::config) fn exposure(&self, index: usize) -> Option<String> {
        let rule = self.rules[index];
        let routes = self.enclosing(index)?;
        let with = |other: usize| {
            let routes = routes.iter().copied().filter(|&it| it != other);
            self.combination(&routes.chain([other]).collect::<Vec<_>>())
        };
        if rule.body.is_some() && self.error_status(None).is_some() {
            let serves = |&other: &usize| {
                self.rules[other].to.as_ref().is_none_or(|to| !to.takes_body())
                    && with(other).destination == Some(other)
            };
            return Some(format!(
                "{}: it has a `body`, but {} serves its requests: to refuse them, add a line like \
                 to = \"respond:403\"",
                rule.name(),
                self.rules[self.overlapping(rule).find(serves)?].name(),
            ));
        }
        if !matches!(self.site.to, Destination::Server(_) | Destination::Upstream(_)) {
            return None;
        }
        let names = script_names(rule)?;
        let sends_source = |&other: &usize| {
            let directory = self.rules[other];
            let is_directory =
                matches!(directory.to, Some(Destination::Files(_))) && !directory.has_pattern();
            is_directory && self.selects_any(index, directory, &names) && {
                let combination = with(other);
                combination.destination == Some(other) && combination.layers.contains(&index)
            }
        };
        let other = self.overlapping(rule).find(sends_source)?;
        Some(format!(
            "{}: it has no `to`, so {} would send the source of these scripts. To run them, give \
             it the site's `to`. If that directory has uploads, which must never run, give the \
             directory's route skip-patterns = true instead",
            rule.name(),
            self.rules[other].name(),
        ))
    }

    /// Whether a route selects one of these files in the directory of another, but not every file.
    fn selects_any(&self, index: usize, directory: &RouteRule, names: &[String]) -> bool {
        let rule = self.rules[index];
        let Some(pattern) = self.patterns[index].get_or_init(|| rule.compiled_regex()) else {
            return true;
        };
        let inner = max_by_key(rule.path(), directory.path(), |path| path.len());
        let matches = |name: &str| {
            pattern.is_match(format!("{}/{name}", inner.trim_end_matches('/')).as_bytes())
        };
        names.iter().any(|name| matches(name)) && !matches("index.txt")
    }

    /// Returns the routes that may match some request of `rule`. Some may be repeated.
    fn overlapping(&self, rule: &RouteRule) -> impl Iterator<Item = usize> {
        let path = rule.path().as_bytes();
        let inner = self.paths.starting_with(path).filter(|_| rule.path_match != PathMatch::Exact);
        let all = self.paths.prefixes_of(path).chain(inner).flat_map(|(_, indexes)| indexes);
        all.copied().filter(move |&other| self.may_overlap(other, rule))
    }

    /// Returns a route without a destination, and those that match all of its requests.
    fn enclosing(&self, index: usize) -> Option<Vec<usize>> {
        if self.roles.get(index)?.has_destination() {
            return None;
        }
        let rule = self.rules[index];
        let is_exact = rule.path_match == PathMatch::Exact;
        let encloses = |&other: &usize| {
            let outer = self.rules[other];
            let matches = match outer.path_match {
                _ if outer.has_pattern() && !is_exact => outer.has_pattern_of(rule),
                PathMatch::Exact if !is_exact => false,
                _ => self.may_overlap(other, rule),
            };
            other != index && !outer.is_conditional() && matches && outer.encloses(rule)
        };
        let outer = self.paths.prefixes_of(rule.path().as_bytes()).flat_map(|(_, indexes)| indexes);
        Some(outer.copied().filter(encloses).chain([index]).collect())
    }

    /// Returns false if the route at `index` is certain to match no request of `rule`.
    fn may_overlap(&self, index: usize, rule: &RouteRule) -> bool {
        let other = self.rules[index];
        let [path, other_path] = [rule.path(), other.path()].map(str::as_bytes);
        if rule.path_match != PathMatch::Exact {
            return other.path_match.matches(other_path, path)
                || rule.path_match.matches(path, other_path);
        }
        let pattern = self.patterns[index].get_or_init(|| other.compiled_regex());
        other.path_match.matches(other_path, path)
            && pattern.as_ref().is_none_or(|pattern| pattern.is_match(path))
    }

    /// Returns the route with the destination of a request that matches exactly these.
    fn destination(&self, routes: &[usize]) -> Option<usize> {
        self.combination(routes).destination
    }

    fn combination(&self, routes: &[usize]) -> Combination {
        let precedence = |&index: &usize| match self.rules[index] {
            rule if rule.has_pattern() => (Rank::Pattern, Reverse(0), false, index),
            rule => {
                let is_exact = rule.path_match == PathMatch::Exact;
                let rank = if is_exact { Rank::Leading } else { Rank::Prefix };
                (rank, Reverse(rule.path().len()), !rule.is_conditional(), index)
            }
        };
        let mut sorted: Vec<_> = routes.iter().map(precedence).collect();
        sorted.sort_unstable();
        let mut matches = Matches::default();
        for (rank, _, _, index) in sorted {
            matches.push(rank, index);
        }
        Combination::new(&self.roles, &matches)
    }

    /// Returns the status of a route, or else of the site, if that refuses requests.
    fn error_status(&self, route: Option<usize>) -> Option<http::StatusCode> {
        match route.map_or(Some(&self.site.to), |index| self.rules[index].to.as_ref())? {
            Destination::Respond(status) if status.as_u16() >= 400 => Some(*status),
            _ => None,
        }
    }
}

/// Returns the names of scripts that a route's pattern may be written for; `None` if the route is
/// not about scripts. A pattern's words are tried as names, for one like `/wp-login\.php$`.
fn script_names(rule: &RouteRule) -> Option<Vec<String>> {
    const EXTENSIONS: [&str; 6] = ["php", "phtml", "cgi", "asp", "aspx", "jsp"];

    let Some(text) = rule.regex() else { return is_script(rule.path().as_bytes()).then(Vec::new) };
    let text = text.replace('\\', "");
    // Two letters also find `ph(p|tml)`.
    let lowercase = text.to_ascii_lowercase();
    let extensions = EXTENSIONS.into_iter().filter(|it| lowercase.contains(&it[..2]));
    let words = text.split(|it: char| !it.is_ascii_alphanumeric() && !matches!(it, '-' | '_'));
    let mut names = Vec::new();
    for extension in extensions {
        let stems = words.clone().filter(|word| !word.is_empty()).chain(["index"]);
        names.extend(stems.map(|stem| format!("{stem}.{extension}")));
    }
    (!names.is_empty()).then_some(names)
}

#[cfg(test)]
mod tests {
    use crate::config::Config;

    /// `tables` holds the site's `to` and the keys of each route, separated by `|`.
    fn parse(tables: &str) -> Result<Config, String> {
        let keys = tables.replace(", ", "\n").replace('|', "\n[[route]]\nsite = 'a'\n");
        Config::parse(&format!("[[site]]\nhost = 'a'\ncert = '/c'\n{keys}"))
            .map_err(|error| error.to_string())
    }

    #[test]
    fn a_route_whose_requests_are_all_refused_is_an_error() {
        let admin = "to = 'http://b'|path = '/admin', to = 'respond:403'";
        let php = "to = 'http://b'|suffix = ['.php'], to = 'respond:404'";
        let upload = "|path = '/admin/upload', body-bytes = '1GiB'";
        let exact = "|path = '/a', match = 'exact'";
        for (tables, is_error) in [
            (format!("{admin}{upload}"), true),
            (format!("{admin}{upload}, allow = ['::1']"), true),
            (format!("{admin}{upload}|suffix = ['.css'], to = 'files:/srv'"), true),
            (format!("{admin}|path = '/admin', suffix = ['.css'], hsts = 'off'"), true),
            (format!("{php}|path = '/index.php', match = 'exact', hsts = 'off'"), true),
            (format!("to = 'respond:404'{upload}"), true),
            (
                format!(
                    "to = 'http://b'{exact}, methods = ['PUT'], allow = []{exact}, to = 'respond:403'"
                ),
                true,
            ),
            (format!("{admin}{upload}, to = 'http://b'"), false),
            (format!("{admin}, methods = ['PUT']{upload}"), false),
            (format!("{admin}, first = true{upload}"), false),
            (format!("{admin}{upload}|path = '/admin/upload/a', to = 'http://c'"), false),
            (format!("{admin}{upload}|path = '/admin', suffix = ['.a'], to = 'http://c'"), false),
            (format!("{admin}|path = '/administrator', hsts = 'off'"), false),
            (format!("{php}|path = '/index.html', match = 'exact', hsts = 'off'"), false),
            (format!("to = 'respond:404'{upload}|path = '/admin', to = 'http://b'"), false),
            (format!("to = 'respond:404'{upload}|suffix = ['.php'], to = 'http://b'"), false),
        ] {
            let error = parse(&tables).err();
            assert_eq!(error.is_some(), is_error, "{tables}: {error:?}");
            assert!(error.is_none_or(|it| it.contains("because it has no `to`")), "{tables}");
        }
    }

    #[test]
    fn a_route_that_is_written_for_the_sites_destination_needs_it() {
        let app = "to = 'http://b'|path = '/app', to = 'files:/srv'";
        let api = "to = 'respond:403'|path = '/api', to = 'http://b'|path = '/api/internal'";
        let php = "|suffix = ['.php'], stall = '5m'";
        for (tables, expected) in [
            (format!("{app}{php}"), Some("the source")),
            (format!("{app}|path = '/app/a.php', allow = ['::1']"), Some("the source")),
            (format!("{api}, body = 'no'"), Some("to refuse them")),
            (format!("{app}, allow = ['::1']{php}, allow = ['::2']"), Some("the source")),
            (format!("{app}|pattern = '^/app/.+[.]php$', stall = '5m'"), Some("the source")),
            (format!("{app}|suffix = ['/wp-login.php'], stall = '5m'"), Some("the source")),
            (format!("{api}, stall = '5m'|pattern = '/[.]git', body = 'no'"), Some("to refuse")),
            (format!("{app}|pattern = '^/blog/.+[.]php$', stall = '5m'"), None),
            (format!("{app}|pattern = '/php/.+[.]css$', stall = '5m'"), None),
            (format!("{app}{php}, to = 'http://b'"), None),
            (format!("{app}, skip-patterns = true{php}"), None),
            (format!("{app}{php}, path = '/blog'"), None),
            (format!("{app}|pattern = '^/app/', stall = '5m'"), None),
            (format!("to = 'http://b'|suffix = ['.css'], to = 'files:/srv'{php}"), None),
            (format!("{api}, stall = '5m'"), None),
        ] {
            let error = parse(&tables).err();
            assert_eq!(error.is_some(), expected.is_some(), "{tables}: {error:?}");
            assert!(error.zip(expected).is_none_or(|(it, text)| it.contains(text)), "{tables}");
        }
    }

    #[test]
    fn maintenance_needs_no_change_to_the_routes() {
        let warnings = parse("to = 'respond:503'|path = '/a', hsts = 'off'").unwrap().warnings();
        assert!(warnings.len() == 1 && warnings[0].contains("status 503"), "{warnings:?}");
    }
}
