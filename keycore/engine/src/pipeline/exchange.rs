//! Key exchange with other parties: wrapping for their public keys, and readable secrets of ECDH
//! and ML-KEM.

use keycore_wire::{
    AgreeExtended, KemRecipient, KeyId, MAX_GENERIC_SECRET, MAX_TRUSTED_PUBLIC_KEYS, Plaintext,
    RefusalCode, Reply, Role, TrustPublicKey, TrustedPublicKeys, UnwrapFamily, UsageOption, UserId,
    WrapAlgorithm, WrapKeyFor, WrapRecipient, WrappedKey,
};

use super::crypto::replied;
use super::record::AuditData;
use super::{Context, OperationOutcome, derived};
use crate::approval::key::KeyApproval;
use crate::crypto::mechanism;
use crate::crypto::private_key::spki_sha256;
use crate::denial::Denial;
use crate::keys::unwrap_family;
use crate::policy::{Permission, wrapping};
use crate::session::job::Cost;
use crate::state::Engine;
use crate::store::{user_index, user_lists};

/// Wraps a key for a public key, or with parameters that `WrapKey` lacks.
pub(super) fn wrap_for(
    context: &Context<'_>,
    permission: &Permission,
    &WrapKeyFor { key, recipient }: &WrapKeyFor<'_>,
    audit: &mut AuditData,
) -> Result<WrappedKey, Denial> {
    match recipient {
        WrapRecipient::Rsa(spki, mechanism) => {
            wrap_for_public_key(context, permission, key, spki, Some(mechanism.into()), audit)
        }
        WrapRecipient::RsaExtended(spki, algorithm) => {
            wrap_for_public_key(context, permission, key, spki, Some(algorithm), audit)
        }
        WrapRecipient::RsaPkcs1(spki) => {
            wrap_for_public_key(context, permission, key, spki, None, audit)
        }
        WrapRecipient::AesPadded(wrapping) => {
            derived::wrap(context, permission, key, wrapping, WrapAlgorithm::AES_PADDED, audit)
        }
        WrapRecipient::KeyExtended(wrapping, algorithm) => {
            derived::wrap(context, permission, key, wrapping, algorithm, audit)
        }
    }
}

fn wrap_for_public_key(
    context: &Context<'_>,
    permission: &Permission,
    key: KeyId,
    spki: &[u8],
    mechanism: Option<WrapAlgorithm<'_>>,
    audit: &mut AuditData,
) -> Result<WrappedKey, Denial> {
    let key = context.load_key_to_wrap(permission, key, audit)?;
    let trusted: TrustedPublicKeys =
        context.engine.transact(|txn| user_lists::load(txn, key.info.owner))?;
    let is_trusted = trusted.keys.contains(&spki_sha256(spki));
    wrapping::check_wrap_for_public_key(&key.info, is_trusted)?;
    let approval = KeyApproval::find(context.query, &key.info)?;
    let plain = key.material(permission, &approval)?.to_stored()?;
    let bytes = mechanism::wrap_for(spki, mechanism, plain.expose())?;
    // The private key may be in this cluster. Without an admin's trust, the wrapped key needs no
    // protection, and the sender must not restrict another user's key.
    let family = mechanism.and_then(UnwrapFamily::of).filter(|_| is_trusted);
    let recipient = spki_sha256(&mechanism::canonical_rsa_spki(spki)?);
    context.engine.transact(|txn| {
        if let Some(family) = family {
            unwrap_family::fix_copies(txn, recipient, family)?;
        }
        approval.consume(txn, context.query)
    })?;
    Ok(WrappedKey { bytes })
}

/// Changes the trusted public keys of a user, as an admin.
pub(super) fn trust(
    engine: &Engine,
    permission: &Permission,
    request: &TrustPublicKey,
) -> Result<TrustedPublicKeys, Denial> {
    let admin = permission.actor()?;
    engine.transact(|txn| {
        user_index::check_exists(txn, admin)?;
        let user = user_index::find(txn, &request.user)?
            .filter(|user| user.content.role == Role::CryptoUser);
        let user =
            user.ok_or_else(|| Denial::new(RefusalCode::NotFound, "there is no such crypto user"))?;
        let user = UserId(user.id.0);
        let mut trusted: TrustedPublicKeys = user_lists::load(txn, user)?;
        trusted.keys.extend(request.add.filter(|key| !trusted.keys.contains(key)));
        trusted.keys.retain(|key| Some(*key) != request.remove);
        if trusted.keys.len() > MAX_TRUSTED_PUBLIC_KEYS {
            let detail =
                format!("a user has at most {MAX_TRUSTED_PUBLIC_KEYS} trusted public keys");
            return Err(Denial::new(RefusalCode::LimitReached, detail));
        }
        user_lists::put(txn, user, &trusted)?;
        Ok(trusted)
    })
}

/// Returns a new ML-KEM secret. That needs no `readable-secrets`, because anybody who has the
/// public key can create one.
pub(super) fn encapsulate(
    context: &Context<'_>,
    permission: &Permission,
    recipient: KemRecipient<'_>,
    audit: &mut AuditData,
) -> Result<OperationOutcome, Denial> {
    match context.encapsulate(permission, recipient, audit)? {
        Some(encapsulation) => Ok(replied(Reply::Encapsulation(encapsulation))),
        None => Ok(OperationOutcome::Deferred(Cost::Lookup)),
    }
}

/// Returns an ECDH or ML-KEM secret. No secret key can have `readable-secrets`, so keys that are
/// derived from secret keys stay unreadable.
pub(super) fn agree(
    context: &Context<'_>,
    permission: &Permission,
    request: &AgreeExtended<'_>,
    audit: &mut AuditData,
) -> Result<OperationOutcome, Denial> {
    if !(1..=MAX_GENERIC_SECRET).contains(&request.length) {
        return Err(Denial::malformed(format!("a secret has 1 to {MAX_GENERIC_SECRET} bytes")));
    }
    let usage = request.mechanism.usage();
    let Some(key) = context.key_with_usage(permission, request.key, usage, audit)? else {
        return Ok(OperationOutcome::Deferred(Cost::Lookup));
    };
    key.require(UsageOption::ReadableSecrets)?;
    // A decapsulation is about as fast as a P-256 signature.
    if context.must_defer(&key, !key.info.algorithm.is_ml_kem(), &[]) {
        return Ok(OperationOutcome::Deferred(Cost::Signature));
    }
    let secret = context.with_material(permission, &key, |material| {
        mechanism::derive(material, request.mechanism, request.length.into())
    })?;
    Ok(replied(Reply::Plaintext(Plaintext { bytes: secret.into() })))
}
