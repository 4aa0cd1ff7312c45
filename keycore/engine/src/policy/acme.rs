//! The rules of restricted ACME account keys.

use keycore_wire::{
    ACME_MECHANISM, AcmeJwk, AcmePayload, Attribute, Attributes, KeyAlgorithm, KeyId, KeyInfo,
    KeyRestrictions, RefusalCode, SignAcme, SignatureScheme,
};

use crate::crypto::certification_request;
use crate::denial::Denial;
use crate::policy::key_cache::LoadedKey;
use crate::store::records::PublicKeyPart;

/// Returns the scheme and the message for a request, if `key` may sign it. `find_own` finds a key
/// of the caller.
pub(crate) fn message(
    key: &LoadedKey,
    request: &SignAcme,
    find_own: impl FnOnce(KeyId) -> Result<(PublicKeyPart, KeyRestrictions), Denial>,
) -> Result<(SignatureScheme, String), Denial> {
    // Other keys are refused, so that a signature shows the client that its key is restricted.
    let is_restricted = is_restricted(&key.info, &key.restrictions);
    let Some(jwk) = AcmeJwk::from_spki(&key.spki).filter(|_| is_restricted) else {
        let detail = format!("{} is not a restricted ACME account key", key.info.label);
        return Err(Denial::new(RefusalCode::KeyNotSuitable, detail));
    };
    match &request.payload {
        AcmePayload::Finalize { site_key, csr } => {
            check_certified_key(&find_own(*site_key)?.0, csr)?;
        }
        AcmePayload::GiveAccount { successor, new_key, .. } => {
            let (successor, restrictions) = find_own(*successor)?;
            check_successor(&key.info, &successor, &restrictions, AcmeJwk::P384(*new_key))?;
        }
        _ => {}
    }
    let message = request.signing_input(&jwk).ok_or_else(|| {
        Denial::malformed("the nonce or the account's URL is missing, or not allowed here")
    })?;
    Ok((jwk.scheme(), message))
}

fn is_restricted(key: &KeyInfo, restrictions: &KeyRestrictions) -> bool {
    restrictions.mechanisms == [ACME_MECHANISM] && key.is_confined()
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

/// Checks that an account is as safe with `successor` as with `old`. An intruder can create keys
/// and start a rollover too, and must neither keep the account nor make its owner lose it.
fn check_successor(
    old: &KeyInfo,
    successor: &PublicKeyPart,
    restrictions: &KeyRestrictions,
    named: AcmeJwk,
) -> Result<(), Denial> {
    let new = &successor.info;
    // A disabled key lacks `sign`, and only seems to lack `modifiable`.
    let is_permanent = new.attributes.has_all(Attributes::of(&[Attribute::Sign, Attribute::Token]))
        && !new
            .attributes
            .has_any(Attributes::of(&[Attribute::Modifiable, Attribute::Destroyable]))
        && new.predecessor.is_none()
        && new.retired_until.is_none();
    let has_same_users = new.owner == old.owner
        && successor.shares.is_empty()
        && (new.quorum_usage, new.quorum_management) == (old.quorum_usage, old.quorum_management);
    let problem = if old.algorithm != KeyAlgorithm::P256 || new.label != old.acme_successor_label()
    {
        "is not the successor of a P-256 key"
    } else if AcmeJwk::from_spki(&successor.spki) != Some(named) {
        "has another public key"
    } else if !is_restricted(new, restrictions) {
        "is not a restricted ACME account key"
    } else if !is_permanent {
        "is disabled, or could be changed or deleted"
    } else if !has_same_users {
        "is shared, or has another owner or quorum"
    } else if old.is_confined_to_device() && !new.is_confined_to_device() {
        "is not in a device"
    } else {
        return Ok(());
    };
    let detail = format!("the account is not moved: key {} {problem}", new.label);
    Err(Denial::new(RefusalCode::KeyNotSuitable, detail))
}
