//! sign, verify and hmac.

use hsm_kms_records::{KeyEntry, KeyUsage, KmsAction};
use http::StatusCode;
use keycore_wire::{Attribute, Attributes, KeyAlgorithm, KeyId};
use serde_json::{Value, json};

use super::batch::{Batch, Failure};
use super::parameters::{KeyName, Versioned, requested_version, usable_version};
use super::reply::Reply;
use super::scheme::Scheme;
use crate::call::{Access, Call};
use crate::cluster::Key;
use crate::error::{Kind, Result};
use crate::fields::Fields;

pub(super) async fn sign(call: &Call<'_>, name: &KeyName<'_>, fields: Fields<'_>) -> Result<Reply> {
    let batch = Batch::parse(fields)?;
    let key = key_for_signature(call, KmsAction::Sign, name, fields).await?;
    usable_version(&key, KeyUsage::Sign, Attribute::Sign)?;
    let number = requested_version(&key, fields)?;
    let scheme = Scheme::for_signature(key.spec, fields)?;
    scheme.check_can_sign()?;
    let version = name.writable_version(call, &key, number, Attribute::Sign).await?;
    let process = async |input: Fields<'_>| {
        let signature = scheme.sign(call, number, version, input).await?;
        Ok(json!({ "signature": signature, "key_version": number }))
    };
    batch.run(call, failure(Some(("key_version", 0.into()))), process).await
}

pub(super) async fn hmac(call: &Call<'_>, name: &KeyName<'_>, fields: Fields<'_>) -> Result<Reply> {
    let batch = Batch::parse(fields)?;
    let key = key_for_hmac(call, KmsAction::GenerateMac, name, fields).await?;
    let number = requested_version(&key, fields)?;
    let scheme = Scheme::for_hmac(fields)?;
    let secret = match key.usage {
        KeyUsage::Mac => {
            key.material.usable_version(Attribute::Sign)?;
            name.writable_version(call, &key, number, Attribute::Sign).await?
        }
        _ => hmac_secret(call, &key, number).await?,
    };
    let process =
        async |input| Ok(json!({ "hmac": scheme.sign(call, number, secret, input).await? }));
    batch.run(call, failure(None), process).await
}

pub(super) async fn verify(
    call: &Call<'_>,
    name: &KeyName<'_>,
    fields: Fields<'_>,
) -> Result<Reply> {
    let batch = Batch::parse(fields)?;
    batch.check_uniform("hmac")?;
    batch.check_uniform("signature")?;
    let has = |field| batch.first().value(field).is_some();
    let is_hmac = has("hmac");
    if is_hmac == has("signature") {
        return Err(Kind::Invalid.error("Send either signature or hmac."));
    }
    let (scheme, key, field) = if is_hmac {
        let key = key_for_hmac(call, KmsAction::VerifyMac, name, fields).await?;
        (Scheme::for_hmac(fields)?, key, "hmac")
    } else {
        let key = key_for_signature(call, KmsAction::Verify, name, fields).await?;
        usable_version(&key, KeyUsage::Sign, Attribute::Verify)?;
        (Scheme::for_signature(key.spec, fields)?, key, "signature")
    };
    let verdict = |is_valid: bool| {
        if !is_valid {
            call.record_failed_input(if is_hmac { Kind::WrongMac } else { Kind::WrongSignature });
        }
        json!({ "valid": is_valid })
    };
    let process = async |input: Fields<'_>| {
        let mut signature = Versioned::parse(&key, input, field, scheme.base64)?;
        if is_hmac && key.usage != KeyUsage::Mac {
            match call.cluster.versions(&key.id().hmac_label(signature.number), true).await? {
                Some(secret) => signature.version = secret.current.id,
                None => return Ok(verdict(false)),
            }
        }
        Ok(verdict(scheme.verify(call, &signature, input).await?))
    };
    batch.run(call, failure(Some(("valid", false.into()))), process).await
}

/// For these operations Vault reports a failed input only in its result.
fn failure(field: Option<(&'static str, Value)>) -> Failure {
    Failure { status: StatusCode::OK, field }
}

async fn key_for_signature(
    call: &Call<'_>,
    action: KmsAction,
    name: &KeyName<'_>,
    fields: Fields<'_>,
) -> Result<Key> {
    let values = &|spec| Ok(Scheme::for_signature(spec, fields)?.condition_values());
    name.key(call, Access { values, ..action.into() }).await
}

/// Looks up the key without the cache. The engines can't enforce its state, because they don't know
/// that the HMAC secret belongs to it.
async fn key_for_hmac(
    call: &Call<'_>,
    action: KmsAction,
    name: &KeyName<'_>,
    fields: Fields<'_>,
) -> Result<Key> {
    call.bypass_cache();
    let values = &|_| Ok(Scheme::for_hmac(fields)?.condition_values());
    let key = name.key(call, Access { values, ..action.into() }).await?;
    key.material.check_enabled()?;
    Ok(key)
}

/// Returns the HMAC secret of a key version, generating it on first use. In Vault, every version of
/// every key has one.
async fn hmac_secret(call: &Call<'_>, key: &Key, number: u32) -> Result<KeyId> {
    if key.record().transit.last_hmac_version < number {
        let update = call.cluster.update(&key.stored, |KeyEntry { key: record, .. }| {
            record.transit.last_hmac_version = number.max(record.transit.last_hmac_version);
            Ok(())
        });
        update.await?;
    }
    let label = key.id().hmac_label(number);
    call.cluster.get_or_generate(label, KeyAlgorithm::GenericSecret(32), Attributes::SIGN).await
}
