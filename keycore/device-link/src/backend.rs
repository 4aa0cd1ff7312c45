//! The interface of a kind of device. It is used only in the child process, and may block.

use keycore_link::device::KeyReference;
use keycore_wire::KeyAlgorithm;

use crate::failure::Fault;
use crate::protocol::{KeyDescription, SignRequest, Wrapped};

/// A device to which the process is logged in. Dropping it releases the device, even if sessions
/// that hang are still in use.
pub(crate) trait Backend {
    /// Returns a description for people.
    fn description(&self) -> String;

    /// Returns the names of the mechanisms that the device lists.
    fn mechanisms(&self) -> Vec<String>;

    /// Returns the limit on sessions that the device announces. The real one may be lower.
    fn max_sessions(&self) -> u16;

    fn open_session(&mut self) -> Result<Box<dyn Session>, Fault>;

    /// Returns how many keys can be used at most before [`Session::unload_keys`] is needed.
    fn max_loaded_keys(&self) -> Option<usize> {
        None
    }
}

/// A connection to the device, which serves one call at a time.
///
/// A `key` of type `&str` is a user's name for it: a PKCS#11 URI, or a KMS key id, ARN or alias.
pub(crate) trait Session: Send {
    /// Returns the signature, in DER for ECDSA.
    fn sign(&mut self, request: &SignRequest) -> Result<Vec<u8>, Fault>;

    /// Generates a signing key, unless it exists.
    fn generate(
        &mut self,
        key: &KeyReference,
        algorithm: KeyAlgorithm,
    ) -> Result<KeyDescription, Fault>;

    /// Finds exactly one key. Refuses a key that can't sign.
    fn describe(&mut self, key: &str) -> Result<KeyDescription, Fault>;

    /// Destroys a key from [`Self::generate`], and any duplicates of it. Succeeds only if it saw
    /// the key and the device confirmed; a key that it does not see is [`Fault::KeyNotVisible`].
    fn destroy(&mut self, key: &KeyReference) -> Result<(), Fault>;

    /// Returns one line that tells this token, or this account and region, from others. It must not
    /// change between logins or releases, because the cluster stores it.
    fn identity(&mut self) -> Result<Option<String>, Fault> {
        Ok(None)
    }

    /// Returns the labels of the keys that `check` has generated and not destroyed.
    fn temporary_keys(&mut self) -> Result<Vec<String>, Fault> {
        Ok(Vec::new())
    }

    /// Generates a key that can only decrypt, unless it exists. Returns its name.
    fn create_wrapping_key(&mut self, label: &str) -> Result<String, Fault>;

    /// Encrypts a short secret, and checks that the device can decrypt it. Refuses a key that can
    /// sign, so that no cluster can adopt the key that unseals it.
    fn wrap(&mut self, key: &str, context: &str, secret: &[u8]) -> Result<Wrapped, Fault>;

    fn unwrap(&mut self, key: &str, context: &str, wrapped: &Wrapped) -> Result<Vec<u8>, Fault>;

    /// Checks that the device is reachable and the login is valid.
    fn probe(&mut self) -> Result<(), Fault>;

    /// Frees the memory that used keys occupy in the device. No other session may be in a call.
    fn unload_keys(&mut self) -> Result<(), Fault> {
        Ok(())
    }
}
