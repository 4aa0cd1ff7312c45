//! `hsm-proxy renew`: has the running proxy order certificates now.

use std::collections::BTreeSet;
use std::io::Write;
use std::process::ExitCode;

use hsm_certs::AlternativeName;

use super::service::Service;
use crate::acme::{RenewError, Request, ordering_site};
use crate::config::Config;
use crate::process::control::Store;
use crate::signing::engine_keys::{EngineKeys, SettingsError};
use crate::signing::keys::KeySource;

/// Options of `hsm-proxy renew`.
#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    /// A host of a site with cert = "acme", or the name of an ACME site of the cluster.
    #[arg(required_unless_present = "all", value_name = "HOST")]
    hosts: Vec<AlternativeName>,
    /// Renew every site with cert = "acme".
    #[arg(long, conflicts_with = "hosts")]
    all: bool,
    #[command(flatten)]
    service: Service,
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
    let config = Config::load(&options.service.enter()?.acme_file()?)?;
    let config = Store::combine(&config).unwrap_or(Ok(config))?;
    let mut code = ExitCode::SUCCESS;
    let mut hosts: Vec<_> = options.hosts.iter().map(ToString::to_string).collect();
    if options.all {
        let sites = config.sites.iter().filter(|site| site.cert.is_acme());
        let names: BTreeSet<_> =
            sites.map(|it| ordering_site(&config, it).certified_name()).collect();
        if names.is_empty() {
            return Err("no site has cert = \"acme\"".into());
        }
        hosts.extend(names.into_iter().map(str::to_owned));
    }
    for host in &hosts {
        let cluster = || -> Result<_, HostError> {
            Ok(EngineKeys::from_settings(&config.hsm, config.timeouts.sign)?.objects())
        };
        let request = Request::send(&config, host, cluster);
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
