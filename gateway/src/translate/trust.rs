//! The CAs that verify backends and clients.

use std::collections::BTreeMap;
use std::sync::Arc;

use hsm_certs::to_pem;
use keycore_files::{Kind as PemKind, pem_of_kind};
use rustls::RootCertStore;

use super::condition::Problem;
use super::keys::hash;
use super::{Kind, Objects};
use crate::api::{Name, Reference, is_object_name};

/// About twice the size of all public roots.
const MAX_BUNDLE_KIB: usize = 512;

/// The `ca.crt` of each ConfigMap that has been looked up.
pub(crate) type CaBundles = BTreeMap<Name, Result<Arc<CaBundle>, CaError>>;

/// Certificates that the proxy accepts as trust anchors.
#[derive(Debug, Eq, PartialEq)]
pub(crate) struct CaBundle {
    /// Encoded again, because the proxy rejects a whole document that has a private key.
    pem: String,
    hash: String,
}

impl CaBundle {
    pub(crate) fn from_pem(text: &str) -> Result<Self, CaError> {
        if text.len() > MAX_BUNDLE_KIB * 1024 {
            return Err(CaError::TooLarge);
        }
        let certificates = pem_of_kind(text.as_bytes(), PemKind::Certificate);
        let mut pem = String::new();
        for der in certificates.map_err(|_| CaError::NoCertificates)? {
            RootCertStore::empty().add(der.as_slice().into()).map_err(|_| CaError::Invalid)?;
            pem.push_str(&to_pem("CERTIFICATE", &der));
        }
        Ok(Self { hash: hash(&pem), pem })
    }
}

/// The reason why a ConfigMap provides no CA. It quotes nothing of the content.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
pub(crate) enum CaError {
    #[error("does not exist")]
    NotFound,
    #[error("has not been read; if this persists, see the controller's log")]
    Unreadable,
    #[error("needs the key ca.crt, with certificates in PEM")]
    NoCertificates,
    #[error("has a malformed certificate in ca.crt")]
    Invalid,
    #[error("has more than {MAX_BUNDLE_KIB} KiB in ca.crt")]
    TooLarge,
}

/// A resolved list of `caCertificateRefs`.
#[derive(Default)]
pub(super) struct Trust<'a> {
    /// The ConfigMaps that the controller may read for it.
    pub(super) needs: Vec<Name>,
    bundles: Vec<&'a CaBundle>,
    /// The first invalid reference. The other ones still apply.
    pub(super) unresolved: Option<Problem>,
}

impl<'a> Trust<'a> {
    /// Resolves the references of an object of `kind` in `namespace`.
    pub(super) fn new(
        references: &[Reference],
        kind: Kind,
        namespace: &str,
        objects: &'a Objects,
    ) -> Self {
        let mut trust = Self::default();
        for reference in references {
            if let Err(problem) = trust.add(reference, kind, namespace, objects) {
                trust.unresolved.get_or_insert(problem);
            }
        }
        trust
    }

    /// Returns a problem if no reference is valid.
    pub(super) fn problem(&self) -> Option<Problem> {
        let cause = self.unresolved.as_ref().map_or("caCertificateRefs is empty", |it| &it.message);
        self.bundles.is_empty().then(|| Problem::new("NoValidCACertificate", cause))
    }

    /// Returns the name of the document's file with all bundles. It depends on their content.
    pub(super) fn file_name(&self) -> String {
        let hashes: String = self.bundles.iter().map(|bundle| bundle.hash.as_str()).collect();
        format!("{}.pem", hash(&hashes))
    }

    pub(super) fn add_file(&self, files: &mut BTreeMap<String, String>) {
        let content = || self.bundles.iter().map(|bundle| bundle.pem.as_str()).collect();
        files.entry(self.file_name()).or_insert_with(content);
    }

    pub(super) fn size(&self) -> usize {
        self.bundles.iter().map(|bundle| bundle.pem.len()).sum()
    }

    fn add(
        &mut self,
        reference: &Reference,
        kind: Kind,
        namespace: &str,
        objects: &'a Objects,
    ) -> Result<(), Problem> {
        let Some(name) = reference.in_core_group("ConfigMap", namespace) else {
            let reason =
                if kind == Kind::Gateway { "InvalidCACertificateKind" } else { "InvalidKind" };
            let [group, kind] =
                [&reference.group, &reference.kind].map(|it| it.as_deref().unwrap_or_default());
            let message = format!("a CA must be a ConfigMap, not {kind:?} of the group {group:?}");
            return Err(Problem::new(reason, message));
        };
        objects.require_grant(kind, namespace, "ConfigMap", &name)?;
        let invalid = |error: &CaError| {
            Problem::new("InvalidCACertificateRef", format!("ConfigMap {name} {error}"))
        };
        if !is_object_name(&name.name) {
            return Err(invalid(&CaError::NotFound));
        }
        self.needs.push(name.clone());
        let bundle = objects.ca_bundles.get(&name).ok_or_else(|| invalid(&CaError::Unreadable))?;
        self.bundles.push(bundle.as_deref().map_err(invalid)?);
        Ok(())
    }
}
