//! The rules of restricted ACME account keys.

use keycore_wire::{ACME_MECHANISM, AcmeJwk, AcmePayload, Attribute, KeyId, RefusalCode, SignAcme};

use crate::crypto::certification_request;
use crate::denial::Denial;
use crate::policy::key_cache::LoadedKey;
use crate::store::records::PublicKeyPart;

/// Returns the message for a request, if `key` may sign it. `find_own` finds a key of the caller.
pub(crate) fn message(
    key: &LoadedKey,
    request: &SignAcme,
    find_own: impl FnOnce(KeyId) -> Result<PublicKeyPart, Denial>,
) -> Result<String, Denial> {
    // Other keys are refused, so that a signature shows the client that its key is restricted.
    let is_restricted = key.restrictions.mechanisms == [ACME_MECHANISM] && key.info.is_confined();
    let Some(jwk) = AcmeJwk::from_spki(&key.spki).filter(|_| is_restricted) else {
        let detail = format!("{} is not a restricted ACME account key", key.info.label);
        return Err(Denial::new(RefusalCode::KeyNotSuitable, detail));
    };
    if let AcmePayload::Finalize { site_key, csr } = &request.payload {
        check_certified_key(&find_own(*site_key)?, csr)?;
    }
    request.signing_input(&jwk).ok_or_else(|| {
        Denial::malformed("the nonce or the account's URL is missing, or not allowed here")
    })
}

/// Checks that the certificate for `csr` is useless without the engines.
fn check_certified_key(key: &PublicKeyPart, csr: &[u8]) -> Result<(), Denial> {
    let id = key.info.id;
    let detail = if !key.info.attributes.has(Attribute::TlsServer) || !key.info.is_confined() {
        format!("key {id} is not an enabled tls-server key that an engine or a device generated")
    } else if certification_request::check_signed(csr, &key.spki).is_err() {
        format!("this is not a certification request for key {id}")
    } else {
        return Ok(());
    };
    Err(Denial::new(RefusalCode::KeyNotSuitable, format!("the order is not finalized: {detail}")))
}
