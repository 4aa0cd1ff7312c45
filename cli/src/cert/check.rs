//! `hsm cert check`: verifies a key or certificate that a script has found by its label.

use std::path::{Path, PathBuf};

use clap::{ArgGroup, Args};
use hsm_certs::{Certificate, DnsName, dns_names};
use keycore_wire::KeyInfo;
use serde_json::json;

use super::{load_key, read};
use crate::connection::{Connection, UserClient};
use crate::error::CliError;
use crate::key_argument::KeyArgument;
use crate::output::Output;
use crate::query::key_by_spki;

#[derive(Args)]
#[command(group(ArgGroup::new("checked").required(true).multiple(true).args(["file", "key"])))]
pub(crate) struct Check {
    /// File with one certificate, whose key must be in the engines
    #[arg(long, value_name = "FILE")]
    file: Option<PathBuf>,
    /// The key that the certificate must belong to [default: any key that you may use]
    #[arg(long)]
    key: Option<KeyArgument>,
    /// Require a key that was generated in the engines and has never been extractable
    #[arg(long)]
    confined: bool,
    /// Certificate of the CA that must have signed it; for a root, the same file
    #[arg(long, value_name = "FILE", requires = "file")]
    issuer: Option<PathBuf>,
    /// A DNS name that the certificate must have; may be repeated
    #[arg(long = "dns", value_name = "NAME", requires = "file")]
    dns: Vec<DnsName>,
}

impl Check {
    pub(super) fn run(&self, connection: &Connection) -> Result<Output, CliError> {
        let file = self.file.as_deref();
        let certificate = file.map(|path| self.read_certificate(path)).transpose()?;
        let key =
            connection.as_user(|engine| match (file.zip(certificate.as_ref()), &self.key) {
                (Some((path, certificate)), _) => self.find_key(engine, path, certificate),
                (None, Some(key)) => engine.find(key),
                (None, None) => Err(CliError::Usage("give --file or --key".to_owned())),
            })?;
        if self.confined {
            require_never_exported(&key)?;
        }
        let data = json!({ "key": key.id.to_string(), "confined": key.is_confined() });
        Ok(Output::new(format!("all checks passed for key {} ({})", key.label, key.id), data))
    }

    /// Reads the certificate and runs the checks that need no engine.
    fn read_certificate(&self, path: &Path) -> Result<Certificate, CliError> {
        let certificate = read(path, Certificate::from_pem)?;
        // The caller will trust the whole file, so it must not contain unchecked certificates.
        if certificate.chain().count() > 1 {
            return Err(invalid(path, "it contains more than one certificate".to_owned()));
        }
        if let Some(issuer) = &self.issuer {
            let ca = read(issuer, Certificate::from_pem)?;
            certificate.verify_issuer(&ca).map_err(|error| invalid(path, error.to_string()))?;
        }
        let names = dns_names(certificate.der());
        match self.dns.iter().find(|name| !names.contains(name)) {
            Some(name) => Err(invalid(path, format!("the certificate is not for {name}"))),
            None => Ok(certificate),
        }
    }

    fn find_key(
        &self,
        engine: &UserClient,
        path: &Path,
        certificate: &Certificate,
    ) -> Result<KeyInfo, CliError> {
        let Some(key) = &self.key else {
            let problem = "the engines have no key for this certificate that you may use";
            return key_by_spki(engine, &certificate.public_key()?.spki())?
                .ok_or_else(|| invalid(path, problem.to_owned()));
        };
        let key = load_key(engine, key)?;
        certificate.require_key(&key).map_err(|error| invalid(path, error.to_string()))?;
        Ok(key.info().clone())
    }
}

/// Fails if a copy of the key may exist outside the engines.
pub(crate) fn require_never_exported(key: &KeyInfo) -> Result<(), CliError> {
    if key.is_confined() {
        return Ok(());
    }
    Err(CliError::setup(
        CliError::DATA,
        format!(
            "key {} ({}) was imported or has been extractable, so a copy may exist outside the \
             engines",
            key.label, key.id
        ),
        format!(
            "if you did not create it, treat this as a break-in (docs/threat-model.md). To free \
             its label for a new key, run as its owner: hsm key set-attribute id:{0} --label \
             old-{0}",
            key.id
        ),
    ))
}

fn invalid(path: &Path, problem: String) -> CliError {
    CliError::Content { path: path.to_owned(), problem, advice: None }
}
