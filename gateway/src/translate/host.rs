//! The host names of listeners and routes.

use std::fmt;
use std::net::IpAddr;

use hsm_proxy_config::config::HostPattern;

use super::condition::Problem;

/// A name, the suffix of a wildcard with its leading dot, or the empty suffix for all names.
#[derive(Clone, Copy, Debug, Eq, Hash, Ord, PartialEq, PartialOrd)]
pub(super) struct Host<'a>(&'a str);

impl<'a> Host<'a> {
    pub(super) const ANY: Self = Self("");

    /// Parses `example.org` or `*.example.org`. The CRDs accept some names that the proxy doesn't.
    pub(super) fn parse(text: &'a str) -> Result<Self, Problem> {
        let name = text.strip_prefix("*.").unwrap_or(text);
        let host = Self(text.strip_prefix('*').unwrap_or(text));
        let written = host.to_string();
        let is_valid = !name.is_empty()
            && !name.starts_with('.')
            && !name.contains('*')
            && name.parse::<IpAddr>().is_err()
            && written.parse::<HostPattern>().is_ok_and(|parsed| parsed.as_str() == written);
        if !is_valid {
            return Err(Problem::unsupported(format!("{text:?} is not a DNS name in lower case")));
        }
        Ok(host)
    }

    /// Checks that `text` is a name without a wildcard.
    pub(super) fn precise(text: &'a str) -> Result<&'a str, Problem> {
        if text.contains('*') {
            return Err(Problem::unsupported(format!("{text:?} must not be a wildcard")));
        }
        Self::parse(text).map(|_| text)
    }

    /// Returns the more specific host if one includes the other.
    pub(super) fn intersection(self, other: Self) -> Option<Self> {
        let (wide, narrow) =
            if self.0.len() < other.0.len() { (self, other) } else { (other, self) };
        narrow.with_wildcards().any(|host| host == wide).then_some(narrow)
    }

    /// Returns this host, and the suffixes that include it, most specific first.
    pub(super) fn with_wildcards(self) -> impl Iterator<Item = Self> {
        let text = self.0;
        let suffixes = text.match_indices('.').map(move |(dot, _)| Self(&text[dot..]));
        [self].into_iter().chain(suffixes).chain([Self::ANY])
    }
}

impl fmt::Display for Host<'_> {
    /// Writes the proxy's syntax, in which `**` matches one or more labels.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            "" => f.write_str("*"),
            suffix if suffix.starts_with('.') => write!(f, "**{suffix}"),
            name => f.write_str(name),
        }
    }
}
