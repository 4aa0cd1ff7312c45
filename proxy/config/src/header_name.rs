//! Compares header names as upstreams may, and lists the names that only the proxy may set.
//!
//! CGI turns `-` into `_`, PHP also `.`, and lighttpd all punctuation. To them, `X.Real.IP` is
//! `X-Real-IP`. All changes to a request go through `RequestHead`, which compares [`FoldedName`]s.

use http::HeaderName;

/// Prefixes of the headers in which this proxy, nginx, Apache and HAProxy describe a client's
/// certificate. The headers of Envoy and Traefik begin with `X-Forwarded-`.
const CERTIFICATE_PREFIXES: [&str; 5] =
    ["client-cert", "x-client-cert", "x-ssl-client", "ssl-client", "x-ssl-cert"];

/// A header name in which all punctuation characters are equal.
#[derive(Clone, Copy)]
pub struct FoldedName<'a>(&'a [u8]);

impl<'a> FoldedName<'a> {
    #[inline]
    pub fn new(name: &'a HeaderName) -> Self {
        Self(name.as_str().as_bytes())
    }

    /// Whether this is one of `names`, which must be in lower case.
    #[inline]
    pub fn is_any(self, names: &[&'static str]) -> bool {
        names.iter().any(|name| self == Self(name.as_bytes()))
    }

    /// Whether the header describes a client's certificate.
    #[inline]
    pub fn is_certificate_header(self) -> bool {
        matches!(self.0, [b'c', b'l', ..] | [b's', b's', ..] | [b'x', ..])
            && CERTIFICATE_PREFIXES.iter().any(|prefix| self.starts_with(prefix.as_bytes()))
    }

    /// Whether the header describes the original client or request, as a load balancer reports it.
    #[inline]
    pub fn is_forwarding_header(self) -> bool {
        matches!(self.0, [b'f' | b'x', ..])
            && (self.is_any(&["forwarded", "x-real-ip"]) || self.starts_with(b"x-forwarded-"))
    }

    #[inline]
    fn starts_with(self, prefix: &[u8]) -> bool {
        let is_same = |(a, b): (&u8, &u8)| {
            a == b || !(b.is_ascii_alphanumeric() || a.is_ascii_alphanumeric())
        };
        self.0.len() >= prefix.len() && self.0.iter().zip(prefix).all(is_same)
    }
}

impl PartialEq for FoldedName<'_> {
    #[inline]
    fn eq(&self, other: &Self) -> bool {
        self.0.len() == other.0.len() && self.starts_with(other.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns `name` with each punctuation character of RFC 9110, section 5.6.2, in place of `-`.
    fn spellings(name: &str) -> impl Iterator<Item = HeaderName> {
        "!#$%&'*+-.^_`|~".chars().map(move |c| name.replace('-', &c.to_string()).parse().unwrap())
    }

    #[test]
    fn only_punctuation_is_folded() {
        let name = HeaderName::from_static("x-user");
        assert!(spellings("X-User").all(|other| FoldedName::new(&other) == FoldedName::new(&name)));
        for other in ["xuser", "x0user", "xauser", "x--user", "x-user-", "x-use", "x-use_"] {
            let other = HeaderName::from_static(other);
            assert!(FoldedName::new(&other) != FoldedName::new(&name), "{other}");
            assert!(FoldedName::new(&name) != FoldedName::new(&other), "{other}");
        }
    }

    #[test]
    fn the_headers_of_the_proxy_are_recognized_in_any_spelling() {
        let certificate = ["client-cert-chain", "x-client-cert-verified", "ssl-client-s-dn"];
        for name in CERTIFICATE_PREFIXES.into_iter().chain(certificate).flat_map(spellings) {
            assert!(FoldedName::new(&name).is_certificate_header(), "{name}");
        }
        for name in ["forwarded", "x-forwarded-for", "x-real-ip"].into_iter().flat_map(spellings) {
            assert!(FoldedName::new(&name).is_forwarding_header(), "{name}");
        }
        let others = ["client", "x-client", "x-ssl", "x-real-ipx", "x-forwardedfor", "from"];
        for name in others.into_iter().flat_map(spellings) {
            let folded = FoldedName::new(&name);
            assert!(!folded.is_certificate_header() && !folded.is_forwarding_header(), "{name}");
        }
    }
}
