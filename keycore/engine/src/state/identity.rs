//! The cluster's identity on the network: a key pair that never leaves the engines, and its
//! certificate. Engines authenticate to TLS clients with it, and accept client certificates from
//! the same CA. `cluster/identity.rs` creates it.

use std::sync::{Arc, PoisonError};

use keycore_store::{Kind, Store};
use keycore_wire::{ClusterCertificateStatus, KeyAlgorithm, Secret, SignatureScheme};
use serde::{Deserialize, Serialize};

use crate::crypto::private_key::PrivateKey;
use crate::state::Engine;
use crate::store::read::{self, LoadError};
use crate::store::records::{Content, SINGLETON_ID};
use crate::store::seal::SealingKeys;

pub(crate) const ALGORITHM: KeyAlgorithm = KeyAlgorithm::P256;
pub(crate) const SCHEME: SignatureScheme = SignatureScheme::EcdsaP256Sha256;

/// The key pair. The cluster has one, made with the first certification request.
#[derive(Serialize, Deserialize)]
pub(crate) struct IdentityKey {
    /// DER PKCS#8 of a P-256 key.
    pub(crate) pkcs8: Secret,
}

impl Content for IdentityKey {
    const KIND: Kind = Kind(52);
}

/// The certificate that the CA issued for the [`IdentityKey`].
#[derive(Serialize, Deserialize)]
pub(crate) struct ClusterCertificate {
    /// The certificate and the intermediate ones, in DER.
    pub(crate) chain: Vec<Vec<u8>>,
    #[serde(with = "serde_bytes")]
    pub(crate) trust_anchor: Vec<u8>,
    pub(crate) status: ClusterCertificateStatus,
}

impl Content for ClusterCertificate {
    const KIND: Kind = Kind(53);
}

/// The cluster's certificate and trust anchor, and the key that signs its TLS handshakes.
pub struct ClusterIdentity {
    key: PrivateKey,
    certificate: ClusterCertificate,
    revision: u64,
}

/// Signing with the identity key failed in the cryptographic library.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the cluster's identity key can't sign")]
pub struct IdentityFailed;

impl ClusterIdentity {
    /// The certificate and the intermediate ones, without the root; X.509 in DER.
    pub fn certificate_chain(&self) -> &[Vec<u8>] {
        &self.certificate.chain
    }

    /// The CA's self-signed certificate in DER. Clients with a certificate of this CA for client
    /// authentication may connect.
    pub fn trust_anchor(&self) -> &[u8] {
        &self.certificate.trust_anchor
    }

    /// The store's revision at which the certificate was set. It changes with the certificate.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// The certificate's summary, for cluster information.
    pub fn status(&self) -> &ClusterCertificateStatus {
        &self.certificate.status
    }

    /// Signs a message that is not hashed yet: ECDSA on P-256 with SHA-256 (FIPS 186-5), in DER, as
    /// TLS requires (`ecdsa_secp256r1_sha256`). For the handshakes of the daemon's own listeners;
    /// no request can invoke it.
    ///
    /// # Errors
    ///
    /// [`IdentityFailed`].
    pub fn sign(&self, message: &[u8]) -> Result<Vec<u8>, IdentityFailed> {
        self.key.sign(SCHEME, message).map_err(|_| IdentityFailed)
    }
}

impl Engine {
    /// The cluster's identity on the network. `None` before a certificate is set, while the engine
    /// is sealed, when it can no longer follow its cluster, and after a failed self-test. Every
    /// replica picks up a new one with the next [`Engine::follow`]; use
    /// [`ClusterIdentity::revision`] to detect that.
    pub fn cluster_identity(&self) -> Option<Arc<ClusterIdentity>> {
        if self.failed_self_test().is_some()
            || self.left_behind().is_some()
            || self.sealing_keys.get().is_none()
        {
            return None;
        }
        self.identity.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Replaces the identity.
    pub(crate) fn set_identity(&self, identity: Option<ClusterIdentity>) {
        *self.identity.write().unwrap_or_else(PoisonError::into_inner) = identity.map(Arc::new);
    }
}

/// Loads the identity from the store.
pub(crate) fn load(
    store: &mut dyn Store,
    keys: &SealingKeys,
) -> Result<Option<ClusterIdentity>, LoadError> {
    let Some(certificate) = read::load::<ClusterCertificate>(store, keys, SINGLETON_ID)? else {
        return Ok(None);
    };
    let damaged = |problem| LoadError::Damaged(format!("the cluster's identity key {problem}"));
    let key = read::load::<IdentityKey>(store, keys, SINGLETON_ID)?
        .ok_or_else(|| damaged("is missing"))?;
    let key = PrivateKey::load(ALGORITHM, key.content.pkcs8.expose())
        .map_err(|_| damaged("can't be loaded"))?;
    let revision = certificate.version.0;
    Ok(Some(ClusterIdentity { key, certificate: certificate.content, revision }))
}
