//! Validates certification paths with webpki, to predict whether clients accept a chain.
//!
//! The clients' roots are unknown. They are taken to be this machine's, or else the issuers at
//! which the working chain ends. Of such an issuer, only the name may be known.

use std::path::Path;
use std::time::Duration;

use rustls::pki_types::{
    AlgorithmIdentifier, CertificateDer, InvalidSignature, SignatureVerificationAlgorithm,
    TrustAnchor, UnixTime,
};
use time::OffsetDateTime;
use webpki::{ALL_VERIFICATION_ALGS, EndEntityCert, Error, KeyUsage, VerifiedPath};
use x509_parser::asn1_rs::{Any, FromDer};
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::{AttributeTypeAndValue, X509Certificate, X509Name};

use crate::certs::chain::{own_roots, parse};
use crate::certs::health::{is_issued_by, is_public, linked, missing_issuer};
use crate::certs::history::ChangeId;
use crate::certs::system_roots;
use crate::signing::Side;

/// The content of a `SubjectPublicKeyInfo` that stands for an unknown key, and its algorithm.
const UNKNOWN_KEY: &[u8] = &[0x30, 2, 5, 0, 3, 1, 0];
const UNKNOWN_KEY_ALGORITHM: AlgorithmIdentifier = AlgorithmIdentifier::from_slice(&[5, 0]);

/// How the clients of a chain would treat its replacement.
#[derive(Debug)]
pub(crate) enum Verdict {
    /// It has a valid path to a root that they trust, or to another private CA.
    Valid,
    Refused {
        reason: String,
        change: ChangeId,
    },
    /// The previous chain is not valid either.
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
        let constraints = path.iter().filter_map(|it| it.name_constraints().ok().flatten());
        let mut subtrees = constraints
            .flat_map(|it| [&it.value.permitted_subtrees, &it.value.excluded_subtrees])
            .flatten()
            .flatten();
        let mut extensions = path.iter().flat_map(|it| it.extensions());
        match error {
            Error::CertExpired { .. }
            | Error::CertNotValidYet { .. }
            | Error::InvalidCertValidity => Some(Self::Dates),
            Error::NameConstraintViolation => subtrees
                .all(|it| !matches!(it.base, GeneralName::DirectoryName(_) | GeneralName::URI(_)))
                .then_some(Self::Names),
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
        let is_private =
            matches!(self.side, Side::Client) || self.validate(&old_path, system.clone()).is_err();
        let own = own.iter().filter(|it| is_issued_by(it, it)).map(Anchor::Root);
        let mut anchors: Vec<_> = system.chain(own).collect();
        if self.validate(&old_path, anchors.clone()).is_err() {
            anchors.extend(ends(&old_path));
            if self.validate(&old_path, anchors.clone()).is_err() {
                return Verdict::Unknown;
            }
        }
        let outcome = match self.validate(&path, anchors) {
            Err(Fault::NoPath) if is_private && is_other_ca(&path, others, &old_path) => {
                self.validate(&path, ends(&path))
            }
            outcome => outcome,
        };
        let Err(fault) = outcome else { return Verdict::Valid };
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
                match self.verify(path, anchor).err().and_then(|it| Fault::from_webpki(&it, path)) {
                    Some(found) => fault = found,
                    None => return Ok(()),
                }
            }
        }
        Err(fault)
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
            if used
                .any(|it| matches!(it.key_usage(), Ok(Some(usage)) if !usage.value.key_cert_sign()))
            {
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

/// Whether a `path` that misses the previous root belongs to another CA, rather than being
/// incomplete. `others` has all certificates after the leaf.
fn is_other_ca(
    path: &[&X509Certificate<'_>],
    others: &[X509Certificate<'_>],
    old: &[&X509Certificate<'_>],
) -> bool {
    ends(path).into_iter().any(|end| {
        let Anchor::IssuerOf(top) = end else { return true };
        let is_mistaken = |ca: &X509Certificate<'_>| {
            let is_of_old_ca = old.iter().any(|it| it.issuer().as_raw() == ca.issuer().as_raw());
            let is_unused = path.iter().all(|it| it.as_raw() != ca.as_raw());
            ca.subject().as_raw() == top.issuer().as_raw()
                || (is_of_old_ca && is_unused && !is_issued_by(ca, ca))
        };
        // No verifier can tell whether an absent issuer is a root. But a CA usually numbers its
        // intermediates, like "Issuing CA 2", and has "Root" in the name of its root.
        let stem =
            |name: &X509Name<'_>| name.to_string().replace(|it: char| !it.is_alphabetic(), "");
        let mut intermediates = old.iter().skip(1).filter(|it| !is_issued_by(it, it));
        let names_root = |name: &str| {
            name.split(|it: char| !it.is_alphabetic()).any(|it| it.eq_ignore_ascii_case("root"))
        };
        let has_lost_all = others.is_empty()
            && intermediates.clone().next().is_some()
            && !top
                .issuer()
                .iter_common_name()
                .flat_map(AttributeTypeAndValue::as_str)
                .any(names_root);
        // A public CA never issues from its root.
        !is_public(top)
            && !has_lost_all
            && !intermediates.any(|it| stem(it.subject()) == stem(top.issuer()))
            && !old.iter().any(|issuer| is_issued_by(top, issuer))
            && !others.iter().filter(|it| it.is_ca()).any(is_mistaken)
    })
}

fn parse_all<'a>(chain: &'a [CertificateDer<'a>]) -> Vec<X509Certificate<'a>> {
    chain.iter().filter_map(|der| parse(der).ok()).collect()
}

#[cfg(test)]
mod tests;
