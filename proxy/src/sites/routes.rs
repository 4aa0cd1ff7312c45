//! Selects a site's upstream by the request path.
//!
//! Paths are normalized as web servers do, and sent to the upstream in that form: `/a/../b` and
//! `/a/%2e%2e/b` become `/b`. Servers disagree about some constructs (`%2F`, backslashes, `;`
//! parameters). If such a path could match different routes, the request is rejected, so that a
//! client can't bypass a route.

mod path;

use std::borrow::Cow;

use http::uri::{PathAndQuery, Uri};

use crate::config::RouteSettings;
use crate::http::respond::ForwardError;
use crate::sites::Upstream;
use crate::upstream::ServerGroups;

/// The routes of one site, the longest first.
#[derive(Default)]
pub struct Routes(Vec<Route>);

/// A part of a site.
pub struct Route {
    /// The prefix of the route's paths. With a trailing slash, it matches only the paths below it;
    /// otherwise also the path itself.
    pub path: Box<str>,
    /// Where its requests go.
    pub upstream: Upstream,
    /// The replacement for `path` in requests to the upstream.
    pub rewrite: Option<Box<str>>,
}

impl Routes {
    /// Sorts the routes, the longest first.
    pub fn new(mut routes: Vec<Route>) -> Self {
        routes.sort_by_key(|route| std::cmp::Reverse(route.path.len()));
        Self(routes)
    }

    /// Returns the route for the request's `uri`, if there is one. Also returns the path and query
    /// for the upstream, if they differ from the request's.
    ///
    /// # Errors
    ///
    /// [`ForwardError::BadRequest`] if servers could read the path differently, and the readings
    /// belong to different routes.
    pub(crate) fn find(
        &self,
        uri: &Uri,
    ) -> Result<(Option<&Route>, Option<PathAndQuery>), ForwardError> {
        let raw = uri.path();
        if self.0.is_empty() || !raw.starts_with('/') {
            return Ok((None, None));
        }
        let normalized = path::normalize(raw);
        let route = self.route_for(&normalized);
        let ambiguous = ForwardError::BadRequest("the path is ambiguous");
        if path::depends_on_order(&normalized) {
            return Err(ambiguous);
        }
        let decoded = path::decoded(&normalized);
        if decoded.as_ref().is_some_and(|other| self.position(other) != self.position(&normalized))
        {
            return Err(ambiguous);
        }
        let rewritten =
            route.map_or(Cow::Borrowed(&*normalized), |route| route.rewritten(&normalized));
        if decoded.is_some() && route.is_some_and(|route| route.escapes_prefix(&rewritten)) {
            return Err(ambiguous);
        }
        let changed =
            (*rewritten != *raw).then(|| with_query(&rewritten, uri.query())).transpose()?;
        Ok((route, changed))
    }

    fn route_for(&self, path: &str) -> Option<&Route> {
        self.position(path).map(|index| &self.0[index])
    }

    fn position(&self, path: &str) -> Option<usize> {
        self.0.iter().position(|route| route.matches(path))
    }
}

impl Route {
    /// Creates a route from its settings.
    pub(crate) fn from_settings(settings: &RouteSettings, upstreams: &ServerGroups) -> Self {
        let stripped = settings.strip_prefix.then_some("/");
        let rewrite = settings.rewrite.as_ref().map(|path| &*path.0).or(stripped).map(Into::into);
        Self {
            path: settings.path.0.clone(),
            upstream: Upstream::from_destination(&settings.to, upstreams),
            rewrite,
        }
    }

    fn matches(&self, path: &str) -> bool {
        let rest = path.strip_prefix(&*self.path);
        rest.is_some_and(|rest| {
            self.path.ends_with('/') || rest.is_empty() || rest.starts_with('/')
        })
    }

    /// Whether a server that decodes `%2F` would see a path outside of `rewrite`.
    fn escapes_prefix(&self, rewritten: &str) -> bool {
        let Some(prefix) = self.rewrite.as_deref().map(|rewrite| rewrite.trim_end_matches('/'))
        else {
            return false;
        };
        let Some(decoded) = path::decoded(rewritten) else { return false };
        !decoded.strip_prefix(prefix).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
    }

    fn rewritten<'a>(&self, path: &'a str) -> Cow<'a, str> {
        let (Some(rewrite), Some(rest)) = (&self.rewrite, path.strip_prefix(&*self.path)) else {
            return Cow::Borrowed(path);
        };
        let rest = rest.trim_start_matches('/');
        let has_slash = rewrite.ends_with('/') || (rest.is_empty() && !path.ends_with('/'));
        Cow::Owned(format!("{rewrite}{}{rest}", if has_slash { "" } else { "/" }))
    }
}

impl Route {
    /// Converts a path from the upstream, as in `Location`, to the site's path. A path that is not
    /// below `rewrite`, or is already below `path`, stays as it is.
    pub(crate) fn to_public_path<'a>(&self, path: &'a str) -> Cow<'a, str> {
        let suffix = self
            .rewrite
            .as_deref()
            .and_then(|rewrite| path.strip_prefix(rewrite.trim_end_matches('/')));
        match suffix.filter(|rest| rest.is_empty() || rest.starts_with('/')) {
            Some(rest) if !self.matches(path) => {
                Cow::Owned(format!("{}{rest}", self.path.trim_end_matches('/')))
            }
            _ => Cow::Borrowed(path),
        }
    }

    /// Converts a public path to the upstream's path. Returns `None` if the path is ambiguous.
    pub(crate) fn to_upstream_path(&self, path: &str) -> Option<String> {
        let normalized = path::normalize(path);
        let is_plain = !path::depends_on_order(&normalized) && path::decoded(&normalized).is_none();
        is_plain.then(|| self.rewritten(&normalized).into_owned())
    }
}

fn with_query(path: &str, query: Option<&str>) -> Result<PathAndQuery, ForwardError> {
    let target = query.map_or_else(|| path.to_owned(), |query| format!("{path}?{query}"));
    PathAndQuery::try_from(target).map_err(|_| ForwardError::BadRequest("the path is not valid"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::upstream::ServerGroup;

    fn routes() -> Routes {
        let route = |path: &str, rewrite: Option<&str>| Route {
            path: path.into(),
            upstream: Upstream::Http(
                ServerGroup::to(format!("http://u{}", path.replace('/', "-")).parse().unwrap())
                    .unwrap(),
            ),
            rewrite: rewrite.map(Into::into),
        };
        Routes::new(vec![
            route("/api", Some("/")),
            route("/api/v2/", Some("/two")),
            route("/admin", None),
            route("/static/", None),
        ])
    }

    /// Returns the route's path in its upstream's name, and the path that the upstream gets.
    fn found(uri: &str) -> Result<String, ForwardError> {
        let uri: Uri = uri.parse().unwrap();
        let routes = routes();
        let (route, path) = routes.find(&uri)?;
        let upstream = match route.map(|route| &route.upstream) {
            Some(Upstream::Http(group)) => group.name().trim_start_matches("http://").to_owned(),
            _ => "site".to_owned(),
        };
        let original = uri.path_and_query().unwrap().clone();
        Ok(format!("{upstream} {}", path.unwrap_or(original)))
    }

    #[test]
    fn the_longest_prefix_wins_at_segment_boundaries() {
        for (uri, expected) in [
            ("/", "site /"),
            ("/apix?q=/api", "site /apix?q=/api"),
            ("/api", "u-api /"),
            ("/api/", "u-api /"),
            ("/api/x/y?z", "u-api /x/y?z"),
            ("/api?z", "u-api /?z"),
            ("/api/v2", "u-api /v2"),
            ("/api/v2/", "u-api-v2- /two/"),
            ("/api/v2/x%20y", "u-api-v2- /two/x%20y"),
            ("/admin/x", "u-admin /admin/x"),
            ("/Admin", "site /Admin"),
            ("/static", "site /static"),
            ("/static/a//b", "u-static- /static/a/b"),
            ("https://example.org/api/x", "u-api /x"),
        ] {
            assert_eq!(found(uri).unwrap(), expected, "{uri}");
        }
    }

    #[test]
    fn upstream_paths_map_back_to_public_paths() {
        let route = |path: &str, rewrite: Option<&str>| Route {
            path: path.into(),
            upstream: Upstream::Http(ServerGroup::to("http://a".parse().unwrap()).unwrap()),
            rewrite: rewrite.map(Into::into),
        };
        for (path, rewrite, written, expected) in [
            ("/api", Some("/"), "/login", "/api/login"),
            ("/api", Some("/"), "/", "/api/"),
            ("/api", Some("/"), "/api/login", "/api/login"),
            ("/old/", Some("/archive/"), "/archive/x", "/old/x"),
            ("/old/", Some("/archive/"), "/archives", "/archives"),
            ("/api", None, "/login", "/login"),
        ] {
            assert_eq!(
                route(path, rewrite).to_public_path(written),
                expected,
                "{path} {rewrite:?} {written}"
            );
        }
        assert_eq!(route("/dav", Some("/")).to_upstream_path("/dav/x/../b").unwrap(), "/b");
        assert_eq!(route("/dav", Some("/")).to_upstream_path("/dav/..%2fb"), None);
    }

    #[test]
    fn routes_cannot_be_bypassed() {
        for (uri, expected) in [
            ("/x/../admin", "u-admin /admin"),
            ("/x/%2e%2E/admin", "u-admin /admin"),
            ("/x/.%2e/./admin/.", "u-admin /admin/"),
            ("//admin", "u-admin /admin"),
            ("/%61dmin", "u-admin /admin"),
            ("/../../admin", "u-admin /admin"),
            ("/admin/../x", "site /x"),
            ("/api/../../admin/y", "u-admin /admin/y"),
            ("/x%zz/%2", "site /x%zz/%2"),
            ("/api/group%2Fproject", "u-api /group%2Fproject"),
            ("/a;b=c/d", "site /a;b=c/d"),
        ] {
            assert_eq!(found(uri).unwrap(), expected, "{uri}");
        }
        for uri in [
            "/x/..%2fadmin",
            "/x/..%5Cadmin",
            "/x%2f..%2fadmin",
            "/admin%2fx",
            "/admin;x",
            "/x/..;/admin",
            "/x/..;a=b/admin",
            "/admin%00",
            "/admin%2f..%2f..%2fapi",
            // These would bypass a route on servers that cut at `;` before decoding slashes, that
            // decode without cutting, or that stop at a null byte.
            "/admin;%2f..",
            "/admin;x%2f..",
            "/admin%2f..;%2f..%2fsecret",
            "/admin%00%2f..",
        ] {
            assert!(
                matches!(found(uri), Err(ForwardError::BadRequest(_))),
                "{uri}: {:?}",
                found(uri)
            );
        }
    }
}
