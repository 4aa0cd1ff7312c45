//! Checks a certificate before the engines use it. webpki checks the path, as clients will do. This
//! file adds checks of the trust anchor that webpki does not make, and errors that say what to do.

use core::time::Duration;

use aws_lc_rs::signature::{self, UnparsedPublicKey, VerificationAlgorithm};
use keycore_wire::der::{
    EC_PUBLIC_KEY, ML_DSA_44, ML_DSA_65, ML_DSA_87, RSA_ENCRYPTION, SECP256R1, SECP384R1,
};
use keycore_wire::{
    ClusterCertificateStatus, MAX_CLUSTER_CERTIFICATES, MAX_CLUSTER_CHAIN, RefusalCode, UnixMillis,
};
use rustls_pki_types::{CertificateDer, UnixTime};
use webpki::{EndEntityCert, KeyUsage};
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::{GeneralName, ParsedExtension};
use x509_parser::x509::X509Version;

use crate::crypto::private_key::sha256;
use crate::denial::Denial;
use crate::options::Now;

/// Maximum length of a subject in cluster information, in characters.
const MAX_SUBJECT_LEN: usize = 128;

/// Sizes of the modulus that a trust anchor may have, in bits.
const RSA_BITS: [usize; 3] = [2048, 3072, 4096];

/// OIDs of the signature algorithms that a trust anchor may be signed with (RFC 4055, RFC 5758).
const RSA_SHA256: &[u8] = &[0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 0x01, 0x01, 0x0b];
const RSA_SHA384: &[u8] = &[0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 0x01, 0x01, 0x0c];
const RSA_SHA512: &[u8] = &[0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 0x01, 0x01, 0x0d];
pub(super) const ECDSA_SHA256: &[u8] = &[0x2a, 0x86, 0x48, 0xce, 0x3d, 0x04, 0x03, 0x02];
pub(super) const ECDSA_SHA384: &[u8] = &[0x2a, 0x86, 0x48, 0xce, 0x3d, 0x04, 0x03, 0x03];

/// A valid certificate. The caller must still check that it is for the cluster's key.
pub(super) struct ValidCertificate {
    pub(super) status: ClusterCertificateStatus,
    /// The SubjectPublicKeyInfo in the certificate.
    pub(super) spki: Vec<u8>,
}

/// Checks that the certificate chains to the trust anchor, and is valid now.
pub(super) fn validate(
    chain: &[Vec<u8>],
    anchor: &[u8],
    now: Now,
) -> Result<ValidCertificate, Denial> {
    let length = chain.iter().map(Vec::len).sum::<usize>() + anchor.len();
    if chain.is_empty() || chain.len() > MAX_CLUSTER_CHAIN || length > MAX_CLUSTER_CERTIFICATES {
        return Err(Denial::malformed(format!(
            "a chain has 1 to {MAX_CLUSTER_CHAIN} certificates, and at most \
             {MAX_CLUSTER_CERTIFICATES} bytes with the trust \
             anchor"
        )));
    }
    check_trust_anchor(anchor, now)?;
    let leaf = parse(&chain[0], "the certificate")?;
    check_leaf(&leaf, now)?;
    check_path(chain, anchor, now)?;
    let not_after = leaf.validity().not_after.timestamp();
    Ok(ValidCertificate {
        status: ClusterCertificateStatus {
            subject: leaf.subject().to_string().chars().take(MAX_SUBJECT_LEN).collect(),
            not_after: UnixMillis(u64::try_from(not_after).unwrap_or(0).saturating_mul(1000)),
            sha256: sha256(&chain[0]),
            trust_anchor_sha256: sha256(anchor),
        },
        spki: leaf.public_key().raw.to_vec(),
    })
}

pub(super) fn key_mismatch() -> Denial {
    Denial::new(
        RefusalCode::CertificateOfAnotherKey,
        "the certificate is not for this cluster's identity key; sign the request from hsm \
         cluster csr",
    )
}

/// Returns whether two trust anchors have the same name and key. Clients ask for an anchor by its
/// name, so it is an error if only that is the same.
pub(super) fn is_same_ca(current: &[u8], new: &[u8]) -> Result<bool, Denial> {
    let current = parse(current, "the current trust anchor")?;
    let new = parse(new, "the trust anchor")?;
    if current.subject().as_raw() != new.subject().as_raw() {
        return Ok(false);
    }
    if current.public_key().raw != new.public_key().raw {
        return Err(invalid("the new trust anchor needs another name than the current one"));
    }
    Ok(true)
}

/// Checks that the trust anchor is a self-signed CA certificate with a supported key, and valid
/// now.
fn check_trust_anchor(der: &[u8], now: Now) -> Result<(), Denial> {
    let anchor = parse(der, "the trust anchor")?;
    check_validity(&anchor, "the trust anchor", now)?;
    if anchor.subject().as_raw() != anchor.issuer().as_raw() {
        return Err(invalid(
            "the trust anchor is not self-signed; use the root CA as the anchor, and put \
             intermediates in the chain",
        ));
    }
    let mut ca = false;
    for extension in anchor.extensions() {
        match extension.parsed_extension() {
            ParsedExtension::BasicConstraints(constraints) => ca = constraints.ca,
            ParsedExtension::KeyUsage(usage) if !usage.key_cert_sign() => {
                return Err(invalid("the trust anchor's key usage lacks keyCertSign"));
            }
            _ => {}
        }
    }
    if !ca {
        return Err(invalid(
            "the trust anchor is not a CA certificate: basicConstraints lacks CA:TRUE",
        ));
    }
    let Some(verification_algorithm) = verification_algorithm(&anchor) else {
        return Err(invalid(
            "the trust anchor must use ML-DSA, RSA of 2048, 3072 or 4096 bits, or EC P-256 or \
             P-384, and be signed with SHA-256 or stronger",
        ));
    };
    UnparsedPublicKey::new(verification_algorithm, &anchor.public_key().subject_public_key.data)
        .verify(anchor.tbs_certificate.as_ref(), &anchor.signature_value.data)
        .map_err(|_| invalid("the trust anchor's own signature is wrong"))
}

fn verification_algorithm(
    anchor: &X509Certificate<'_>,
) -> Option<&'static dyn VerificationAlgorithm> {
    let key = anchor.public_key();
    let curve = key.algorithm.parameters.as_ref().and_then(|curve| curve.as_oid().ok());
    let curve = curve.as_ref().map(x509_parser::asn1_rs::Oid::as_bytes);
    let signature_oid = anchor.signature_algorithm.algorithm.as_bytes();
    Some(match (key.algorithm.algorithm.as_bytes(), curve, signature_oid) {
        (RSA_ENCRYPTION, _, signature_oid) => {
            if !key.parsed().is_ok_and(|key| RSA_BITS.contains(&key.key_size())) {
                return None;
            }
            match signature_oid {
                RSA_SHA256 => &signature::RSA_PKCS1_2048_8192_SHA256,
                RSA_SHA384 => &signature::RSA_PKCS1_2048_8192_SHA384,
                RSA_SHA512 => &signature::RSA_PKCS1_2048_8192_SHA512,
                _ => return None,
            }
        }
        (EC_PUBLIC_KEY, Some(SECP256R1), ECDSA_SHA256) => &signature::ECDSA_P256_SHA256_ASN1,
        (EC_PUBLIC_KEY, Some(SECP256R1), ECDSA_SHA384) => &signature::ECDSA_P256_SHA384_ASN1,
        (EC_PUBLIC_KEY, Some(SECP384R1), ECDSA_SHA256) => &signature::ECDSA_P384_SHA256_ASN1,
        (EC_PUBLIC_KEY, Some(SECP384R1), ECDSA_SHA384) => &signature::ECDSA_P384_SHA384_ASN1,
        (ML_DSA_44, None, ML_DSA_44) => &signature::ML_DSA_44,
        (ML_DSA_65, None, ML_DSA_65) => &signature::ML_DSA_65,
        (ML_DSA_87, None, ML_DSA_87) => &signature::ML_DSA_87,
        _ => return None,
    })
}

/// Checks that the certificate has names, and is for TLS servers.
fn check_leaf(leaf: &X509Certificate<'_>, now: Now) -> Result<(), Denial> {
    check_validity(leaf, "the certificate", now)?;
    let mut has_name = false;
    let mut for_servers = false;
    for extension in leaf.extensions() {
        match extension.parsed_extension() {
            ParsedExtension::SubjectAlternativeName(names) => {
                let is_name = |name: &GeneralName<'_>| {
                    matches!(name, GeneralName::DNSName(_) | GeneralName::IPAddress(_))
                };
                has_name = names.general_names.iter().any(is_name);
            }
            ParsedExtension::ExtendedKeyUsage(usage) => for_servers = usage.server_auth,
            _ => {}
        }
    }
    match (has_name, for_servers) {
        (true, true) => Ok(()),
        (false, _) => Err(invalid(
            "the certificate has no DNS name or address (subjectAltName): let the CA copy the \
             request's extensions",
        )),
        (true, false) => Err(invalid(
            "the certificate is not for TLS servers (extendedKeyUsage serverAuth): let the CA copy \
             the request's extensions",
        )),
    }
}

fn check_path(chain: &[Vec<u8>], anchor: &[u8], now: Now) -> Result<(), Denial> {
    let untrusted = |error: webpki::Error| {
        let detail = match error {
            webpki::Error::UnknownIssuer => {
                "the certificate does not chain to the trust anchor; include the intermediate \
                 CAs in the chain"
                    .to_owned()
            }
            other => format!("the certificate does not chain to the trust anchor: {other}"),
        };
        Denial::new(RefusalCode::UntrustedCertificate, detail)
    };
    let anchor = CertificateDer::from(anchor);
    let anchors = [webpki::anchor_from_trusted_cert(&anchor).map_err(untrusted)?];
    let leaf = CertificateDer::from(&*chain[0]);
    let intermediates: Vec<_> = chain[1..].iter().map(|der| CertificateDer::from(&**der)).collect();
    let time = UnixTime::since_unix_epoch(Duration::from_millis(now.wall.0));
    EndEntityCert::try_from(&leaf)
        .and_then(|leaf| {
            let algorithms = webpki::ALL_VERIFICATION_ALGS;
            let usage = KeyUsage::server_auth();
            leaf.verify_for_usage(algorithms, &anchors, &intermediates, time, usage, None, None)
                .map(drop)
        })
        .map_err(untrusted)
}

fn check_validity(
    certificate: &X509Certificate<'_>,
    description: &str,
    now: Now,
) -> Result<(), Denial> {
    let now = i64::try_from(now.wall.0 / 1000).unwrap_or(i64::MAX);
    let validity = certificate.validity();
    if now < validity.not_before.timestamp() {
        return Err(invalid(format!("{description} is not valid before {}", validity.not_before)));
    }
    if now > validity.not_after.timestamp() {
        return Err(invalid(format!("{description} was valid until {}", validity.not_after)));
    }
    Ok(())
}

/// Parses one X.509 v3 certificate. Rejects trailing bytes.
fn parse<'a>(der: &'a [u8], description: &str) -> Result<X509Certificate<'a>, Denial> {
    match x509_parser::parse_x509_certificate(der) {
        Ok(([], certificate)) if certificate.version() == X509Version::V3 => Ok(certificate),
        Ok(([], _)) => Err(invalid(format!("{description} is not X.509 version 3"))),
        _ => Err(invalid(format!("{description} is not X.509 in DER"))),
    }
}

fn invalid(detail: impl Into<String>) -> Denial {
    Denial::new(RefusalCode::InvalidCertificate, detail)
}
