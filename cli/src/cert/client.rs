//! Requests and certificates of TLS clients.

use std::path::PathBuf;

use clap::Args;
use hsm_certs::{CertificateRequest, ClientKey, Days, Purpose};
use serde_json::json;

use super::profile::{IssuingArguments, Names};
use super::{issue, read};
use crate::connection::Connection;
use crate::error::CliError;
use crate::file::{self, OutputFile};
use crate::key_argument::KeyArgument;
use crate::output::Output;
use crate::tls_key_type::TlsKeyType;

#[derive(Args)]
pub(crate) struct ClientRequest {
    #[command(flatten)]
    names: Names,
    /// File for the new private key, readable by its owner only; never replaced
    #[arg(long, value_name = "FILE")]
    key_out: PathBuf,
    /// Type of the new key; use ml-dsa-87 for a client of the engines
    #[arg(long, value_enum, value_name = "TYPE", default_value = "p384")]
    key_type: TlsKeyType,
    #[command(flatten)]
    out: OutputFile,
}

#[derive(Args)]
pub(crate) struct IssueClient {
    /// The certificate signing request
    #[arg(long, value_name = "FILE")]
    csr: PathBuf,
    /// The CA's certificate (a chain if it is not a root)
    #[arg(long, value_name = "FILE")]
    issuer: PathBuf,
    /// The CA's key
    #[arg(long, value_name = "KEY")]
    issuer_key: KeyArgument,
    #[command(flatten)]
    names: Names,
    #[command(flatten)]
    issuing: IssuingArguments,
    /// Lifetime of the certificate
    #[arg(long, default_value = "90")]
    days: Days,
    #[command(flatten)]
    out: OutputFile,
}

impl ClientRequest {
    pub(super) fn run(&self) -> Result<Output, CliError> {
        self.out.check()?;
        if file::is_standard_input(&self.key_out) {
            let problem = "--key-out needs a file, because standard output is for the request";
            return Err(CliError::Usage(problem.to_owned()));
        }
        if self.out.is_path(&self.key_out)? {
            return Err(CliError::Usage(
                "--key-out and --out are the same file: the request would replace the key"
                    .to_owned(),
            ));
        }
        let key = ClientKey::generate(self.key_type.into())?;
        let request = key.request_for(&self.names.to_profile(Purpose::Unspecified)?)?;
        // The key is written first: without it, the request would be useless.
        let private = key.pem()?;
        file::write(&self.key_out, private.as_bytes(), 0o600, false)
            .map_err(CliError::without_force_hint)?;
        let data = json!({ "request": request, "key_file": self.key_out });
        let output = self.out.write("the request", &request, data)?;
        Ok(output.note(format!(
            "The private key is in {} and stays on this machine; only the request goes to the CA.",
            self.key_out.display()
        )))
    }
}

impl IssueClient {
    pub(super) fn run(&self, connection: &Connection) -> Result<Output, CliError> {
        self.out.check()?;
        let request = read(&self.csr, CertificateRequest::from_pem)?;
        let profile = self.issuing.client(&self.names, (&self.csr, &request))?;
        connection.as_user(|engine| {
            let ca = (self.issuer.as_path(), &self.issuer_key);
            issue(engine, ca, self.days, &self.out, Some(&request), request.subject_key(), &profile)
        })
    }
}
