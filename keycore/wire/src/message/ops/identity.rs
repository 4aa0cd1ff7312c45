//! Operations on the cluster's TLS certificate.

use core::net::IpAddr;

use serde::{Deserialize, Deserializer, Serialize};
use serde_bytes::ByteBuf;

use crate::algorithm::KeyAlgorithm;
use crate::list::at_most;
use crate::message::description::{
    Approved, AuditDescription, Described, Target, TextBuilder, describe_without_details,
};
use crate::message::ops::cluster::ClusterStatus;
use crate::session::UnixMillis;

/// Maximum number of names in a request for the cluster's certificate.
pub const MAX_CLUSTER_NAMES: usize = 32;

/// Maximum number of certificates in the cluster's chain.
pub const MAX_CLUSTER_CHAIN: usize = 8;

/// Maximum total size of the chain and the trust anchor, in bytes of DER. That is room for four
/// certificates of ML-DSA-87.
pub const MAX_CLUSTER_CERTIFICATES: usize = 32 * 1024;

/// A name by which clients reach the engines: a subject alternative name (RFC 5280, section
/// 4.2.1.6).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ClusterName {
    /// A DNS name, in ASCII.
    Dns(String),
    /// An address.
    Ip(IpAddr),
}

/// Returns a certification request for the cluster's identity key. If there is none, or only one on
/// P-256, it generates an ML-DSA-87 key, which stays unused until it has a certificate. Before the
/// cluster is active, anyone who can open the socket may call it; afterwards only an admin.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ClusterCsr {
    /// The names for the certificate; at most [`MAX_CLUSTER_NAMES`].
    #[serde(deserialize_with = "at_most::<MAX_CLUSTER_NAMES, _, _>")]
    pub names: Vec<ClusterName>,
}

/// Like [`ClusterCsr`], for a key of the given algorithm.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ClusterCsrFor {
    /// The names for the certificate.
    pub request: ClusterCsr,
    /// ML-DSA-87, P-384 or P-256.
    pub algorithm: KeyAlgorithm,
}

/// A request for a certificate, signed inside the engine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CertificationRequest {
    /// PKCS#10 in DER (RFC 2986).
    #[serde(with = "serde_bytes")]
    pub der: Vec<u8>,
}

/// Sets the certificate that the engines present to network clients, and the CA that both sides
/// trust. Replaces earlier ones. Before the cluster is active, anybody who can open the socket may
/// do it; afterwards only an admin.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct SetClusterCertificate {
    /// X.509 in DER: the certificate of the cluster's identity key, then the intermediates, without
    /// the root; 1 to [`MAX_CLUSTER_CHAIN`].
    #[serde(deserialize_with = "deserialize_chain")]
    pub chain: Vec<Vec<u8>>,
    /// The self-signed CA certificate, in DER. With the chain at most [`MAX_CLUSTER_CERTIFICATES`]
    /// bytes.
    #[serde(with = "serde_bytes")]
    pub trust_anchor: Vec<u8>,
}

impl Described for SetClusterCertificate {
    type Reply = ClusterStatus;

    fn about<'a>(&'a self, _reply: Option<&Self::Reply>) -> AuditDescription<'a> {
        let certificate = self.chain.first().map_or(&[][..], Vec::as_slice);
        let details = TextBuilder::default()
            .text("certificate sha256 ")
            .sha256(certificate)
            .text(", trust anchor sha256 ")
            .sha256(&self.trust_anchor);
        AuditDescription { target: Target::Nothing, details }
    }
}

impl Approved for SetClusterCertificate {
    fn approval<'a>(&'a self, builder: TextBuilder<'a>) -> TextBuilder<'a> {
        self.chain
            .iter()
            .fold(builder, |builder, certificate| builder.line_sha256("certificate", certificate))
            .line_sha256("trust-anchor", &self.trust_anchor)
    }
}

/// Like [`SetClusterCertificate`], but the identity from another trust anchor stays as the previous
/// one. The engines then accept the clients of both anchors.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct AddClusterCertificate(pub SetClusterCertificate);

impl Described for AddClusterCertificate {
    type Reply = ClusterStatus;

    fn about<'a>(&'a self, reply: Option<&Self::Reply>) -> AuditDescription<'a> {
        self.0.about(reply)
    }
}

impl Approved for AddClusterCertificate {
    fn approval<'a>(&'a self, builder: TextBuilder<'a>) -> TextBuilder<'a> {
        self.0.approval(builder)
    }
}

/// Summary of the cluster's certificate.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterCertificateStatus {
    /// The subject, in the order of the certificate: `CN=…`.
    pub subject: String,
    /// The end of its validity period.
    pub not_after: UnixMillis,
    /// SHA-256 of the certificate in DER.
    pub sha256: [u8; 32],
    /// SHA-256 of the trust anchor's certificate in DER.
    pub trust_anchor_sha256: [u8; 32],
}

/// Deserializes a chain of at most [`MAX_CLUSTER_CHAIN`] certificates.
fn deserialize_chain<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<Vec<u8>>, D::Error> {
    let chain = at_most::<MAX_CLUSTER_CHAIN, ByteBuf, D>(deserializer)?;
    Ok(chain.into_iter().map(ByteBuf::into_vec).collect())
}

describe_without_details! {
    ClusterCsr => CertificationRequest;
    ClusterCsrFor => CertificationRequest;
}
