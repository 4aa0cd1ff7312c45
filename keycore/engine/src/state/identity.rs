//! The cluster's identity on the network: a key pair that never leaves the engines, and its
//! certificate. Engines authenticate to TLS clients with it, and accept client certificates from
//! the same CA. `cluster/identity.rs` creates it.
//!
//! A key and its certificate have the same record id, and a newer identity has a higher one. While
//! a trust anchor is replaced, there are two.

use std::sync::{Arc, PoisonError};

use keycore_store::{Kind, Store};
use keycore_wire::{ClusterCertificateStatus, KeyAlgorithm, Secret, SignatureScheme};
use serde::{Deserialize, Serialize};

use crate::crypto::private_key::{PrivateKey, algorithm_of};
use crate::denial::Denial;
use crate::state::Engine;
use crate::store::read::{self, LoadError, PlainRecord};
use crate::store::records::Content;
use crate::store::seal::SealingKeys;

/// The previous key, the current one, and one that waits for its certificate.
pub(crate) const MAX_KEYS: usize = 3;

/// A key pair, which a certification request has made.
#[derive(Serialize, Deserialize)]
pub(crate) struct IdentityKey {
    /// DER PKCS#8.
    pub(crate) pkcs8: Secret,
}

impl IdentityKey {
    pub(crate) fn load(&self) -> Result<PrivateKey, Denial> {
        PrivateKey::load(algorithm_of(self.pkcs8.expose())?, self.pkcs8.expose())
    }
}

impl Content for IdentityKey {
    const KIND: Kind = Kind(52);
}

/// The certificate that the CA issued for an [`IdentityKey`].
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
    scheme: SignatureScheme,
    certificate: ClusterCertificate,
    revision: u64,
    previous: Option<Arc<Self>>,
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

    /// The identity from the trust anchor that is being replaced, whose clients may still connect.
    pub fn previous(&self) -> Option<&Arc<Self>> {
        self.previous.as_ref()
    }

    /// The scheme of its signatures.
    pub fn scheme(&self) -> SignatureScheme {
        self.scheme
    }

    /// Signs a message that is not hashed yet, as TLS requires. For the handshakes of the daemon's
    /// own listeners; no request can invoke it.
    ///
    /// # Errors
    ///
    /// [`IdentityFailed`].
    pub fn sign(&self, message: &[u8]) -> Result<Vec<u8>, IdentityFailed> {
        self.key.sign(self.scheme, message).map_err(|_| IdentityFailed)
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

/// Returns the signature scheme of an identity key, or `None` if it can't have that algorithm.
pub(crate) fn scheme(algorithm: KeyAlgorithm) -> Option<SignatureScheme> {
    match algorithm {
        KeyAlgorithm::MlDsa87 => Some(SignatureScheme::MlDsa87),
        KeyAlgorithm::P384 => Some(SignatureScheme::EcdsaP384Sha384),
        KeyAlgorithm::P256 => Some(SignatureScheme::EcdsaP256Sha256),
        _ => None,
    }
}

/// Loads the current identity from the store, with the previous one.
pub(crate) fn load(
    store: &mut dyn Store,
    keys: &SealingKeys,
) -> Result<Option<ClusterIdentity>, LoadError> {
    let damaged = |problem| LoadError::Damaged(format!("the cluster's identity key {problem}"));
    // The keys come first, because a commit between the reads may delete a certificate's key.
    let pairs = load_all::<IdentityKey>(store, keys)?;
    let mut identity = None;
    for certificate in load_all::<ClusterCertificate>(store, keys)? {
        let pair = pairs.iter().find(|pair| pair.id == certificate.id);
        let pair = pair.ok_or_else(|| damaged("is missing"))?;
        let key = pair.content.load().map_err(|_| damaged("can't be loaded"))?;
        identity = Some(ClusterIdentity {
            scheme: scheme(key.algorithm()).ok_or_else(|| damaged("has an unknown algorithm"))?,
            key,
            certificate: certificate.content,
            revision: certificate.version.0,
            previous: identity.map(Arc::new),
        });
    }
    Ok(identity)
}

fn load_all<T: Content>(
    store: &mut dyn Store,
    keys: &SealingKeys,
) -> Result<Vec<PlainRecord<T>>, LoadError> {
    let records = store.scan(T::KIND, None, None, MAX_KEYS)?;
    records.into_iter().map(|record| read::open(keys, record)).collect()
}
