//! Certificates of clients: whether they are asked for, and which are accepted.

mod verifier;

use std::collections::HashSet;
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use ::aws_lc_rs::digest::{Context, SHA256};
use keycore_files::{Kind, pem_of_kind};
use rustls::RootCertStore;
use rustls::crypto::aws_lc_rs;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer};
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::ClientCertVerifier;
use webpki::BorrowedCertRevocationList;
use x509_parser::prelude::{CertificateRevocationList, FromDer};
use zeroize::Zeroizing;

use crate::certs::chain::parse;
use crate::certs::pinned::PinnedCertificates;
use crate::config::ClientAuth;
use verifier::Verifier;

/// Which certificates of clients a site accepts.
#[derive(Clone)]
pub struct ClientCertificates {
    verifier: Arc<dyn ClientCertVerifier>,
    /// The SHA-256 of all settings and files that were used. Two values with the same digest accept
    /// the same clients.
    digest: [u8; 32],
}

/// A site's settings for clients' certificates can't be used.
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
    /// The files don't fit together, as a CRL whose issuer is not among the authorities.
    #[error("client-ca, client-crl: {0}")]
    Verifier(String),
}

impl ClientCertificates {
    /// Reads the trust anchors, and the revocation lists if there are any. With lists, each issuer
    /// below the anchors must have one. If there are `names`, a certificate needs one of them.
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
        let (mut roots, mut own) = (RootCertStore::empty(), Vec::new());
        for anchor in read(anchors, Kind::Certificate)? {
            let anchor = CertificateDer::from(anchor.to_vec());
            feed(&mut digest, &anchor);
            own.push(anchor.clone());
            let added = roots.add(anchor);
            added.map_err(|error| ClientAuthError::File {
                path: anchors.to_owned(),
                reason: error.to_string(),
            })?;
        }
        let (mut revoked, mut numbers) = (Vec::new(), HashSet::new());
        for path in lists {
            for list in read(path, Kind::Crl)? {
                feed(&mut digest, &list);
                let numbers_of = numbers_in(&list);
                numbers.extend(
                    numbers_of
                        .map_err(|reason| ClientAuthError::File { path: path.clone(), reason })?,
                );
                revoked.push(CertificateRevocationListDer::from(list.to_vec()));
            }
        }
        names.iter().for_each(|name| feed(&mut digest, name.as_bytes()));
        let mut verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider);
        if !revoked.is_empty() {
            // If there are lists, a certificate is refused if its issuer has no list, or only an
            // outdated one. Otherwise a missing file would let revoked clients in.
            verifier = verifier.with_crls(revoked).enforce_revocation_expiration();
        }
        if auth == ClientAuth::Request {
            verifier = verifier.allow_unauthenticated();
        }
        let verifier =
            verifier.build().map_err(|error| ClientAuthError::Verifier(error.to_string()))?;
        own.retain(|anchor| number_of(anchor).is_none_or(|number| !numbers.contains(&number)));
        let verifier = Arc::new(Verifier::new(verifier, PinnedCertificates::new(&own), names));
        let mut bytes = [0; 32];
        bytes.copy_from_slice(digest.finish().as_ref());
        Ok(Self { verifier, digest: bytes })
    }

    pub(crate) fn verifier(&self) -> Arc<dyn ClientCertVerifier> {
        Arc::clone(&self.verifier)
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
type Number = (Vec<u8>, Vec<u8>);

fn number_of(certificate: &CertificateDer<'_>) -> Option<Number> {
    let parsed = parse(certificate).ok()?;
    Some((parsed.issuer().as_raw().to_vec(), parsed.raw_serial().to_vec()))
}

/// The certificates that a list revokes, or why the list can't be used.
fn numbers_in(list: &[u8]) -> Result<Vec<Number>, String> {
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
    Ok(revoked.map(|revoked| (issuer.to_vec(), revoked.raw_serial().to_vec())).collect())
}

fn feed(digest: &mut Context, der: &[u8]) {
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
