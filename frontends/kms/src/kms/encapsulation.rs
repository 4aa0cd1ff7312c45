//! Key encapsulation with ML-KEM.

use data_encoding::BASE64;
use hsm_kms_records::{KeyUsage, KmsAction};
use keycore_wire::{Attribute, Secret};
use serde_json::{Value, json};

use super::algorithms::ML_KEM;
use super::parameters;
use crate::call::Call;
use crate::cluster::Key;
use crate::error::{Kind, Result};
use crate::fields::Fields;

pub(super) async fn encapsulate(call: &Call<'_>, fields: Fields<'_>) -> Result<Value> {
    let key = parameters::key(call, KmsAction::Encapsulate, fields).await?;
    let version = key.usable_version(KeyUsage::Encapsulate, Attribute::Encrypt)?;
    parameters::stop_if_dry_run(fields)?;
    let encapsulation = call.encapsulate(version).await?;
    let mut reply = reply(&key, &encapsulation.secret);
    reply["SharedSecretCiphertextBlob"] = BASE64.encode(&encapsulation.ciphertext).into();
    Ok(reply)
}

/// Uses only the newest version: a ciphertext names none, and any version gives some secret.
pub(super) async fn decapsulate(call: &Call<'_>, fields: Fields<'_>) -> Result<Value> {
    let ciphertext = fields.blob("SharedSecretCiphertextBlob")?;
    let key = parameters::key(call, KmsAction::Decapsulate, fields).await?;
    let version = key.usable_version(KeyUsage::Encapsulate, Attribute::Decrypt)?;
    parameters::stop_if_dry_run(fields)?;
    let expected = key.spec.algorithm.ml_kem_ciphertext_len().unwrap_or_default();
    if ciphertext.len() != expected {
        let spec = key.spec.name;
        let reason = format!("SharedSecretCiphertextBlob must have {expected} bytes for {spec}.");
        return Err(Kind::WrongCiphertext.error(reason));
    }
    Ok(reply(&key, &call.decapsulate(version, &ciphertext).await?))
}

fn reply(key: &Key, secret: &Secret) -> Value {
    json!({
        "KeyId": key.arn(),
        "SharedSecret": BASE64.encode(secret.expose()),
        "EncapsulationAlgorithm": ML_KEM,
    })
}
