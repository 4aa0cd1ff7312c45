//! Decides which of a site's certificates a client gets.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::SystemTime;

use rustls::crypto::aws_lc_rs;
use rustls::server::ClientHello;
use rustls::sign::CertifiedKey;
use rustls::{NamedGroup, ProtocolVersion, SignatureScheme};

use crate::certs::directory::CertificateLookup;
use crate::certs::interim::InterimCertificate;
use crate::certs::ml_dsa::{MlDsaChain, ca_schemes};
use crate::certs::negotiated::Negotiated;
use crate::config::HostPattern;

/// The certificates of a site. Each client gets the best one that it can verify. Empty until the
/// first ACME order completes.
#[derive(Debug, Clone)]
pub(crate) struct Certificates {
    served: Box<[Served]>,
    /// Set if the site has a separate certificate for each name.
    lookup: Option<Arc<dyn CertificateLookup>>,
    negotiated: Option<Arc<Negotiated>>,
    prefers_ml_dsa: bool,
    /// The hosts that get another certificate than `served`.
    interim: Box<[(HostPattern, Arc<CertifiedKey>)]>,
}

/// A certificate, with and without an OCSP response.
#[derive(Debug, Clone)]
struct Served {
    certificate: Arc<CertifiedKey>,
    stapled: Option<Arc<Stapled>>,
    /// Set if the key is ML-DSA.
    ml_dsa: Option<Arc<MlDsaChain>>,
    is_ml_dsa: bool,
    /// The ML-DSA schemes with which its CAs have signed. Only set if the site has a choice.
    ca_schemes: Box<[SignatureScheme]>,
    /// Whether only clients that can use no other certificate get this one.
    is_last_resort: Arc<AtomicBool>,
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

/// The kinds of keys with which a site authenticates itself. A session is resumed only while they
/// are the same, or classical sessions would outlast the move to ML-DSA.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum KeyKinds {
    Classical,
    MlDsa,
    Both,
}

impl KeyKinds {
    pub(crate) fn of(certificate: &CertifiedKey) -> Self {
        if MlDsaChain::is_ml_dsa(certificate) { Self::MlDsa } else { Self::Classical }
    }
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
    #[cfg(test)]
    pub(crate) fn one(certificate: Arc<CertifiedKey>) -> Self {
        Self { served: Box::new([Served::new(certificate, None)]), ..Self::pending() }
    }

    /// An empty set, for a site whose first certificate is still being ordered.
    pub(crate) fn pending() -> Self {
        Self {
            served: Box::new([]),
            lookup: None,
            negotiated: None,
            prefers_ml_dsa: false,
            interim: Box::new([]),
        }
    }

    /// A separate certificate for each name, found by `lookup`.
    pub(crate) fn from_lookup(lookup: Arc<dyn CertificateLookup>) -> Self {
        Self::pending().with_lookup(lookup)
    }

    /// Prefers the certificates that `lookup` finds to these.
    pub(crate) fn with_lookup(self, lookup: Arc<dyn CertificateLookup>) -> Self {
        Self { lookup: Some(lookup), ..self }
    }

    /// Returns the per-name lookup; `None` if all names share the same certificates.
    pub(crate) fn lookup(&self) -> Option<&dyn CertificateLookup> {
        self.lookup.as_deref()
    }

    pub(crate) fn with_negotiated(self, negotiated: Negotiated) -> Self {
        Self { negotiated: Some(Arc::new(negotiated)), ..self }
    }

    /// Returns the certificates for the clients that name their trust anchors.
    pub(crate) fn negotiated(&self) -> Option<&Negotiated> {
        self.negotiated.as_deref()
    }

    /// Whether the site has no certificate yet.
    pub(crate) fn is_pending(&self) -> bool {
        self.served.is_empty() && self.lookup.is_none()
    }

    /// Whether a client that asks for this name can get no certificate yet.
    pub(crate) fn is_pending_for(&self, sni: Option<&str>) -> bool {
        self.is_pending() && self.interim_for(sni).is_none()
    }

    pub(crate) fn with_interim(self, interim: &[InterimCertificate]) -> Self {
        let hosts = interim.iter().flat_map(|it| {
            it.hosts.iter().map(|host| (host.clone(), Arc::clone(&it.certificate.certified_key)))
        });
        Self { interim: hosts.collect(), ..self }
    }

    /// Returns the interim certificate of a name, if it has one.
    pub(crate) fn interim_for(&self, sni: Option<&str>) -> Option<&Arc<CertifiedKey>> {
        let is_requested = |host: &HostPattern| match sni {
            Some(name) => hsm_certs::name_covers(host.certified_name(), name),
            None => self.served.is_empty() || host.address().is_some(),
        };
        self.interim.iter().find(|(host, _)| is_requested(host)).map(|(_, certificate)| certificate)
    }

    /// Several certificates, the best first. RSA follows the other classical keys, since its
    /// signatures cost the engines ten times as much. ML-DSA goes last, since clients offer it
    /// whether or not they trust its CA.
    ///
    /// # Errors
    ///
    /// [`NeverChosen`] if one of them would never be selected, or if the list is empty.
    pub(crate) fn several(certificates: Vec<Arc<CertifiedKey>>) -> Result<Self, NeverChosen> {
        let mut ordered: Vec<_> = certificates.into_iter().enumerate().collect();
        ordered.sort_by_key(|(_, certificate)| {
            let is_rsa = certificate.key.algorithm() == rustls::SignatureAlgorithm::RSA;
            (MlDsaChain::is_ml_dsa(certificate), is_rsa)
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
        let all = || ordered.iter().map(|(_, certificate)| certificate);
        let served = all().map(|certificate| {
            let ml_dsa = MlDsaChain::new(certificate, all().map(Arc::as_ref));
            let ca_schemes = ca_schemes(certificate).collect();
            Served { ca_schemes, ..Served::new(Arc::clone(certificate), ml_dsa) }
        });
        Ok(Self { served: served.collect(), ..Self::pending() })
    }

    /// Returns the kinds of the site's own certificates.
    pub(crate) fn key_kinds(&self) -> KeyKinds {
        // ML-DSA is sorted last.
        match [self.served.first(), self.served.last()].map(|it| it.is_some_and(|it| it.is_ml_dsa))
        {
            [true, _] => KeyKinds::MlDsa,
            [false, true] => KeyKinds::Both,
            [false, false] => KeyKinds::Classical,
        }
    }

    /// Applies the site's `prefer-ml-dsa`.
    pub(crate) fn with_ml_dsa_preferred(self, prefers_ml_dsa: bool) -> Self {
        Self { prefers_ml_dsa, ..self }
    }

    /// Returns the best certificate that a client can verify. If no certificate fits, returns the
    /// first one: rustls then sends the right alert.
    pub(crate) fn for_client(
        &self,
        hello: &ClientHello<'_>,
        version: ProtocolVersion,
    ) -> Option<&Arc<CertifiedKey>> {
        if !self.interim.is_empty()
            && let Some(interim) = self.interim_for(hello.server_name())
        {
            return Some(interim);
        }
        let chosen = match &*self.served {
            [only] => Some(only),
            all => self.choose(hello, version).or(all.first()),
        };
        chosen.map(Served::current)
    }

    /// Returns the index of the client's certificate, unless that is the first.
    pub(crate) fn alternative_for(
        &self,
        hello: &ClientHello<'_>,
        version: ProtocolVersion,
    ) -> Option<usize> {
        let chosen = (self.served.len() > 1).then(|| self.choose(hello, version))??;
        self.served.iter().position(|it| std::ptr::eq(it, chosen)).filter(|&index| index > 0)
    }

    fn choose(&self, hello: &ClientHello<'_>, version: ProtocolVersion) -> Option<&Served> {
        // rustls has already removed the schemes that fit none of the client's cipher suites.
        let offered = hello.signature_schemes();
        let can_sign = |served: &&Served| supports_any(&served.certificate, offered);
        let is_tls13 = version == ProtocolVersion::TLSv1_3;
        let fits = |served: &&Served| {
            can_sign(served)
                && (is_tls13 || !served.is_ml_dsa)
                && missing_curve(&served.certificate, hello, version).is_none()
        };
        let usable = || self.served.iter().filter(|served| !served.is_last_resort.load(Relaxed));
        let ml_dsa = |is_trusted: &dyn Fn(&MlDsaChain) -> bool| {
            let is_accepted = |chain: &MlDsaChain| chain.fits(offered) && is_trusted(chain);
            usable().find(|served| served.ml_dsa.as_deref().is_some_and(is_accepted))
        };
        let authorities = hello.certificate_authorities().unwrap_or_default();
        ml_dsa(&|chain| chain.is_issued_by_any(authorities))
            .or_else(|| ml_dsa(&|_| self.prefers_ml_dsa && is_tls13))
            .or_else(|| {
                usable().filter(fits).find(|it| it.ca_schemes.iter().all(|it| offered.contains(it)))
            })
            .or_else(|| usable().find(fits))
            // Some clients accept a curve that they have not offered.
            .or_else(|| usable().find(can_sign))
            .or_else(|| self.served.iter().find(can_sign))
    }

    /// Moves a certificate behind the others while it has problems, or restores its place. A
    /// classical certificate whose key signs stays in place, because clients that accept it may not
    /// trust the others.
    pub(crate) fn set_health(
        &self,
        certificate: &Arc<CertifiedKey>,
        can_sign: bool,
        is_valid: bool,
    ) {
        for served in self.served.iter().filter(|it| Arc::ptr_eq(&it.certificate, certificate)) {
            let is_usable = can_sign && (is_valid || served.ml_dsa.is_none());
            served.is_last_resort.store(!is_usable, Relaxed);
        }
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
            && self.interim.is_empty()
            && other.interim.is_empty()
            && self.prefers_ml_dsa == other.prefers_ml_dsa
            && self.served.len() == other.served.len()
            && self
                .served
                .iter()
                .zip(&other.served)
                .all(|(a, b)| a.certificate.cert.first() == b.certificate.cert.first())
    }

    /// Returns all certificates, in the order in which they are tried.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &Arc<CertifiedKey>> {
        self.served.iter().map(|served| &served.certificate)
    }
}

impl Served {
    fn new(certificate: Arc<CertifiedKey>, ml_dsa: Option<MlDsaChain>) -> Self {
        let ml_dsa = ml_dsa.map(Arc::new);
        Self {
            is_ml_dsa: MlDsaChain::is_ml_dsa(&certificate),
            ca_schemes: Box::new([]),
            certificate,
            stapled: None,
            ml_dsa,
            is_last_resort: Arc::default(),
        }
    }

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

/// Returns the curve of a certificate's key if the client has not offered it. Only in TLS 1.2 do a
/// client's groups also limit the certificate (RFC 8422, section 5.1).
pub(crate) fn missing_curve(
    certificate: &CertifiedKey,
    hello: &ClientHello<'_>,
    version: ProtocolVersion,
) -> Option<NamedGroup> {
    const CURVES: [(NamedGroup, SignatureScheme); 3] = [
        (NamedGroup::secp256r1, SignatureScheme::ECDSA_NISTP256_SHA256),
        (NamedGroup::secp384r1, SignatureScheme::ECDSA_NISTP384_SHA384),
        (NamedGroup::secp521r1, SignatureScheme::ECDSA_NISTP521_SHA512),
    ];

    if version != ProtocolVersion::TLSv1_2 {
        return None;
    }
    let (curve, _) = CURVES.into_iter().find(|&(_, it)| supports_any(certificate, &[it]))?;
    (!hello.named_groups()?.contains(&curve)).then_some(curve)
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
