//! Client certificate authentication.

mod verifier;

use std::collections::HashSet;
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use ::aws_lc_rs::digest::{Context, SHA256};
use keycore_files::{Kind, pem_of_kind};
use keycore_service::expiry::Expiry;
use rustls::RootCertStore;
use rustls::crypto::aws_lc_rs;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, UnixTime};
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::ClientCertVerifier;
use time::OffsetDateTime;
use webpki::BorrowedCertRevocationList;
use x509_parser::prelude::{CertificateRevocationList, FromDer};
use zeroize::Zeroizing;

use crate::certs::chain::parse;
use crate::certs::health::{Dependency, Problem};
use crate::certs::pinned::PinnedCertificates;
use crate::config::ClientAuth;
use verifier::Verifier;

/// A site's policy for client certificates.
#[derive(Clone)]
pub struct ClientCertificates {
    verifier: Arc<dyn ClientCertVerifier>,
    /// The SHA-256 of all settings and files that were used. Two values with the same digest accept
    /// the same clients.
    digest: [u8; 32],
    /// The CAs, and the revocation lists, which are the required ones.
    dependencies: Arc<[Dependency]>,
}

/// An error in a site's client certificate settings.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ClientAuthError {
    /// A file can't be read, or does not hold what it should.
    #[error("{}: {reason}", .path.display())]
    File {
        /// The file.
        path: PathBuf,
        /// The cause, in one line.
        reason: String,
    },
    /// The files are inconsistent, for example a CRL whose issuer is not among the CAs.
    #[error("client-ca, client-crl: {0}")]
    Verifier(String),
}

impl ClientCertificates {
    /// Loads the trust anchors and any revocation lists. If there are lists, every issuer in a
    /// client's chain must have one. If `names` is not empty, a certificate must contain one of
    /// them.
    ///
    /// # Errors
    ///
    /// [`ClientAuthError`].
    pub(crate) fn load(
        auth: ClientAuth,
        anchors: &Path,
        lists: &[PathBuf],
        names: &[String],
    ) -> Result<Self, ClientAuthError> {
        let provider = Arc::new(aws_lc_rs::default_provider());
        let mut digest = Context::new(&SHA256);
        digest.update(match auth {
            ClientAuth::Require => b"require",
            ClientAuth::Request => b"request",
        });
        let mut roots = RootCertStore::empty();
        let mut pinned_anchors = Vec::new();
        let mut dependencies = Vec::new();
        let role = format!("the client CA in {}", anchors.display());
        for anchor in read(anchors, Kind::Certificate)? {
            let anchor = CertificateDer::from(anchor.to_vec());
            hash_field(&mut digest, &anchor);
            dependencies.extend(Expiry::from_certificate(&role, &anchor).map(Dependency::optional));
            pinned_anchors.push(anchor.clone());
            let added = roots.add(anchor);
            added.map_err(|error| ClientAuthError::File {
                path: anchors.to_owned(),
                reason: error.to_string(),
            })?;
        }
        let mut crls = Vec::new();
        let mut revoked_ids = HashSet::new();
        for path in lists {
            for list in read(path, Kind::Crl)? {
                hash_field(&mut digest, &list);
                let (revoked, expiry) = parse_crl(&list, path)
                    .map_err(|reason| ClientAuthError::File { path: path.clone(), reason })?;
                revoked_ids.extend(revoked);
                dependencies.push(Dependency { expiry, is_required: true });
                crls.push(CertificateRevocationListDer::from(list.to_vec()));
            }
        }
        names.iter().for_each(|name| hash_field(&mut digest, name.as_bytes()));
        let mut verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider);
        if !crls.is_empty() {
            // If there are lists, a certificate is refused if its issuer has no list, or only an
            // outdated one. Otherwise a missing file would let revoked clients in.
            verifier = verifier.with_crls(crls).enforce_revocation_expiration();
        }
        if auth == ClientAuth::Request {
            verifier = verifier.allow_unauthenticated();
        }
        let verifier =
            verifier.build().map_err(|error| ClientAuthError::Verifier(error.to_string()))?;
        pinned_anchors
            .retain(|anchor| issuer_and_serial(anchor).is_none_or(|id| !revoked_ids.contains(&id)));
        let verifier =
            Arc::new(Verifier::new(verifier, PinnedCertificates::new(&pinned_anchors), names));
        let mut bytes = [0; 32];
        bytes.copy_from_slice(digest.finish().as_ref());
        Ok(Self { verifier, digest: bytes, dependencies: dependencies.into() })
    }

    pub(crate) fn verifier(&self) -> Arc<dyn ClientCertVerifier> {
        Arc::clone(&self.verifier)
    }

    /// Whether a handshake with this chain, leaf first, would be accepted now. The chain is empty
    /// for a client without a certificate.
    pub(crate) fn accepts(&self, chain: &[CertificateDer<'_>]) -> bool {
        match chain {
            [] => !self.verifier.client_auth_mandatory(),
            [leaf, intermediates @ ..] => {
                self.verifier.verify_client_cert(leaf, intermediates, UnixTime::now()).is_ok()
            }
        }
    }

    /// Returns a problem for each CA and revocation list that expires soon or has expired.
    pub(crate) fn problems(&self, now: OffsetDateTime) -> impl Iterator<Item = Problem> {
        self.dependencies.iter().filter_map(move |dependency| dependency.problem(now))
    }

    /// Whether a certificate is mandatory, and all revocation lists have expired.
    pub(crate) fn rejects_all(&self, now: OffsetDateTime) -> bool {
        let mut lists = self.dependencies.iter().filter(|it| it.is_required).peekable();
        self.verifier.client_auth_mandatory()
            && lists.peek().is_some()
            && lists.all(|list| list.expiry.has_expired(now.unix_timestamp()))
    }

    pub(crate) fn digest(&self) -> [u8; 32] {
        self.digest
    }
}

/// Size limit of a file of revocation lists, in bytes: about five million entries.
const MAX_CRL_FILE: usize = 256 << 20;

/// All blocks of one kind in a PEM file; there is at least one.
fn read(path: &Path, kind: Kind) -> Result<Vec<Zeroizing<Vec<u8>>>, ClientAuthError> {
    let failed = |reason: String| ClientAuthError::File { path: path.to_owned(), reason };
    let limit = if kind == Kind::Crl { MAX_CRL_FILE } else { keycore_files::MAX_CERTIFICATE_FILE };
    let pem = keycore_files::read(path, limit).map_err(|error| failed(error.to_string()))?;
    pem_of_kind(&pem, kind).map_err(|error| failed(error.to_string()))
}

/// A certificate's issuer and serial number, in DER.
type IssuerAndSerial = (Vec<u8>, Vec<u8>);

fn issuer_and_serial(certificate: &CertificateDer<'_>) -> Option<IssuerAndSerial> {
    let parsed = parse(certificate).ok()?;
    Some((parsed.issuer().as_raw().to_vec(), parsed.raw_serial().to_vec()))
}

/// Returns the certificates that a CRL revokes and its expiry, or why the CRL is unusable.
fn parse_crl(list: &[u8], path: &Path) -> Result<(Vec<IssuerAndSerial>, Expiry), String> {
    let unusable = |error: &dyn fmt::Display| format!("the revocation list can't be used: {error}");
    let (_, parsed) =
        CertificateRevocationList::from_der(list).map_err(|error| unusable(&error))?;
    if parsed.version().is_none() {
        return Err(
            "the revocation list has version 1: set `crlnumber` in the [ca] section of OpenSSL's \
             configuration, which makes it version 2, and reissue it"
                .to_owned(),
        );
    }
    BorrowedCertRevocationList::from_der(list).map_err(|error| unusable(&error))?;
    let issuer = parsed.issuer().as_raw();
    let revoked = parsed.iter_revoked_certificates();
    let revoked = revoked.map(|revoked| (issuer.to_vec(), revoked.raw_serial().to_vec())).collect();
    let subject = format!("the revocation list in {} ({})", path.display(), parsed.issuer());
    let next_update = parsed.next_update().map_or(i64::MAX, |time| time.timestamp());
    Ok((revoked, Expiry::new(subject, Some(parsed.last_update().timestamp()), next_update)))
}

fn hash_field(digest: &mut Context, der: &[u8]) {
    digest.update(&(der.len() as u64).to_be_bytes());
    digest.update(der);
}

impl PartialEq for ClientCertificates {
    fn eq(&self, other: &Self) -> bool {
        self.digest == other.digest
    }
}

impl Eq for ClientCertificates {}

impl std::hash::Hash for ClientCertificates {
    fn hash<H: std::hash::Hasher>(&self, state: &mut H) {
        self.digest.hash(state);
    }
}

impl fmt::Debug for ClientCertificates {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ClientCertificates(…)")
    }
}

#[cfg(test)]
mod tests;
