//! Operations that describe and list keys, and export public keys.

use std::ops::Bound;

use data_encoding::BASE64;
use hsm_kms_records::{Alias, KeyRecord, KeyUsage, KmsAction};
use keycore_wire::{Attribute, KeyAlgorithm, KeyVersion};
use serde_json::{Map, Value, json};

use super::parameters::KeyName;
use super::reply::Reply;
use crate::call::Call;
use crate::clock;
use crate::cluster::Key;
use crate::config::Mount;
use crate::error::{Kind, Result};
use crate::fields::{Fields, must_be};

pub(super) async fn read(call: &Call<'_>, name: &KeyName<'_>) -> Result<Reply> {
    let key = name.key(call, KmsAction::DescribeKey.into()).await?;
    let KeyRecord { transit, rotation, .. } = key.record();
    if is_pair(&key) {
        name.authorize(call, KmsAction::GetPublicKey.into(), &key).await?;
        key.material.check_enabled()?;
    }
    let mut versions = Map::new();
    for (number, version) in readable_versions(&key) {
        versions.insert(number.to_string(), describe_version(call, &key, version).await?);
    }
    let allows = |usage, attribute| {
        key.usage == usage
            || key.spec.algorithm.is_rsa() && key.material.key.current.attributes.has(attribute)
    };
    let mut description = json!({
        "name": name.name,
        "type": transit_type(&key),
        "keys": versions,
        "latest_version": key.material.latest(),
        "min_available_version": key.options().oldest_untrimmed_version(),
        "min_decryption_version": key.oldest_version_to_decrypt_or_verify(),
        "min_encryption_version": transit.min_encryption_version,
        "deletion_allowed": transit.deletion_allowed,
        "auto_rotate_period": rotation.map_or(0, |schedule| schedule.period_secs),
        "imported_key": key.is_imported(),
        "derived": key.options().derived,
        "exportable": false,
        "allow_plaintext_backup": false,
        "soft_deleted": false,
        "supports_derivation": key.spec.is_symmetric(),
        "supports_encryption": allows(KeyUsage::Encrypt, Attribute::Encrypt),
        "supports_decryption": allows(KeyUsage::Encrypt, Attribute::Decrypt),
        "supports_signing": allows(KeyUsage::Sign, Attribute::Sign),
    });
    if key.options().derived {
        description["convergent_encryption"] = false.into();
    }
    if let KeyAlgorithm::GenericSecret(size) = key.spec.algorithm {
        description["key_size"] = size.into();
    }
    Ok(description.into())
}

/// Returns the key's current description, or no content if the caller may not read it.
pub(super) async fn read_if_permitted(call: &Call<'_>, name: &KeyName<'_>) -> Result<Reply> {
    match read(call, name).await {
        Err(error) if matches!(error.kind, Kind::AccessDenied | Kind::Disabled) => {
            Ok(Reply::NO_CONTENT)
        }
        other => other,
    }
}

pub(super) async fn export_public_key(
    call: &Call<'_>,
    name: &KeyName<'_>,
    fields: Fields<'_>,
) -> Result<Reply> {
    let formats = [("raw", None), ("pem", Some(Format::Pem)), ("der", Some(Format::Der))];
    let format = fields.choice("format", &formats)?;
    let key = name.key(call, KmsAction::GetPublicKey.into()).await?;
    key.material.check_enabled()?;
    if !is_pair(&key) {
        return Err(Kind::WrongUsage.error(format!("{} has no public key.", key.arn())));
    }
    let wanted = match fields.optional_string("version")? {
        None => None,
        Some("latest") => Some(key.material.latest()),
        Some(text) => {
            let number = text.trim_start_matches('v').parse();
            let number = number.map_err(|_| must_be("version", "a number or latest"))?;
            key.readable_version(number, Kind::Invalid).map(|_| Some(number))?
        }
    };
    let mut keys = Map::new();
    for (number, version) in readable_versions(&key) {
        if wanted.is_none_or(|wanted| wanted == number) {
            let spki = call.cluster.public_key(version.id).await?;
            keys.insert(number.to_string(), encode(&key, &spki, format).trim_end().into());
        }
    }
    Ok(json!({ "name": name.name, "type": transit_type(&key), "keys": keys }).into())
}

pub(super) async fn list(call: &Call<'_>, mount: &Mount, fields: Fields<'_>) -> Result<Reply> {
    call.authorize(KmsAction::ListAliases)?;
    let after = fields.optional_string("after")?.unwrap_or_default();
    let limit = match fields.value("limit").and_then(Value::as_u64) {
        Some(limit @ 1..) => limit as usize,
        _ => usize::MAX,
    };
    let aliases = call.cluster.all::<Alias>().await?;
    let prefix = &mount.alias_prefix;
    let following = aliases.range((Bound::Excluded(format!("{prefix}{after}")), Bound::Unbounded));
    let names = following.map_while(|(alias, _)| alias.strip_prefix(prefix));
    let names: Vec<_> = names.filter(|name| !name.contains('/')).take(limit).collect();
    match names.is_empty() {
        true => Err(Kind::NotFound.error("There are no keys.")),
        false => Ok(json!({ "keys": names }).into()),
    }
}

#[derive(Clone, Copy)]
enum Format {
    Pem,
    Der,
}

/// Encodes a public key. By default, Ed25519 keys are the bare point and all others PEM.
fn encode(key: &Key, spki: &[u8], format: Option<Format>) -> String {
    match (format, key.spec.algorithm, spki.last_chunk::<32>()) {
        (None, KeyAlgorithm::Ed25519, Some(point)) => BASE64.encode(point),
        (Some(Format::Der), ..) => BASE64.encode(spki),
        _ => {
            let lines: Vec<_> = spki.chunks(48).map(|line| BASE64.encode(line)).collect();
            format!("-----BEGIN PUBLIC KEY-----\n{}\n-----END PUBLIC KEY-----\n", lines.join("\n"))
        }
    }
}

fn readable_versions(key: &Key) -> impl Iterator<Item = (u32, &KeyVersion)> {
    let oldest = key.oldest_version_to_decrypt_or_verify();
    key.material.versions().filter(move |(number, _)| *number >= oldest)
}

fn is_pair(key: &Key) -> bool {
    key.spec.algorithm.secret_len().is_none()
}

fn transit_type(key: &Key) -> &'static str {
    key.spec.transit_type.unwrap_or(key.spec.name)
}

async fn describe_version(call: &Call<'_>, key: &Key, version: &KeyVersion) -> Result<Value> {
    if !is_pair(key) {
        return Ok((version.created_at.0 / 1000).into());
    }
    Ok(json!({
        "name": transit_type(key).replace("ecdsa-p", "P-"),
        "creation_time": clock::rfc3339(version.created_at),
        "public_key": encode(key, &call.cluster.public_key(version.id).await?, None),
        "certificate_chain": "",
    }))
}
