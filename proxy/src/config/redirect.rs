//! Redirect destinations.

use std::str::FromStr;

use http::HeaderValue;
use http::uri::{PathAndQuery, Uri};

/// A redirect target, such as `redirect:https://www.example.org`.
///
/// If the URL has no path or ends with a slash, the request's path and query are appended. Any
/// other URL is used unchanged for all requests.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Redirect {
    /// The target URL, without a trailing slash if `keeps_path` is set.
    address: Box<str>,
    keeps_path: bool,
    is_permanent: bool,
}

const PERMANENT: &str = "redirect:";
const TEMPORARY: &str = "redirect-temporary:";

impl Redirect {
    /// Parses a redirect. Returns `None` if `text` has no redirect prefix.
    pub(super) fn parse(text: &str) -> Option<Result<Self, &'static str>> {
        let (address, is_permanent) = match text.strip_prefix(PERMANENT) {
            Some(address) => (address, true),
            None => (text.strip_prefix(TEMPORARY)?, false),
        };
        Some(Self::new(address.trim_start(), is_permanent))
    }

    fn new(address: &str, is_permanent: bool) -> Result<Self, &'static str> {
        const SYNTAX_HINT: &str = "write it as redirect:https://www.example.org";
        let uri = Uri::from_str(address).map_err(|_| SYNTAX_HINT)?;
        if !matches!(uri.scheme_str(), Some("http" | "https"))
            || HeaderValue::from_str(address).is_err()
        {
            return Err(SYNTAX_HINT);
        }
        if uri.authority().is_none_or(|authority| authority.as_str().contains('@')) {
            return Err("it must have a host and no user name");
        }
        let has_query_or_fragment = address.contains(['?', '#']);
        // `http::Uri` gives an address without a path the path "/".
        let keeps_path = !has_query_or_fragment && uri.path().ends_with('/');
        let address = if keeps_path { address.trim_end_matches('/') } else { address };
        Ok(Self { address: address.into(), keeps_path, is_permanent })
    }

    /// Whether clients may cache the redirect.
    pub(crate) fn is_permanent(&self) -> bool {
        self.is_permanent
    }

    /// Returns the target's host and port if its scheme is HTTPS.
    pub(super) fn https(&self) -> Option<(String, u16)> {
        let uri = Uri::from_str(&self.address).ok()?;
        let port = uri.port_u16().unwrap_or(443);
        (uri.scheme_str() == Some("https")).then(|| Some((uri.host()?.to_owned(), port)))?
    }

    /// Whether the redirect leaves the request's path unchanged.
    pub(super) fn keeps_whole_path(&self) -> bool {
        self.keeps_path && Uri::from_str(&self.address).is_ok_and(|uri| uri.path() == "/")
    }

    /// Returns the `Location` for a request with this target.
    pub(crate) fn location(&self, target: &Uri) -> String {
        let path = target.path_and_query().map_or("/", PathAndQuery::as_str);
        match (self.keeps_path, path.starts_with('/')) {
            (true, true) => format!("{}{path}", self.address),
            // `OPTIONS *` has no path.
            (true, false) => format!("{}/", self.address),
            (false, _) => self.address.to_string(),
        }
    }
}

impl std::fmt::Display for Redirect {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let kind = if self.is_permanent { PERMANENT } else { TEMPORARY };
        write!(f, "{kind}{}{}", self.address, if self.keeps_path { "/" } else { "" })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_path_is_kept_unless_the_address_has_one() {
        for (to, request, expected) in [
            ("redirect:https://a.example", "/x/y?z=1", "https://a.example/x/y?z=1"),
            ("redirect:https://a.example/", "/x", "https://a.example/x"),
            ("redirect:http://a.example:8080/new/", "/x", "http://a.example:8080/new/x"),
            ("redirect:https://a.example/gone", "/x?y", "https://a.example/gone"),
            ("redirect:https://a.example/?from=b", "/x", "https://a.example/?from=b"),
            ("redirect:https://a.example/app#/login", "/x", "https://a.example/app#/login"),
            ("redirect:https://a.example", "//evil.example/x", "https://a.example//evil.example/x"),
            ("redirect:https://a.example", "*", "https://a.example/"),
        ] {
            let redirect = Redirect::parse(to).unwrap().unwrap();
            assert_eq!(redirect.location(&request.parse().unwrap()), expected, "{to}");
            assert!(redirect.is_permanent());
        }
        assert!(
            !Redirect::parse("redirect-temporary:https://a.example")
                .unwrap()
                .unwrap()
                .is_permanent()
        );
    }

    #[test]
    fn target_must_be_an_http_url() {
        assert_eq!(Redirect::parse("http://127.0.0.1:3000"), None);
        for wrong in [
            "",
            "a.example",
            "/x",
            "ftp://a.example",
            "https://",
            "https://u@a.example",
            "https://a b",
        ] {
            assert!(Redirect::parse(&format!("redirect:{wrong}")).unwrap().is_err(), "{wrong}");
        }
    }
}
