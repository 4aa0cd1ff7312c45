use std::sync::Arc;
use std::time::Duration;

use keycore_client::Error;
use keycore_wire::{
    Hash, KeyAlgorithm, KeyId, KeyLabel, KeyTemplate, PublicKeyReply, SignatureScheme, SpkiSha256,
};
use rustls::sign::SigningKey;

/// Makes and uses the keys that certificates are ordered with. All but
/// [`CertificateKeys::challenge_key`] block.
pub trait CertificateKeys: Send + Sync {
    /// The key with this label, if there is one.
    ///
    /// # Errors
    ///
    /// The refusal of the engines, or why they were not reached. This holds for all methods.
    fn find(&self, label: &KeyLabel) -> Result<Option<PublicKeyReply>, Error>;

    /// Whether the user owns the key with this public key, and no copy of it can exist outside the
    /// engines. The default is `true`, for implementations that can't tell.
    fn has_confined_key(&self, _key: SpkiSha256) -> Result<bool, Error> {
        Ok(true)
    }

    /// Makes a key. If there is one with that label already, returns that one: another proxy was
    /// quicker.
    fn make(&self, algorithm: KeyAlgorithm, template: KeyTemplate)
    -> Result<PublicKeyReply, Error>;

    /// Replaces an old key by a new one with the same label. The old key goes on signing handshakes
    /// for `grace`.
    fn rotate(&self, key: KeyId, grace: Duration) -> Result<PublicKeyReply, Error>;

    /// Deletes a key. It is no error if the key is not there.
    fn delete(&self, key: KeyId) -> Result<(), Error>;

    /// Signs the whole message. Returns the signature in the encoding of TLS.
    fn sign(&self, key: KeyId, scheme: SignatureScheme, message: &[u8]) -> Result<Vec<u8>, Error>;

    /// The HMAC of a message by the secret with this label; `None` if there is no such key.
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

/// Signs for `hsm_certs`, which encodes certificates and requests.
pub(crate) struct Signs<'a>(pub(crate) &'a dyn CertificateKeys);

impl hsm_certs::RemoteSigner for Signs<'_> {
    fn sign(&self, key: KeyId, scheme: SignatureScheme, message: &[u8]) -> Result<Vec<u8>, Error> {
        self.0.sign(key, scheme, message)
    }
}
