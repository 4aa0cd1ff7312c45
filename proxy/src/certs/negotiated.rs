//! Selects among the certificates that only clients with their trust anchor get.

use std::fmt;
use std::sync::Arc;

use rustls::SignatureScheme;
use rustls::sign::CertifiedKey;
use time::OffsetDateTime;

use crate::certs::directory::CertificateDirectory;
use crate::certs::files::LoadedCertificate;
use crate::certs::health::KnownKeys;
use crate::certs::selection::KeyKinds;
use crate::certs::served::ServedCertificate;
use crate::certs::trust_anchor::RequestedAnchors;
use crate::signing::Side;

/// A site's negotiated certificates. If one has any problem, the client gets the site's usual one.
pub(crate) struct Negotiated {
    pub(crate) own: Vec<ServedCertificate>,
    /// Set if the cluster may have a post-quantum certificate for each name.
    pub(crate) cluster: Option<Arc<CertificateDirectory>>,
    pub(crate) keys: Arc<KnownKeys>,
}

impl Negotiated {
    /// Returns the first certificate that the client has asked for, and can verify.
    pub(crate) async fn for_client(
        &self,
        requested: &RequestedAnchors<'_>,
        offered: &[SignatureScheme],
        sni: Option<&str>,
    ) -> Option<Arc<CertifiedKey>> {
        let is_acceptable = |certificate: &LoadedCertificate| {
            let now = OffsetDateTime::now_utc();
            certificate.audience.anchor().is_ok_and(|anchor| anchor.is_requested(requested))
                && certificate.certified_key.key.choose_scheme(offered).is_some()
                && certificate.all_problems(Side::Server, &self.keys, now).all(|it| !it.is_error())
        };
        if let (Some(cluster), Some(name)) = (&self.cluster, sni)
            && offered.contains(&SignatureScheme::ML_DSA_44)
            && let Some(found) = cluster.find_post_quantum(name).await
            && is_acceptable(&found)
        {
            return Some(Arc::clone(&found.certified_key));
        }
        let found = self.own.iter().find(|it| covers(it, sni) && is_acceptable(&it.certificate))?;
        Some(Arc::clone(&found.certificate.certified_key))
    }

    /// Returns the kind of each key that a client may get.
    pub(crate) fn key_kinds(&self) -> impl Iterator<Item = KeyKinds> {
        let own = self.own.iter().map(|it| KeyKinds::of(&it.certificate.certified_key));
        own.chain(self.cluster.as_ref().map(|_| KeyKinds::MlDsa))
    }
}

impl fmt::Debug for Negotiated {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.own.iter().map(|it| &it.path)).finish()
    }
}

fn covers(served: &ServedCertificate, sni: Option<&str>) -> bool {
    match sni {
        Some(sni) => served.certificate.names.iter().any(|it| hsm_certs::name_covers(it, sni)),
        None => served.name_problems.is_empty(),
    }
}
