//! The configuration file. `hsm-kms.sample.toml` explains each key.

use core::fmt;
use core::str::FromStr;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use hsm_kms_records::{Account, Region};
use keycore_client::{EngineAddress, SOCKET_DIRECTORY, TlsName};
use keycore_files::{MAX_CONFIG_FILE, TomlError, whole_number};
use keycore_service::log::LogFormat;
use keycore_wire::{UserName, ZoneName};
use serde::de::Error as _;
use serde::{Deserialize, Deserializer};

mod mount;

pub(crate) use mount::{Mount, Mounts, RsaUsage};

#[derive(Debug, PartialEq, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub(crate) struct Config {
    #[serde(deserialize_with = "local_addresses")]
    pub(crate) listen: Vec<Address>,
    #[serde(deserialize_with = "from_string")]
    pub(crate) metrics_listen: Option<Address>,
    pub(crate) region: Region,
    pub(crate) account: Account,
    #[serde(deserialize_with = "duration::<10, 60_000, _>")]
    pub(crate) xks_deadline: Duration,
    #[serde(deserialize_with = "whole_number::<1, 1000, _, _>")]
    pub(crate) xks_fleet_size: u16,
    /// How long connections are reused and request signing keys are cached.
    #[serde(rename = "forget-after", deserialize_with = "duration::<1000, 900_000, _>")]
    pub(crate) max_secret_age: Duration,
    #[serde(deserialize_with = "whole_number::<1, 1_000_000, _, _>")]
    pub(crate) max_connections: u32,
    #[serde(deserialize_with = "log_filter")]
    pub(crate) log: String,
    pub(crate) log_format: LogFormat,
    pub(crate) hsm: HsmSettings,
    pub(crate) transit_mounts: Mounts,
}

impl Config {
    /// Reads a file in any encoding that editors use. Paths in it are relative to its directory.
    pub(crate) fn load(path: &Path) -> Result<Self, ConfigError> {
        let failed = |problem: String| ConfigError { path: path.to_owned(), problem };
        let bytes = keycore_files::read(path, MAX_CONFIG_FILE).map_err(|error| {
            failed(format!(
                "{error}; use an empty file for the defaults, or --config to select another file"
            ))
        })?;
        let text = keycore_files::text(&bytes).map_err(|error| failed(error.to_string()))?;
        let mut config: Self = toml::from_str(&text)
            .map_err(|error| failed(TomlError::new::<Self>(&text, &error).to_string()))?;
        for relative in config.paths() {
            *relative = path.with_file_name(&relative);
        }
        Ok(config)
    }

    fn paths(&mut self) -> Vec<&mut PathBuf> {
        let HsmSettings { engines, password_file, tls_ca, tls_certificate, tls_key, .. } =
            &mut self.hsm;
        let mut paths: Vec<_> =
            [password_file, tls_ca, tls_certificate, tls_key].into_iter().flatten().collect();
        for engine in engines {
            if let EngineAddress::Unix(path) = engine {
                paths.push(path);
            }
        }
        for address in self.listen.iter_mut().chain(&mut self.metrics_listen) {
            if let Address::Unix(path) = address {
                paths.push(path);
            }
        }
        paths
    }

    /// Returns the ARN of `key/ID` or `alias/NAME`.
    pub(crate) fn arn(&self, resource: impl fmt::Display) -> String {
        format!("arn:aws:kms:{}:{}:{resource}", self.region, self.account)
    }
}

impl Default for Config {
    fn default() -> Self {
        Self {
            listen: vec![Address::Unix("/run/hsm-kms/kms.sock".into())],
            metrics_listen: None,
            region: Region::default(),
            account: Account::default(),
            xks_deadline: Duration::from_millis(200),
            xks_fleet_size: 1,
            max_secret_age: Duration::from_mins(5),
            max_connections: 1024,
            log: "info".to_owned(),
            log_format: LogFormat::Text,
            hsm: HsmSettings::default(),
            transit_mounts: Mounts::default(),
        }
    }
}

#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub(crate) struct HsmSettings {
    pub(crate) user: UserName,
    #[serde(deserialize_with = "from_strings")]
    pub(crate) engines: Vec<EngineAddress>,
    pub(crate) password_file: Option<PathBuf>,
    pub(crate) tls_ca: Option<PathBuf>,
    pub(crate) tls_certificate: Option<PathBuf>,
    pub(crate) tls_key: Option<PathBuf>,
    #[serde(deserialize_with = "from_string")]
    pub(crate) tls_name: Option<TlsName>,
    pub(crate) zone: Option<ZoneName>,
}

impl Default for HsmSettings {
    fn default() -> Self {
        Self {
            user: "kmsuser".parse().expect("a valid name"),
            engines: vec![EngineAddress::Unix(SOCKET_DIRECTORY.into())],
            password_file: None,
            tls_ca: None,
            tls_certificate: None,
            tls_key: None,
            tls_name: None,
            zone: None,
        }
    }
}

/// A listening address.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Address {
    Unix(PathBuf),
    Tcp(SocketAddr),
}

impl FromStr for Address {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, &'static str> {
        match (text.strip_prefix("unix:"), text.parse()) {
            (Some(path), _) if !path.is_empty() => Ok(Self::Unix(path.into())),
            (_, Ok(address)) => Ok(Self::Tcp(address)),
            _ => Err("expected an address such as \"127.0.0.1:4599\" or \
                 \"unix:/run/hsm-kms/kms.sock\""),
        }
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unix(path) => write!(f, "unix:{}", path.display()),
            Self::Tcp(address) => write!(f, "http://{address}"),
        }
    }
}

#[derive(Debug, thiserror::Error)]
#[error("{}: {problem}", .path.display())]
pub(crate) struct ConfigError {
    path: PathBuf,
    problem: String,
}

fn local_addresses<'de, D: Deserializer<'de>>(source: D) -> Result<Vec<Address>, D::Error> {
    let addresses = from_strings(source)?;
    match addresses
        .iter()
        .find(|address| matches!(address, Address::Tcp(socket) if !socket.ip().is_loopback()))
    {
        Some(public) => Err(D::Error::custom(format!(
            "{public} would send data keys over the network without TLS; listen on 127.0.0.1 or a \
             Unix socket, and put an hsm-proxy in front"
        ))),
        None => Ok(addresses),
    }
}

fn from_string<'de, D: Deserializer<'de>, T: FromStr<Err: fmt::Display>>(
    source: D,
) -> Result<Option<T>, D::Error> {
    String::deserialize(source)?.parse().map(Some).map_err(D::Error::custom)
}

fn from_strings<'de, D: Deserializer<'de>, T: FromStr<Err: fmt::Display>>(
    source: D,
) -> Result<Vec<T>, D::Error> {
    let strings = Vec::<String>::deserialize(source)?;
    if strings.is_empty() {
        return Err(D::Error::custom("specify at least one, or omit the key"));
    }
    strings.iter().map(|text| text.parse().map_err(D::Error::custom)).collect()
}

fn duration<'de, const MIN_MS: u64, const MAX_MS: u64, D: Deserializer<'de>>(
    source: D,
) -> Result<Duration, D::Error> {
    let bounds = Duration::from_millis(MIN_MS)..=Duration::from_millis(MAX_MS);
    keycore_files::duration(&String::deserialize(source)?, bounds).map_err(D::Error::custom)
}

/// Parses a log filter. Unlike the engine, it accepts malformed directives, because configurations
/// for earlier releases may contain them.
fn log_filter<'de, D: Deserializer<'de>>(source: D) -> Result<String, D::Error> {
    keycore_files::log_filter(&String::deserialize(source)?).map_err(D::Error::custom)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_sample_has_the_defaults_and_valid_examples() {
        let sample = include_str!("../hsm-kms.sample.toml");
        assert_eq!(toml::from_str::<Config>(sample).unwrap(), Config::default());
        let examples = sample.replace("\n# ", "\n## ").replace("\n#", "\n");
        assert!(toml::from_str::<Config>(&examples).unwrap().hsm.zone.is_some());
    }

    #[test]
    fn errors_name_their_line() {
        for (line, expected) in [
            ("acount = \"1\"", "did you mean `account`?"),
            ("account = \"1\"", "12 digits"),
            ("listen = [\"0.0.0.0:80\"]", "without TLS"),
            ("listen = []", "at least one"),
            ("forget-after = \"1h\"", "15m"),
            ("[transit-mounts.sys]", "outside sys"),
            ("[transit-mounts.\"sops/\"]", "such as sops"),
            ("[transit-mounts.\"transit/a\"]", "inside the mount \"transit\""),
            ("transit-mounts.a.rsa-usage = \"both\"", "sign-and-encrypt"),
        ] {
            let text = format!("\n{line}\n");
            let error = toml::from_str::<Config>(&text).unwrap_err();
            let problem = TomlError::new::<Config>(&text, &error).to_string();
            assert!(problem.starts_with("line 2") && problem.contains(expected), "{problem}");
        }
    }
}
