//! Certificates of clients that connect to engines over the network.

use std::path::PathBuf;

use clap::Args;
use hsm_certs::{CertificateRequest, ClientKey, ClientProfile, Days, Subject, SubjectText};
use serde_json::json;

use super::{
    OVERRIDE_CN_ADVICE, OVERRIDE_ORGANIZATION_ADVICE, issue, read, request_error, valid_for,
};
use crate::connection::Connection;
use crate::error::CliError;
use crate::file::{self, OutputFile};
use crate::key_argument::KeyArgument;
use crate::output::Output;

#[derive(Args)]
pub(crate) struct ClientRequest {
    /// Name of the client, for people and logs
    #[arg(long, value_name = "NAME")]
    cn: SubjectText,
    /// The organization that runs the client
    #[arg(long, value_name = "NAME")]
    organization: Option<SubjectText>,
    /// File for the new private key, readable by its owner only; never replaced
    #[arg(long, value_name = "FILE")]
    key_out: PathBuf,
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
    /// Name of the client, instead of the common name in the request
    #[arg(long, value_name = "NAME")]
    cn: Option<SubjectText>,
    /// The organization that runs the client, instead of the one in the request
    #[arg(long, value_name = "NAME")]
    organization: Option<SubjectText>,
    /// Lifetime of the certificate
    #[arg(long, default_value = "90")]
    days: Days,
    #[command(flatten)]
    out: OutputFile,
}

impl ClientRequest {
    pub(super) fn run(&self) -> Result<Output, CliError> {
        self.out.check()?;
        if self.out.is_path(&self.key_out) {
            return Err(CliError::Usage(
                "--key-out and --out are the same file: the request would replace the key"
                    .to_owned(),
            ));
        }
        let key = ClientKey::generate()?;
        let subject =
            Subject { common_name: Some(self.cn.clone()), organization: self.organization.clone() };
        let request = key.request(&subject)?;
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
        let common_name = match &self.cn {
            Some(name) => Some(name),
            None => request.common_name().map_err(request_error(&self.csr, OVERRIDE_CN_ADVICE))?,
        };
        let Some(common_name) = common_name.cloned() else {
            return Err(CliError::Usage("the request has no common name: give --cn".to_owned()));
        };
        let organization = match &self.organization {
            Some(name) => Some(name),
            None => request
                .organization()
                .map_err(request_error(&self.csr, OVERRIDE_ORGANIZATION_ADVICE))?,
        };
        let organization = organization.cloned();
        let profile = ClientProfile { common_name, organization, validity: valid_for(self.days) };
        connection.as_user(|engine| {
            issue(
                engine,
                (&self.issuer, &self.issuer_key),
                self.days,
                &self.out,
                &|issuer, validity| {
                    let profile = ClientProfile { validity, ..profile.clone() };
                    issuer.issue_client(request.subject_key(), &profile)
                },
            )
        })
    }
}
