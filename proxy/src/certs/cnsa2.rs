//! The rules of `tls.preset = "cnsa2"` for certificates: ML-DSA-87 only.

use std::path::Path;

use rustls::SignatureScheme;
use rustls::crypto::WebPkiSupportedAlgorithms;
use rustls::pki_types::CertificateDer;
use webpki::aws_lc_rs::ML_DSA_87;
use x509_parser::x509::AlgorithmIdentifier;

use crate::certs::chain::{Chain, ChainError, parse};

/// The algorithms of clients' chains and handshake signatures.
pub(super) static ALGORITHMS: WebPkiSupportedAlgorithms = WebPkiSupportedAlgorithms {
    all: &[ML_DSA_87],
    mapping: &[(SignatureScheme::ML_DSA_87, &[ML_DSA_87])],
};

impl Chain {
    /// Like [`Self::load`], for a chain that the preset must allow.
    pub(crate) fn load_for_site(path: &Path, is_cnsa2: bool) -> Result<Self, ChainError> {
        let chain = Self::load(path)?;
        if is_cnsa2 {
            check_chain(chain.certificates(), path)?;
        }
        Ok(chain)
    }
}

/// Checks that a site's chain has no other key or signature. `path` is used in the error.
pub(crate) fn check_chain(chain: &[CertificateDer<'_>], path: &Path) -> Result<(), ChainError> {
    let is_allowed = |certificate: &CertificateDer<'_>| {
        parse(certificate).is_ok_and(|parsed| {
            is_ml_dsa_87(&parsed.public_key().algorithm)
                && is_ml_dsa_87(&parsed.signature_algorithm)
        })
    };
    if chain.iter().all(is_allowed) {
        Ok(())
    } else {
        Err(ChainError::NotCnsa2 { path: path.to_owned() })
    }
}

pub(super) fn has_allowed_key(certificate: &CertificateDer<'_>) -> bool {
    parse(certificate).is_ok_and(|parsed| is_ml_dsa_87(&parsed.public_key().algorithm))
}

fn is_ml_dsa_87(identifier: &AlgorithmIdentifier<'_>) -> bool {
    identifier.algorithm.as_bytes() == keycore_wire::der::ML_DSA_87
}
