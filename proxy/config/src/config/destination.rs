//! The `to` key of sites and routes.

use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;

use http::StatusCode;
use schemars::JsonSchema;
use serde::{Deserialize, Deserializer};

use super::redirect::Redirect;
use super::upstream_url::{InvalidUpstream, UpstreamUrl};

/// The destination of requests: a server, an `[[upstream]]`, a redirect, a fixed response or files.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema)]
#[schemars(inline, with = "String")]
pub enum Destination {
    /// A single server.
    Server(UpstreamUrl),
    /// The servers of the named `[[upstream]]`.
    Upstream(UpstreamName),
    /// A redirect, answered by the proxy itself.
    Redirect(Redirect),
    /// A fixed response with this status, as in `respond:403`.
    Respond(StatusCode),
    /// The files below this directory, as in `files:/srv/www`.
    Files(PathBuf),
}

/// The name of an `[[upstream]]`: 1 to 64 lower-case letters, digits, `-` and `_`.
#[derive(Debug, Clone, PartialEq, Eq, Hash, JsonSchema)]
#[schemars(inline, with = "String")]
pub struct UpstreamName(Box<str>);

/// Error parsing an [`UpstreamName`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0:?} is not a valid upstream name: use 1 to 64 lower-case letters, digits, '-' and '_'")]
pub struct InvalidUpstreamName(String);

impl Destination {
    /// Whether this is a fixed response that can have a body.
    pub(super) fn takes_body(&self) -> bool {
        let Self::Respond(status) = self else { return false };
        !matches!(status.as_u16(), 204 | 205 | 304)
    }
}

impl UpstreamName {
    /// Returns the name of the implicit upstream created when `to` is a URL. It is empty, so no
    /// configured name can collide with it.
    pub(super) fn implicit() -> Self {
        Self("".into())
    }

    /// The name as text.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for UpstreamName {
    type Err = InvalidUpstreamName;

    fn from_str(text: &str) -> Result<Self, InvalidUpstreamName> {
        let allowed = |byte: u8| {
            byte.is_ascii_lowercase() || byte.is_ascii_digit() || matches!(byte, b'-' | b'_')
        };
        if (1..=64).contains(&text.len()) && text.bytes().all(allowed) {
            Ok(Self(text.into()))
        } else {
            Err(InvalidUpstreamName(text.to_owned()))
        }
    }
}

impl FromStr for Destination {
    type Err = InvalidUpstream;

    /// Anything that has no known prefix and is no valid upstream name is parsed as a URL.
    fn from_str(text: &str) -> Result<Self, InvalidUpstream> {
        if let Some(redirect) = Redirect::parse(text) {
            return redirect
                .map(Self::Redirect)
                .map_err(|reason| InvalidUpstream::new(text, reason));
        }
        if let Some(status) = text.strip_prefix("respond:") {
            let reason =
                "write a status from 200 to 599, as in respond:403, and any text in `body`";
            let status = status.trim_start().parse::<StatusCode>().ok();
            let status = status.filter(|status| (200..600).contains(&status.as_u16()));
            return status.map(Self::Respond).ok_or_else(|| InvalidUpstream::new(text, reason));
        }
        if let Some(root) = text.strip_prefix("files:").map(str::trim_start) {
            if root.is_empty() || root.contains('\0') {
                return Err(InvalidUpstream::new(text, "write a directory, as in files:/srv/www"));
            }
            return Ok(Self::Files(root.into()));
        }
        if text.starts_with(['/', '.', '~']) || text.starts_with("file:") {
            let reason = "write a directory as files:/srv/www, a socket as unix:/run/app.sock, and \
                          a redirect as redirect:/path";
            return Err(InvalidUpstream::new(text, reason));
        }
        match text.parse() {
            Ok(name) => Ok(Self::Upstream(name)),
            Err(_) => text.parse().map(Self::Server),
        }
    }
}

impl From<UpstreamUrl> for Destination {
    fn from(url: UpstreamUrl) -> Self {
        Self::Server(url)
    }
}

impl fmt::Display for UpstreamName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl<'de> Deserialize<'de> for UpstreamName {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer)?.parse().map_err(serde::de::Error::custom)
    }
}

impl<'de> Deserialize<'de> for Destination {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        // Given a bare port number, serde's default message would ask for a string, but quoted
        // digits parse as an upstream name. This visitor gives better advice.
        struct Visitor;

        impl serde::de::Visitor<'_> for Visitor {
            type Value = Destination;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(
                    "a server, as in \"http://127.0.0.1:3000\", or the name of an [[upstream]]",
                )
            }

            fn visit_str<E: serde::de::Error>(self, text: &str) -> Result<Destination, E> {
                text.parse().map_err(E::custom)
            }
        }

        deserializer.deserialize_str(Visitor)
    }
}
