//! Selects a CA's revocation lists by its name and key, for handshakes and for findings.
//!
//! webpki uses the first list with the issuer's name, which fails if two CAs have the same name.

use std::collections::HashSet;
use std::iter;
use std::sync::Arc;

use keycore_service::expiry::Expiry;
use rustls::pki_types::UnixTime;
use rustls::{CertificateError, OtherError};
use webpki::VerifiedPath;
use x509_parser::extensions::{KeyIdentifier, ParsedExtension};
use x509_parser::prelude::X509Certificate;

use super::crl::{Crl, is_signed_by};
use crate::certs::chain::parse;
use crate::certs::health::{Dependency, Problem, is_issued_by};

/// Maximum number of warnings about lists per site, and of findings about refused clients.
pub(super) const MAX_LIST_ERRORS: usize = 16;

/// The lists of a site.
#[derive(Default)]
pub(super) struct Revocations {
    lists: Vec<Arc<Crl>>,
    /// The lists that no CA in `client-ca` has signed.
    unattributed: Vec<Arc<Crl>>,
    /// The expiries of the lists in use.
    pub(super) dependencies: Vec<Dependency>,
    /// A warning for each CA in `client-ca` whose list is missing or unusable.
    pub(super) warnings: Vec<Problem>,
}

/// Why a certificate's revocation status is unknown.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
pub(crate) enum ListError {
    #[error("client-crl has no list from {0}")]
    Missing(String),
    #[error("client-crl has no list that {0} has signed, only one with the same name")]
    OtherKey(String),
    #[error("{} has an invalid or unsupported signature", .0.subject())]
    BadSignature(Expiry),
    #[error("no list from {0} in client-crl covers a client's distribution point")]
    OtherScope(String),
    #[error("the certificate of {0} lacks the key usage cRLSign")]
    NotCrlSigner(String),
    #[error("{} has expired", .0.subject())]
    Expired(Expiry),
}

/// Why a client is refused.
pub(super) enum Refusal {
    /// The certificate is invalid or revoked.
    Invalid(rustls::Error),
    /// The certificate is otherwise valid.
    NoUsableList(ListError),
}

impl Revocations {
    /// Checks the lists against the anchors. Other CAs are only known when a client presents them.
    pub(super) fn new(lists: Vec<Arc<Crl>>, anchors: &[X509Certificate<'_>]) -> Self {
        let mut new = Self { lists, ..Self::default() };
        let cas: Vec<_> = anchors.iter().filter(|it| it.is_ca() || is_issued_by(it, it)).collect();
        let intermediates: Vec<_> = cas.iter().filter(|it| !is_issued_by(it, it)).collect();
        new.unattributed.clone_from(&new.lists);
        new.unattributed.retain(|list| {
            let mut named = cas.iter().filter(|ca| ca.subject().as_raw() == list.issuer);
            !named.any(|ca| list.is_signed_by(ca.public_key().raw))
        });
        for ca in &cas {
            let key = ca.public_key().raw;
            match new.select(ca.subject().as_raw(), key, || describe(ca)) {
                Ok(lists) => {
                    let unverified = new.unverified_successors(&lists, key, subject_key_id(ca));
                    let warning = unverified.first().map(|list| {
                        let error = ListError::BadSignature(list.expiry.clone());
                        Problem::NoRevocationList(error.to_string().into())
                    });
                    let required = |expiry| Dependency { expiry, is_required: true };
                    let expiries = expiries(&lists);
                    new.dependencies.extend(expiries.into_iter().map(required));
                    new.warnings.extend(warning);
                }
                // Paths end at an intermediate in `client-ca`, and pinned clients need no list.
                Err(_) if !ca.is_ca() || intermediates.iter().any(|it| is_issued_by(it, ca)) => {}
                Err(error) => {
                    let text = format!("{error}, so that CA's clients are refused");
                    new.warnings.push(Problem::NoRevocationList(text.into()));
                }
            }
        }
        let issuers: HashSet<_> = anchors.iter().map(|it| it.issuer().as_raw()).collect();
        let mut others: Vec<&Crl> = new.lists.iter().map(Arc::as_ref).collect();
        others.retain(|list| cas.iter().all(|ca| ca.subject().as_raw() != list.issuer));
        others.sort_by_key(|&list| (&list.issuer, &list.key_id));
        for lists in others.chunk_by(|one, other| one.claims_issuer_of(other)) {
            // The lists of an anchor's issuer also revoke it after they have expired.
            let is_required = !issuers.contains(&*lists[0].issuer);
            let expiries = expiries(&newest(lists)).into_iter();
            new.dependencies.extend(expiries.map(|expiry| Dependency { expiry, is_required }));
        }
        // A renewed CA may be listed twice.
        new.dependencies.dedup_by(|one, other| one.expiry == other.expiry);
        new.warnings.dedup();
        new.warnings.truncate(MAX_LIST_ERRORS);
        if !anchors.iter().any(|it| it.is_ca())
            && !new.lists.iter().any(|it| issuers.contains(&*it.issuer))
        {
            let text = "client-crl has no list from the issuer of a certificate in client-ca";
            new.warnings.push(Problem::NoRevocationList(text.into()));
        }
        new
    }

    pub(super) fn is_empty(&self) -> bool {
        self.lists.is_empty()
    }

    /// Checks that a current list of its issuer covers each certificate, and that none revokes it.
    pub(super) fn check(&self, path: &VerifiedPath<'_>, now: UnixTime) -> Result<(), Refusal> {
        let now = i64::try_from(now.as_secs()).unwrap_or(i64::MAX);
        let chain = iter::once(&**path.end_entity()).chain(path.intermediate_certificates());
        let ders: Vec<_> = chain.map(webpki::Cert::der).collect();
        let chain: Result<Vec<_>, _> = ders.iter().map(parse).collect();
        let chain = chain.map_err(|_| CertificateError::BadEncoding)?;
        let anchor_key = webpki::spki_for_anchor(path.anchor());
        let mut result = Ok(());
        for (index, certificate) in chain.iter().enumerate() {
            let issuer = chain.get(index + 1);
            let key = issuer.map_or(&*anchor_key, |it| it.public_key().raw);
            let name = || describe_issuer(certificate);
            let mut lists = match self.select(certificate.issuer().as_raw(), key, name) {
                Ok(lists) => lists,
                // A self-signed client has no CA. It is accepted if it is pinned.
                Err(ListError::Missing(_)) if index == 0 && certificate.public_key().raw == key => {
                    return Err(CertificateError::UnknownIssuer.into());
                }
                // A revocation further up takes precedence: a retired CA needs no list.
                Err(error) => {
                    result = Err(error);
                    continue;
                }
            };
            lists.retain(|list| list.scope.as_ref().is_none_or(|it| it.covers(certificate)));
            if lists.iter().any(|list| list.serials.contains(certificate.raw_serial())) {
                return Err(CertificateError::Revoked.into());
            }
            let unverified = self.unverified_successors(&lists, key, authority_key_id(certificate));
            if let Some(list) =
                unverified.iter().find(|it| it.serials.contains(certificate.raw_serial()))
            {
                result = Err(ListError::BadSignature(list.expiry.clone()));
                continue;
            }
            let may_sign = issuer.is_none_or(|issuer| {
                issuer.key_usage().is_ok_and(|usage| usage.is_none_or(|it| it.value.crl_sign()))
            });
            match lists.iter().map(|list| &list.expiry).max_by_key(|it| it.expires_at()) {
                _ if !may_sign => result = Err(ListError::NotCrlSigner(name())),
                None => result = Err(ListError::OtherScope(name())),
                Some(last) if last.has_expired(now) => {
                    result = Err(ListError::Expired(last.clone()));
                }
                Some(_) => {}
            }
        }
        result.map_err(Refusal::NoUsableList)
    }

    /// Whether an error is a critical finding even without a client.
    pub(super) fn foresees(&self, error: &ListError) -> bool {
        matches!(error, ListError::Expired(expiry)
            if self.dependencies.iter().any(|it| it.is_required && it.expiry == *expiry))
    }

    /// Returns the newest lists of the CA with this name and key; there is at least one.
    fn select(
        &self,
        name: &[u8],
        key: &[u8],
        describe: impl Fn() -> String,
    ) -> Result<Vec<&Crl>, ListError> {
        let named = self.lists.iter().map(Arc::as_ref).filter(|list| list.issuer == name);
        let (signed, others): (Vec<_>, Vec<_>) = named.partition(|list| list.is_signed_by(key));
        // Falling back from a damaged list to its predecessor would admit revoked clients.
        let damaged = others.iter().find(|list| {
            list.key_id.is_some()
                && signed.iter().any(|it| it.claims_issuer_of(list))
                && !signed.iter().any(|it| it.supersedes(list))
        });
        match damaged {
            Some(list) => Err(ListError::BadSignature(list.expiry.clone())),
            None if !signed.is_empty() => Ok(newest(&signed)),
            None if others.is_empty() => Err(ListError::Missing(describe())),
            None => Err(ListError::OtherKey(describe())),
        }
    }

    /// Returns the lists that may replace a CA's `selected` ones, although its key does not verify
    /// them. Without a key identifier, which OpenSSL omits by default, a damaged list looks like
    /// that of another CA with the same name. So only the clients that it names are refused.
    fn unverified_successors(
        &self,
        selected: &[&Crl],
        key: &[u8],
        key_id: Option<&KeyIdentifier<'_>>,
    ) -> Vec<&Crl> {
        let key_id = key_id.map(|id| id.0).or_else(|| selected.first()?.key_id.as_deref());
        let may_succeed = |list: &&Crl| {
            selected.iter().any(|it| it.issuer == list.issuer)
                && list.key_id.as_deref().zip(key_id).is_none_or(|(stated, own)| stated == own)
                && !selected.iter().any(|it| it.supersedes(list))
                && !list.is_signed_by(key)
        };
        self.unattributed.iter().map(Arc::as_ref).filter(may_succeed).collect()
    }
}

impl From<CertificateError> for Refusal {
    fn from(error: CertificateError) -> Self {
        Self::Invalid(error.into())
    }
}

impl From<Refusal> for rustls::Error {
    fn from(refusal: Refusal) -> Self {
        match refusal {
            Refusal::Invalid(error) => error,
            Refusal::NoUsableList(ListError::Expired(_)) => {
                CertificateError::ExpiredRevocationList.into()
            }
            Refusal::NoUsableList(error) => {
                CertificateError::Other(OtherError(Arc::new(error))).into()
            }
        }
    }
}

/// Whether a list revokes one of the `anchors`. The key of its issuer may be unknown, so the name
/// suffices, unless the list is provably from another CA.
pub(super) fn revokes_anchor(
    list: &Crl,
    anchor: &X509Certificate<'_>,
    anchors: &[X509Certificate<'_>],
) -> bool {
    let is_other_signer = |ca: &X509Certificate<'_>| {
        ca.subject().as_raw() == list.issuer
            && list.is_signed_by(ca.public_key().raw)
            && !is_issued_by(anchor, ca)
            && !is_signed_by(anchor.as_raw(), ca.public_key().raw)
    };
    anchor.issuer().as_raw() == list.issuer
        && list.serials.contains(anchor.raw_serial())
        && !anchors.iter().any(is_other_signer)
}

/// Returns the lists of one CA that have no successor.
fn newest<'a>(lists: &[&'a Crl]) -> Vec<&'a Crl> {
    lists.iter().copied().filter(|list| !lists.iter().any(|it| it.supersedes(list))).collect()
}

/// Returns the last expiry for each scope among the lists of one CA.
fn expiries(lists: &[&Crl]) -> Vec<Expiry> {
    let is_outlasted = |list: &Crl| {
        lists.iter().any(|it| {
            it.includes_scope_of(list) && it.expiry.expires_at() > list.expiry.expires_at()
        })
    };
    lists.iter().filter(|list| !is_outlasted(list)).map(|list| list.expiry.clone()).collect()
}

fn describe(ca: &X509Certificate<'_>) -> String {
    let id = subject_key_id(ca).map(|id| format!(" (key identifier {id:x})"));
    format!("{:?}{}", ca.subject().to_string(), id.unwrap_or_default())
}

fn describe_issuer(certificate: &X509Certificate<'_>) -> String {
    let id = authority_key_id(certificate).map(|id| format!(" (key identifier {id:x})"));
    format!("{:?}{}", certificate.issuer().to_string(), id.unwrap_or_default())
}

fn subject_key_id<'a>(ca: &'a X509Certificate<'_>) -> Option<&'a KeyIdentifier<'a>> {
    ca.extensions().iter().find_map(|it| match it.parsed_extension() {
        ParsedExtension::SubjectKeyIdentifier(id) => Some(id),
        _ => None,
    })
}

fn authority_key_id<'a>(certificate: &'a X509Certificate<'_>) -> Option<&'a KeyIdentifier<'a>> {
    certificate.extensions().iter().find_map(|it| match it.parsed_extension() {
        ParsedExtension::AuthorityKeyIdentifier(id) => id.key_identifier.as_ref(),
        _ => None,
    })
}
