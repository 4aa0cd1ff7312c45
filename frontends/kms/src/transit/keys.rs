//! Operations that create, describe, configure, rotate and delete keys.

use std::time::Duration;

use data_encoding::BASE64;
use hsm_kms_records::{Action, Alias, AliasName, KeyRecord, KeySpec, KeyUsage};
use http::StatusCode;
use keycore_wire::{KeyAlgorithm, KeyVersion, ObjectFilter, StateChange};
use serde_json::{Map, Value, json};

use super::batch::Reply;
use super::parameters;
use crate::call::{Call, NO_CONTEXT};
use crate::clock::{self, DAY_SECS};
use crate::cluster::{Cluster, Key};
use crate::error::{Kind, Result, ResultExt};
use crate::fields::{Fields, must_be};

const NO_CONTENT: Reply = Reply { status: StatusCode::NO_CONTENT, data: Value::Null };

/// Settings that restrict the use of a key. Changing them requires `PutKeyPolicy`.
const RESTRICTIONS: [&str; 3] =
    ["deletion_allowed", "min_decryption_version", "min_encryption_version"];

const ROTATION_PERIOD: &str = "auto_rotate_period";

pub(super) async fn create(call: &Call<'_>, name: &str, fields: Fields<'_>) -> Result<Reply> {
    parameters::deny_unknown(fields, &[&["type", "key_size", ROTATION_PERIOD]])?;
    create_if_absent(call, name, fields).await?;
    read_if_permitted(call, name).await
}

pub(super) fn authorize_creation(call: &Call<'_>, name: &str) -> Result<AliasName> {
    let alias = parameters::alias(name)?;
    call.authorize(Action::CreateKey)?;
    call.authorize_resource(Action::CreateAlias, alias.as_str())?;
    Ok(alias)
}

/// Creates the key, unless one with this name exists.
pub(super) async fn create_if_absent(
    call: &Call<'_>,
    name: &str,
    fields: Fields<'_>,
) -> Result<()> {
    let alias = authorize_creation(call, name)?;
    let spec = spec(fields)?;
    let cluster = call.cluster;
    let period = period(fields)?;
    if period > Some(0) {
        call.authorize(Action::EnableKeyRotation)?;
    }
    let matches_request = |key: &Key| {
        (key.spec == spec || fields.value("type").is_none())
            && period.is_none_or(|secs| {
                secs == key.record().rotation.map_or(0, |rotation| rotation.period_secs)
            })
    };
    let exists = async || {
        let Some(existing) = cluster.record::<Alias>(alias.as_str()).await? else {
            return Ok(false);
        };
        match cluster.key(existing.record.key, false).await? {
            Some(key) if matches_request(&key) => Ok(true),
            _ => Err(Kind::AlreadyExists.error(format!(
                "{alias} names a deleted key, or one of another type or {ROTATION_PERIOD}."
            ))),
        }
    };
    if exists().await? {
        return Ok(());
    }
    let mut draft = Cluster::draft()?;
    draft.creator = Some(call.caller.principal().name.clone());
    draft.transit.is_origin = true;
    draft.rotate_every(period.unwrap_or(0), clock::now());
    let key = cluster.create_key(draft, spec, spec.usages()[0]).await?;
    let alias_result = cluster.create(&Alias::new(alias.clone(), key.id(), clock::now())).await;
    match &alias_result {
        Ok(()) => call.audit_parameter("createdKeyArn", key.arn()),
        // The alias may have been created despite the error, so the key is kept.
        Err(error) if error.is_outage() => {}
        Err(_) => cluster.discard(&key).await?,
    }
    if alias_result.none_if(Kind::AlreadyExists)?.is_none() {
        // A concurrent request has created a key with this name.
        exists().await?;
    }
    Ok(())
}

pub(super) async fn read(call: &Call<'_>, name: &str) -> Result<Reply> {
    let key = parameters::key(call, Action::DescribeKey, name).await?;
    let KeyRecord { transit, rotation, .. } = key.record();
    let material = &key.material.key;
    if material.current.spki_sha256.is_some() {
        call.authorize_key(Action::GetPublicKey, key.record(), NO_CONTEXT).await?;
        key.material.check_enabled()?;
    }
    let oldest = key.oldest_version_to_decrypt_or_verify();
    let mut versions = Map::new();
    for (number, version) in (1..).zip(&material.versions).filter(|(number, _)| *number >= oldest) {
        versions.insert(u32::to_string(&number), describe_version(call, &key, version).await?);
    }
    Ok(Reply::from(json!({
        "name": name,
        "type": transit_type(&key),
        "keys": versions,
        "latest_version": key.material.latest(),
        "min_available_version": 0,
        "min_decryption_version": oldest,
        "min_encryption_version": transit.min_encryption_version,
        "deletion_allowed": transit.deletion_allowed,
        "auto_rotate_period": rotation.map_or(0, |schedule| schedule.period_secs),
        "imported_key": !material.current.is_generated(),
        "derived": false,
        "exportable": false,
        "allow_plaintext_backup": false,
        "supports_derivation": false,
        "supports_encryption": key.usage == KeyUsage::Encrypt,
        "supports_decryption": key.usage == KeyUsage::Encrypt,
        "supports_signing": key.usage == KeyUsage::Sign,
    })))
}

pub(super) async fn list(call: &Call<'_>) -> Result<Reply> {
    call.authorize(Action::ListAliases)?;
    let (aliases, _) = call.cluster.page::<Alias>(ObjectFilter::All, None, usize::MAX).await?;
    let names =
        aliases.iter().filter_map(|alias| alias.record.name.as_str().strip_prefix("alias/"));
    let mut names: Vec<_> = names.filter(|name| !name.contains('/')).collect();
    names.sort_unstable();
    match names.is_empty() {
        true => Err(Kind::NotFound.error("There are no keys.")),
        false => Ok(json!({ "keys": names }).into()),
    }
}

pub(super) async fn configure(call: &Call<'_>, name: &str, fields: Fields<'_>) -> Result<Reply> {
    parameters::deny_unknown(fields, &[&RESTRICTIONS, &[ROTATION_PERIOD]])?;
    call.audit_parameter("settings", fields.0.clone());
    let period = period(fields)?;
    let action = match period {
        None => Action::PutKeyPolicy,
        Some(0) => Action::DisableKeyRotation,
        Some(_) => Action::EnableKeyRotation,
    };
    let key = parameters::key(call, action, name).await?;
    if RESTRICTIONS.iter().any(|name| fields.value(name).is_some()) {
        call.authorize_key(Action::PutKeyPolicy, key.record(), NO_CONTEXT).await?;
    }
    match period {
        Some(_) => key.material.check_enabled()?,
        None => key.material.check_not_pending_deletion()?,
    }
    if action == Action::EnableKeyRotation {
        key.check_rotatable()?;
    }
    let version = |name| fields.number(name, 0..=key.material.latest());
    let update = call.cluster.update(&key.stored, |record| {
        let settings = &mut record.transit;
        let [deletion, decryption, encryption] = RESTRICTIONS;
        settings.deletion_allowed =
            fields.optional_flag(deletion)?.unwrap_or(settings.deletion_allowed);
        settings.min_decryption_version =
            version(decryption)?.unwrap_or(settings.min_decryption_version);
        settings.min_encryption_version =
            version(encryption)?.unwrap_or(settings.min_encryption_version);
        if (1..settings.min_decryption_version).contains(&settings.min_encryption_version) {
            return Err(must_be(encryption, format_args!("0, or at least {decryption}")));
        }
        if let Some(period) = period {
            record.rotate_every(period, clock::now());
        }
        Ok(())
    });
    update.await?;
    read_if_permitted(call, name).await
}

pub(super) async fn rotate(call: &Call<'_>, name: &str, fields: Fields<'_>) -> Result<Reply> {
    parameters::deny_unknown(fields, &[])?;
    let key = parameters::key(call, Action::RotateKeyOnDemand, name).await?;
    key.material.check_enabled()?;
    key.check_rotatable()?;
    call.cluster.rotate(&key).await?;
    read_if_permitted(call, name).await
}

/// Frees the name immediately, and schedules the key's deletion with the minimum waiting period of
/// the KMS API. This way, no API can destroy a key without a recovery period.
pub(super) async fn delete(call: &Call<'_>, name: &str) -> Result<Reply> {
    let alias = parameters::alias(name)?;
    call.authorize_resource(Action::DeleteAlias, alias.as_str())?;
    let Some(alias) = call.cluster.record::<Alias>(alias.as_str()).await? else {
        return Err(Kind::NotFound.error(format!("encryption key not found: {name}")));
    };
    if let Some(key) =
        call.authorized_key(Action::DeleteAlias, alias.record.key, NO_CONTEXT).await?
    {
        call.authorize_key(Action::ScheduleKeyDeletion, key.record(), NO_CONTEXT).await?;
        if !key.record().transit.deletion_allowed {
            let reason = "deletion is not allowed for this key: set deletion_allowed in its config";
            return Err(Kind::WrongState.error(reason));
        }
        check_is_last_alias(call, &key, &alias.record).await?;
        let change = StateChange::ScheduleDeletion { after_secs: 7 * DAY_SECS };
        call.cluster.set_state(&key, change).await?;
    }
    call.cluster.delete(&alias).await.map(|()| NO_CONTENT)
}

/// Fails if the key has other aliases. A key in Vault has only one name, so a client that deletes
/// it does not expect other names to stop working.
async fn check_is_last_alias(call: &Call<'_>, key: &Key, alias: &Alias) -> Result<()> {
    let aliases = call.cluster.group::<Alias>(&key.id().to_string()).await?;
    let is_shared = aliases.keys().any(|name| name != alias.name.as_str());
    // The other aliases of a key that is pending deletion have stopped working already.
    if is_shared && key.material.check_not_pending_deletion().is_ok() {
        return Err(Kind::WrongState.error(format!(
            "{} has other aliases, which would stop working. To remove only {}, call DeleteAlias \
             of the KMS API; ListAliases shows the others.",
            key.arn(),
            alias.name
        )));
    }
    Ok(())
}

/// Returns the key's current description, or no content if the caller may not read it.
async fn read_if_permitted(call: &Call<'_>, name: &str) -> Result<Reply> {
    match read(call, name).await {
        Err(error) if matches!(error.kind, Kind::AccessDenied | Kind::Disabled) => Ok(NO_CONTENT),
        other => other,
    }
}

fn spec(fields: Fields<'_>) -> Result<KeySpec> {
    let types = KeySpec::ALL.into_iter().filter_map(|spec| Some((spec.transit_type?, spec)));
    let spec = fields.choice("type", &types.collect::<Vec<_>>())?;
    let Some(size @ 1..) = fields.number("key_size", 0..=512)? else { return Ok(spec) };
    let sized = KeySpec::ALL.into_iter().find(|other| {
        other.transit_type == spec.transit_type
            && other.algorithm == KeyAlgorithm::GenericSecret(size as u16)
    });
    sized.ok_or_else(|| must_be("key_size", "32, 48 or 64 for the type hmac, and absent otherwise"))
}

/// Parses `auto_rotate_period` to seconds. 0 disables automatic rotation.
fn period(fields: Fields<'_>) -> Result<Option<u32>> {
    let max_secs = 3650 * DAY_SECS;
    let with_unit = |text| {
        let period =
            keycore_files::duration(text, Duration::ZERO..=Duration::from_secs(max_secs.into()));
        period.ok().map(|period| period.as_secs() as u32)
    };
    let Some(value) = fields.value(ROTATION_PERIOD) else { return Ok(None) };
    match fields
        .number(ROTATION_PERIOD, 0..=max_secs)
        .ok()
        .flatten()
        .or_else(|| with_unit(value.as_str()?))
    {
        Some(seconds @ (0 | 3600..)) => Ok(Some(seconds)),
        _ => Err(must_be(ROTATION_PERIOD, "0, or from 1h to 3650d, in seconds or with one unit")),
    }
}

fn transit_type(key: &Key) -> &'static str {
    key.spec.transit_type.unwrap_or(key.spec.name)
}

async fn describe_version(call: &Call<'_>, key: &Key, version: &KeyVersion) -> Result<Value> {
    if key.material.key.current.spki_sha256.is_none() {
        return Ok((version.created_at.0 / 1000).into());
    }
    let spki = call.cluster.public_key(version.id).await?;
    let public_key = match (key.spec.algorithm, spki.last_chunk::<32>()) {
        (KeyAlgorithm::Ed25519, Some(point)) => BASE64.encode(point),
        _ => {
            let lines: Vec<_> = spki.chunks(48).map(|line| BASE64.encode(line)).collect();
            format!("-----BEGIN PUBLIC KEY-----\n{}\n-----END PUBLIC KEY-----\n", lines.join("\n"))
        }
    };
    Ok(json!({
        "name": transit_type(key).replace("ecdsa-p", "P-"),
        "creation_time": clock::rfc3339(version.created_at),
        "public_key": public_key,
    }))
}
