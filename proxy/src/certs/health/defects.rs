//! Defects for which clients reject a chain. A root that is unknown here is not a defect.

use std::sync::Arc;

use time::OffsetDateTime;
use x509_parser::extensions::ParsedExtension;
use x509_parser::oid_registry::{OID_CT_LIST_SCT, OID_PKCS1_RSASSAPSS, OID_PKCS1_SHA1WITHRSA};
use x509_parser::prelude::{X509Certificate, X509Error, X509Name};
use x509_parser::public_key::PublicKey;

use super::{Problem, format_time};
use crate::certs::chain::missing_intermediates;
use crate::certs::{system_roots, validation};
use crate::signing::Side;

/// The OID of the TLS feature extension, and its value for `status_request` (RFC 7633).
const TLS_FEATURE: &[u8] = &[0x2b, 6, 1, 5, 5, 7, 1, 0x18];
const STATUS_REQUEST: [u8; 5] = [0x30, 3, 2, 1, 5];

/// The OID 1.2.840.10045.4.1 (RFC 3279).
const ECDSA_WITH_SHA1: &[u8] = &[0x2a, 0x86, 0x48, 0xce, 0x3d, 4, 1];

/// The defects of one chain.
#[derive(Debug, Clone)]
pub(crate) struct Defects {
    /// Whether the chain begins with a CA's certificate, and has the leaf further down.
    pub(crate) is_leaf_misplaced: bool,
    /// Describes intermediates that don't belong to the leaf.
    pub(in crate::certs) wrong_issuer: Option<Arc<str>>,
    /// Whether clients may trust the leaf's issuer, so that those are merely superfluous.
    pub(in crate::certs) is_issuer_trusted: bool,
    /// Describes a path that may end too early: beside a CA that does not continue it, below the
    /// end of the previous chain, or, for a public CA, below its root.
    pub(crate) gap: Option<Arc<str>>,
    /// Describes a CA's constraint that the chain violates, if a server presents it.
    violation: Option<Arc<str>>,
    /// Whether the leaf requires a stapled OCSP response (RFC 7633).
    pub(crate) must_staple: bool,
    /// When the leaf's issuer becomes valid, if that is later than for the leaf.
    issuer_valid_from: Option<OffsetDateTime>,
    /// Describes a SHA-1 signature on the leaf or its issuer.
    weak_signature: Option<Arc<str>>,
    forbids_signing: bool,
    excludes_servers: bool,
    excludes_clients: bool,
}

impl Defects {
    pub(crate) fn new(leaf: &X509Certificate<'_>, others: &[X509Certificate<'_>]) -> Self {
        let has_names = matches!(leaf.subject_alternative_name(), Ok(Some(_)));
        let is_leaf = |it: &X509Certificate<'_>| !it.is_ca() && !is_issued_by(it, it);
        let usage = leaf.key_usage().ok().flatten();
        let purposes = leaf.extended_key_usage().ok().flatten().map(|it| it.value);

        let valid_from = |it: &X509Certificate<'_>| it.validity().not_before.to_datetime();
        let issuers = others.iter().filter(|other| is_issued_by(leaf, other));
        let wrong_issuer = wrong_issuer(leaf, others).map(Arc::from);
        // After a move to another private CA, the file may still have the previous root.
        let is_other_root = |it: &X509Certificate<'_>| {
            is_issued_by(it, it) && !is_same_name(it.subject(), leaf.issuer())
        };
        let gap = upper_gap(leaf, others).or_else(|| public_gap(leaf, others));
        let weak = weak_signature(1, leaf).or_else(|| {
            (2..).zip(others).find_map(|(number, it)| {
                weak_signature(number, it).filter(|_| is_issued_by(leaf, it))
            })
        });
        Self {
            is_leaf_misplaced: leaf.is_ca() && !has_names && others.iter().any(is_leaf),
            is_issuer_trusted: wrong_issuer.is_some()
                && (system_roots::contains(leaf.issuer())
                    || (!is_public(leaf) && others.iter().all(is_other_root))),
            wrong_issuer,
            gap: gap.map(Arc::from),
            violation: validation::violation(&linked(leaf, others)).map(Arc::from),
            must_staple: leaf.extensions().iter().any(|it| {
                it.oid.as_bytes() == TLS_FEATURE && it.value.starts_with(&STATUS_REQUEST)
            }),
            issuer_valid_from: issuers.map(valid_from).min().filter(|it| *it > valid_from(leaf)),
            weak_signature: weak.map(Arc::from),
            forbids_signing: usage.is_some_and(|it| !it.value.digital_signature()),
            // OpenSSL and rustls don't accept anyExtendedKeyUsage in its place.
            excludes_servers: purposes.is_some_and(|it| !it.server_auth),
            excludes_clients: purposes.is_some_and(|it| !it.client_auth && !it.any),
        }
    }

    /// Returns the first defect for a certificate that is presented by `side`.
    pub(crate) fn problem(&self, side: Side, now: OffsetDateTime) -> Option<Problem> {
        let reason = match side {
            _ if self.is_leaf_misplaced => return Some(Problem::LeafNotFirst),
            Side::Server if self.excludes_servers => {
                "the certificate is not for TLS servers (extended key usage serverAuth)".into()
            }
            Side::Client if self.excludes_clients => {
                "the certificate is not for TLS clients (extended key usage clientAuth)".into()
            }
            _ if self.forbids_signing => {
                "the certificate does not allow signing (key usage digitalSignature)".into()
            }
            _ if self.is_issuer_trusted => {
                return self.wrong_issuer.clone().map(Problem::NoIntermediates);
            }
            Side::Server if self.violation.is_some() => self.violation.clone()?,
            _ => match (&self.wrong_issuer, self.issuer_valid_from.filter(|from| now < *from)) {
                (Some(reason), _) => Arc::clone(reason),
                (None, Some(from)) => {
                    let from = format_time(from);
                    format!("the issuer's certificate is not valid before {from}").into()
                }
                (None, None) => {
                    let gap = self.gap.clone().map(Problem::NoIntermediates);
                    return gap.or_else(|| self.weak_signature.clone().map(Problem::WeakSignature));
                }
            },
        };
        Some(Problem::BrokenChain(reason))
    }
}

/// Whether the names, and the key identifiers or the signature, link `certificate` to `issuer`.
pub(crate) fn is_issued_by(
    certificate: &X509Certificate<'_>,
    issuer: &X509Certificate<'_>,
) -> bool {
    let wanted = certificate.extensions().iter().find_map(|it| match it.parsed_extension() {
        ParsedExtension::AuthorityKeyIdentifier(id) => id.key_identifier.as_ref(),
        _ => None,
    });
    let actual = issuer.extensions().iter().find_map(|it| match it.parsed_extension() {
        ParsedExtension::SubjectKeyIdentifier(id) => Some(id),
        _ => None,
    });
    // The verification also fails for short RSA keys and some PSS salts, which proves nothing.
    let may_be_signed = || {
        matches!(issuer.public_key().parsed(), Ok(PublicKey::RSA(key)) if key.modulus.len() < 256)
            || certificate.signature_algorithm.algorithm == OID_PKCS1_RSASSAPSS
            || certificate.verify_signature(Some(issuer.public_key()))
                != Err(X509Error::SignatureVerificationError)
    };
    is_same_name(certificate.issuer(), issuer.subject())
        && wanted.zip(actual).map_or_else(
            || std::ptr::eq(certificate, issuer) || may_be_signed(),
            |(wanted, actual)| wanted.0 == actual.0,
        )
}

/// Describes a signature with SHA-1. Clients don't verify that of a self-signed certificate.
pub(crate) fn weak_signature(number: usize, certificate: &X509Certificate<'_>) -> Option<String> {
    let algorithm = &certificate.signature_algorithm.algorithm;
    let is_weak = *algorithm == OID_PKCS1_SHA1WITHRSA || algorithm.as_bytes() == ECDSA_WITH_SHA1;
    (is_weak && !is_issued_by(certificate, certificate))
        .then(|| format!("certificate {number} is signed with SHA-1, which clients refuse"))
}

/// Clients ignore the string types, the case and repeated spaces (RFC 5280, section 7.1).
fn is_same_name(one: &X509Name<'_>, other: &X509Name<'_>) -> bool {
    let text = |name: &X509Name<'_>| name.to_string().to_ascii_lowercase();
    one.as_raw() == other.as_raw()
        || text(one).split_whitespace().eq(text(other).split_whitespace())
}

/// Describes a file that has CA certificates, none of which leads on from the leaf. Clients accept
/// any order (RFC 8446, section 4.4.2), and may have their own path above the leaf's issuer.
fn wrong_issuer(leaf: &X509Certificate<'_>, others: &[X509Certificate<'_>]) -> Option<String> {
    let (index, ca) = others.iter().enumerate().find(|(_, other)| other.is_ca())?;
    // If the leaf's issuer has also issued a CA, it may be the root that clients trust.
    let is_linked = |other: &X509Certificate<'_>| {
        is_issued_by(leaf, other) || (other.is_ca() && is_same_name(other.issuer(), leaf.issuer()))
    };
    if others.iter().any(is_linked) || is_issued_by(leaf, leaf) {
        return None;
    }
    let remark = if is_same_name(leaf.issuer(), ca.subject()) { " with another key" } else { "" };
    Some(format!(
        "certificate 1 was issued by \"{}\", which is not in the file; certificate {} is \
         \"{}\"{remark}",
        leaf.issuer(),
        index + 2,
        ca.subject()
    ))
}

/// Returns the leaf and the certificates that lead on from it, the nearest first.
pub(in crate::certs) fn linked<'a, 'b>(
    leaf: &'a X509Certificate<'b>,
    others: impl IntoIterator<Item = &'a X509Certificate<'b>>,
) -> Vec<&'a X509Certificate<'b>> {
    let mut path = vec![leaf];
    let mut rest: Vec<_> = others.into_iter().collect();
    let mut next = 0;
    while let Some(&certificate) = path.get(next) {
        path.extend(rest.extract_if(.., |it| is_issued_by(certificate, it)));
        next += 1;
    }
    path
}

/// Like [`wrong_issuer`], for the last intermediate that leads on from the leaf.
fn upper_gap(leaf: &X509Certificate<'_>, others: &[X509Certificate<'_>]) -> Option<String> {
    if others.len() < 2 {
        return None;
    }
    let path = linked(leaf, others);
    let top = path[1..].last()?;
    let is_related = |other: &X509Certificate<'_>| {
        path.iter().any(|it| is_same_name(it.issuer(), other.issuer()))
    };
    let (number, stray) = (2..).zip(others).find(|(_, it)| it.is_ca() && !is_related(it))?;
    (!reaches_root(&path)).then(|| {
        format!(
            "\"{}\" was issued by \"{}\", which is not in the file; certificate {number} is \"{}\"",
            top.subject(),
            top.issuer(),
            stray.subject()
        )
    })
}

/// Describes the chain of a public CA that does not lead to one of the public roots.
fn public_gap(leaf: &X509Certificate<'_>, others: &[X509Certificate<'_>]) -> Option<String> {
    let path = is_public(leaf).then(|| linked(leaf, others))?;
    missing_issuer(&path).filter(|_| path.len() == 1 || system_roots::is_public())
}

/// Describes the issuer that would continue a path, unless it is complete.
pub(in crate::certs) fn missing_issuer(path: &[&X509Certificate<'_>]) -> Option<String> {
    let top = path.last().filter(|_| !reaches_root(path))?;
    if path.len() == 1 {
        return missing_intermediates(top);
    }
    Some(format!(
        "\"{}\" was issued by \"{}\", which is neither in the file nor a root that this machine \
         trusts",
        top.subject(),
        top.issuer()
    ))
}

/// Whether a path includes a root, or leads to one of this machine.
fn reaches_root(path: &[&X509Certificate<'_>]) -> bool {
    path.iter().any(|it| is_issued_by(it, it))
        || path.iter().any(|it| system_roots::contains(it.issuer()))
}

/// Whether the leaf is in Certificate Transparency logs, which accept only public CAs.
pub(in crate::certs) fn is_public(leaf: &X509Certificate<'_>) -> bool {
    leaf.extensions().iter().any(|it| it.oid == OID_CT_LIST_SCT)
}
