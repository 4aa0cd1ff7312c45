//! Operations that import and delete the material of keys with `Origin=EXTERNAL`.

use data_encoding::BASE64;
use hsm_kms_records::{ImportToken, KmsAction};
use keycore_wire::Hash::{Sha1, Sha256};
use keycore_wire::WrapMechanism::{RsaAes, RsaOaep};
use keycore_wire::{KeyAlgorithm, UnixMillis};
use serde_json::{Value, json};

use super::blob::material_id;
use super::conditions::EXPIRES;
use super::parameters::managed_key;
use crate::call::Call;
use crate::clock::{self, seconds};
use crate::cluster::{Import, Key, MAX_VALIDITY};
use crate::error::{Kind, Result};
use crate::fields::{Fields, must_be, unsupported};

pub(super) async fn parameters(call: &Call<'_>, fields: Fields<'_>) -> Result<Value> {
    let mechanisms = [
        ("RSAES_OAEP_SHA_1", RsaOaep(Sha1)),
        ("RSAES_OAEP_SHA_256", RsaOaep(Sha256)),
        ("RSA_AES_KEY_WRAP_SHA_1", RsaAes(Sha1)),
        ("RSA_AES_KEY_WRAP_SHA_256", RsaAes(Sha256)),
    ];
    let sizes = [
        ("RSA_2048", KeyAlgorithm::Rsa2048),
        ("RSA_3072", KeyAlgorithm::Rsa3072),
        ("RSA_4096", KeyAlgorithm::Rsa4096),
    ];
    let mechanism = fields.choice("WrappingAlgorithm", &mechanisms)?;
    let size = fields.choice("WrappingKeySpec", &sizes)?;
    let key = importable_key(call, KmsAction::GetParametersForImport, fields).await?;
    let algorithm = key.spec.algorithm;
    let exceeds_oaep =
        algorithm.is_rsa() || algorithm == KeyAlgorithm::P521 && size == KeyAlgorithm::Rsa2048;
    if exceeds_oaep && matches!(mechanism, RsaOaep(_)) {
        let expected = format_args!("RSA_AES_KEY_WRAP_SHA_256 or _SHA_1 for {}", key.spec.name);
        return Err(must_be("WrappingAlgorithm", expected));
    }
    let (token, public_key) = call.cluster.issue_import_token(&key, mechanism, size).await?;
    Ok(json!({
        "KeyId": key.arn(),
        "ImportToken": BASE64.encode(&encode_token(&key, &token)),
        "PublicKey": BASE64.encode(&public_key),
        "ParametersValidTo": seconds(token.valid_to),
    }))
}

pub(super) async fn import(call: &Call<'_>, fields: Fields<'_>) -> Result<Value> {
    let valid_to = valid_to(fields)?;
    let key = importable_key(call, KmsAction::ImportKeyMaterial, fields).await?;
    check_material_parameters(&key, fields)?;
    let is_first = key.external()?.fingerprint.is_none();
    match fields.optional_string("ImportType")? {
        Some("NEW_KEY_MATERIAL") if !is_first => {
            return Err(unsupported("A second NEW_KEY_MATERIAL (rotation of an imported key)"));
        }
        Some("EXISTING_KEY_MATERIAL") if is_first => {
            return Err(Kind::WrongKeyMaterial.error("This key has had no material yet."));
        }
        _ => {}
    }
    let import = Import {
        token: find_token(&key, &fields.blob("ImportToken")?)?,
        wrapped: &fields.blob("EncryptedKeyMaterial")?,
        valid_to,
        description: fields.optional_string("KeyMaterialDescription")?,
    };
    call.cluster.import_material(&key, &import).await?;
    Ok(reply(&key))
}

pub(super) async fn delete(call: &Call<'_>, fields: Fields<'_>) -> Result<Value> {
    let key = managed_key(call, KmsAction::DeleteImportedKeyMaterial, fields).await?;
    key.external()?;
    check_material_parameters(&key, fields)?;
    call.cluster.delete_material(&key).await?;
    Ok(reply(&key))
}

/// Adds `ExpirationModel` and `ValidTo` to the description of an external key that has material.
pub(super) fn add_expiration(key: &Key, description: &mut Value) {
    if let Some(external) = key.options().external.as_ref().filter(|_| !key.material.is_missing) {
        let model = external.valid_to.map_or("KEY_MATERIAL_DOES_NOT_EXPIRE", |_| EXPIRES);
        description["ExpirationModel"] = model.into();
        description["ValidTo"] = external.valid_to.map(seconds).into();
    }
}

async fn importable_key(call: &Call<'_>, action: KmsAction, fields: Fields<'_>) -> Result<Key> {
    let key = managed_key(call, action, fields).await?;
    key.external()?;
    key.material.check_not_pending_deletion()?;
    Ok(key)
}

/// Checks the parameters that only symmetric keys have.
fn check_material_parameters(key: &Key, fields: Fields<'_>) -> Result<()> {
    let names = ["ImportType", "KeyMaterialDescription", "KeyMaterialId"];
    match names.into_iter().find(|name| fields.value(name).is_some()) {
        Some(name) if !key.spec.is_symmetric() => {
            Err(must_be(name, format_args!("absent for {}", key.spec.name)))
        }
        _ if fields.value("KeyMaterialId").is_some_and(|id| *id != reply(key)["KeyMaterialId"]) => {
            Err(Kind::NotFound.error(format!("{} has no such KeyMaterialId.", key.arn())))
        }
        _ => Ok(()),
    }
}

fn valid_to(fields: Fields<'_>) -> Result<Option<UnixMillis>> {
    let expires = fields.optional_string("ExpirationModel")?.is_none_or(|model| model == EXPIRES);
    let seconds = fields.value("ValidTo").and_then(Value::as_f64);
    let now = clock::now();
    match (expires, seconds.map(|seconds| UnixMillis((seconds * 1000.0) as u64))) {
        (false, None) => Ok(None),
        (false, Some(_)) => Err(must_be("ValidTo", "absent with KEY_MATERIAL_DOES_NOT_EXPIRE")),
        (true, Some(end)) if now < end && end <= now.plus(MAX_VALIDITY) => Ok(Some(end)),
        (true, _) => Err(must_be(
            "ValidTo",
            "within the next 365 days, unless ExpirationModel is KEY_MATERIAL_DOES_NOT_EXPIRE",
        )),
    }
}

/// Encodes a token. It ends in its expiry, so that this can be reported after its record is gone.
fn encode_token(key: &Key, token: &ImportToken) -> Vec<u8> {
    [&key.id().0[..], &token.id.0, &token.valid_to.0.to_be_bytes()].concat()
}

fn find_token(key: &Key, sent: &[u8]) -> Result<ImportToken> {
    let end = sent.strip_prefix(&key.id().0).and_then(|rest| rest.get(16..)?.try_into().ok());
    if end.is_some_and(|end| UnixMillis(u64::from_be_bytes(end)) <= clock::now()) {
        return Err(Kind::ExpiredImportToken.error("The import token has expired; get a new one."));
    }
    let found = key.external()?.tokens.iter().find(|token| encode_token(key, token) == sent);
    found.copied().ok_or_else(|| {
        Kind::InvalidImportToken.error(format!(
            "ImportToken is not from a recent GetParametersForImport for {}.",
            key.arn()
        ))
    })
}

fn reply(key: &Key) -> Value {
    let id = key.spec.is_symmetric().then(|| material_id(key, key.material.key.current.id));
    json!({ "KeyId": key.arn(), "KeyMaterialId": id })
}
