//! The address of a PostgreSQL server.

use core::fmt;
use core::str::FromStr;
use std::path::PathBuf;

use serde::Deserialize;

use crate::host_and_port::host_and_port;

const DEFAULT_PORT: u16 = 5432;

/// The name of PostgreSQL's Unix socket, up to the port.
const SOCKET_PREFIX: &str = ".s.PGSQL.";

/// The address of a PostgreSQL server.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub enum Host {
    /// Written as `host:port`. Without a port, it is 5432.
    Tcp {
        /// Name or address; IPv6 without brackets.
        host: String,
        /// The port.
        port: u16,
    },
    /// A Unix socket. Written as its absolute path, or as its directory if the port is 5432.
    Unix(PathBuf),
}

/// A string that is not a valid host. The error omits it, because a connection string may contain a
/// password.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "expected a PostgreSQL host such as db-1.example.org:5432, [2001:db8::1] or /run/postgresql"
)]
pub struct InvalidHost;

impl FromStr for Host {
    type Err = InvalidHost;

    fn from_str(text: &str) -> Result<Self, InvalidHost> {
        if !text.starts_with('/') {
            let (host, port) = host_and_port(text, DEFAULT_PORT).ok_or(InvalidHost)?;
            return Ok(Self::Tcp { host: host.to_owned(), port });
        }
        if text.contains(char::is_control) {
            return Err(InvalidHost);
        }
        let mut path = PathBuf::from(text);
        if !text.rsplit('/').next().is_some_and(|name| name.starts_with(SOCKET_PREFIX)) {
            path.push(format!("{SOCKET_PREFIX}{DEFAULT_PORT}"));
        }
        Ok(Self::Unix(path))
    }
}

impl TryFrom<String> for Host {
    type Error = InvalidHost;

    fn try_from(text: String) -> Result<Self, InvalidHost> {
        text.parse()
    }
}

impl fmt::Display for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Tcp { host, port } if host.contains(':') => write!(f, "[{host}]:{port}"),
            Self::Tcp { host, port } => write!(f, "{host}:{port}"),
            Self::Unix(path) => write!(f, "{}", path.display()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_is_an_address_or_a_socket() {
        for (text, displayed) in [
            ("db-1.example.org", "db-1.example.org:5432"),
            ("[2001:db8::1]:5433", "[2001:db8::1]:5433"),
            ("/run/postgresql/", "/run/postgresql/.s.PGSQL.5432"),
            ("/run/postgresql/.s.PGSQL.5433", "/run/postgresql/.s.PGSQL.5433"),
        ] {
            assert_eq!(text.parse::<Host>().unwrap().to_string(), displayed);
        }
        for text in ["", "postgres://hsm:secret@db/hsm", "a,b", "::1", "run/postgresql", "/a\0"] {
            assert_eq!(text.parse::<Host>(), Err(InvalidHost), "{text}");
        }
    }
}
