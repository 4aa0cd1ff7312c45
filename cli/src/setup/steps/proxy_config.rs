//! The proxy's configuration, as far as setup reads it before the proxy runs.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};

use glob::MatchOptions;
use hsm_certs::DnsName;
use keycore_wire::UserName;
use serde::Deserialize;
use toml::{Table, Value};

use crate::error::CliError;
use crate::setup::host::files;
use crate::setup::host::paths::PROXY_CONFIGURATION;
use crate::setup::host::service::is_active;

pub(crate) mod draft;

pub(crate) const LOOPBACK: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

pub(crate) const ADMIN_LISTEN: SocketAddr = SocketAddr::new(LOOPBACK, 9443);

/// The parts of an existing configuration that setup needs. `hsm-proxy check` validates the rest.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct ExistingConfig {
    include: Option<Value>,
    pub(crate) proxy: Listeners,
    pub(crate) hsm: Login,
    pub(crate) acme: Table,
    log: Table,
    pub(crate) site: Vec<Site>,
}

impl ExistingConfig {
    pub(crate) fn read() -> Result<Option<Self>, CliError> {
        let path = Path::new(PROXY_CONFIGURATION);
        files::exists(path).then(|| Self::load(path)).transpose()
    }

    /// Reads a configuration with the sites of the files that it includes.
    pub(crate) fn load(path: &Path) -> Result<Self, CliError> {
        let mut config: Self = files::read_toml(path)?;
        let patterns = match config.include.take() {
            Some(Value::Array(patterns)) => patterns,
            other => other.into_iter().collect(),
        };
        let options = MatchOptions { require_literal_leading_dot: true, ..MatchOptions::new() };
        for pattern in patterns.iter().filter_map(Value::as_str) {
            // The proxy's check reports invalid patterns and missing directories.
            let found = glob::glob_with(&path.with_file_name(pattern).to_string_lossy(), options);
            for file in found.into_iter().flatten().flatten().filter(|file| file != path) {
                config.site.extend(files::read_toml::<Self>(&file)?.site);
            }
        }
        Ok(config)
    }

    /// Returns the files of the shared access log and of the sites' own.
    pub(crate) fn logs(&self) -> BTreeSet<&Path> {
        let own = self.site.iter().filter_map(|site| site.access_log.as_ref());
        let all = own.chain(self.log.get("access")).filter_map(Value::as_str);
        all.filter(|log| !["off", "stdout", "stderr"].contains(log)).map(Path::new).collect()
    }

    pub(crate) fn site_for(&self, host: &DnsName) -> Option<&Site> {
        self.site.iter().find(|site| site.has(host))
    }
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
pub(crate) struct Listeners {
    pub(crate) listen: Vec<SocketAddr>,
    #[serde(alias = "plain-listen")]
    pub(crate) redirect_listen: Vec<SocketAddr>,
    pub(crate) admin_listen: Option<SocketAddr>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
pub(crate) struct Login {
    user: Option<UserName>,
    pub(crate) engines: Vec<String>,
    pub(crate) tls_certificate: Option<PathBuf>,
}

#[derive(Deserialize)]
pub(crate) struct Site {
    pub(crate) host: Hosts,
    pub(crate) cert: Option<Value>,
    pub(crate) to: Option<String>,
    #[serde(rename = "access-log")]
    access_log: Option<Value>,
}

impl Site {
    pub(crate) fn has(&self, host: &DnsName) -> bool {
        self.host.names().iter().any(|name| name.eq_ignore_ascii_case(host.as_str()))
    }
}

/// The value of a `host` key, here and in the answers.
#[derive(Deserialize)]
#[serde(untagged, expecting = "`host` must be a string or an array of strings")]
pub(crate) enum Hosts {
    One(String),
    Several(Vec<String>),
}

impl Hosts {
    pub(crate) fn names(&self) -> &[String] {
        match self {
            Self::One(name) => core::slice::from_ref(name),
            Self::Several(names) => names,
        }
    }
}

/// Formats a `[[site]]` table.
pub(crate) fn site_table(hosts: &[DnsName], cert: &Value, to: &str) -> String {
    let hosts = Value::from(hosts.iter().map(DnsName::as_str).collect::<Vec<_>>());
    format!("[[site]]\nhost = {hosts}\ncert = {cert}\nto = {}\n", Value::from(to))
}

/// Returns the crypto user that the proxy logs in as, or will after setup.
pub(crate) fn configured_user() -> Result<UserName, CliError> {
    Ok(user_of(ExistingConfig::read()?.as_ref()))
}

pub(crate) fn user_of(existing: Option<&ExistingConfig>) -> UserName {
    let user = existing.and_then(|existing| existing.hsm.user.clone());
    user.unwrap_or_else(|| "web".parse().expect("a valid name"))
}

/// Returns whether systemd holds the HTTPS sockets, and passes them to the proxy.
pub(crate) fn has_socket_unit() -> bool {
    is_active("hsm-proxy.socket")
}
