//! Rewrites URLs in headers between the site's public address and the upstream's address. The
//! upstream may use a different scheme, host, port or path.

use std::borrow::Cow;

use http::header::{
    CONTENT_LOCATION, Entry, HeaderMap, HeaderName, HeaderValue, LINK, LOCATION, REFRESH,
};

use crate::config::{HostHeader, UpstreamAddress, UpstreamScheme, UpstreamUrl};
use crate::http::authority::host_and_port;
use crate::http::headers::RequestHead;
use crate::sites::routes::Route;

const DESTINATION: HeaderName = HeaderName::from_static("destination");

/// Maps between the URLs under which the client and the upstream know a resource.
#[derive(Clone, Copy)]
pub(crate) struct UrlRewriter<'a> {
    /// The site's host and port as the client wrote them.
    pub(crate) site: &'a str,
    /// Whether the client uses HTTPS.
    pub(crate) is_https: bool,
    /// The route that serves the request, if any.
    pub(crate) route: Option<&'a Route>,
    /// The host that was sent to the upstream instead of the site's.
    pub(crate) host_header: Option<&'a HostHeader>,
}

impl UrlRewriter<'_> {
    /// Rewrites `Location`, `Content-Location` and `Refresh` to the site's public address if they
    /// point to the upstream itself, or to the site with the wrong scheme or port. Relative URLs
    /// and URLs of other hosts are left unchanged.
    pub(crate) fn rewrite_response(self, headers: &mut HeaderMap, server: &UpstreamUrl) {
        // Few responses have any of these headers. Comparing all names costs less than one lookup.
        if !headers.keys().any(|name| [LOCATION, CONTENT_LOCATION, REFRESH].contains(name)) {
            return;
        }
        self.rewrite_urls(headers, &|url| self.public_url(url, server));
    }

    /// Restores the route's prefix in the URLs that are an absolute path, or have the site's
    /// address.
    #[cold]
    pub(crate) fn restore_prefix(self, headers: &mut HeaderMap) {
        self.rewrite_urls(headers, &|url| self.with_prefix(url));
    }

    /// Like [`Self::rewrite_response`], for the URLs in `Link`.
    pub(crate) fn rewrite_links(self, headers: &mut HeaderMap, server: &UpstreamUrl) {
        change_links(headers, &|url| self.public_url(url, server));
    }

    /// Like [`Self::restore_prefix`], for the URLs in `Link`.
    pub(crate) fn restore_prefix_of_links(self, headers: &mut HeaderMap) {
        change_links(headers, &|url| self.with_prefix(url));
    }

    fn with_prefix(self, text: &str) -> Option<String> {
        let (path, rest) = match text.as_bytes() {
            [b'/', b'/', ..] => {
                let tail = text[2..].strip_prefix(self.site).filter(|it| it.starts_with('/'))?;
                tail.split_at(tail.find(['?', '#']).unwrap_or(tail.len()))
            }
            [b'/', b'\\', ..] => return None,
            [b'/', ..] => text.split_at(text.find(['?', '#']).unwrap_or(text.len())),
            _ => {
                let url = Url::parse(text).filter(|url| self.is_site(url.authority))?;
                let site = Url { authority: self.site, ..url };
                (url.port() == site.port()).then_some((url.path, url.rest))?
            }
        };
        let origin = &text[..text.len() - path.len() - rest.len()];
        Some(format!("{origin}{}{rest}", self.route?.to_public_path(path)))
    }

    fn rewrite_urls(self, headers: &mut HeaderMap, change: &dyn Fn(&str) -> Option<String>) {
        for name in [LOCATION, CONTENT_LOCATION] {
            self.rewrite(headers, name, change);
        }
        self.rewrite(headers, REFRESH, |value| {
            let url_start = value.to_ascii_lowercase().find("url=")? + "url=".len();
            let (before, url) = value.split_at(url_start);
            let unquoted = url.trim_start_matches(['"', '\'']);
            let quote = &url[..url.len() - unquoted.len()];
            Some(format!("{before}{quote}{}", change(unquoted)?))
        });
    }

    /// Rewrites `Destination` to the scheme and path that the upstream knows. Web servers compare
    /// it with the request's own address (RFC 4918, section 9.8.5).
    pub(crate) fn rewrite_destination(self, head: &mut RequestHead, upstream_has_tls: bool) {
        let rewritten = changed(head.headers.get(DESTINATION), |url| {
            let url = Url::parse(url)?;
            if !url.host().eq_ignore_ascii_case(host_and_port(self.site).0) {
                return None;
            }
            let path = match self.route {
                Some(route) => Cow::Owned(route.to_upstream_path(url.path)?),
                None => Cow::Borrowed(url.path),
            };
            let scheme = if upstream_has_tls { "https" } else { "http" };
            let authority = self.host_header.map_or(url.authority, HostHeader::as_str);
            Some(format!("{scheme}://{authority}{path}{}", url.rest))
        });
        if let Some(value) = rewritten {
            head.set(DESTINATION, value);
        }
    }

    /// Whether `authority` has the site's host, with any port.
    pub(crate) fn is_site(self, authority: &str) -> bool {
        let [host, site] = [authority, self.site].map(|text| host_and_port(text).0);
        host.trim_end_matches('.').eq_ignore_ascii_case(site.trim_end_matches('.'))
    }

    fn rewrite(
        self,
        headers: &mut HeaderMap,
        name: HeaderName,
        change: impl Fn(&str) -> Option<String>,
    ) {
        if let Some(value) = changed(headers.get(&name), change) {
            headers.insert(name, value);
        }
    }

    /// Returns the public form of `url`, or `None` if it needs no change.
    fn public_url(self, url: &str, server: &UpstreamUrl) -> Option<String> {
        let url = Url::parse(url)?;
        let port = url.port()?;
        let site_port = host_and_port(self.site).1;
        let (scheme, default_port) = if self.is_https { ("https", 443) } else { ("http", 80) };
        let site_port: u16 = site_port.map_or(Some(default_port), |port| port.parse().ok())?;
        let server_has_tls = server.scheme() == UpstreamScheme::Https;
        let server = match server.address() {
            UpstreamAddress::Tcp { authority, port } => Some((authority.host(), *port)),
            UpstreamAddress::Unix(_) => None,
        };
        // Another port on the same host may be another service.
        let port_matches = |expected_port: Option<u16>| {
            url.has_no_port()
                || expected_port == Some(port)
                || server.is_some_and(|(_, expected_port)| port == expected_port)
        };
        let is_host_header = self.host_header.is_some_and(|sent| {
            let (host, expected_port) = host_and_port(sent.as_str());
            url.host().eq_ignore_ascii_case(host)
                && port_matches(expected_port.and_then(|expected_port| expected_port.parse().ok()))
        });
        let is_server = server.is_some_and(|(host, expected_port)| {
            url.host().eq_ignore_ascii_case(host) && port == expected_port
        });
        let is_site = self.is_site(url.authority);
        // The application sends a client of plain HTTP to HTTPS. Undoing that would cause a loop.
        if url.has_tls && !self.is_https && (!server_has_tls || (is_site && !is_server)) {
            return None;
        }
        let path = if is_server || is_host_header {
            self.route.map_or(Cow::Borrowed(url.path), |route| route.to_public_path(url.path))
        } else {
            let is_public = url.has_tls == self.is_https && port == site_port;
            if !is_site || is_public || !port_matches(Some(site_port)) {
                return None;
            }
            Cow::Borrowed(url.path)
        };
        Some(format!("{scheme}://{}{path}{}", self.site, url.rest))
    }
}

/// An absolute `http` or `https` URL.
struct Url<'a> {
    has_tls: bool,
    authority: &'a str,
    path: &'a str,
    /// The query and the fragment.
    rest: &'a str,
}

impl<'a> Url<'a> {
    fn parse(text: &'a str) -> Option<Self> {
        let (scheme, tail) = text.split_once("://")?;
        let has_tls = scheme.eq_ignore_ascii_case("https");
        if !has_tls && !scheme.eq_ignore_ascii_case("http") {
            return None;
        }
        let (authority, tail) = tail.split_at(tail.find(['/', '?', '#']).unwrap_or(tail.len()));
        let (path, rest) = tail.split_at(tail.find(['?', '#']).unwrap_or(tail.len()));
        // Reject user information, which could disguise the actual host.
        (!authority.contains('@') && !authority.is_empty()).then_some(Self {
            has_tls,
            authority,
            path,
            rest,
        })
    }

    fn host(&self) -> &'a str {
        host_and_port(self.authority).0
    }

    fn has_no_port(&self) -> bool {
        host_and_port(self.authority).1.is_none()
    }

    fn port(&self) -> Option<u16> {
        let default = if self.has_tls { 443 } else { 80 };
        host_and_port(self.authority).1.map_or(Some(default), |port| port.parse().ok())
    }
}

/// Applies `change` to a header's value. `None` if the header stays as it is.
fn changed(
    value: Option<&HeaderValue>,
    change: impl Fn(&str) -> Option<String>,
) -> Option<HeaderValue> {
    change(std::str::from_utf8(value?.as_bytes()).ok()?)?.into_bytes().try_into().ok()
}

/// Applies `change` to each target of each `Link` header (RFC 8288, section 3).
fn change_links(headers: &mut HeaderMap, change: &dyn Fn(&str) -> Option<String>) {
    let Entry::Occupied(mut links) = headers.entry(LINK) else { return };
    for value in links.iter_mut() {
        if let Some(new) = changed(Some(value), |text| Some(with_changed_targets(text, change))) {
            *value = new;
        }
    }
}

fn with_changed_targets(links: &str, change: &dyn Fn(&str) -> Option<String>) -> String {
    let mut result = String::new();
    // A parameter's quoted value may contain angle brackets.
    let mut is_quoted = false;
    let mut chars = links.chars();
    while let Some(next) = chars.next() {
        result.push(next);
        match next {
            '"' => is_quoted = !is_quoted,
            '\\' if is_quoted => result.extend(chars.next()),
            '<' if !is_quoted => {
                let rest = chars.as_str();
                let (target, rest) = rest.split_at(rest.find('>').unwrap_or(rest.len()));
                result.push_str(change(target).as_deref().unwrap_or(target));
                chars = rest.chars();
            }
            _ => {}
        }
    }
    result
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sites::Upstream;
    use crate::upstream::ServerGroup;

    fn route(path: &str, rewrite: &str) -> Route {
        let upstream = Upstream::Http(ServerGroup::to("http://a".parse().unwrap()).unwrap());
        Route { path: path.into(), upstream, rewrite: Some(rewrite.into()) }
    }

    #[test]
    fn only_the_targets_of_links_change() {
        for (links, expected) in [
            ("<a>; rel=preload, <b,c>;as=style", "<A>; rel=preload, <B,C>;as=style"),
            (r#"<a>; title="<b> \" <c>", <d"e>, <f>"#, r#"<A>; title="<b> \" <c>", <D"E>, <F>"#),
            (r#"<>; title="<é"#, r#"<>; title="<é"#),
        ] {
            assert_eq!(with_changed_targets(links, &|url| Some(url.to_uppercase())), expected);
        }
    }

    fn rewritten(
        site: &str,
        server: &str,
        name: &HeaderName,
        value: &str,
        route: Option<&Route>,
    ) -> String {
        let mut headers = HeaderMap::new();
        headers.insert(name, HeaderValue::from_bytes(value.as_bytes()).unwrap());
        UrlRewriter { site, is_https: true, route, host_header: None }
            .rewrite_response(&mut headers, &server.parse().unwrap());
        String::from_utf8(headers[name].as_bytes().to_vec()).unwrap()
    }

    #[test]
    fn only_locations_of_this_site_are_rewritten() {
        const SERVER: &str = "http://127.0.0.1:3000";
        for (site, location, expected) in [
            // Apache behind another port: it uses the client's host and port, but its own scheme.
            ("localhost:8443", "http://localhost:8443/folder/", "https://localhost:8443/folder/"),
            (
                "localhost:8443",
                "http://localhost/folder/?a#b",
                "https://localhost:8443/folder/?a#b",
            ),
            ("localhost:8443", "https://localhost/folder/", "https://localhost:8443/folder/"),
            ("localhost:8443", "http://localhost:3000/", "https://localhost:8443/"),
            ("a.example", "http://A.example/x", "https://a.example/x"),
            ("a.example", "http://a.example", "https://a.example"),
            ("a.example", "http://a.example/grüße", "https://a.example/grüße"),
            ("a.example", "http://127.0.0.1:3000/x", "https://a.example/x"),
            ("a.example", "HTTP://a.example:3000/x", "https://a.example/x"),
            ("[2001:db8::1]:8443", "http://[2001:db8::1]/x", "https://[2001:db8::1]:8443/x"),
        ] {
            assert_eq!(
                rewritten(site, SERVER, &LOCATION, location, None),
                expected,
                "{site} {location}"
            );
        }
        for location in [
            "/folder/",
            "folder/",
            "//other.example/",
            "?page=2",
            "https://a.example/x",
            "https://a.example:443/x",
            "http://other.example/x",
            "http://b.a.example/x",
            "http://a.example.other.example/x",
            "http://a.example@other.example/",
            "http://a.example\\@other.example/",
            "http://a.example:9090/another-service",
            "http://127.0.0.1/x",
            "ftp://a.example/x",
            "http://a.example:port/",
            "mailto:a@a.example",
        ] {
            assert_eq!(rewritten("a.example", SERVER, &LOCATION, location, None), location);
        }
        assert_eq!(
            rewritten("a.example", "unix:/run/app.sock", &LOCATION, "http://a.example/x", None),
            "https://a.example/x"
        );
    }

    #[test]
    fn clients_of_plain_http_keep_their_scheme_unless_the_application_changes_it() {
        for (site, server, location, expected) in [
            ("a.example", "http://app:3000", "http://app:3000/x", "http://a.example/x"),
            ("a.example", "https://app", "https://app/x", "http://a.example/x"),
            ("a.example:81", "http://app", "http://a.example/x", "http://a.example:81/x"),
            ("a.example", "http://app", "http://a.example:80/x", "http://a.example:80/x"),
            ("a.example", "http://app", "https://a.example/x", "https://a.example/x"),
            ("a.example", "https://app", "https://a.example/x", "https://a.example/x"),
        ] {
            let mut headers =
                HeaderMap::from_iter([(LOCATION, HeaderValue::from_static(location))]);
            UrlRewriter { site, is_https: false, route: None, host_header: None }
                .rewrite_response(&mut headers, &server.parse().unwrap());
            assert_eq!(headers[LOCATION], expected, "{server} {location}");
        }
    }

    #[test]
    fn other_headers_and_route_prefixes_are_rewritten() {
        let server = "http://app:80";
        let rewrite = |name, value, route| rewritten("a.example", server, name, value, route);
        assert_eq!(rewrite(&CONTENT_LOCATION, "http://app/x", None), "https://a.example/x");
        assert_eq!(rewrite(&REFRESH, "5; url=http://app/x", None), "5; url=https://a.example/x");
        assert_eq!(
            rewrite(&REFRESH, "0;URL='http://a.example/x'", None),
            "0;URL='https://a.example/x'"
        );
        assert_eq!(rewrite(&REFRESH, "5", None), "5");
        let route = route("/api", "/");
        assert_eq!(
            rewrite(&LOCATION, "http://app/login?a", Some(&route)),
            "https://a.example/api/login?a"
        );
        // A URL with the site's own name has the site's own path already.
        assert_eq!(
            rewrite(&LOCATION, "http://a.example/login", Some(&route)),
            "https://a.example/login"
        );
        assert_eq!(rewrite(&LOCATION, "/login", Some(&route)), "/login");
    }

    #[test]
    fn destination_is_rewritten_to_the_upstream_url() {
        let route = route("/dav", "/");
        for (site, route, has_tls, destination, expected) in [
            (
                "localhost:8443",
                None,
                false,
                "https://localhost:8443/b%20c",
                "http://localhost:8443/b%20c",
            ),
            ("a.example", None, true, "https://a.example/b", "https://a.example/b"),
            ("a.example", Some(&route), false, "https://a.example/dav/b", "http://a.example/b"),
            (
                "a.example",
                Some(&route),
                false,
                "https://a.example/dav/..%2fb",
                "https://a.example/dav/..%2fb",
            ),
            ("a.example", None, false, "https://other.example/b", "https://other.example/b"),
            ("a.example", None, false, "/b", "/b"),
        ] {
            let mut headers = HeaderMap::new();
            headers.insert(DESTINATION, HeaderValue::from_static(destination));
            let mut head = RequestHead::from(headers);
            UrlRewriter { site, is_https: true, route, host_header: None }
                .rewrite_destination(&mut head, has_tls);
            assert_eq!(head.headers[DESTINATION], expected, "{destination}");
        }
    }
}
