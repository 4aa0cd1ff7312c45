//! Builds the content of a certificate from the options and from a request.
//!
//! Servers authorize clients by their subjects and alternative names. So without `--as-requested`,
//! a request supplies only the common name, the organization, and a server's host names.

use std::net::IpAddr;
use std::path::Path;

use clap::Args;
use hsm_certs::{
    AlternativeName, CertificateRequest, DistinguishedName, DnsName, Profile, Purpose, RemoteKey,
    ServerNames, Subject, SubjectText, UriName,
};
use keycore_wire::Attributes;

use crate::error::CliError;

const OVERRIDE_NAMES_ADVICE: &str =
    "specify what to certify: --dns, --ip and --uri replace the names of the request";
const OVERRIDE_CN_ADVICE: &str = "--cn replaces the common name";
const OVERRIDE_ORGANIZATION_ADVICE: &str = "--organization replaces it";
const OVERRIDE_SUBJECT_ADVICE: &str = "give --subject instead of --as-requested";

/// A request, with the file that errors name.
type RequestFile<'a> = (&'a Path, &'a CertificateRequest);

#[derive(Args)]
pub(crate) struct SubjectArguments {
    /// Common name. It identifies a client or a CA. Servers need none: clients ignore it, and a
    /// request has the server's first name there by default
    #[arg(long, value_name = "NAME")]
    cn: Option<SubjectText>,
    /// Organization
    #[arg(long, value_name = "NAME")]
    organization: Option<SubjectText>,
    /// The whole subject, such as "/C=US/ST=Ohio/O=Example/OU=Sales/CN=ann"
    #[arg(long, conflicts_with_all = ["cn", "organization"])]
    subject: Option<DistinguishedName>,
}

/// The names of a server or client.
#[derive(Args)]
pub(crate) struct Names {
    /// A DNS name, such as www.example.org or *.example.org; may be repeated
    #[arg(long = "dns", value_name = "NAME")]
    dns: Vec<DnsName>,
    /// An IP address; may be repeated
    #[arg(long = "ip", value_name = "ADDRESS")]
    ip: Vec<IpAddr>,
    /// A URI, such as spiffe://example.org/web; may be repeated
    #[arg(long = "uri", value_name = "URI")]
    uri: Vec<UriName>,
    #[command(flatten)]
    subject: SubjectArguments,
}

#[derive(Args)]
pub(crate) struct ServerArguments {
    #[command(flatten)]
    names: Names,
    /// Allow use by a TLS client too: clientAuth in addition to serverAuth
    #[arg(long)]
    client_auth: bool,
}

/// The options of a certificate that a CA signs.
#[derive(Args)]
pub(crate) struct IssuingArguments {
    /// Copy the request's whole subject and all its alternative names. Read the request first
    #[arg(long, conflicts_with_all = ["cn", "organization", "subject"])]
    as_requested: bool,
    /// URL at which you publish the issuer's revocation list (CRL distribution point); may be
    /// repeated
    #[arg(long, value_name = "URL", requires = "issuer", value_parser = UriName::from_crl_url)]
    crl_url: Vec<UriName>,
}

impl SubjectArguments {
    fn to_name(&self, default_cn: Option<SubjectText>) -> DistinguishedName {
        let common_name = self.cn.clone().or(default_cn);
        let subject = Subject { common_name, organization: self.organization.clone() };
        self.subject.clone().unwrap_or_else(|| (&subject).into())
    }

    /// Returns the common name and organization of the options, or else of the request.
    fn or_requested(&self, (path, request): RequestFile<'_>) -> Result<Subject, CliError> {
        let common_name = match &self.cn {
            Some(name) => Some(name),
            None => request.common_name().map_err(request_error(path, OVERRIDE_CN_ADVICE))?,
        };
        let organization = match &self.organization {
            Some(name) => Some(name),
            None => {
                request.organization().map_err(request_error(path, OVERRIDE_ORGANIZATION_ADVICE))?
            }
        };
        Ok(Subject { common_name: common_name.cloned(), organization: organization.cloned() })
    }
}

impl Names {
    /// Returns a profile with the names of the options, the DNS names first.
    pub(super) fn to_profile(&self, purpose: Purpose) -> Result<Profile, CliError> {
        let dns = self.dns.iter().cloned().map(AlternativeName::Dns);
        let ip = self.ip.iter().copied().map(AlternativeName::Ip);
        let mut profile = Profile::new(self.subject.to_name(None), purpose);
        profile.names = server_names(dns.chain(ip).collect())?;
        profile.uris.clone_from(&self.uri);
        Ok(profile)
    }
}

impl ServerArguments {
    pub(super) fn to_profile(&self) -> Result<Profile, CliError> {
        let purpose = if self.client_auth { Purpose::ServerAndClient } else { Purpose::Server };
        self.names.to_profile(purpose)
    }

    /// Returns the content of a request. A server needs alternative names, and a client or a CA a
    /// subject.
    pub(super) fn to_request(&self, key: &RemoteKey<'_>) -> Result<Profile, CliError> {
        let mut profile = self.to_profile()?;
        let is_client = key.is_tls_client();
        let is_server = !is_client && key.info().attributes.has_any(Attributes::TLS_BOUND);
        match &profile.names {
            Some(_) if is_client => {
                return usage(
                    "this is the key of a TLS client, which has no --dns and no --ip: identify it \
                     with --cn",
                );
            }
            Some(names) => profile.subject = self.names.subject.to_name(names.common_name()),
            None if is_server && profile.uris.is_empty() => {
                return usage("a server certificate requires a name: give --dns or --ip");
            }
            None if !self.client_auth => profile.purpose = Purpose::Unspecified,
            None if is_client => profile.purpose = Purpose::Client,
            None => {}
        }
        Ok(profile)
    }
}

impl IssuingArguments {
    pub(super) fn server(
        &self,
        server: &ServerArguments,
        file: Option<RequestFile<'_>>,
    ) -> Result<Profile, CliError> {
        let mut profile = self.apply(server.to_profile()?, file)?;
        if let Some(file @ (path, request)) = file {
            let has_given_names = profile.has_alternative_names();
            copy_names(&mut profile, file)?;
            // A URI such as a SPIFFE ID is an identity that a check of the host names would miss.
            if let Some(uri) = profile.uris.first()
                && !has_given_names
                && !self.as_requested
            {
                return Err(CliError::Content {
                    path: path.to_owned(),
                    problem: format!("the request asks for the URI {:?}", uri.as_str()),
                    advice: Some(format!(
                        "{OVERRIDE_NAMES_ADVICE}, and --as-requested copies them"
                    )),
                });
            }
            if !profile.has_alternative_names() {
                // The common name, if it is a host.
                profile.names = server_names(request.names().to_vec())?;
            }
            let options = &server.names.subject;
            if !self.as_requested && options.subject.is_none() {
                // Drop a common name that is one of the request's host names if the options
                // replaced that name.
                let names = profile.names.as_ref().map_or(&[][..], ServerNames::as_slice);
                let is_replaced = |name| !names.contains(&name) && request.names().contains(&name);
                let mut subject = options.or_requested(file)?;
                subject.common_name.take_if(|name| {
                    options.cn.is_none() && name.as_str().parse().is_ok_and(is_replaced)
                });
                profile.subject = (&subject).into();
            }
        }
        if !profile.has_alternative_names() {
            return usage("there is no name to certify: give --dns or --ip");
        }
        Ok(profile)
    }

    pub(super) fn client(&self, names: &Names, file: RequestFile<'_>) -> Result<Profile, CliError> {
        let mut profile = self.apply(names.to_profile(Purpose::Client)?, Some(file))?;
        if self.as_requested {
            copy_names(&mut profile, file)?;
        } else if names.subject.subject.is_none() {
            let subject = names.subject.or_requested(file)?;
            if subject.common_name.is_none() && !profile.has_alternative_names() {
                return usage("the request has no common name: give --cn or --uri");
            }
            profile.subject = (&subject).into();
        }
        Ok(profile)
    }

    pub(super) fn ca(
        &self,
        subject: &SubjectArguments,
        path_length: Option<u8>,
        file: Option<RequestFile<'_>>,
    ) -> Result<Profile, CliError> {
        self.apply(Profile::new(subject.to_name(None), Purpose::Ca { path_length }), file)
    }

    fn apply(
        &self,
        mut profile: Profile,
        file: Option<RequestFile<'_>>,
    ) -> Result<Profile, CliError> {
        profile.crl_urls.clone_from(&self.crl_url);
        if self.as_requested {
            let Some((path, request)) = file else { return usage("--as-requested requires --csr") };
            profile.subject =
                request.whole_subject().map_err(request_error(path, OVERRIDE_SUBJECT_ADVICE))?;
        }
        Ok(profile)
    }
}

/// Copies the request's alternative names, unless the options have replaced them.
fn copy_names(profile: &mut Profile, (path, request): RequestFile<'_>) -> Result<(), CliError> {
    if !profile.has_alternative_names() {
        let (names, uris) =
            request.alternative_names().map_err(request_error(path, OVERRIDE_NAMES_ADVICE))?;
        profile.names = server_names(names)?;
        profile.uris = uris;
    }
    Ok(())
}

fn server_names(names: Vec<AlternativeName>) -> Result<Option<ServerNames>, CliError> {
    let names = (!names.is_empty()).then(|| ServerNames::new(names));
    names.transpose().map_err(|error| CliError::Usage(error.to_string()))
}

/// Converts an error about the request in `path`, with advice on the option that overrides it.
fn request_error(path: &Path, advice: &'static str) -> impl FnOnce(hsm_certs::Error) -> CliError {
    move |error| CliError::Content {
        path: path.to_owned(),
        problem: error.to_string(),
        advice: Some(advice.to_owned()),
    }
}

fn usage(problem: &str) -> Result<Profile, CliError> {
    Err(CliError::Usage(problem.to_owned()))
}
