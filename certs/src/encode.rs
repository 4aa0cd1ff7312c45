//! Puts the names of the issuer and the subject into what rcgen has encoded.
//!
//! rcgen's model of a name allows each attribute only once, but real CAs repeat them: Active
//! Directory uses several `DC`, others several `OU`. So rcgen encodes everything else, and the
//! issuer name is copied from the CA certificate (RFC 5280, section 4.1.2.4).

use keycore_wire::der::SEQUENCE;
use rcgen::{PublicKeyData, SignatureAlgorithm, SigningKey};
use x509_parser::asn1_rs::{Any, BitString, FromDer, Sequence, ToDer};

use crate::key::RemoteKey;

/// A key that returns an empty signature. Used to make rcgen encode the TBSCertificate.
pub(crate) struct NoSignature<'k, K>(pub(crate) &'k K);

impl<K: PublicKeyData> PublicKeyData for NoSignature<'_, K> {
    fn der_bytes(&self) -> &[u8] {
        self.0.der_bytes()
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        self.0.algorithm()
    }
}

impl<K: PublicKeyData> SigningKey for NoSignature<'_, K> {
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
    sign(&tbs, &algorithm, key)
}

/// The position of the subject in a TBSCertificate.
pub(crate) const CERTIFICATE_SUBJECT: usize = 5;
/// The position of the subject in a CertificationRequestInfo.
pub(crate) const REQUEST_SUBJECT: usize = 1;

/// Replaces the subject of a whole certificate or request, and signs it again.
pub(crate) fn sign_with_subject(
    draft: &[u8],
    position: usize,
    subject: &[u8],
    key: &impl SigningKey,
) -> Result<Vec<u8>, rcgen::Error> {
    let replaced = || {
        let [content, algorithm, _] = fields(draft)?[..] else { return None };
        let mut content = fields(content)?;
        *content.get_mut(position)? = subject;
        Some((sequence(&content)?, algorithm))
    };
    let (content, algorithm) = replaced().ok_or(rcgen::Error::CouldNotParseCertificate)?;
    sign(&content, algorithm, key)
}

fn sign(tbs: &[u8], algorithm: &[u8], key: &impl SigningKey) -> Result<Vec<u8>, rcgen::Error> {
    let signature = key.sign(tbs)?;
    let signature = BitString::new(0, &signature).to_der_vec();
    let signature = signature.map_err(|_| rcgen::Error::CouldNotParseCertificate)?;
    sequence(&[tbs, algorithm, &signature]).ok_or(rcgen::Error::CouldNotParseCertificate)
}

/// Replaces the issuer. Also returns the signature algorithm, which a certificate contains twice.
fn with_issuer(tbs: &[u8], issuer: &[u8]) -> Option<(Vec<u8>, Vec<u8>)> {
    let mut fields = fields(tbs)?;
    // The version comes first, and in a certificate the serial number (RFC 5280, 4.1 and 5.1).
    let algorithm = fields.iter().position(|field| field.starts_with(&[SEQUENCE]))?;
    *fields.get_mut(algorithm + 1)? = issuer;
    Some((sequence(&fields)?, fields[algorithm].to_vec()))
}

/// Splits a SEQUENCE into its encoded fields.
pub(crate) fn fields(der: &[u8]) -> Option<Vec<&[u8]>> {
    let mut rest = Any::from_der(der).ok()?.1.data;
    let mut fields = Vec::new();
    while !rest.is_empty() {
        let (next, _) = Any::from_der(rest).ok()?;
        fields.push(&rest[..rest.len() - next.len()]);
        rest = next;
    }
    Some(fields)
}

pub(crate) fn sequence(fields: &[&[u8]]) -> Option<Vec<u8>> {
    Sequence::new(fields.concat().into()).to_der_vec().ok()
}
