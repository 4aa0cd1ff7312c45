//! Engine addresses.

use core::fmt;
use core::str::FromStr;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::ClientConfig;
use rustls::pki_types::ServerName;

/// The address of an engine, and whether it is reached over TLS.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Endpoint {
    /// A Unix socket, by its path (at most 107 bytes, see `unix(7)`).
    Unix(PathBuf),
    /// A port of another machine, over TLS 1.3 with certificates on both sides.
    Tcp(TcpEndpoint),
}

/// An engine on another machine. Two are equal if their addresses are.
#[derive(Clone)]
pub struct TcpEndpoint {
    pub(crate) host: ServerName<'static>,
    pub(crate) port: u16,
    /// What the engine's certificate must be for, if that is not the host.
    pub(crate) name: Option<TlsName>,
    pub(crate) tls: ClientTls,
    /// Whether the client also has engines on its own machine, where it can log in by its uid.
    pub(crate) is_beside_local: bool,
}

/// The client's certificate with its key, and the CA of the engines.
#[derive(Clone)]
pub(crate) struct ClientTls(pub(crate) Arc<ClientConfig>);

impl fmt::Debug for ClientTls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ClientTls(..)")
    }
}

/// A DNS name or an IP address that the certificate of a cluster is for. All its engines show the
/// same one, so a single name is enough for whatever addresses they have.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TlsName(ServerName<'static>);

/// The text is neither a DNS name nor an IP address.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{text:?} is neither a DNS name nor an IP address")]
pub struct TlsNameError {
    text: String,
}

/// The address of an engine as text: a path, or `tcp://host:port`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum EngineAddress {
    /// A Unix socket, by its path.
    Unix(PathBuf),
    /// A port of a host, which may be an IP address; the engine's certificate must be for it.
    Tcp {
        /// Name or address.
        host: ServerName<'static>,
        /// Port.
        port: u16,
    },
}

/// The text is not an address of an engine.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "{text:?} is not an engine address: expected the path of a socket, tcp://name:port or \
     tcp://[IPv6 address]:port"
)]
pub struct AddressError {
    text: String,
}

impl FromStr for TlsName {
    type Err = TlsNameError;

    fn from_str(text: &str) -> Result<Self, TlsNameError> {
        match ServerName::try_from(text) {
            Ok(name) => Ok(Self(name.to_owned())),
            Err(_) => Err(TlsNameError { text: text.to_owned() }),
        }
    }
}

impl From<ServerName<'static>> for TlsName {
    fn from(name: ServerName<'static>) -> Self {
        Self(name)
    }
}

impl TcpEndpoint {
    /// What the engine's certificate must be for.
    pub(crate) fn certified_name(&self) -> &ServerName<'static> {
        self.name.as_ref().map_or(&self.host, |TlsName(name)| name)
    }
}

impl EngineAddress {
    /// Port of an address that names none: the port of replica 0.
    pub const DEFAULT_PORT: u16 = 2223;
}

/// The sockets `engine-0.sock`, `engine-1.sock` and so on in a directory, sorted by name.
///
/// # Errors
///
/// Errors of reading the directory.
pub fn sockets_in(directory: &Path) -> io::Result<Vec<PathBuf>> {
    let is_socket = |path: &PathBuf| {
        let name = path.file_name().and_then(|name| name.to_str());
        name.is_some_and(|name| name.starts_with("engine-") && name.ends_with(".sock"))
    };
    let mut sockets: Vec<PathBuf> = directory
        .read_dir()?
        .filter_map(|entry| Some(entry.ok()?.path()))
        .filter(is_socket)
        .collect();
    sockets.sort_unstable();
    Ok(sockets)
}

impl FromStr for EngineAddress {
    type Err = AddressError;

    fn from_str(text: &str) -> Result<Self, AddressError> {
        let wrong = || AddressError { text: text.to_owned() };
        let Some(place) = text.strip_prefix("tcp://") else {
            return if text.is_empty() || text.contains("://") {
                Err(wrong())
            } else {
                Ok(Self::Unix(text.into()))
            };
        };
        let (host, port) = match place.strip_prefix('[') {
            Some(rest) => rest.split_once(']').ok_or_else(wrong)?,
            None => place.split_at(place.find(':').unwrap_or(place.len())),
        };
        let port = match port.strip_prefix(':') {
            Some(port) => port.parse().ok().filter(|&port| port != 0).ok_or_else(wrong)?,
            None if port.is_empty() => Self::DEFAULT_PORT,
            None => return Err(wrong()),
        };
        let host = ServerName::try_from(host).map_err(|_| wrong())?.to_owned();
        Ok(Self::Tcp { host, port })
    }
}

impl fmt::Display for EngineAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unix(path) => path.display().fmt(f),
            Self::Tcp { host, port } => write_tcp(f, host, *port),
        }
    }
}

impl Endpoint {
    pub(crate) fn address(&self) -> EngineAddress {
        match self {
            Self::Unix(path) => EngineAddress::Unix(path.clone()),
            Self::Tcp(TcpEndpoint { host, port, .. }) => {
                EngineAddress::Tcp { host: host.clone(), port: *port }
            }
        }
    }

    /// Whether both engines are on the same one of the other machines, so that they die together.
    #[cfg(feature = "pool")]
    pub(crate) fn shares_remote_host(&self, other: &Self) -> bool {
        matches!((self, other), (Self::Tcp(one), Self::Tcp(another)) if one.host == another.host)
    }
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unix(path) => path.display().fmt(f),
            Self::Tcp(TcpEndpoint { host, port, .. }) => write_tcp(f, host, *port),
        }
    }
}

impl From<PathBuf> for Endpoint {
    fn from(path: PathBuf) -> Self {
        Self::Unix(path)
    }
}

impl From<&Path> for Endpoint {
    fn from(path: &Path) -> Self {
        Self::Unix(path.to_owned())
    }
}

impl PartialEq for TcpEndpoint {
    fn eq(&self, other: &Self) -> bool {
        (&self.host, self.port) == (&other.host, other.port)
    }
}

impl Eq for TcpEndpoint {}

impl fmt::Debug for TcpEndpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write_tcp(f, &self.host, self.port)
    }
}

fn write_tcp(f: &mut fmt::Formatter<'_>, host: &ServerName<'_>, port: u16) -> fmt::Result {
    match host {
        ServerName::IpAddress(rustls::pki_types::IpAddr::V6(_)) => {
            write!(f, "tcp://[{}]:{port}", host.to_str())
        }
        _ => write!(f, "tcp://{}:{port}", host.to_str()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sockets_are_found_in_order_and_nothing_else() {
        let directory = tempfile::tempdir().unwrap();
        for name in
            ["engine-1.sock", "engine-0.sock", "engine-0.pid", "supervisor.pid", "other.sock"]
        {
            std::fs::write(directory.path().join(name), "").unwrap();
        }
        let names = sockets_in(directory.path()).unwrap();
        assert_eq!(
            names,
            ["engine-0.sock", "engine-1.sock"].map(|name| directory.path().join(name))
        );
        assert!(sockets_in(Path::new("/nonexistent")).is_err());
    }

    #[test]
    fn addresses_are_read_as_they_are_written() {
        for text in [
            "/run/hsm-engine/engine-0.sock",
            "tcp://hsm.example:2223",
            "tcp://192.0.2.7:2224",
            "tcp://[2001:db8::7]:2225",
        ] {
            assert_eq!(text.parse::<EngineAddress>().unwrap().to_string(), text);
        }
        assert_eq!(
            "tcp://hsm.example".parse::<EngineAddress>().unwrap().to_string(),
            "tcp://hsm.example:2223"
        );
        assert_eq!("tcp://[::1]".parse::<EngineAddress>().unwrap().to_string(), "tcp://[::1]:2223");
    }

    #[test]
    fn a_name_for_certificates_has_no_port() {
        for text in ["hsm.example", "192.0.2.7", "2001:db8::7"] {
            text.parse::<TlsName>().unwrap();
        }
        for text in ["", "hsm.example:2223", "tcp://hsm.example", "a b"] {
            let error = text.parse::<TlsName>().unwrap_err().to_string();
            assert!(error.contains("neither a DNS name"), "{error}");
        }
    }

    #[test]
    fn what_is_no_address_is_refused_with_what_one_looks_like() {
        for text in [
            "",
            "tcp://",
            "tcp://:2223",
            "tcp://a:0",
            "tcp://a:65536",
            "tcp://a:b",
            "tcp://a:",
            "tcp://::1:2223",
            "tcp://[::1",
            "tcp://[::1]2223",
            "tcp://a/b",
            "tcp://a b",
            "http://a:1",
            "tls://a:1",
        ] {
            let error = text.parse::<EngineAddress>().unwrap_err().to_string();
            assert!(error.contains("tcp://name:port"), "{error}");
        }
    }
}
