//! `hsm-proxy acme`: shows and restricts the ACME account, and revokes certificates.

use std::error::Error;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use hsm_certs::Certificate;
use keycore_service::log::print_error;

use super::service::Service;
use crate::acme::{AccountCommand, DnsHelper};
use crate::config::Config;
use crate::process::control::Store;
use crate::signing::engine_keys::EngineKeys;

/// The subcommands of `hsm-proxy acme`.
#[derive(Debug, clap::Subcommand)]
pub(super) enum Command {
    /// Print the account's URL, whether its key is restricted, and the CAA records to publish.
    ///
    /// Registers the account if there has never been one.
    Account {
        /// Accept a new account in place of a lost one, which ends the warnings about it.
        #[arg(long)]
        accept: bool,
        #[command(flatten)]
        service: Service,
    },
    /// Move the account to a P-384 key that orders certificates only for keys in the engines.
    ///
    /// This can't be undone. The account keeps its URL. If the command is interrupted, run it
    /// again.
    Restrict(Service),
    /// Set or remove one challenge record for the proxy, which then needs no DNS credentials.
    ///
    /// hsm-acme-dns.socket starts this under its own user, with a connection as its standard
    /// input. See docs/acme.md.
    DnsHelper(DnsHelper),
    /// Have the CA revoke a certificate, and renew every site that uses it.
    ///
    /// Exits with 0 once it is revoked, and warns of each site that still has it.
    Revoke {
        /// PEM file whose first certificate is revoked.
        file: PathBuf,
        /// The reason that the CA publishes.
        #[arg(long)]
        reason: Option<Reason>,
        #[command(flatten)]
        service: Service,
    },
}

/// The reason codes of RFC 5280, section 5.3.1, that Let's Encrypt accepts.
#[derive(Debug, Clone, Copy, clap::ValueEnum)]
pub(super) enum Reason {
    KeyCompromise = 1,
    Superseded = 4,
    CessationOfOperation = 5,
}

/// Runs the command, and prints its outcome. An error is a usage error.
pub(super) fn run(command: Command) -> Result<ExitCode, Box<dyn Error>> {
    let (command, service) = match command {
        Command::DnsHelper(helper) => return Ok(helper.serve()?),
        Command::Account { accept, service } => (AccountCommand::Show { accept }, service),
        Command::Restrict(service) => (AccountCommand::Restrict, service),
        Command::Revoke { file, reason, service } => {
            // The service's user may be unable to read the file.
            let certificate =
                read_certificate(&file).map_err(|error| format!("{}: {error}", file.display()))?;
            (AccountCommand::Revoke { certificate, reason: reason.map(|it| it as u8) }, service)
        }
    };
    let file = service.enter()?.acme_file()?;
    let config = Config::load(&file)?;
    let config = Store::combine(&config).unwrap_or(Ok(config))?;
    if !config.acme.terms_agreed {
        let file = file.display();
        return Err(format!("{file} does not use ACME: it lacks acme.terms-agreed = true").into());
    }
    let keys = EngineKeys::from_settings(&config.hsm, config.timeouts.sign)?;
    let outcome = command.run(&config, &keys);
    for line in &outcome.lines {
        // If the write fails, the exit code still gives the result.
        let _ = writeln!(std::io::stdout(), "{line}");
    }
    outcome.errors.iter().for_each(|error| print_error(format_args!("hsm-proxy: {error}")));
    Ok(if outcome.errors.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn read_certificate(file: &Path) -> Result<Vec<u8>, Box<dyn Error>> {
    let pem = keycore_files::read(file, keycore_files::MAX_CERTIFICATE_FILE)?;
    Ok(Certificate::from_pem(&pem)?.der().to_vec())
}
