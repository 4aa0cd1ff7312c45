//! Determines which host a request is for.

use std::net::IpAddr;

use http::header::HOST;
use http::request::Parts;
use http::uri::{PathAndQuery, Uri};
use http::{HeaderValue, Method, Version};

use super::Client;
use super::recorder::RequestRecord;
use crate::http::respond::ForwardError;
use crate::peers::connection::ClientConnection;

/// The host that a request is for.
#[derive(Debug)]
pub(super) struct Target<'a> {
    /// The host and port as the client wrote them (RFC 3986, section 3.2, without user
    /// information).
    pub(super) authority: &'a str,
    /// The host without port and trailing dot, in its original case.
    pub(super) host: &'a str,
    /// Whether the request already has a `Host` header with exactly this authority.
    pub(super) host_is_sent: bool,
}

impl<'a> Target<'a> {
    /// Reads the target from a request's head. Refuses ambiguous requests (RFC 9112, section 3.2;
    /// RFC 9113, section 8.3.1).
    pub(super) fn from_request(request: &'a Parts) -> Result<Self, ForwardError> {
        if request.method == Method::CONNECT || request.method == Method::TRACE {
            return Err(ForwardError::MethodNotAllowed);
        }
        check_path(request)?;
        let mut fields = request.headers.get_all(HOST).iter();
        let field = fields.next();
        if fields.next().is_some() {
            return Err(ForwardError::BadRequest("more than one Host header"));
        }
        let field = match field {
            Some(field) => Some(
                // `host_of` checks the characters.
                str::from_utf8(field.as_bytes())
                    .map_err(|_| ForwardError::BadRequest("the Host header is not a host name"))?,
            ),
            None => None,
        };
        let from_uri = request.uri.authority().map(http::uri::Authority::as_str);
        let authority = match (from_uri, field) {
            // In RFC 9112, the request line takes precedence. But servers that only read the header
            // would answer for another site.
            (Some(uri), Some(field)) if !uri.eq_ignore_ascii_case(field) => {
                return Err(ForwardError::BadRequest(
                    "the request target and the Host header differ",
                ));
            }
            (Some(_), None) if request.version == Version::HTTP_11 => {
                return Err(ForwardError::BadRequest("no Host field"));
            }
            (Some(uri), _) => uri,
            (None, Some(field)) => field,
            (None, None) => return Err(ForwardError::BadRequest("no Host field")),
        };
        let host = host_of(authority)
            .ok_or(ForwardError::BadRequest("the Host header is not a host name"))?;
        Ok(Self { authority, host, host_is_sent: field == Some(authority) })
    }
}

/// Adds `Host` to an HTTP/1.0 request that names no host, as health checks often do. The value is
/// the host of the handshake, or else a name of the default site. Without either, the request is
/// left unchanged.
#[cold]
pub(super) fn add_missing_host(client: &Client, request: &mut Parts) {
    if request.headers.contains_key(HOST) || request.uri.authority().is_some() {
        return;
    }
    let Some(settings) = client.settings.upgrade() else { return };
    let sites = settings.sites.on(client.connection.listener);
    let ClientConnection { sni, local, .. } = &*client.connection;
    let name = sites.handshake_host(sni.as_deref(), local.ip());
    let name = name.filter(|name| client.connection.is_https() && sites.find(name).is_some());
    let in_url =
        |name: &str| if name.contains(':') { format!("[{name}]") } else { name.to_owned() };
    let host = name.map(in_url).or_else(|| {
        let hosts = &sites.default_site()?.hosts;
        let exact = hosts.iter().find(|host| !host.is_any() && host.wildcard_suffix().is_none());
        // A default site with only wildcards also answers for the proxy's address.
        Some(match (exact, client.connection.local.ip().to_canonical()) {
            (Some(name), _) => name.to_url_host(),
            (None, IpAddr::V4(address)) => address.to_string(),
            (None, IpAddr::V6(address)) => format!("[{address}]"),
        })
    });
    if let Some(host) = host.and_then(|host| HeaderValue::try_from(host).ok()) {
        request.headers.insert(HOST, host);
    }
}

/// Selects the access log for a request that is refused before its site is known. It is that of the
/// site that the request names, or else its handshake.
#[cold]
pub(super) fn log_refused(client: &Client, request: &Parts, record: &mut RequestRecord) {
    let header = request.headers.get(HOST).and_then(|it| host_of(it.to_str().ok()?));
    let hosts = [request.uri.host().and_then(host_of), header, client.connection.sni.as_deref()];
    if let Some(site) = hosts.into_iter().flatten().find_map(|host| client.site_for(host).ok()) {
        client.recorder.log_under(record, site);
    }
}

/// Returns only the path and query, as they are sent to the upstream.
pub(super) fn origin_form(uri: Uri) -> Uri {
    if uri.scheme().is_none() && uri.authority().is_none() {
        return uri;
    }
    Uri::from(uri.into_parts().path_and_query.unwrap_or_else(|| PathAndQuery::from_static("/")))
}

fn check_path(request: &Parts) -> Result<(), ForwardError> {
    let uri = &request.uri;
    match uri.scheme_str() {
        Some("http" | "https") => {}
        Some(_) => return Err(ForwardError::BadRequest("the scheme is neither http nor https")),
        // The authority form is only valid for CONNECT.
        None if uri.authority().is_some() && request.version < Version::HTTP_2 => {
            return Err(ForwardError::BadRequest("the request target is not a path"));
        }
        None => {}
    }
    let path = uri.path();
    if path.starts_with('/')
        || path.is_empty()
        || (path == "*" && request.method == Method::OPTIONS)
    {
        Ok(())
    } else {
        Err(ForwardError::BadRequest("the request target is not a path"))
    }
}

/// Returns the host of an authority. `None` if this isn't `host [":" port]` with a name, an IPv4
/// address, or an IPv6 address in brackets.
fn host_of(authority: &str) -> Option<&str> {
    let (host, port) = match authority.strip_prefix('[') {
        Some(rest) => {
            let end = rest.find(']')?;
            if !rest[..end]
                .bytes()
                .all(|byte| byte.is_ascii_hexdigit() || byte == b':' || byte == b'.')
            {
                return None;
            }
            (&authority[..end + 2], &authority[end + 2..])
        }
        None => {
            static IS_ALLOWED: [bool; 256] = {
                let mut table = [false; 256];
                let mut byte = 0_u8;
                while byte.is_ascii() {
                    table[byte as usize] =
                        byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'.' | b'_');
                    byte += 1;
                }
                table
            };
            let allowed = |byte: &u8| IS_ALLOWED[usize::from(*byte)];
            authority.split_at(authority.bytes().take_while(allowed).count())
        }
    };
    let port_is_valid = match port.strip_prefix(':') {
        Some(digits) => digits.len() <= 5 && digits.bytes().all(|byte| byte.is_ascii_digit()),
        None => port.is_empty(),
    };
    let host = host.strip_suffix('.').unwrap_or(host);
    (port_is_valid && !host.is_empty() && host.len() <= 255).then_some(host)
}

#[cfg(test)]
mod tests {
    use http::Request;

    use super::*;

    fn parts(version: Version, method: &str, uri: &str, hosts: &[&str]) -> Parts {
        let mut request = Request::builder().version(version).method(method).uri(uri);
        for host in hosts {
            request = request.header(HOST, *host);
        }
        request.body(()).unwrap().into_parts().0
    }

    #[test]
    fn the_host_is_taken_from_the_request() {
        use Version as V;
        for (version, uri, hosts, host) in [
            (V::HTTP_11, "/", &["example.org"][..], "example.org"),
            (V::HTTP_11, "/a?b", &["Example.org:8443"], "Example.org"),
            (V::HTTP_11, "/", &["example.org."], "example.org"),
            (V::HTTP_11, "/", &["example.org.:443"], "example.org"),
            (V::HTTP_11, "/", &["[::1]:8443"], "[::1]"),
            (V::HTTP_11, "https://example.org/x", &["Example.org"], "example.org"),
            (V::HTTP_10, "http://example.org:80", &[], "example.org"),
            (V::HTTP_2, "https://example.org/x", &[], "example.org"),
            (V::HTTP_2, "https://example.org/x", &["EXAMPLE.org"], "example.org"),
        ] {
            let parts = parts(version, "GET", uri, hosts);
            assert_eq!(Target::from_request(&parts).unwrap().host, host, "{uri} {hosts:?}");
        }
    }

    #[test]
    fn ambiguous_requests_are_refused() {
        use Version as V;
        for (version, method, uri, hosts) in [
            (V::HTTP_11, "GET", "/", &[][..]),
            (V::HTTP_11, "GET", "/", &[""]),
            (V::HTTP_11, "GET", "/", &["a", "a"]),
            (V::HTTP_11, "GET", "/", &["a b"]),
            (V::HTTP_11, "GET", "/", &["a, b"]),
            (V::HTTP_11, "GET", "/", &["a/b"]),
            (V::HTTP_11, "GET", "/", &["user@a"]),
            (V::HTTP_11, "GET", "/", &["a:b"]),
            (V::HTTP_11, "GET", "/", &["a:123456"]),
            (V::HTTP_11, "GET", "/", &["[::1"]),
            (V::HTTP_11, "GET", "/", &["[::1]x"]),
            (V::HTTP_11, "GET", "/", &["."]),
            (V::HTTP_11, "GET", "*", &["a"]),
            (V::HTTP_11, "GET", "a:80", &["a"]),
            (V::HTTP_11, "GET", "ftp://a/", &["a"]),
            (V::HTTP_11, "GET", "https://a/", &["b"]),
            (V::HTTP_11, "GET", "https://a/", &["a:8443"]),
            (V::HTTP_11, "GET", "https://a/", &[]),
            (V::HTTP_2, "GET", "https://a/", &["b"]),
            (V::HTTP_2, "GET", "https://user@a/", &[]),
            (V::HTTP_11, "CONNECT", "a:80", &["a"]),
            (V::HTTP_11, "TRACE", "/", &["a"]),
        ] {
            let parts = parts(version, method, uri, hosts);
            assert!(Target::from_request(&parts).is_err(), "{method} {uri} {hosts:?}");
        }
    }

    #[test]
    fn only_path_and_query_go_upstream() {
        for (uri, upstream) in [
            ("/a?b=c", "/a?b=c"),
            ("https://example.org/a?b", "/a?b"),
            ("https://example.org", "/"),
            ("*", "*"),
        ] {
            assert_eq!(origin_form(uri.parse().unwrap()).to_string(), upstream);
        }
    }
}
