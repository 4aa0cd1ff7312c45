//! The configuration of a running `dev`. Other commands derive the same one from a record in the
//! state directory.

use std::ffi::OsString;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use keycore_files::{MAX_CONFIG_FILE, Resources};
use serde::{Deserialize, Serialize};

use super::DevOptions;
use super::error::DevError;
use super::listeners::Listeners;
use super::overrides;
use super::provision::{LocalCertificates, WEB_USER};
use super::state::StateDir;
use crate::config::{
    Config, Destination, HostPattern, Places, SiteSettings, UpstreamName, UpstreamSettings,
    UpstreamUrl,
};
use crate::files::{ExposedFiles, private_files};

/// Idle timeout for connections to the built-in page.
const PAGE_IDLE_TIMEOUT: Duration = Duration::from_secs(2);

/// The connection limit without `--config`, if there are enough descriptors.
const MAX_CONNECTIONS: usize = 1_000_000;

/// A running `dev`, in this process or in another.
pub(crate) struct Instance {
    state: StateDir,
    record: Record,
}

/// The options and the addresses. Paths are `OsString`s, because they need not be UTF-8.
#[derive(Serialize, Deserialize)]
struct Record {
    working_directory: OsString,
    /// An absolute path.
    config: Option<OsString>,
    to: Option<String>,
    keep_header_case: bool,
    replicas: u16,
    listeners: Listeners,
}

/// A configuration as `dev` serves it.
pub(crate) struct Loaded {
    pub(crate) config: Config,
    pub(crate) places: Places,
    /// One line for each setting of the user's file that was replaced.
    pub(super) replaced: Vec<String>,
    certificates: LocalCertificates,
}

impl Instance {
    /// Reserves the addresses, and makes this process known to other commands.
    pub(super) fn create(state: StateDir, options: &DevOptions) -> Result<Self, DevError> {
        let working_directory = std::env::current_dir().unwrap_or_default();
        let record = Record {
            config: options.config.as_ref().map(|file| working_directory.join(file).into()),
            working_directory: working_directory.into(),
            to: options.to.as_ref().map(ToString::to_string),
            keep_header_case: options.keep_header_case,
            replicas: options.replicas,
            listeners: Listeners::new(options.listen)?,
        };
        let mut instance = Self { state, record };
        instance.save()?;
        instance.state.mark_running()?;
        Ok(instance)
    }

    /// Finds the `dev` that this user runs with a state directory.
    pub(crate) fn find(state_dir: &Path) -> Result<Self, DevError> {
        let state = StateDir::of_running(state_dir)?;
        let path = state.record();
        let record = keycore_files::read(&path, MAX_CONFIG_FILE)
            .and_then(|json| Ok(serde_json::from_slice(&json)?))
            .map_err(|source| DevError::io(&path, source))?;
        Ok(Self { state, record })
    }

    /// Writes the record, unless it is unchanged: without `--config`, that would cause a reload.
    fn save(&self) -> Result<(), DevError> {
        let path = self.state.record();
        let json = serde_json::to_vec(&self.record).map_err(DevError::proxy)?;
        if keycore_files::read(&path, MAX_CONFIG_FILE).is_ok_and(|stored| *stored == *json) {
            return Ok(());
        }
        self.state.write(&path, &json, 0o600)
    }

    /// The address of the first listener.
    pub(super) fn address(&self) -> SocketAddr {
        self.record.listeners.first
    }

    /// The file that the configuration comes from.
    pub(crate) fn file(&self) -> PathBuf {
        self.record.config.as_ref().map_or_else(|| self.state.record(), PathBuf::from)
    }

    /// The path by which `hsm-proxy reload` finds this proxy. It is not the user's file, with which
    /// a production proxy may run too.
    pub(crate) fn reload_name(&self) -> PathBuf {
        self.state.record()
    }

    /// Changes to the directory that the paths in the user's file are relative to.
    pub(crate) fn enter_directory(&self) -> Result<(), DevError> {
        if self.record.config.is_none() {
            return Ok(());
        }
        let directory = Path::new(&self.record.working_directory);
        std::env::set_current_dir(directory).map_err(|source| DevError::io(directory, source))
    }

    /// Like [`Self::load`], for `dev` itself. Also records the addresses of new listeners.
    pub(super) fn load_to_serve(&mut self) -> Result<Loaded, DevError> {
        let loaded = self.load()?;
        // The proxy would withhold its own password, but not the store or the other secrets.
        if ExposedFiles::new(&loaded.config).contains(&self.state.password_file(WEB_USER)) {
            return Err(DevError::StateExposed(self.state.root().to_owned()));
        }
        self.save()?;
        Ok(loaded)
    }

    /// Like [`Self::read`], and also issues the certificates of new hosts.
    pub(crate) fn load(&mut self) -> Result<Loaded, DevError> {
        let loaded = self.read()?;
        loaded
            .certificates
            .issue_missing(&self.state, &self.state.sockets(self.record.replicas))?;
        Ok(loaded)
    }

    /// Returns the configuration, without contacting an engine.
    pub(crate) fn read(&mut self) -> Result<Loaded, DevError> {
        let mut replaced = Vec::new();
        let mut certificates = LocalCertificates::new(&self.state)?;
        let (mut config, places) = match &self.record.config {
            Some(file) => Config::load_for_dev(Path::new(file), |config, omissions| {
                config.replaced_private_files = private_files(config);
                replaced = self.record.listeners.replace(config)?;
                replaced.extend(overrides::certificates(config, &mut certificates)?);
                replaced.extend(overrides::services(config));
                replaced.extend(overrides::files(config, &self.state));
                replaced.extend(omissions);
                Ok::<_, DevError>(())
            })?,
            None => (self.localhost_only()?, Places::default()),
        };
        let Record { replicas, listeners, .. } = &self.record;
        replaced.extend(overrides::process(&mut config, &self.state, *replicas, listeners.admin)?);
        Ok(Loaded { config, places, replaced, certificates })
    }

    /// Returns the settings that don't come from the user's file, such as the engines.
    pub(crate) fn without_file(&self) -> Result<Config, DevError> {
        let Record { replicas, listeners, .. } = &self.record;
        let mut config = Config::default();
        overrides::process(&mut config, &self.state, *replicas, listeners.admin)?;
        Ok(config)
    }

    /// Returns the configuration for a start without `--config`.
    fn localhost_only(&self) -> Result<Config, DevError> {
        let mut config = Config::default();
        let to = self.record.to.as_deref().map(str::parse::<UpstreamUrl>);
        let to = match to.transpose().map_err(DevError::proxy)? {
            Some(to) if self.record.keep_header_case => {
                let name: UpstreamName = "dev".parse().map_err(DevError::proxy)?;
                let plain = UpstreamSettings::new(name.clone(), vec![to]);
                config.upstreams.push(UpstreamSettings { keep_header_case: true, ..plain });
                Destination::Upstream(name)
            }
            Some(to) => Destination::Server(to),
            None => {
                // The page describes the handshake, so a reload should use a new connection.
                config.timeouts.idle = PAGE_IDLE_TIMEOUT;
                // The built-in page takes the place of this response.
                Destination::Respond(http::StatusCode::OK)
            }
        };
        let host: HostPattern = "localhost".parse().map_err(DevError::proxy)?;
        config.sites =
            vec![SiteSettings::new(vec![host.clone()], vec![self.state.certificate()], to)];
        // The certificate also covers the loopback addresses, for which clients send no SNI.
        config.tls.default_site = Some(host);
        config.proxy.listen = vec![self.address()];
        config.fit_limits(|_| false, Resources::current());
        config.limits.connections = MAX_CONNECTIONS;
        Ok(config)
    }
}
