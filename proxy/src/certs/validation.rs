//! Validates certification paths with webpki, to predict whether clients accept a chain.
//!
//! The clients' roots are unknown. They are taken to be this machine's, or else the issuers at
//! which the working chain ends. Of such an issuer, only the name may be known.

mod names;

use std::path::Path;
use std::time::Duration;

use rustls::pki_types::{
    AlgorithmIdentifier, CertificateDer, InvalidSignature, SignatureVerificationAlgorithm,
    TrustAnchor, UnixTime,
};
use time::OffsetDateTime;
use webpki::{ALL_VERIFICATION_ALGS, EndEntityCert, Error, KeyUsage, VerifiedPath};
use x509_parser::asn1_rs::{Any, FromDer};
use x509_parser::prelude::X509Certificate;

use crate::certs::chain::{own_roots, parse};
use crate::certs::health::{is_issued_by, is_public, linked, missing_issuer};
use crate::certs::history::ChangeId;
use crate::certs::system_roots;
use crate::certs::trust_anchor::has_merkle_proof;
use crate::signing::Side;

/// The content of a `SubjectPublicKeyInfo` that stands for an unknown key, and its algorithm.
const UNKNOWN_KEY: &[u8] = &[0x30, 2, 5, 0, 3, 1, 0];
const UNKNOWN_KEY_ALGORITHM: AlgorithmIdentifier = AlgorithmIdentifier::from_slice(&[5, 0]);

/// How the clients of a chain would treat its replacement.
#[derive(Debug)]
pub(crate) enum Verdict {
    /// It has a valid path to a root that they trust.
    Valid,
    /// Its path is valid, but ends at another private CA. The text describes that.
    Unverified(String),
    Refused {
        reason: String,
        change: ChangeId,
    },
    /// The previous chain is not valid either, or only clients can verify the new one.
    Unknown,
}

/// Judges the replacement of `old` by `new`, apart from the leaf's own dates and names. `file` has
/// the replacement, and may have a `ca.pem` beside it. Blocks.
pub(crate) fn judge(
    new: &[CertificateDer<'_>],
    old: &[CertificateDer<'_>],
    file: Option<&Path>,
    side: Side,
    now: OffsetDateTime,
) -> Verdict {
    let [new, old] = [new, old].map(parse_all);
    if new.iter().any(has_merkle_proof) {
        return Verdict::Unknown;
    }
    system_roots::refresh();
    let system =
        Vec::from_iter(new.iter().chain(&old).flat_map(|it| system_roots::named(it.issuer())));
    let own = file.map(own_roots).unwrap_or_default();
    Verifier { side, now, signatures: Signatures::Verified }.compare(
        &new,
        &old,
        &parse_all(&system),
        &parse_all(&own),
    )
}

/// Whether a chain leads to a root of this machine, or in `ca.pem` beside its `file`. Blocks.
pub(crate) fn is_trusted(
    chain: &[CertificateDer<'_>],
    file: Option<&Path>,
    side: Side,
    now: OffsetDateTime,
) -> bool {
    let chain = parse_all(chain);
    let Some((leaf, others)) = chain.split_first() else { return false };
    system_roots::refresh();
    let mut roots = file.map(own_roots).unwrap_or_default();
    roots.extend(chain.iter().flat_map(|it| system_roots::named(it.issuer())));
    let roots = parse_all(&roots);
    let anchors = roots.iter().filter(|it| is_issued_by(it, it)).map(Anchor::Root);
    let verifier = Verifier { side, now, signatures: Signatures::Verified };
    verifier.validate(&linked(leaf, others), anchors).is_ok()
}

/// Describes a constraint of its CAs that a server's chain violates, whichever root clients have.
/// Verifies no signature, since it runs for every chain that is loaded.
pub(super) fn violation(path: &[&X509Certificate<'_>]) -> Option<String> {
    let now = path.iter().skip(1).map(|it| it.validity().not_before.to_datetime()).max()?;
    let verifier = Verifier { side: Side::Server, now, signatures: Signatures::Assumed };
    let fault = verifier.validate(path, ends(path)).err()?;
    if !matches!(fault, Fault::Names | Fault::Usage | Fault::Length | Fault::NotCa) {
        return None;
    }
    let system = Vec::from_iter(path.iter().flat_map(|it| system_roots::named(it.issuer())));
    let roots = parse_all(&system);
    verifier.validate(path, roots.iter().map(Anchor::Root)).is_err().then(|| fault.to_string())
}

/// Why a chain has no valid path.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
enum Fault {
    #[error("the chain leads to a root that this machine does not trust")]
    NoPath,
    #[error("an intermediate certificate has expired or is not valid yet")]
    Dates,
    #[error("a CA's name constraints exclude a name of the certificate")]
    Names,
    #[error("the extended key usage of a certificate in the chain excludes this use")]
    Usage,
    #[error("the chain is longer than a CA's path length constraint allows")]
    Length,
    #[error("an issuer's certificate does not allow signing certificates")]
    NotCa,
    #[error("a signature in the chain is invalid")]
    Signature,
    #[error("a certificate in the chain has an unknown critical extension")]
    Extension,
}

impl Fault {
    /// Returns `None` where webpki supports less than other clients, as with X.509 version 1.
    fn from_webpki(error: &Error, path: &[&X509Certificate<'_>]) -> Option<Self> {
        let mut extensions = path.iter().flat_map(|it| it.extensions());
        match error {
            Error::CertExpired { .. }
            | Error::CertNotValidYet { .. }
            | Error::InvalidCertValidity => Some(Self::Dates),
            Error::NameConstraintViolation if names::is_violated(path) => Some(Self::Names),
            // webpki has not run the checks that follow.
            Error::NameConstraintViolation => {
                path[1..].iter().any(|it| forbids_issuing(it)).then_some(Self::NotCa)
            }
            Error::RequiredEkuNotFoundContext(_) => Some(Self::Usage),
            Error::PathLenConstraintViolated => Some(Self::Length),
            Error::EndEntityUsedAsCa => Some(Self::NotCa),
            Error::InvalidSignatureForPublicKey => Some(Self::Signature),
            Error::UnsupportedCriticalExtension => extensions
                .any(|it| it.critical && it.parsed_extension().unsupported())
                .then_some(Self::Extension),
            _ => None,
        }
    }
}

#[derive(Clone, Copy)]
enum Anchor<'a> {
    Root(&'a X509Certificate<'a>),
    /// The issuer of this certificate, whose key is unknown.
    IssuerOf(&'a X509Certificate<'a>),
}

#[derive(Clone, Copy)]
enum Signatures {
    Verified,
    Assumed,
}

#[derive(Clone, Copy)]
struct Verifier {
    side: Side,
    now: OffsetDateTime,
    signatures: Signatures,
}

impl Verifier {
    fn compare(
        self,
        new: &[X509Certificate<'_>],
        old: &[X509Certificate<'_>],
        system: &[X509Certificate<'_>],
        own: &[X509Certificate<'_>],
    ) -> Verdict {
        let ([leaf, others @ ..], [old_leaf, old_others @ ..]) = (new, old) else {
            return Verdict::Unknown;
        };
        let path = linked(leaf, others);
        // If the previous chain works, its clients need none of its expired certificates.
        let old_path = linked(old_leaf, old_others.iter().filter(|it| self.is_current(it)));
        let system = system.iter().filter(|it| self.is_current(it)).map(Anchor::Root);
        // Many guides put a self-signed certificate among the machine's roots.
        let is_private = matches!(self.side, Side::Client)
            || is_issued_by(old_leaf, old_leaf)
            || self.validate(&old_path, system.clone()).is_err();
        let own = own.iter().filter(|it| is_issued_by(it, it)).map(Anchor::Root);
        let mut anchors: Vec<_> = system.chain(own).collect();
        if self.validate(&old_path, anchors.clone()).is_err() {
            anchors.extend(ends(&old_path));
            if self.validate(&old_path, anchors.clone()).is_err() {
                return Verdict::Unknown;
            }
        }
        let fault = match self.validate(&path, anchors) {
            Ok(()) => return Verdict::Valid,
            Err(Fault::NoPath) if is_private && !lacks_intermediate(&path, &old_path) => {
                match self.validate(&path, ends(&path)) {
                    // Clients pin a self-signed certificate, or don't verify it.
                    Ok(()) if is_issued_by(leaf, leaf) && is_issued_by(old_leaf, old_leaf) => {
                        return Verdict::Valid;
                    }
                    // A public CA's leaf alone was incomplete, so it says nothing about roots.
                    Ok(()) if is_public(leaf) && is_public(old_leaf) && old_path.len() == 1 => {
                        return Verdict::Unknown;
                    }
                    Ok(()) => return Verdict::Unverified(unknown_root(&path)),
                    Err(fault) => fault,
                }
            }
            Err(fault) => fault,
        };
        let missing = missing_issuer(&path).filter(|_| fault == Fault::NoPath);
        let from = old_path.last().unwrap_or(&old_leaf).issuer();
        let to = path.last().unwrap_or(&leaf).issuer();
        let change = ChangeId::new(format!("{from} {to} {fault:?}").as_bytes());
        Verdict::Refused { reason: missing.unwrap_or_else(|| fault.to_string()), change }
    }

    fn is_current(self, certificate: &X509Certificate<'_>) -> bool {
        certificate.validity().is_valid_at(self.now.into())
    }

    /// Succeeds if some of the certificates in `path` lead from its first one to an anchor.
    fn validate<'a>(
        self,
        path: &[&X509Certificate<'_>],
        anchors: impl IntoIterator<Item = Anchor<'a>>,
    ) -> Result<(), Fault> {
        let mut fault = Fault::NoPath;
        for anchor in anchors {
            let is_reached = match anchor {
                Anchor::Root(root) if root.as_raw() == path[0].as_raw() => return Ok(()),
                Anchor::Root(root) => path.iter().any(|it| is_issued_by(it, root)),
                Anchor::IssuerOf(top) => {
                    path.iter().any(|it| it.issuer().as_raw() == top.issuer().as_raw())
                }
            };
            if is_reached {
                match self.error(path, anchor).and_then(|it| Fault::from_webpki(&it, path)) {
                    Some(found) => fault = found,
                    None => return Ok(()),
                }
            }
        }
        Err(fault)
    }

    /// Returns webpki's error for the path that clients would choose. webpki prefers the error of a
    /// superfluous, expired certificate to that of name constraints which it may not support.
    fn error(self, path: &[&X509Certificate<'_>], anchor: Anchor<'_>) -> Option<Error> {
        let error = self.verify(path, anchor).err()?;
        let mut current = vec![path[0]];
        current.extend(path[1..].iter().filter(|it| self.is_current(it)));
        match self.verify(&current, anchor) {
            Err(violation @ Error::NameConstraintViolation) => Some(violation),
            _ => Some(error),
        }
    }

    fn verify(self, path: &[&X509Certificate<'_>], anchor: Anchor<'_>) -> Result<(), Error> {
        let (Anchor::Root(top) | Anchor::IssuerOf(top)) = anchor;
        let top_der = CertificateDer::from(top.as_raw());
        let mut max_length = None;
        let anchors = [if let Anchor::Root(_) = anchor {
            max_length =
                top.basic_constraints().ok().flatten().and_then(|it| it.value.path_len_constraint);
            webpki::anchor_from_trusted_cert(&top_der)?
        } else {
            let (_, name) = Any::from_der(top.issuer().as_raw()).map_err(|_| Error::BadDer)?;
            TrustAnchor {
                subject: name.data.into(),
                subject_public_key_info: UNKNOWN_KEY.into(),
                name_constraints: None,
            }
        }];
        // OpenSSL enforces these two rules, and webpki does not.
        let check = |found: &VerifiedPath<'_>| {
            if max_length
                .is_some_and(|max| found.intermediate_certificates().count() > max as usize)
            {
                return Err(Error::PathLenConstraintViolated);
            }
            let mut used = path.iter().filter(|it| {
                found.intermediate_certificates().any(|ca| ca.der().as_ref() == it.as_raw())
            });
            if used.any(|it| forbids_issuing(it)) {
                return Err(Error::EndEntityUsedAsCa);
            }
            Ok(())
        };
        let assumed = Vec::from_iter(ALL_VERIFICATION_ALGS.iter().flat_map(|it| {
            [UNKNOWN_KEY_ALGORITHM, it.public_key_alg_id()]
                .map(|key| AssumedValid { key, signature: it.signature_alg_id() })
        }));
        // webpki uses the first algorithm that fits both the key and the signature.
        let mut algorithms: Vec<&dyn SignatureVerificationAlgorithm> = match self.signatures {
            Signatures::Verified => ALL_VERIFICATION_ALGS.to_vec(),
            Signatures::Assumed => Vec::new(),
        };
        algorithms.extend(assumed.iter().map(|it| it as &dyn SignatureVerificationAlgorithm));
        let usage = if matches!(self.side, Side::Client) {
            KeyUsage::client_auth()
        } else {
            KeyUsage::server_auth()
        };
        let dates = path[0].validity();
        let time = self
            .now
            .unix_timestamp()
            .max(dates.not_before.timestamp())
            .min(dates.not_after.timestamp());
        let time = UnixTime::since_unix_epoch(Duration::from_secs(time.try_into().unwrap_or(0)));
        let chain: Vec<_> = path.iter().map(|it| CertificateDer::from(it.as_raw())).collect();
        let leaf = EndEntityCert::try_from(&chain[0])?;
        leaf.verify_for_usage(&algorithms, &anchors, &chain[1..], time, usage, None, Some(&check))
            .map(drop)
    }
}

/// Accepts any signature. It only predicts what clients do, and never authenticates a peer.
#[derive(Debug)]
struct AssumedValid {
    key: AlgorithmIdentifier,
    signature: AlgorithmIdentifier,
}

impl SignatureVerificationAlgorithm for AssumedValid {
    fn verify_signature(&self, _: &[u8], _: &[u8], _: &[u8]) -> Result<(), InvalidSignature> {
        Ok(())
    }

    fn public_key_alg_id(&self) -> AlgorithmIdentifier {
        self.key
    }

    fn signature_alg_id(&self) -> AlgorithmIdentifier {
        self.signature
    }
}

fn forbids_issuing(certificate: &X509Certificate<'_>) -> bool {
    matches!(certificate.key_usage(), Ok(Some(usage)) if !usage.value.key_cert_sign())
}

/// Returns the roots in `path`, and the issuers that it lacks.
fn ends<'a>(path: &[&'a X509Certificate<'a>]) -> Vec<Anchor<'a>> {
    let end = |&it: &&'a X509Certificate<'a>| {
        if is_issued_by(it, it) {
            return Some(Anchor::Root(it));
        }
        path.iter().all(|issuer| !is_issued_by(it, issuer)).then_some(Anchor::IssuerOf(it))
    };
    path.iter().filter_map(end).collect()
}

/// Whether `path` ends below a CA that the `old` path shows to be an intermediate. The name
/// identifies the CA, because it stays the same if the CA is renewed with a new key.
fn lacks_intermediate(path: &[&X509Certificate<'_>], old: &[&X509Certificate<'_>]) -> bool {
    if is_public(path[0]) {
        // A public CA never issues from its root, but may drop the cross-signature of that.
        return path.len() == 1;
    }
    let mut is_missing = false;
    for end in ends(path) {
        let Anchor::IssuerOf(top) = end else { continue };
        let mut intermediates = old.iter().skip(1).filter(|it| !is_issued_by(it, it));
        is_missing |= intermediates.any(|it| it.subject().as_raw() == top.issuer().as_raw());
    }
    is_missing
}

/// Describes the end of a path that leads to no known root.
fn unknown_root(path: &[&X509Certificate<'_>]) -> String {
    let top = path[path.len() - 1];
    format!(
        "the chain now ends at \"{}\", and the proxy can't know whether that is a root that \
         clients trust",
        top.issuer()
    )
}

fn parse_all<'a>(chain: &'a [CertificateDer<'a>]) -> Vec<X509Certificate<'a>> {
    chain.iter().filter_map(|der| parse(der).ok()).collect()
}

#[cfg(test)]
mod tests;
