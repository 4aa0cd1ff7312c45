//! `hsm-proxy renew`: has the running proxy order certificates now.

use std::collections::BTreeSet;
use std::io::Write;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use hsm_certs::AlternativeName;

use super::service::Service;
use crate::acme::{Rehearsal, RenewError, Request, ordering_site, request_post_quantum};
use crate::config::{AcmeUrl, Config};
use crate::process::control::Store;
use crate::process::reload::serves_certificate;
use crate::signing::engine_keys::{EngineKeys, SettingsError};
use crate::signing::keys::KeySource;

/// How long the proxy may take to serve a renewed certificate. With many files, it polls slowly.
const SERVE_TIMEOUT: Duration = Duration::from_secs(60);

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Options of `hsm-proxy renew`.
#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    /// A host of a site with cert = "acme", or the name of an ACME site of the cluster.
    #[arg(required_unless_present = "all", value_name = "HOST")]
    hosts: Vec<AlternativeName>,
    /// Renew every site with cert = "acme".
    #[arg(long, conflicts_with = "hosts")]
    all: bool,
    /// Order a certificate for a temporary key and discard it. What is served does not change.
    #[arg(long)]
    dry_run: bool,
    /// The ACME directory for --dry-run [default: the site's, with Let's Encrypt's staging
    /// environment in place of its production one].
    #[arg(long, requires = "dry_run", value_name = "URL")]
    directory: Option<AcmeUrl>,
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
    let config = options.service.enter()?.load_for_acme()?;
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
        let outcome = if options.dry_run {
            rehearse(&config, host, options.directory.as_ref())
        } else {
            renew(&config, host)
        };
        // If a write fails, the exit code still gives the result.
        let _ = match outcome {
            Ok(text) => writeln!(std::io::stdout(), "{host}: {text}"),
            Err(error) => {
                code = ExitCode::FAILURE;
                writeln!(std::io::stderr(), "hsm-proxy: {host}: {error}")
            }
        };
    }
    Ok(code)
}

fn renew(config: &Config, host: &str) -> Result<String, Box<dyn std::error::Error>> {
    let cluster = || -> Result<_, HostError> {
        Ok(EngineKeys::from_settings(&config.hsm, config.timeouts.sign)?.objects())
    };
    let request = Request::send(config, host, cluster)?;
    let not_after = request.wait()?.date();
    // The proxy loads the new file at one of its next polls.
    if let (Some(proxy), Some(file)) = (&config.file, request.certificate_file()) {
        let deadline = Instant::now() + SERVE_TIMEOUT;
        while serves_certificate(proxy, file) == Some(false) {
            if Instant::now() > deadline {
                return Err(
                    "renewed, but the proxy does not serve it; run `hsm-proxy check`".into()
                );
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }
    match request_post_quantum(config, host, &request) {
        Ok(false) => Ok(format!("renewed until {not_after}")),
        Ok(true) => Ok(format!("renewed until {not_after}; its post-quantum order follows")),
        // A script would repeat a failed command, and order another classical certificate.
        Err(error) => Ok(format!(
            "renewed until {not_after}; warning: its post-quantum order was not requested: {error}"
        )),
    }
}

fn rehearse(
    config: &Config,
    host: &str,
    directory: Option<&AcmeUrl>,
) -> Result<String, Box<dyn std::error::Error>> {
    let keys = EngineKeys::from_settings(&config.hsm, config.timeouts.sign)?;
    let directory = Rehearsal::new(config, &keys, host)?.run(config, &keys, directory)?;
    Ok(format!("the dry run succeeded at {directory}; the certificate was discarded"))
}
