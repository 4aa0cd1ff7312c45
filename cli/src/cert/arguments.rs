//! The arguments of `hsm cert`.

use std::path::PathBuf;

use clap::{ArgGroup, Subcommand};
use hsm_certs::Days;

use crate::file::OutputFile;
use crate::key_argument::KeyArgument;

use super::check::Check;
use super::client::{ClientRequest, IssueClient};
use super::crl::{Crl, ImportCrl};
use super::placeholder::Placeholder;
use super::profile::{IssuingArguments, ServerArguments, SubjectArguments};
use super::revocation::{Authority, Revoke, Unrevoke};
use super::trust_anchor::TrustAnchor;

const REPLACES_REQUEST: &str = "\
The options replace the request's values; --dns, --ip and --uri replace all its alternative names.
A note lists each part of the request that the certificate lacks.";

#[derive(Subcommand)]
pub(crate) enum CertCommand {
    /// Create a certificate signing request, for an external CA or for another user's CA
    #[command(after_help = "Example:
  hsm --user web cert csr --key www --dns www.example.org --dns example.org --out www.csr")]
    #[command(group(any_of(&["dns", "ip", "uri", "cn", "subject"])))]
    Csr {
        /// Key of the server, of a client (usage tls-client), or of an intermediate CA (usage sign)
        #[arg(long)]
        key: KeyArgument,
        #[command(flatten)]
        server: ServerArguments,
        #[command(flatten)]
        out: OutputFile,
    },
    /// Create a server certificate signed with its own key (usage sign)
    #[command(group(any_of(&["dns", "ip", "uri"])))]
    SelfSigned {
        /// The server's key
        #[arg(long)]
        key: KeyArgument,
        #[command(flatten)]
        server: ServerArguments,
        /// Lifetime of the certificate
        #[arg(long, default_value = "90")]
        days: Days,
        #[command(flatten)]
        out: OutputFile,
    },
    /// Create a CA certificate: a root, or with --issuer an intermediate CA
    #[command(group(any_of(&["cn", "subject", "as_requested", "renew"])))]
    CaInit {
        /// The CA's key (usage sign)
        #[arg(long, required_unless_present = "csr", conflicts_with = "csr")]
        key: Option<KeyArgument>,
        /// Request of an intermediate CA whose key is elsewhere
        #[arg(long, value_name = "FILE", requires = "issuer")]
        csr: Option<PathBuf>,
        /// The CA's current certificate, whose name, key identifier and extensions are kept
        #[arg(long, value_name = "FILE")]
        #[arg(conflicts_with_all = ["csr", "cn", "organization", "subject", "as_requested"])]
        #[arg(conflicts_with_all = ["crl_url", "path_length"])]
        renew: Option<PathBuf>,
        #[command(flatten)]
        subject: SubjectArguments,
        #[command(flatten)]
        issuing: IssuingArguments,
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
    #[command(after_help = REPLACES_REQUEST)]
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
        #[command(flatten)]
        server: ServerArguments,
        #[command(flatten)]
        issuing: IssuingArguments,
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
    /// Undo a revocation; this takes effect with the CA's next revocation list
    Unrevoke(Unrevoke),
    /// Sign a CA's revocation list; it keeps the entries and encoding of the file that it replaces
    Crl(Crl),
    /// Record the revocations in a list that the CA has signed
    ImportCrl(ImportCrl),
    /// Check a certificate's key, issuer and names, or the origin of a key; not its expiry
    Check(Check),
    /// Create a cluster's trust anchor: a new CA key in the engine, and its certificate
    TrustAnchor(TrustAnchor),
    /// Generate a TLS client's key in a file, and the request for its certificate; without an
    /// engine
    #[command(group(any_of(&["cn", "subject", "uri"])))]
    ClientRequest(ClientRequest),
    /// Issue a TLS client certificate: for a site that requires one, for an upstream, or for
    /// engines at tcp://
    #[command(after_help = REPLACES_REQUEST)]
    IssueClient(IssueClient),
    /// Create a placeholder certificate for a key that can't sign, so that decrypting programs can
    /// find the key. It proves nothing
    Placeholder(Placeholder),
}

/// Requires at least one of these options.
fn any_of(options: &[&'static str]) -> ArgGroup {
    ArgGroup::new("identity").required(true).multiple(true).args(options)
}
