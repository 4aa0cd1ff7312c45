//! Certificate chains.

use aws_lc_rs::digest::{SHA256, digest};
use hsm_certs::{Certificate, dns_names, name_covers, sort_chain, to_pem};
use keycore_wire::{KeySelector, SpkiSha256};
use serde::{Deserialize, Serialize};

use super::error::ContentError;

const MAX_CHAIN_KIB: usize = 64;

/// A parsed chain, leaf first. Its PEM is encoded again, so it contains only certificates.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[serde(try_from = "String", into = "String")]
pub(super) struct Chain {
    pub(super) pem: String,
    /// The leaf's SubjectPublicKeyInfo.
    pub(super) spki: Vec<u8>,
    /// The leaf's validity, in Unix time.
    pub(super) not_before: i64,
    pub(super) not_after: i64,
    /// The leaf's DNS names.
    pub(super) names: Vec<String>,
}

impl Chain {
    /// Parses certificates in any order. One of them must be for the public key `spki`.
    pub(super) fn for_key(pem: &[u8], spki: &[u8]) -> Result<Self, ContentError> {
        if pem.len() > MAX_CHAIN_KIB * 1024 {
            return Err(ContentError::TooLarge(MAX_CHAIN_KIB));
        }
        let parsed = Certificate::from_pem(pem).map_err(invalid)?;
        let sorted = sort_chain(&parsed.chain().collect::<Vec<_>>(), spki).map_err(invalid)?;
        let chain = Self::from_der(&sorted)?;
        if chain.spki == spki { Ok(chain) } else { Err(ContentError::KeyMismatch) }
    }

    pub(super) fn from_der(certificates: &[impl AsRef<[u8]>]) -> Result<Self, ContentError> {
        let leaf = certificates.first().map(AsRef::as_ref).unwrap_or_default();
        let (_, parsed) = x509_parser::parse_x509_certificate(leaf).map_err(invalid)?;
        Ok(Self {
            pem: certificates.iter().map(|der| to_pem("CERTIFICATE", der.as_ref())).collect(),
            spki: parsed.public_key().raw.to_vec(),
            not_before: parsed.validity().not_before.timestamp(),
            not_after: parsed.validity().not_after.timestamp(),
            names: dns_names(leaf).iter().map(ToString::to_string).collect(),
        })
    }

    /// Selects the leaf's key in the engines.
    pub(super) fn key(&self) -> KeySelector {
        let mut hash = SpkiSha256([0; 32]);
        hash.0.copy_from_slice(digest(&SHA256, &self.spki).as_ref());
        KeySelector::SpkiSha256(hash)
    }

    pub(super) fn covers(&self, host: &str) -> bool {
        self.names.iter().any(|name| name_covers(name, host))
    }
}

impl TryFrom<String> for Chain {
    type Error = ContentError;

    fn try_from(pem: String) -> Result<Self, ContentError> {
        let parsed = Certificate::from_pem(pem.as_bytes()).map_err(invalid)?;
        Self::from_der(&parsed.chain().collect::<Vec<_>>())
    }
}

impl From<Chain> for String {
    fn from(chain: Chain) -> Self {
        chain.pem
    }
}

fn invalid(error: impl std::fmt::Display) -> ContentError {
    ContentError::InvalidChain(error.to_string())
}
