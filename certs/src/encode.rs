//! Encodes certificates whose issuer name matches the CA's subject byte for byte.
//!
//! rcgen's model of a name allows each attribute only once, but real CAs repeat them: Active
//! Directory uses several `DC`, others several `OU`. So rcgen encodes everything else, and the
//! issuer name is copied from the CA certificate (RFC 5280, section 4.1.2.4).

use rcgen::{PublicKeyData, SignatureAlgorithm, SigningKey};
use x509_parser::asn1_rs::{Any, BitString, FromDer, Sequence, ToDer};

use crate::key::RemoteKey;

/// A key that returns an empty signature. Used to make rcgen encode the TBSCertificate.
pub(crate) struct NoSignature<'k, 's>(pub(crate) &'k RemoteKey<'s>);

impl PublicKeyData for NoSignature<'_, '_> {
    fn der_bytes(&self) -> &[u8] {
        self.0.der_bytes()
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        self.0.algorithm()
    }
}

impl SigningKey for NoSignature<'_, '_> {
    fn sign(&self, _: &[u8]) -> Result<Vec<u8>, rcgen::Error> {
        Ok(Vec::new())
    }
}

/// Replaces the issuer name in a TBSCertificate or TBSCertList, and returns the signed structure.
pub(crate) fn sign_with_issuer(
    tbs: &[u8],
    issuer: &[u8],
    key: &RemoteKey<'_>,
) -> Result<Vec<u8>, rcgen::Error> {
    let (tbs, algorithm) =
        with_issuer(tbs, issuer).ok_or(rcgen::Error::CouldNotParseCertificate)?;
    let signature = key.sign(&tbs)?;
    let signature = BitString::new(0, &signature).to_der_vec();
    let signature = signature.map_err(|_| rcgen::Error::CouldNotParseCertificate)?;
    sequence(&[&tbs, &algorithm, &signature]).ok_or(rcgen::Error::CouldNotParseCertificate)
}

/// Replaces the issuer. Also returns the signature algorithm, which a certificate contains twice.
fn with_issuer(tbs: &[u8], issuer: &[u8]) -> Option<(Vec<u8>, Vec<u8>)> {
    let fields = Sequence::from_der(tbs).ok()?.1.content;
    let skip_field = |fields| Any::from_der(fields).ok().map(|(rest, _)| rest);
    // The version comes first, and in a certificate the serial number (RFC 5280, 4.1 and 5.1).
    let mut from_algorithm = skip_field(&fields)?;
    if from_algorithm.first() == Some(&keycore_wire::der::INTEGER) {
        from_algorithm = skip_field(from_algorithm)?;
    }
    let from_issuer = skip_field(from_algorithm)?;
    let algorithm = &from_algorithm[..from_algorithm.len() - from_issuer.len()];
    let before = &fields[..fields.len() - from_issuer.len()];
    Some((sequence(&[before, issuer, skip_field(from_issuer)?])?, algorithm.to_vec()))
}

fn sequence(fields: &[&[u8]]) -> Option<Vec<u8>> {
    Sequence::new(fields.concat().into()).to_der_vec().ok()
}
