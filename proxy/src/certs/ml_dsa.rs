//! Decides whether a client can verify an ML-DSA chain. Offering the leaf's scheme is not enough:
//! current clients offer ML-DSA even if they trust no such CA.

use keycore_wire::KeyAlgorithm;
use rustls::sign::CertifiedKey;
use rustls::{DistinguishedName, SignatureScheme};

use crate::certs::chain::parse;
use crate::signing::engine_keys::algorithm::ml_dsa;

/// The requirements for clients of a chain whose leaf has an ML-DSA key.
#[derive(Debug)]
pub(super) struct MlDsaChain {
    /// The parameter sets of the leaf's key and of the CAs' signatures.
    schemes: Vec<SignatureScheme>,
    /// The DER names of its CAs. Omits names that also occur in a classical chain of the site,
    /// since a client that sends such a name may have only the classical CA.
    issuers: Vec<Vec<u8>>,
}

impl MlDsaChain {
    /// Inspects `certificate`, which is one of `site`. Returns `None` unless its key is ML-DSA.
    pub(super) fn new<'a>(
        certificate: &CertifiedKey,
        site: impl Iterator<Item = &'a CertifiedKey>,
    ) -> Option<Self> {
        let mut schemes = vec![key_scheme(certificate)?];
        schemes.extend(ca_schemes(certificate));
        let classical: Vec<_> = site.filter(|it| !Self::is_ml_dsa(it)).flat_map(issuers).collect();
        let issuers = issuers(certificate).filter(|name| !classical.contains(name)).collect();
        Some(Self { schemes, issuers })
    }

    pub(super) fn is_ml_dsa(certificate: &CertifiedKey) -> bool {
        key_scheme(certificate).is_some()
    }

    /// Whether a client that offers these schemes has each parameter set of the chain.
    pub(super) fn fits(&self, offered: &[SignatureScheme]) -> bool {
        self.schemes.iter().all(|scheme| offered.contains(scheme))
    }

    /// Whether a `certificate_authorities` extension (RFC 8446, section 4.2.4) names one of its
    /// CAs.
    pub(super) fn is_issued_by_any(&self, authorities: &[DistinguishedName]) -> bool {
        authorities.iter().any(|name| self.issuers.iter().any(|own| own[..] == *name.as_ref()))
    }
}

/// Returns the ML-DSA schemes of the signatures in a chain.
pub(super) fn ca_schemes(certificate: &CertifiedKey) -> impl Iterator<Item = SignatureScheme> {
    let chain = certificate.cert.iter().filter_map(|der| parse(der).ok());
    let sets = chain.filter_map(|parsed| ml_dsa(&parsed.signature_algorithm.algorithm));
    sets.flat_map(KeyAlgorithm::schemes).map(|scheme| SignatureScheme::from(scheme.code()))
}

fn key_scheme(certificate: &CertifiedKey) -> Option<SignatureScheme> {
    let all = [SignatureScheme::ML_DSA_44, SignatureScheme::ML_DSA_65, SignatureScheme::ML_DSA_87];
    certificate.key.choose_scheme(&all).map(|signer| signer.scheme())
}

fn issuers(certificate: &CertifiedKey) -> impl Iterator<Item = Vec<u8>> {
    certificate.cert.iter().filter_map(|der| Some(parse(der).ok()?.issuer().as_raw().to_vec()))
}
