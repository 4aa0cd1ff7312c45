//! The `[[route]]` tables.

use std::collections::HashSet;
use std::str::FromStr;

use schemars::JsonSchema;
use serde::{Deserialize, Deserializer};

use super::Config;
use super::destination::Destination;
use super::host::HostPattern;
use super::violation::Violation;

/// `[[route]]`: a separate destination for a path prefix of a site.
#[derive(Debug, Clone, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub struct RouteSettings {
    /// One of the site's hosts, as it is written there.
    #[schemars(with = "String")]
    pub site: HostPattern,
    /// The path prefix to match. It must be followed by a slash or the end of the path.
    pub path: RoutePath,
    /// Where these requests go.
    pub to: Destination,
    /// Whether to remove the prefix from the upstream request.
    #[serde(default)]
    pub strip_prefix: bool,
    /// The replacement for the prefix in the upstream request.
    pub rewrite: Option<RoutePath>,
}

/// A path prefix in normalized form: no percent-encoding and no empty or dot segments.
#[derive(Debug, Clone, PartialEq, Eq, Hash, JsonSchema)]
#[schemars(inline, with = "String")]
pub struct RoutePath(pub(crate) Box<str>);

/// Error parsing a [`RoutePath`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{text:?} is not a route's path: {reason}")]
pub struct InvalidRoutePath {
    text: String,
    reason: &'static str,
}

impl FromStr for RoutePath {
    type Err = InvalidRoutePath;

    fn from_str(text: &str) -> Result<Self, InvalidRoutePath> {
        let invalid = |reason| Err(InvalidRoutePath { text: text.to_owned(), reason });
        if !text.starts_with('/') {
            return invalid("it must begin with a slash");
        }
        let plain = |byte: u8| byte.is_ascii_alphanumeric() || b"/-._~!$&'()*+,=:@".contains(&byte);
        if !text.bytes().all(plain) {
            return invalid(
                "only letters, digits and -._~!$&'()*+,=:@ are allowed, without percent-encoding",
            );
        }
        let mut segments = text[1..].split('/').peekable();
        while let Some(segment) = segments.next() {
            let is_last = segments.peek().is_none();
            if segment == "." || segment == ".." || (segment.is_empty() && !is_last) {
                return invalid("it must not contain an empty, . or .. segment");
            }
        }
        Ok(Self(text.into()))
    }
}

impl<'de> Deserialize<'de> for RoutePath {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer)?.parse().map_err(serde::de::Error::custom)
    }
}

/// Checks constraints between routes and sites.
pub(super) fn validate(config: &Config) -> Result<(), Violation> {
    let mut seen = HashSet::new();
    for (index, route) in config.routes.iter().enumerate() {
        let RouteSettings { site, path, .. } = route;
        let reason = match config.sites.iter().position(|settings| settings.host.contains(site)) {
            None => "no [[site]] has this host",
            Some(_) if route.strip_prefix && route.rewrite.is_some() => {
                "strip-prefix and rewrite are mutually exclusive; rewrite = \"/\" also strips \
                 the prefix"
            }
            Some(owner) if !seen.insert((owner, path)) => {
                "this path of the site has a route already"
            }
            Some(_) => continue,
        };
        let message = format!("route {} of {site}: {reason}", path.0);
        return Err(Violation::at_table("route", index, message));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ambiguous_paths_are_rejected() {
        for valid in ["/", "/api", "/api/", "/a/b.c/@x"] {
            assert!(valid.parse::<RoutePath>().is_ok(), "{valid}");
        }
        for invalid in [
            "", "api", "//", "/a//b", "/a/../b", "/.", "/a%20b", "/a?b", "/a;b", "/ä", "/a\\b",
            "/a b",
        ] {
            assert!(invalid.parse::<RoutePath>().is_err(), "{invalid}");
        }
    }
}
