//! Decides which of a site's certificates a client gets.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::SystemTime;

use rustls::SignatureScheme;
use rustls::crypto::aws_lc_rs;
use rustls::sign::CertifiedKey;

use crate::certs::directory::CertificateLookup;

/// The certificates of a site. Each client gets the best one that it can verify. Empty until the
/// first ACME order completes.
#[derive(Debug, Clone)]
pub struct Certificates {
    served: Box<[Served]>,
    /// Set if the site has a separate certificate for each name.
    lookup: Option<Arc<dyn CertificateLookup>>,
}

/// A certificate, with and without an OCSP response.
#[derive(Debug, Clone)]
struct Served {
    certificate: Arc<CertifiedKey>,
    stapled: Option<Arc<Stapled>>,
}

/// A certificate with an OCSP response.
#[derive(Debug)]
struct Stapled {
    certificate: Arc<CertifiedKey>,
    /// When the response expires.
    until: SystemTime,
    file: Box<Path>,
    expiry_logged: AtomicBool,
}

/// A certificate would never be selected for any client.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "this certificate would never be served: another certificate of the site has the same key \
     type"
)]
pub struct NeverChosen {
    /// The certificate's zero-based index in the given list.
    pub at: usize,
}

impl Certificates {
    /// The same certificate for all clients.
    pub fn one(certificate: Arc<CertifiedKey>) -> Self {
        Self { served: Box::new([Served { certificate, stapled: None }]), lookup: None }
    }

    /// An empty set, for a site whose first certificate is still being ordered.
    pub fn pending() -> Self {
        Self { served: Box::new([]), lookup: None }
    }

    /// A separate certificate for each name, found by `lookup`.
    pub(crate) fn from_lookup(lookup: Arc<dyn CertificateLookup>) -> Self {
        Self { served: Box::new([]), lookup: Some(lookup) }
    }

    /// Returns the per-name lookup; `None` if all names share the same certificates.
    pub(crate) fn lookup(&self) -> Option<&dyn CertificateLookup> {
        self.lookup.as_deref()
    }

    /// Whether the site has no certificate yet.
    pub fn is_pending(&self) -> bool {
        self.served.is_empty() && self.lookup.is_none()
    }

    /// Several certificates, the best first. RSA always goes last, since its signatures cost the
    /// engines ten times as much.
    ///
    /// # Errors
    ///
    /// [`NeverChosen`] if one of them would never be selected, or if the list is empty.
    pub fn several(certificates: Vec<Arc<CertifiedKey>>) -> Result<Self, NeverChosen> {
        let mut ordered: Vec<_> = certificates.into_iter().enumerate().collect();
        ordered.sort_by_key(|(_, certificate)| {
            certificate.key.algorithm() == rustls::SignatureAlgorithm::RSA
        });
        let mut verifiable = Vec::new();
        for (index, certificate) in &ordered {
            let added: Vec<_> = all_schemes()
                .filter(|scheme| {
                    !verifiable.contains(scheme) && supports_any(certificate, &[*scheme])
                })
                .collect();
            // If a key supports no scheme at all, that is reported elsewhere.
            if added.is_empty() && all_schemes().any(|scheme| supports_any(certificate, &[scheme]))
            {
                return Err(NeverChosen { at: *index });
            }
            verifiable.extend(added);
        }
        if ordered.is_empty() {
            return Err(NeverChosen { at: 0 });
        }
        let served =
            ordered.into_iter().map(|(_, certificate)| Served { certificate, stapled: None });
        Ok(Self { served: served.collect(), lookup: None })
    }

    /// Returns the first certificate that a client can verify if it offers these schemes. rustls
    /// has already removed schemes that fit none of the client's cipher suites. If no certificate
    /// fits, returns the first one: rustls then sends the right alert.
    pub(crate) fn for_client(&self, offered: &[SignatureScheme]) -> Option<&Arc<CertifiedKey>> {
        let chosen = match &*self.served {
            [only] => Some(only),
            all => {
                all.iter().find(|served| supports_any(&served.certificate, offered)).or(all.first())
            }
        };
        chosen.map(Served::current)
    }

    /// Staples an OCSP response to each certificate that it is valid for. `valid_until` checks the
    /// response against a certificate and returns its expiry. Returns the earliest expiry or, if
    /// the response fits no certificate, the most specific error.
    pub(crate) fn staple<E>(
        &mut self,
        response: &[u8],
        file: &Path,
        valid_until: impl Fn(&CertifiedKey) -> Result<SystemTime, E>,
        is_for_other_certificate: impl Fn(&E) -> bool,
    ) -> Result<SystemTime, Option<E>> {
        let mut earliest = None;
        let mut reason = None;
        for served in &mut self.served {
            match valid_until(&served.certificate) {
                Ok(until) => {
                    let mut stapled = CertifiedKey::clone(&served.certificate);
                    stapled.ocsp = Some(response.to_vec());
                    served.stapled = Some(Arc::new(Stapled {
                        certificate: Arc::new(stapled),
                        until,
                        file: file.into(),
                        expiry_logged: AtomicBool::new(false),
                    }));
                    earliest = Some(earliest.map_or(until, |end: SystemTime| end.min(until)));
                }
                Err(error) if reason.is_none() || !is_for_other_certificate(&error) => {
                    reason = Some(error);
                }
                Err(_) => {}
            }
        }
        earliest.ok_or(reason)
    }

    /// Whether each client gets the same certificate from `self` and from `other`.
    pub(crate) fn has_same_leaves(&self, other: &Self) -> bool {
        self.lookup.is_none()
            && other.lookup.is_none()
            && self.served.len() == other.served.len()
            && self
                .served
                .iter()
                .zip(&other.served)
                .all(|(a, b)| a.certificate.cert.first() == b.certificate.cert.first())
    }

    /// Returns all certificates, in the order in which they are tried.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<CertifiedKey>> {
        self.served.iter().map(|served| &served.certificate)
    }
}

impl Served {
    /// Returns the certificate, with its OCSP response unless that has expired.
    fn current(&self) -> &Arc<CertifiedKey> {
        let Some(stapled) = &self.stapled else { return &self.certificate };
        if SystemTime::now() < stapled.until {
            return &stapled.certificate;
        }
        if !stapled.expiry_logged.swap(true, Relaxed) {
            let file = stapled.file.display();
            tracing::warn!(
                %file,
                "an OCSP response has expired and is no longer stapled: provide a new one"
            );
        }
        &self.certificate
    }
}

fn supports_any(certificate: &CertifiedKey, offered: &[SignatureScheme]) -> bool {
    certificate.key.choose_scheme(offered).is_some()
}

fn all_schemes() -> impl Iterator<Item = SignatureScheme> {
    aws_lc_rs::default_provider()
        .signature_verification_algorithms
        .mapping
        .iter()
        .map(|(scheme, _)| *scheme)
}
