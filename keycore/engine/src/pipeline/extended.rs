//! Signs and verifies with a [`SignAlgorithm`], from the request or from an uploaded message.

use std::sync::Arc;

use keycore_wire::{
    Attribute, Done, KeyId, MAX_CRYPTO_INPUT, Reply, SignAlgorithm, SignExtended, SignUploaded,
    Signature, Signer, UsageOption, VerifyExtended, VerifyUploaded,
};

use super::crypto::{check_length, replied, with_predecessor_hint};
use super::record::AuditData;
use super::{Context, OperationOutcome};
use crate::approval::key::{KeyApproval, needs_approval};
use crate::approval::revocations::Serials;
use crate::crypto::extended;
use crate::denial::Denial;
use crate::policy::Permission;
use crate::policy::key_cache::LoadedKey;
use crate::session::job::Cost;

/// The data of a signature, and how to sign it.
#[derive(Clone, Copy)]
struct Input<'a> {
    algorithm: SignAlgorithm,
    prehashed: bool,
    data: &'a [u8],
}

pub(super) fn sign(
    context: &Context<'_>,
    permission: &Permission,
    &SignExtended { key, algorithm, prehashed, data, .. }: &SignExtended<'_>,
    audit: &mut AuditData,
) -> Result<OperationOutcome, Denial> {
    check_length(data, MAX_CRYPTO_INPUT)?;
    let Some(key) = signing_key(context, permission, key, algorithm, audit)? else {
        return Ok(OperationOutcome::Deferred(Cost::Lookup));
    };
    sign_input(context, permission, &key, Input { algorithm, prehashed, data }, audit)
}

pub(super) fn sign_uploaded(
    context: &Context<'_>,
    permission: &Permission,
    &SignUploaded { key, algorithm, sha256 }: &SignUploaded,
    audit: &mut AuditData,
) -> Result<OperationOutcome, Denial> {
    let Some(key) = signing_key(context, permission, key, algorithm, audit)? else {
        return Ok(OperationOutcome::Deferred(Cost::Lookup));
    };
    let mut sign = |data: &[u8]| {
        sign_input(context, permission, &key, Input { algorithm, prehashed: false, data }, audit)
    };
    // A proposal is checked before its message is uploaded.
    if context.query.is_dry_run {
        return sign(&[]);
    }
    // A refused request may be repeated once the store is current, and needs the message.
    KeyApproval::find(context.query, &key.info)?;
    let messages = &context.engine.messages;
    let connection = context.caller.connection;
    let user = permission.actor()?;
    if needs_approval(context.query.request, &key.info) {
        let list = messages.read(connection, user, sha256, Serials::from_message)?;
        *context.query.uploaded_list.borrow_mut() = list;
    }
    match (key.device(), context.device_reply) {
        (None, _) => sign(&messages.take(connection, user, sha256)?),
        // So does a request that the device's queue refuses.
        (Some(_), None) => messages.read(connection, user, sha256, sign)?,
        // A device's signature is verified against the request for it, which has the digest.
        (Some(_), Some(_)) => {
            let _discarded = messages.take(connection, user, sha256);
            sign(&[])
        }
    }
}

pub(super) fn verify(
    context: &Context<'_>,
    permission: &Permission,
    &VerifyExtended { signer, algorithm, prehashed, data, signature, .. }: &VerifyExtended<'_>,
    audit: &mut AuditData,
) -> Result<OperationOutcome, Denial> {
    check_length(data, MAX_CRYPTO_INPUT)?;
    verify_input(
        context,
        permission,
        signer,
        Input { algorithm, prehashed, data },
        signature,
        audit,
    )
}

pub(super) fn verify_uploaded(
    context: &Context<'_>,
    permission: &Permission,
    &VerifyUploaded { key, algorithm, sha256, signature }: &VerifyUploaded<'_>,
    audit: &mut AuditData,
) -> Result<OperationOutcome, Denial> {
    // As in `sign_uploaded`, a refusal because of the key must leave the message.
    if context.key_with_usage(permission, key, Attribute::Verify, audit)?.is_none() {
        return Ok(OperationOutcome::Deferred(Cost::Lookup));
    }
    let message =
        context.engine.messages.take(context.caller.connection, permission.actor()?, sha256)?;
    let input = Input { algorithm, prehashed: false, data: &message };
    verify_input(context, permission, Signer::Key(key), input, signature, audit)
}

/// Returns the key if it may sign with `algorithm`, or `None` if a worker has to load it.
fn signing_key(
    context: &Context<'_>,
    permission: &Permission,
    key: KeyId,
    algorithm: SignAlgorithm,
    audit: &mut AuditData,
) -> Result<Option<Arc<LoadedKey>>, Denial> {
    let Some(key) = context.key_with_usage(permission, key, Attribute::Sign, audit)? else {
        return Ok(None);
    };
    extended::check(key.info.algorithm, algorithm)?;
    if algorithm.is_rsa_with_sha1() {
        key.require(UsageOption::Sha1Sign)?;
    }
    Ok(Some(key))
}

fn sign_input(
    context: &Context<'_>,
    permission: &Permission,
    key: &LoadedKey,
    Input { algorithm, prehashed, data }: Input<'_>,
    audit: &mut AuditData,
) -> Result<OperationOutcome, Denial> {
    if let Some(device) = key.device() {
        let (mechanism, prehashed, data) = extended::for_device(algorithm, prehashed, data)?;
        let input = (mechanism, prehashed, &*data);
        return context.sign_in_device(permission, key, device, input, audit);
    }
    if context.must_defer(key, key.is_slow(), data) {
        return Ok(OperationOutcome::Deferred(Cost::Signature));
    }
    let bytes = context.with_material(permission, key, |material| {
        extended::sign(material, algorithm, prehashed, data)
    })?;
    Ok(replied(Reply::Signature(Signature { bytes })))
}

fn verify_input(
    context: &Context<'_>,
    permission: &Permission,
    signer: Signer<'_>,
    Input { algorithm, prehashed, data }: Input<'_>,
    signature: &[u8],
    audit: &mut AuditData,
) -> Result<OperationOutcome, Denial> {
    let is_mac = matches!(algorithm, SignAlgorithm::Hmac(_) | SignAlgorithm::AesCmac);
    if context.must_defer_public(!is_mac, data) {
        return Ok(OperationOutcome::Deferred(Cost::Signature));
    }
    match signer {
        Signer::PublicKey(spki) => extended::verify(spki, algorithm, prehashed, data, signature)?,
        Signer::Key(id) => {
            let Some(key) = context.key_with_usage(permission, id, Attribute::Verify, audit)?
            else {
                return Ok(OperationOutcome::Deferred(Cost::Lookup));
            };
            extended::check(key.info.algorithm, algorithm)?;
            let verified = context.with_material(permission, &key, |material| match is_mac {
                true => extended::verify_mac(material, algorithm, prehashed, data, signature),
                false => extended::verify(&key.spki, algorithm, prehashed, data, signature),
            });
            verified.map_err(|denial| with_predecessor_hint(denial, &key))?;
        }
    }
    Ok(replied(Reply::Done(Done)))
}
