//! The interface to the keys that ACME orders use.

use std::sync::Arc;
use std::time::Duration;

use keycore_client::Error;
use keycore_wire::{
    Hash, KeyAlgorithm, KeyId, KeyInfo, KeyLabel, KeyTemplate, PublicKeyReply, SignAcme,
    SignatureScheme, SpkiSha256,
};
use rustls::sign::SigningKey;

/// Creates and uses the keys for ACME orders. All methods except [`CertificateKeys::challenge_key`]
/// block.
pub trait CertificateKeys: Send + Sync {
    /// The key with this label, if there is one.
    ///
    /// # Errors
    ///
    /// All methods fail if the engines refuse the request or are unreachable.
    fn find(&self, label: &KeyLabel) -> Result<Option<PublicKeyReply>, Error>;

    /// The key with this public key, if the user has it.
    fn find_by_public_key(&self, key: SpkiSha256) -> Result<Option<KeyInfo>, Error>;

    /// Whether the user owns the key with this public key, and no copy of it can exist outside the
    /// engines.
    fn has_confined_key(&self, key: SpkiSha256) -> Result<bool, Error> {
        Ok(self.find_by_public_key(key)?.is_some_and(|key| key.is_confined()))
    }

    /// Generates a key. If another proxy has already created a key with that label, returns that
    /// key.
    fn make(&self, algorithm: KeyAlgorithm, template: KeyTemplate)
    -> Result<PublicKeyReply, Error>;

    /// Replaces a key with a new one that has the same label. The old key can still sign handshakes
    /// for `grace`.
    fn rotate(&self, key: KeyId, grace: Duration) -> Result<PublicKeyReply, Error>;

    /// Deletes a key. Succeeds if the key does not exist.
    fn delete(&self, key: KeyId) -> Result<(), Error>;

    /// Signs the whole message. Returns the signature in the encoding of TLS.
    fn sign(&self, key: KeyId, scheme: SignatureScheme, message: &[u8]) -> Result<Vec<u8>, Error>;

    /// Like [`Self::make`], for a restricted ACME account key.
    fn make_account_key(
        &self,
        label: &KeyLabel,
        algorithm: KeyAlgorithm,
    ) -> Result<PublicKeyReply, Error>;

    /// Signs an ACME request with a restricted account key. Returns the signature in DER.
    fn sign_acme(&self, request: &SignAcme) -> Result<Vec<u8>, Error>;

    /// Returns the latest renewal of a certificate from the engines' own CA. Both are in DER.
    fn renew_certificate(&self, certificate: &[u8]) -> Result<Vec<u8>, Error>;

    /// Computes an HMAC with the secret key that has this label; `None` if there is no such key.
    fn authenticate(
        &self,
        _key: &KeyLabel,
        _hash: Hash,
        _message: &[u8],
    ) -> Result<Option<Vec<u8>>, Error> {
        Ok(None)
    }

    /// Returns a signer for handshakes on workers, with a P-256 key of usage `sign`.
    fn challenge_key(&self, key: &PublicKeyReply) -> Arc<dyn SigningKey>;
}

/// Adapts [`CertificateKeys`] to the signer trait of `hsm_certs`.
pub(crate) struct SignerAdapter<'a>(pub(crate) &'a dyn CertificateKeys);

impl hsm_certs::RemoteSigner for SignerAdapter<'_> {
    fn sign(&self, key: KeyId, scheme: SignatureScheme, message: &[u8]) -> Result<Vec<u8>, Error> {
        self.0.sign(key, scheme, message)
    }
}
