//! Defects for which clients reject a chain. They need no trust store, so a private CA has none.

use std::sync::Arc;

use time::OffsetDateTime;
use x509_parser::extensions::ParsedExtension;
use x509_parser::oid_registry::OID_PKCS1_RSASSAPSS;
use x509_parser::prelude::{X509Certificate, X509Error, X509Name};
use x509_parser::public_key::PublicKey;

use super::{Problem, format_time};
use crate::signing::Side;

/// The defects of one chain.
#[derive(Debug, Clone)]
pub(crate) struct Defects {
    /// Whether the chain begins with a CA's certificate, and has the leaf further down.
    pub(crate) is_leaf_misplaced: bool,
    /// Describes intermediates that don't belong to the leaf.
    pub(in crate::certs) wrong_issuer: Option<Arc<str>>,
    /// Whether clients are known to trust the leaf's issuer, so that those are merely superfluous.
    pub(in crate::certs) is_issuer_trusted: bool,
    /// When the leaf's issuer becomes valid, if that is later than for the leaf.
    issuer_valid_from: Option<OffsetDateTime>,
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
        let purposes = purposes.filter(|it| !it.any);
        let valid_from = |it: &X509Certificate<'_>| it.validity().not_before.to_datetime();
        let issuers = others.iter().filter(|other| is_issued_by(leaf, other));
        Self {
            is_leaf_misplaced: leaf.is_ca() && !has_names && others.iter().any(is_leaf),
            wrong_issuer: wrong_issuer(leaf, others).map(Arc::from),
            is_issuer_trusted: false,
            issuer_valid_from: issuers.map(valid_from).min().filter(|it| *it > valid_from(leaf)),
            forbids_signing: usage.is_some_and(|it| !it.value.digital_signature()),
            excludes_servers: purposes.is_some_and(|it| !it.server_auth),
            excludes_clients: purposes.is_some_and(|it| !it.client_auth),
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
            _ => self.wrong_issuer.clone().or_else(|| {
                let from = format_time(self.issuer_valid_from.filter(|from| now < *from)?);
                Some(format!("the issuer's certificate is not valid before {from}").into())
            })?,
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

/// Clients ignore the string types, the case and repeated spaces (RFC 5280, section 7.1).
fn is_same_name(one: &X509Name<'_>, other: &X509Name<'_>) -> bool {
    let text = |name: &X509Name<'_>| name.to_string().to_ascii_lowercase();
    one.as_raw() == other.as_raw()
        || text(one).split_whitespace().eq(text(other).split_whitespace())
}

/// Describes a file that has CA certificates, none of which leads on from the leaf. Clients accept
/// any order (RFC 8446, section 4.4.2), and may have their own path above the leaf's issuer.
fn wrong_issuer(leaf: &X509Certificate<'_>, others: &[X509Certificate<'_>]) -> Option<String> {
    let mut issuers = others.iter().filter(|other| is_issued_by(leaf, other)).peekable();
    if issuers.peek().is_some() && issuers.all(|it| !it.is_ca() && !is_issued_by(it, it)) {
        return Some(format!("the certificate of \"{}\" is not a CA's", leaf.issuer()));
    }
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
