//! The arguments of `hsm cert`.

use std::net::IpAddr;
use std::path::PathBuf;

use clap::{Args, Subcommand};
use hsm_certs::{AlternativeName, Days, DnsName, ServerNames, Subject, SubjectText, UriName};

use crate::error::CliError;
use crate::file::OutputFile;
use crate::key_argument::KeyArgument;

use super::check::Check;
use super::client::{ClientRequest, IssueClient};
use super::placeholder::Placeholder;
use super::revocation::{Authority, Crl, Revoke};
use super::trust_anchor::TrustAnchor;

#[derive(Subcommand)]
pub(crate) enum CertCommand {
    /// Create a certificate signing request, for an external CA or for another user's CA
    #[command(after_help = "Example:
  hsm --user web cert csr --key www --dns www.example.org --dns example.org --out www.csr")]
    Csr {
        /// Key of the server, of a client (usage tls-client), or of an intermediate CA (usage sign)
        #[arg(long)]
        key: KeyArgument,
        /// A DNS name of the server, such as www.example.org or *.example.org; may be repeated
        #[arg(long = "dns", value_name = "NAME", required_unless_present_any = ["ip", "uri", "cn"])]
        dns: Vec<DnsName>,
        /// An IP address of the server; may be repeated
        #[arg(long = "ip", value_name = "ADDRESS")]
        ip: Vec<IpAddr>,
        /// A URI of the server or client, such as spiffe://example.org/web; may be repeated
        #[arg(long = "uri", value_name = "URI")]
        uri: Vec<UriName>,
        #[command(flatten)]
        subject: SubjectArguments,
        #[command(flatten)]
        out: OutputFile,
    },
    /// Create a server certificate signed with its own key (usage sign)
    SelfSigned {
        /// The server's key
        #[arg(long)]
        key: KeyArgument,
        #[command(flatten)]
        names: Names,
        #[command(flatten)]
        subject: SubjectArguments,
        /// Lifetime of the certificate
        #[arg(long, default_value = "90")]
        days: Days,
        #[command(flatten)]
        out: OutputFile,
    },
    /// Create a CA certificate: a root, or with --issuer an intermediate CA
    CaInit {
        /// The CA's key (usage sign)
        #[arg(long, required_unless_present = "csr", conflicts_with = "csr")]
        key: Option<KeyArgument>,
        /// Request of an intermediate CA whose key is elsewhere; only its public key is used
        #[arg(long, value_name = "FILE", requires = "issuer")]
        csr: Option<PathBuf>,
        /// The CA's name
        #[arg(long, value_name = "NAME")]
        cn: SubjectText,
        /// The organization that operates the CA
        #[arg(long, value_name = "NAME")]
        organization: Option<SubjectText>,
        /// Lifetime of the certificate [default: 3650 for a root, 1825 otherwise]
        #[arg(long)]
        days: Option<Days>,
        /// Number of levels of CAs allowed below it [default: no limit for a root, 0 otherwise]
        #[arg(long, value_name = "N")]
        path_length: Option<u8>,
        /// Certificate of the issuing CA (a chain if that is not a root)
        #[arg(long, value_name = "FILE", requires = "issuer_key")]
        issuer: Option<PathBuf>,
        /// Key of the issuing CA
        #[arg(long, value_name = "KEY", requires = "issuer")]
        issuer_key: Option<KeyArgument>,
        #[command(flatten)]
        out: OutputFile,
    },
    /// Create a server certificate signed by a CA of this cluster; the chain without the root is
    /// included
    Issue {
        /// The certificate signing request
        #[arg(long, value_name = "FILE", required_unless_present = "key", conflicts_with = "key")]
        csr: Option<PathBuf>,
        /// Key of the server, if it is yours; then no request is needed
        #[arg(long)]
        key: Option<KeyArgument>,
        /// The CA's certificate (a chain if it is not a root)
        #[arg(long, value_name = "FILE")]
        issuer: PathBuf,
        /// The CA's key
        #[arg(long, value_name = "KEY")]
        issuer_key: KeyArgument,
        /// A DNS name, instead of those in the request; may be repeated
        #[arg(long = "dns", value_name = "NAME")]
        dns: Vec<DnsName>,
        /// An IP address, instead of those in the request; may be repeated
        #[arg(long = "ip", value_name = "ADDRESS")]
        ip: Vec<IpAddr>,
        #[command(flatten)]
        subject: SubjectArguments,
        /// Lifetime of the certificate
        #[arg(long, default_value = "90")]
        days: Days,
        #[command(flatten)]
        out: OutputFile,
    },
    /// List the certificates that a CA has issued or revoked
    List(Authority),
    /// Revoke a certificate; this takes effect with the CA's next revocation list
    Revoke(Revoke),
    /// Sign a CA's revocation list, in PEM
    Crl(Crl),
    /// Check a certificate's key, issuer and names, or the origin of a key; not its expiry
    Check(Check),
    /// Create a cluster's trust anchor: a new CA key in the engine, and its certificate
    TrustAnchor(TrustAnchor),
    /// Generate a key for a client of engines at tcp://, in a file, and the request for its
    /// certificate; without an engine
    ClientRequest(ClientRequest),
    /// Issue a client certificate for engines at tcp://, signed by the CA of the cluster's trust
    /// anchor
    IssueClient(IssueClient),
    /// Create a placeholder certificate for a key that can't sign, so that decrypting programs can
    /// find the key. It proves nothing
    Placeholder(Placeholder),
}

/// The names of the server.
#[derive(Debug, Args)]
#[group(required = true, multiple = true)]
pub(crate) struct Names {
    /// A DNS name of the server, such as www.example.org or *.example.org; may be repeated
    #[arg(long = "dns", value_name = "NAME")]
    dns: Vec<DnsName>,
    /// An IP address of the server; may be repeated
    #[arg(long = "ip", value_name = "ADDRESS")]
    ip: Vec<IpAddr>,
}

#[derive(Debug, Args)]
pub(crate) struct SubjectArguments {
    /// Common name. It identifies a client. Servers need none: clients ignore it, and a request has
    /// the server's first name there by default
    #[arg(long, value_name = "NAME")]
    cn: Option<SubjectText>,
    /// Organization
    #[arg(long, value_name = "NAME")]
    organization: Option<SubjectText>,
}

impl SubjectArguments {
    pub(super) fn to_subject(&self) -> Subject {
        Subject { common_name: self.cn.clone(), organization: self.organization.clone() }
    }
}

impl Names {
    pub(super) fn to_names(&self) -> Result<ServerNames, CliError> {
        server_names(alternative_names(&self.dns, &self.ip))
    }
}

/// Returns all names, with the DNS names first.
pub(super) fn alternative_names(dns: &[DnsName], ip: &[IpAddr]) -> Vec<AlternativeName> {
    let dns = dns.iter().cloned().map(AlternativeName::Dns);
    dns.chain(ip.iter().copied().map(AlternativeName::Ip)).collect()
}

/// Fails if there is no name.
pub(super) fn server_names(names: Vec<AlternativeName>) -> Result<ServerNames, CliError> {
    ServerNames::new(names).map_err(|error| CliError::Usage(error.to_string()))
}
