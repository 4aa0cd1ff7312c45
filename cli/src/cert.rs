//! `hsm cert`: certificates and requests for keys in the engine.

use std::path::Path;

use hsm_certs::{
    AlternativeName, CaProfile, Certificate, CertificateRequest, Days, Issuer, RemoteKey,
    ServerProfile, Subject, SubjectKey, SubjectText, UriName, Validity, root_ca, self_signed,
};
use keycore_wire::Attributes;
use serde_json::json;
use time::OffsetDateTime;

use crate::connection::{Connection, UserClient};
use crate::error::CliError;
use crate::file::{self, OutputFile};
use crate::key_argument::KeyArgument;
use crate::output::Output;

mod arguments;
mod check;
mod client;
mod placeholder;
mod registry;
mod revocation;
mod signing;
mod trust_anchor;

pub(crate) use arguments::CertCommand;
use arguments::{SubjectArguments, alternative_names, server_names};
pub(crate) use check::require_never_exported;
pub(crate) use registry::Registry;
use signing::{load_key, sign};

/// The maximum length of a certificate chain or request, in bytes.
const MAX_FILE_LEN: usize = 256 * 1024;

const OVERRIDE_NAMES_ADVICE: &str =
    "specify what to certify: --dns and --ip replace the names of the request";
const OVERRIDE_CN_ADVICE: &str = "--cn replaces the common name";
const OVERRIDE_ORGANIZATION_ADVICE: &str = "--organization replaces it";

impl CertCommand {
    pub(crate) fn run(&self, connection: &Connection) -> Result<Output, CliError> {
        match self {
            Self::Csr { out, .. }
            | Self::SelfSigned { out, .. }
            | Self::CaInit { out, .. }
            | Self::Issue { out, .. } => out.check()?,
            Self::Check(_)
            | Self::TrustAnchor(_)
            | Self::ClientRequest(_)
            | Self::IssueClient(_)
            | Self::List(_)
            | Self::Revoke(_)
            | Self::Crl(_)
            | Self::Placeholder(_) => {}
        }
        match self {
            Self::Csr { key, dns, ip, uri, subject, out } => {
                let names = alternative_names(dns, ip);
                let subject = subject.to_subject();
                connection.as_user(|engine| {
                    let pem =
                        sign(engine, key, None, &|key, _| csr(key, names.clone(), uri, &subject))?;
                    out.write("the request", &pem, json!({ "request": pem }))
                })
            }
            Self::SelfSigned { key, names, subject, days, out } => {
                let profile = ServerProfile {
                    subject: subject.to_subject(),
                    ..ServerProfile::new(names.to_names()?, valid_for(*days))
                };
                connection.as_user(|engine| {
                    let certificate = sign(engine, key, Some(*days), &|key, now| {
                        let validity = Validity::starting(now, *days);
                        Ok(self_signed(key, &ServerProfile { validity, ..profile.clone() })?)
                    })?;
                    write_certificate(out, &certificate)
                })
            }
            Self::CaInit {
                key,
                csr,
                cn,
                organization,
                days,
                path_length,
                issuer,
                issuer_key,
                out,
            } => {
                let parent = issuer.as_deref().zip(issuer_key.as_ref());
                let days = match (days, parent) {
                    (Some(days), _) => *days,
                    (None, None) => Days::new(3650).map_err(hsm_certs::Error::from)?,
                    (None, Some(_)) => Days::new(1825).map_err(hsm_certs::Error::from)?,
                };
                let profile = |validity| CaProfile {
                    organization: organization.clone(),
                    path_length: path_length.or(parent.map(|_| 0)),
                    ..CaProfile::new(cn.clone(), validity)
                };
                let request =
                    csr.as_ref().map(|path| read(path, CertificateRequest::from_pem_of_ca));
                let request = request.transpose()?;
                connection.as_user(|engine| {
                    let Some(parent) = parent else {
                        let key = key.as_ref().ok_or_else(no_subject_key)?;
                        let root = sign(engine, key, Some(days), &|key, now| {
                            Ok(root_ca(key, &profile(Validity::starting(now, days)))?)
                        })?;
                        return write_certificate(out, &root);
                    };
                    let subject_key = subject_key(engine, request.as_ref(), key.as_ref())?;
                    issue(engine, parent, days, out, &|issuer, validity| {
                        issuer.intermediate_ca(&subject_key, &profile(validity))
                    })
                })
            }
            Self::Issue { csr, key, issuer, issuer_key, dns, ip, subject, days, out } => {
                let request = match csr {
                    Some(path) => Some(read(path, CertificateRequest::from_pem)?),
                    None => None,
                };
                let request_file = csr.as_deref().zip(request.as_ref());
                let profile =
                    server_profile(request_file, alternative_names(dns, ip), subject, *days)?;
                connection.as_user(|engine| {
                    let subject_key = subject_key(engine, request.as_ref(), key.as_ref())?;
                    issue(engine, (issuer, issuer_key), *days, out, &|issuer, validity| {
                        issuer.issue(&subject_key, &ServerProfile { validity, ..profile.clone() })
                    })
                })
            }
            Self::List(authority) => authority.list(connection),
            Self::Revoke(revoke) => revoke.run(connection),
            Self::Crl(crl) => crl.run(connection),
            Self::Check(check) => check.run(connection),
            Self::TrustAnchor(anchor) => anchor.run(connection),
            Self::ClientRequest(request) => request.run(),
            Self::IssueClient(client) => client.run(connection),
            Self::Placeholder(placeholder) => placeholder.run(connection),
        }
    }
}

/// Creates a certificate request. A server needs alternative names, and a client or a CA a common
/// name.
fn csr(
    key: &RemoteKey<'_>,
    names: Vec<AlternativeName>,
    uris: &[UriName],
    subject: &Subject,
) -> Result<String, CliError> {
    let usage = |problem: &str| Err(CliError::Usage(problem.to_owned()));
    match (key.is_tls_client(), names.is_empty()) {
        (true, false) => usage(
            "this is the key of a TLS client, which has no --dns and no --ip: identify it with \
             --cn",
        ),
        (_, true) if !uris.is_empty() => {
            Ok(hsm_certs::request_with_uris(key, subject, None, uris)?)
        }
        (true, true) if subject.common_name.is_none() => {
            usage("specify the client's name: --cn NAME")
        }
        (true, true) => Ok(hsm_certs::client_request(key, subject)?),
        (false, true) if !key.info().attributes.has_any(Attributes::TLS_BOUND) => {
            Ok(hsm_certs::request_with_uris(key, subject, None, &[])?)
        }
        (false, true) => usage("a server certificate requires a name: give --dns or --ip"),
        (false, false) => {
            let mut subject = subject.clone();
            let names = server_names(names)?;
            subject.common_name = subject.common_name.or_else(|| names.common_name());
            Ok(hsm_certs::request_with_uris(key, &subject, Some(&names), uris)?)
        }
    }
}

/// Builds the certificate's profile from the options, falling back to the request. Errors about the
/// request name its file.
fn server_profile(
    request: Option<(&Path, &CertificateRequest)>,
    mut names: Vec<AlternativeName>,
    subject: &SubjectArguments,
    days: Days,
) -> Result<ServerProfile, CliError> {
    let mut subject = subject.to_subject();
    if let Some((path, request)) = request {
        if names.is_empty() {
            names = request
                .names_strict()
                .map_err(request_error(path, OVERRIDE_NAMES_ADVICE))?
                .to_vec();
        }
        if subject.common_name.is_none() {
            let requested =
                request.common_name().map_err(request_error(path, OVERRIDE_CN_ADVICE))?;
            // Drop a common name that is one of the request's host names if the options replaced
            // that name.
            let is_replaced =
                |name: &AlternativeName| !names.contains(name) && request.names().contains(name);
            let should_keep =
                |name: &&SubjectText| !name.as_str().parse().is_ok_and(|name| is_replaced(&name));
            subject.common_name = requested.filter(should_keep).cloned();
        }
        if subject.organization.is_none() {
            let requested = request
                .organization()
                .map_err(request_error(path, OVERRIDE_ORGANIZATION_ADVICE))?;
            subject.organization = requested.cloned();
        }
    }
    if names.is_empty() {
        return Err(CliError::Usage("there is no name to certify: give --dns or --ip".to_owned()));
    }
    Ok(ServerProfile { subject, ..ServerProfile::new(server_names(names)?, valid_for(days)) })
}

/// Converts an error about the request in `path`, with advice on the option that overrides it.
fn request_error(path: &Path, advice: &'static str) -> impl FnOnce(hsm_certs::Error) -> CliError {
    move |error| CliError::Content {
        path: path.to_owned(),
        problem: error.to_string(),
        advice: Some(advice.to_owned()),
    }
}

fn subject_key(
    engine: &UserClient,
    request: Option<&CertificateRequest>,
    key: Option<&KeyArgument>,
) -> Result<SubjectKey, CliError> {
    match request {
        Some(request) => Ok(request.subject_key().clone()),
        None => Ok(load_key(engine, key.ok_or_else(no_subject_key)?)?.subject()),
    }
}

fn no_subject_key() -> CliError {
    CliError::Usage("give --csr or --key".to_owned())
}

type Build<'a> = dyn Fn(&Issuer<'_, '_>, Validity) -> Result<Certificate, hsm_certs::Error> + 'a;

/// Issues a certificate from the CA with this file and key, records it, and writes it.
fn issue(
    engine: &UserClient,
    (path, key): (&Path, &KeyArgument),
    days: Days,
    out: &OutputFile,
    build: &Build<'_>,
) -> Result<Output, CliError> {
    // The file may be a pipe, so it is read only once.
    let public = load_key(engine, key)?;
    let ca = read(path, |pem| Issuer::new(pem, &public))?.certificate().clone();
    let registry = Registry::new(&ca)?;
    let certificate = sign(engine, key, Some(days), &|key, now| {
        Ok(build(&Issuer::new(ca.chain_pem().as_bytes(), key)?, Validity::starting(now, days))?)
    })?;
    let warning = registry.record(engine.direct()?, &certificate);
    let output = write_certificate(out, &certificate)?.with("recorded", warning.is_none().into());
    Ok(match warning {
        Some(warning) => output.note(format!("hsm: warning: {warning}")),
        None => output,
    })
}

/// Reads and parses a file. A parse error names the file.
pub(crate) fn read<T>(
    path: &Path,
    parse: impl FnOnce(&[u8]) -> Result<T, hsm_certs::Error>,
) -> Result<T, CliError> {
    parse(&file::read(path, MAX_FILE_LEN)?).map_err(|error| match CliError::from(error) {
        CliError::Certificate(error) => {
            CliError::Content { path: path.to_owned(), problem: error.to_string(), advice: None }
        }
        other => other,
    })
}

fn write_certificate(out: &OutputFile, certificate: &Certificate) -> Result<Output, CliError> {
    let pem = certificate.chain_pem();
    out.write("the certificate", &pem, json!({ "certificate": pem }))
}

fn valid_for(days: Days) -> Validity {
    Validity::starting(OffsetDateTime::now_utc(), days)
}
