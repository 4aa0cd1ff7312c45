//! `hsm cert`: certificates and requests for keys in the engine.

use std::path::Path;

use hsm_certs::{
    AlternativeName, CaProfile, Certificate, CertificateRequest, Days, Issuer, RemoteKey,
    ServerProfile, Subject, SubjectText, Validity, root_ca, self_signed,
};
use keycore_wire::PublicKey;
use serde_json::json;
use time::OffsetDateTime;

use crate::connection::{Connection, LoggedIn};
use crate::failure::Failure;
use crate::file::{self, OutputFile};
use crate::key_argument::KeyArgument;
use crate::output::Answer;

mod arguments;
mod check;
mod client;
mod placeholder;
mod trust_anchor;

pub(crate) use arguments::CertCommand;
use arguments::{SubjectArguments, alternatives, server_names};
pub(crate) use check::require_confined;

/// Longest certificate chain or request that is read, in bytes.
const LONGEST: usize = 256 * 1024;

const NAMES_ARE_REPLACED: &str =
    "specify what to certify: --dns and --ip replace the names of the request";
const CN_IS_REPLACED: &str = "--cn replaces the common name";
const ORGANIZATION_IS_REPLACED: &str = "--organization replaces it";

impl CertCommand {
    pub(crate) fn run(&self, connection: &Connection) -> Result<Answer, Failure> {
        match self {
            Self::Csr { out, .. }
            | Self::SelfSigned { out, .. }
            | Self::CaInit { out, .. }
            | Self::Issue { out, .. } => out.check()?,
            Self::Check(_)
            | Self::TrustAnchor(_)
            | Self::ClientRequest(_)
            | Self::IssueClient(_)
            | Self::Placeholder(_) => {}
        }
        match self {
            Self::Csr { key, dns, ip, subject, out } => {
                let names = alternatives(dns, ip);
                let subject = subject.to_subject();
                connection.as_user(|engine| {
                    let key = load(engine, key)?;
                    let pem = csr(&key, names, &subject)?;
                    out.write("the request", &pem, json!({ "request": pem }))
                })
            }
            Self::SelfSigned { key, names, subject, days, out } => {
                let profile = ServerProfile {
                    subject: subject.to_subject(),
                    ..ServerProfile::new(names.to_names()?, valid_for(*days))
                };
                connection
                    .as_user(|engine| answer(out, &self_signed(&load(engine, key)?, &profile)?))
            }
            Self::CaInit { key, cn, organization, days, path_length, issuer, issuer_key, out } => {
                let above = issuer.as_deref().zip(issuer_key.as_ref());
                let days = match (days, above) {
                    (Some(days), _) => *days,
                    (None, None) => Days::new(3650).map_err(hsm_certs::Error::from)?,
                    (None, Some(_)) => Days::new(1825).map_err(hsm_certs::Error::from)?,
                };
                let profile = CaProfile {
                    organization: organization.clone(),
                    path_length: path_length.or(above.map(|_| 0)),
                    ..CaProfile::new(cn.clone(), valid_for(days))
                };
                connection.as_user(|engine| answer(out, &make_ca(engine, key, above, &profile)?))
            }
            Self::Issue { csr, key, issuer, issuer_key, dns, ip, subject, days, out } => {
                let request = match csr {
                    Some(path) => Some(read(path, CertificateRequest::from_pem)?),
                    None => None,
                };
                let request_file = csr.as_deref().zip(request.as_ref());
                let profile = granted(request_file, alternatives(dns, ip), subject, *days)?;
                connection.as_user(|engine| {
                    let subject_key = match (&request, key) {
                        (Some(request), _) => request.subject_key().clone(),
                        (None, Some(key)) => load(engine, key)?.subject(),
                        (None, None) => {
                            return Err(Failure::Usage("give --csr or --key".to_owned()));
                        }
                    };
                    let issuer_key = load(engine, issuer_key)?;
                    let issuer = read(issuer, |pem| Issuer::new(pem, &issuer_key))?;
                    answer(out, &issuer.issue(&subject_key, &profile)?)
                })
            }
            Self::Check(check) => check.run(connection),
            Self::TrustAnchor(anchor) => anchor.run(connection),
            Self::ClientRequest(request) => request.run(),
            Self::IssueClient(client) => client.run(connection),
            Self::Placeholder(placeholder) => placeholder.run(connection),
        }
    }
}

/// A certificate request: a server needs names, a client a common name.
fn csr(
    key: &RemoteKey<'_>,
    names: Vec<AlternativeName>,
    subject: &Subject,
) -> Result<String, Failure> {
    let usage = |problem: &str| Err(Failure::Usage(problem.to_owned()));
    match (key.is_of_a_client(), names.is_empty()) {
        (true, false) => usage(
            "this is the key of a TLS client, which has no --dns and no --ip: identify it with \
             --cn",
        ),
        (true, true) if subject.common_name.is_none() => {
            usage("specify the client's name: --cn NAME")
        }
        (true, true) => Ok(hsm_certs::client_request(key, subject)?),
        (false, true) => usage("a server certificate requires a name: give --dns or --ip"),
        (false, false) => {
            let (mut subject, names) = (subject.clone(), server_names(names)?);
            subject.common_name = subject.common_name.or_else(|| names.common_name());
            Ok(hsm_certs::request(key, &subject, &names)?)
        }
    }
}

/// Decides what to certify: what the options say, or else what the request asks for. If the request
/// asks for something that it can't have, the error names its file.
fn granted(
    request: Option<(&Path, &CertificateRequest)>,
    mut names: Vec<AlternativeName>,
    subject: &SubjectArguments,
    days: Days,
) -> Result<ServerProfile, Failure> {
    let mut subject = subject.to_subject();
    if let Some((path, request)) = request {
        if names.is_empty() {
            names = request.only_names().map_err(refused(path, NAMES_ARE_REPLACED))?.to_vec();
        }
        if subject.common_name.is_none() {
            let asked = request.common_name().map_err(refused(path, CN_IS_REPLACED))?;
            // A common name that is one of the request's host names goes when those were replaced.
            let is_gone =
                |name: &AlternativeName| !names.contains(name) && request.names().contains(name);
            let still =
                |name: &&SubjectText| !name.as_str().parse().is_ok_and(|name| is_gone(&name));
            subject.common_name = asked.filter(still).cloned();
        }
        if subject.organization.is_none() {
            let asked = request.organization().map_err(refused(path, ORGANIZATION_IS_REPLACED))?;
            subject.organization = asked.cloned();
        }
    }
    if names.is_empty() {
        return Err(Failure::Usage("there is no name to certify: give --dns or --ip".to_owned()));
    }
    Ok(ServerProfile { subject, ..ServerProfile::new(server_names(names)?, valid_for(days)) })
}

/// An error about the request in `path`, with the option that helps as advice.
fn refused(path: &Path, advice: &'static str) -> impl FnOnce(hsm_certs::Error) -> Failure {
    move |error| Failure::Content {
        path: path.to_owned(),
        problem: error.to_string(),
        advice: Some(advice.to_owned()),
    }
}

fn make_ca(
    engine: &LoggedIn,
    key: &KeyArgument,
    above: Option<(&Path, &KeyArgument)>,
    profile: &CaProfile,
) -> Result<Certificate, Failure> {
    let key = load(engine, key)?;
    let Some((issuer, issuer_key)) = above else { return Ok(root_ca(&key, profile)?) };
    let issuer_key = load(engine, issuer_key)?;
    let issuer = read(issuer, |pem| Issuer::new(pem, &issuer_key))?;
    Ok(issuer.intermediate_ca(&key.subject(), profile)?)
}

fn load<'a>(engine: &'a LoggedIn, key: &KeyArgument) -> Result<RemoteKey<'a>, Failure> {
    let reply = engine.call(&PublicKey { key: key.0.clone() })?;
    Ok(RemoteKey::new(reply, &engine.client)?)
}

/// Reads a file. If its content is not valid, the error names the file.
pub(crate) fn read<T>(
    path: &Path,
    parse: impl FnOnce(&[u8]) -> Result<T, hsm_certs::Error>,
) -> Result<T, Failure> {
    parse(&file::read(path, LONGEST)?).map_err(|error| match Failure::from(error) {
        Failure::Certificate(error) => {
            Failure::Content { path: path.to_owned(), problem: error.to_string(), advice: None }
        }
        other => other,
    })
}

fn answer(out: &OutputFile, certificate: &Certificate) -> Result<Answer, Failure> {
    let pem = certificate.chain_pem();
    out.write("the certificate", &pem, json!({ "certificate": pem }))
}

fn valid_for(days: Days) -> Validity {
    Validity::starting(OffsetDateTime::now_utc(), days)
}
