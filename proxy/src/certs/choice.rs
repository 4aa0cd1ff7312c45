//! Decides which of a site's certificates a client gets.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::SystemTime;

use rustls::SignatureScheme;
use rustls::crypto::aws_lc_rs;
use rustls::sign::CertifiedKey;

use crate::certs::directory::CertificateLookup;

/// The certificates of a site. Each client gets the best that it can verify. Empty while the first
/// one is on order.
#[derive(Debug, Clone)]
pub struct Certificates {
    served: Box<[Served]>,
    /// Finds the certificate for a name, if each name of the site has its own.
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
    complained: AtomicBool,
}

/// A certificate is of no use: no client would get it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "every client that could verify this certificate gets another one of the site: its key is of \
     the same kind"
)]
pub struct NeverChosen {
    /// Its position in the list that was given, from 0.
    pub at: usize,
}

impl Certificates {
    /// The same certificate for all clients.
    pub fn one(certificate: Arc<CertifiedKey>) -> Self {
        Self { served: Box::new([Served { certificate, stapled: None }]), lookup: None }
    }

    /// No certificate yet, since the first one is on order.
    pub fn pending() -> Self {
        Self { served: Box::new([]), lookup: None }
    }

    /// A certificate of its own for each name, found by `lookup`.
    pub(crate) fn looked_up(lookup: Arc<dyn CertificateLookup>) -> Self {
        Self { served: Box::new([]), lookup: Some(lookup) }
    }

    /// Returns what finds the certificate of a name; `None` if all names have the same
    /// certificates.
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
    /// [`NeverChosen`] if one of them is of no use, and for no certificate at all.
    pub fn several(certificates: Vec<Arc<CertifiedKey>>) -> Result<Self, NeverChosen> {
        let mut ordered: Vec<_> = certificates.into_iter().enumerate().collect();
        ordered.sort_by_key(|(_, certificate)| {
            certificate.key.algorithm() == rustls::SignatureAlgorithm::RSA
        });
        let mut verifiable = Vec::new();
        for (at, certificate) in &ordered {
            let more: Vec<_> = all_schemes()
                .filter(|scheme| !verifiable.contains(scheme) && signs(certificate, &[*scheme]))
                .collect();
            // If a key supports no scheme at all, that is reported elsewhere.
            if more.is_empty() && all_schemes().any(|scheme| signs(certificate, &[scheme])) {
                return Err(NeverChosen { at: *at });
            }
            verifiable.extend(more);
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
            all => all.iter().find(|served| signs(&served.certificate, offered)).or(all.first()),
        };
        chosen.map(Served::now)
    }

    /// Staples an OCSP response from a file to each certificate for which it is good. `good_until`
    /// returns when the response expires. Returns the earliest of these times. If the response is
    /// good for no certificate, returns the reason that says most.
    pub(crate) fn staple<E>(
        &mut self,
        response: &[u8],
        file: &Path,
        good_until: impl Fn(&CertifiedKey) -> Result<SystemTime, E>,
        is_of_another: impl Fn(&E) -> bool,
    ) -> Result<SystemTime, Option<E>> {
        let (mut soonest, mut reason) = (None, None);
        for served in &mut self.served {
            match good_until(&served.certificate) {
                Ok(until) => {
                    let mut stapled = CertifiedKey::clone(&served.certificate);
                    stapled.ocsp = Some(response.to_vec());
                    served.stapled = Some(Arc::new(Stapled {
                        certificate: Arc::new(stapled),
                        until,
                        file: file.into(),
                        complained: AtomicBool::new(false),
                    }));
                    soonest = Some(soonest.map_or(until, |end: SystemTime| end.min(until)));
                }
                Err(error) if reason.is_none() || !is_of_another(&error) => reason = Some(error),
                Err(_) => {}
            }
        }
        soonest.ok_or(reason)
    }

    /// Whether each client gets the same certificate from `self` and from `other`.
    pub(crate) fn same_as(&self, other: &Self) -> bool {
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
    /// The certificate, with its OCSP response as long as that is good.
    fn now(&self) -> &Arc<CertifiedKey> {
        let Some(stapled) = &self.stapled else { return &self.certificate };
        if SystemTime::now() < stapled.until {
            return &stapled.certificate;
        }
        if !stapled.complained.swap(true, Relaxed) {
            let file = stapled.file.display();
            tracing::warn!(
                %file,
                "an OCSP response has expired and is no longer stapled: provide a new one"
            );
        }
        &self.certificate
    }
}

fn signs(certificate: &CertifiedKey, offered: &[SignatureScheme]) -> bool {
    certificate.key.choose_scheme(offered).is_some()
}

fn all_schemes() -> impl Iterator<Item = SignatureScheme> {
    aws_lc_rs::default_provider()
        .signature_verification_algorithms
        .mapping
        .iter()
        .map(|(scheme, _)| *scheme)
}
