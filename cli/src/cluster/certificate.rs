//! `hsm cluster csr` and `hsm cluster set-certificate`: manage the engines' TLS certificate.

use std::net::IpAddr;
use std::path::{Path, PathBuf};

use clap::Args;
use data_encoding::HEXLOWER;
use hsm_certs::{Certificate, DnsName, to_pem};
use keycore_wire::{
    AddClusterCertificate, ClusterCertificateStatus, ClusterCsr, ClusterCsrFor, ClusterName,
    ClusterStatus, ListClients, SetClusterCertificate,
};
use serde_json::{Value, json};

use super::{display_name, to_json};
use crate::connection::Connection;
use crate::error::CliError;
use crate::file::{self, OutputFile};
use crate::output::{Output, timestamp};
use crate::tls_key_type::TlsKeyType;

/// The maximum length of a certificate file, in bytes.
const MAX_FILE_LEN: usize = 256 * 1024;

/// The names by which clients reach the engines.
#[derive(Args)]
pub(crate) struct Names {
    /// DNS name by which clients reach the engines; may be repeated
    #[arg(long, value_name = "NAME", required_unless_present = "ip")]
    dns: Vec<DnsName>,
    /// IP address by which clients reach the engines; may be repeated
    #[arg(long, value_name = "ADDRESS")]
    ip: Vec<IpAddr>,
}

#[derive(Args)]
pub(crate) struct Csr {
    #[command(flatten)]
    names: Names,
    /// Type of the cluster's key, for a CA that lacks ML-DSA [default: that of the present key, or
    /// ml-dsa-87 in place of p256]
    #[arg(long, value_enum, value_name = "TYPE")]
    key_type: Option<TlsKeyType>,
    #[command(flatten)]
    out: OutputFile,
}

#[derive(Args)]
pub(crate) struct SetCertificate {
    /// The certificate from the CA, followed by those of intermediate CAs, in PEM
    #[arg(long, value_name = "FILE")]
    signed_certificate: PathBuf,
    /// The CA's own certificate, which is the trust anchor, in PEM
    #[arg(long, value_name = "FILE")]
    trust_anchor: PathBuf,
    /// Continue to accept the clients of the trust anchor that this one replaces
    #[arg(long)]
    keep_previous: bool,
}

impl Names {
    fn to_wire(&self) -> Vec<ClusterName> {
        let dns = self.dns.iter().map(|name| ClusterName::Dns(name.as_str().to_owned()));
        dns.chain(self.ip.iter().copied().map(ClusterName::Ip)).collect()
    }
}

impl Csr {
    pub(super) fn run(&self, connection: &Connection) -> Result<Output, CliError> {
        self.out.check()?;
        let request = ClusterCsr { names: self.names.to_wire() };
        let csr = match self.key_type.map(Into::into) {
            Some(algorithm) => connection.as_user_if_any(&ClusterCsrFor { request, algorithm })?,
            None => connection.as_user_if_any(&request)?,
        };
        let pem = to_pem("CERTIFICATE REQUEST", &csr.der);
        self.out.write("the request", &pem, json!({ "request": pem }))
    }
}

impl SetCertificate {
    pub(super) fn run(&self, connection: &Connection) -> Result<Output, CliError> {
        let chain = read(&self.signed_certificate)?;
        let anchor = read(&self.trust_anchor)?;
        let request = set_certificate_request(&chain, &anchor);
        if request.chain.is_empty() {
            return Err(CliError::Content {
                path: self.signed_certificate.clone(),
                problem: "holds the trust anchor and no other certificate".to_owned(),
                advice: Some(
                    "provide the certificate that the CA issued for the request from `hsm \
                     cluster csr`"
                        .to_owned(),
                ),
            });
        }
        let before = anchors(connection);
        let status = if self.keep_previous {
            connection.as_user_if_any(&AddClusterCertificate(request))?
        } else {
            connection.as_user_if_any(&request)?
        };
        let mut output = Output::new(describe(&status), to_json(&status));
        for old in before {
            // A renewed anchor has the same key.
            if old.public_key()? == anchor.public_key()? {
                continue;
            }
            let subject = keycore_files::printable(&old.summary()?.subject);
            output = output.note(if self.keep_previous {
                format!("The engines also accept the clients of the trust anchor {subject}.")
            } else {
                format!(
                    "The engines NO LONGER accept the clients of the trust anchor {subject}. Any \
                     that are left fail when they next connect."
                )
            });
        }
        Ok(output)
    }
}

/// Returns the anchors that the engines trust, or none if they can't tell. Only notes depend on it.
fn anchors(connection: &Connection) -> Vec<Certificate> {
    let Ok(mut client) = connection.connect() else { return Vec::new() };
    let Ok(list) = client.call(&ListClients { after: None }) else { return Vec::new() };
    let both = [list.trust_anchor, list.previous_anchor];
    both.iter().filter_map(|der| Certificate::from_pem(der).ok()).collect()
}

fn read(path: &Path) -> Result<Certificate, CliError> {
    Certificate::from_pem(&file::read(path, MAX_FILE_LEN)?).map_err(|error| {
        match CliError::from(error) {
            CliError::Certificate(error) => CliError::Content {
                path: path.to_owned(),
                problem: error.to_string(),
                advice: None,
            },
            other => other,
        }
    })
}

/// Builds the request. The chain omits the trust anchor, which clients already have.
fn set_certificate_request(chain: &Certificate, anchor: &Certificate) -> SetClusterCertificate {
    let trust_anchor = anchor.der().to_vec();
    let chain = chain.chain().filter(|der| *der != trust_anchor).map(<[u8]>::to_vec).collect();
    SetClusterCertificate { chain, trust_anchor }
}

fn describe(status: &ClusterStatus) -> String {
    let mut text = format!("{} has a certificate", display_name(status));
    if let Some(line) = line(status) {
        text.push_str(&format!("\n{line}"));
    }
    text
}

/// Describes the certificate in one line.
pub(super) fn line(status: &ClusterStatus) -> Option<String> {
    let certificate = status.certificate.as_deref()?;
    let ClusterCertificateStatus { subject, not_after, trust_anchor_sha256, .. } = certificate;
    let anchor = HEXLOWER.encode(trust_anchor_sha256);
    let validity = format!("valid until {}, trust anchor sha256 {anchor}", timestamp(*not_after));
    // A certificate may have its names only in subjectAltName.
    if subject.is_empty() {
        Some(format!("certificate: {validity}"))
    } else {
        Some(format!("certificate: {subject}, {validity}"))
    }
}

/// Describes the certificate as JSON.
pub(super) fn json(status: &ClusterStatus) -> Value {
    status.certificate.as_deref().map_or(Value::Null, |certificate| {
        json!({
            "subject": certificate.subject,
            "not_after": timestamp(certificate.not_after),
            "sha256": HEXLOWER.encode(&certificate.sha256),
            "trust_anchor_sha256": HEXLOWER.encode(&certificate.trust_anchor_sha256),
        })
    })
}
