//! `hsm-proxy renew`: has the running proxy order certificates now.

use std::io::Write;
use std::path::PathBuf;
use std::process::ExitCode;

use hsm_certs::AlternativeName;

use super::DEFAULT_CONFIG;
use crate::acme::{RenewError, Request};
use crate::config::Config;
use crate::process::become_user;
use crate::process::control::Store;
use crate::signing::engine_keys::{EngineKeys, SettingsError};
use crate::signing::keys::KeySource;

/// Options of `hsm-proxy renew`.
#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    /// A host of a site with cert = "acme", or the name of an ACME site of the cluster.
    #[arg(required = true, value_name = "HOST")]
    hosts: Vec<AlternativeName>,
    /// Configuration file [default: /etc/hsm-proxy/hsm-proxy.toml, for which root uses --as
    /// hsm-proxy].
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Run as this user, normally the service's, which may log in by its uid. Requires root.
    #[arg(long = "as", value_name = "USER")]
    user: Option<String>,
}

#[derive(Debug, thiserror::Error)]
enum HostError {
    #[error(transparent)]
    Renew(#[from] RenewError),
    #[error(transparent)]
    Settings(#[from] SettingsError),
}

/// Renews one site after another, and prints each outcome. An error is a usage error.
pub(crate) fn run(options: &Options) -> Result<ExitCode, Box<dyn std::error::Error>> {
    let file = options.config.clone().unwrap_or_else(|| DEFAULT_CONFIG.into());
    let is_service =
        options.config.is_none() && file.exists() && rustix::process::geteuid().is_root();
    if let Some(user) = options.user.as_deref().or(is_service.then_some("hsm-proxy")) {
        become_user(user)?;
    }
    let config = Config::load(&file)?;
    let config = Store::combine(&config).unwrap_or(Ok(config))?;
    let mut code = ExitCode::SUCCESS;
    for host in &options.hosts {
        let cluster = || -> Result<_, HostError> {
            Ok(EngineKeys::from_settings(&config.hsm, config.timeouts.sign)?.objects())
        };
        let request = Request::send(&config, &host.to_string(), cluster);
        // If a write fails, the exit code still gives the result.
        let _ = match request.and_then(|request| Ok(request.wait()?)) {
            Ok(not_after) => {
                writeln!(std::io::stdout(), "{host}: renewed until {}", not_after.date())
            }
            Err(error) => {
                code = ExitCode::FAILURE;
                writeln!(std::io::stderr(), "hsm-proxy: {host}: {error}")
            }
        };
    }
    Ok(code)
}
