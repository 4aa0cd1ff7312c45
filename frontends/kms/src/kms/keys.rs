//! Operations that create and describe keys, and change their state.

use std::rc::Rc;

use data_encoding::BASE64;
use futures_util::future::join_all;
use hsm_kms_records::{ExternalKey, KeyEntry, KeyRecord, KeySpec, KeyUsage, KmsAction, Record};
use keycore_wire::{KeyState, StateChange};
use serde_json::{Value, json};

use super::algorithms::with_key_spec;
use super::blob::material_id;
use super::conditions::DEFAULT_PENDING_DAYS;
use super::parameters::{self, Page, managed_key};
use super::{import, policies, tags};
use crate::call::Call;
use crate::clock::{DAY_SECS, seconds};
use crate::cluster::{Cluster, Key, KeyProperties};
use crate::error::{Kind, Result};
use crate::fields::{Fields, must_be, unsupported};

/// Number of keys that `ListKeys` looks up at once. An engine accepts at least 64 requests per
/// connection, and other clients need most of those.
const MAX_CONCURRENT_LOOKUPS: usize = 8;

pub(super) async fn create(call: &Call<'_>, fields: Fields<'_>) -> Result<Value> {
    call.authorize(KmsAction::CreateKey)?;
    let (spec, usage) = spec_and_usage(fields)?;
    let is_external = fields.choice("Origin", &[("AWS_KMS", false), ("EXTERNAL", true)])?;
    let mut draft = Cluster::draft()?;
    draft.options.external = is_external.then(|| ExternalKey::new(spec, usage));
    draft.key.creator = Some(call.caller.principal().name.clone());
    fields
        .optional_string("Description")?
        .unwrap_or_default()
        .clone_into(&mut draft.key.description);
    tags::merge(&mut draft.key, fields)?;
    if !draft.key.tags.is_empty() {
        call.authorize(KmsAction::TagResource)?;
    }
    if fields.value("Policy").is_some() {
        let origin = KeyProperties::origin(is_external);
        let key = KeyProperties { entry: &draft, spec, usage, origin };
        draft.key.policy = policies::validate(call, key, fields).await?;
    }
    let key = call.cluster.create_key(draft, spec, usage.attributes()).await?;
    call.audit_parameter("keyArn", key.arn());
    Ok(metadata(call, &key))
}

pub(super) async fn describe(call: &Call<'_>, fields: Fields<'_>) -> Result<Value> {
    let key = parameters::key(call, KmsAction::DescribeKey, fields).await?;
    Ok(metadata(call, &key))
}

pub(super) async fn public_key(call: &Call<'_>, fields: Fields<'_>) -> Result<Value> {
    let key = parameters::key(call, KmsAction::GetPublicKey, fields).await?;
    key.material.check_enabled()?;
    let current = &key.material.key.current;
    if current.spki_sha256.is_none() {
        return Err(Kind::Unsupported.error(format!("{} has no public key.", key.arn())));
    }
    let spki = BASE64.encode(&call.cluster.public_key(current.id).await?);
    Ok(with_key_spec(&key, json!({ "KeyId": key.arn(), "PublicKey": spki })))
}

pub(super) async fn list(call: &Call<'_>, fields: Fields<'_>) -> Result<Value> {
    call.authorize(KmsAction::ListKeys)?;
    let Page { limit, after } = Page::from_fields(fields)?;
    let (records, next) = call.cluster.page(KeyEntry::in_group(""), after, limit).await?;
    let mut entries = Vec::new();
    // A record can outlast its key, so only a lookup shows whether the key exists.
    for batch in records.chunks(MAX_CONCURRENT_LOOKUPS) {
        let lookups =
            batch.iter().map(|stored| call.cluster.key_from_record(Rc::new(stored.clone()), true));
        for key in join_all(lookups).await {
            entries.extend(key?.map(|key| json!({ "KeyId": key.id(), "KeyArn": key.arn() })));
        }
    }
    Ok(Page::reply("Keys", &entries, next))
}

pub(super) async fn update_description(call: &Call<'_>, fields: Fields<'_>) -> Result<Value> {
    edit(call, KmsAction::UpdateKeyDescription, fields, |record| {
        fields.string("Description")?.clone_into(&mut record.description);
        Ok(())
    })
    .await
}

/// Updates the record of a key that is not pending deletion.
pub(super) async fn edit(
    call: &Call<'_>,
    action: KmsAction,
    fields: Fields<'_>,
    edit: impl Fn(&mut KeyRecord) -> Result<()>,
) -> Result<Value> {
    let key = modifiable_key(call, action, fields).await?;
    call.cluster.update(&key.stored, |entry| edit(&mut entry.key)).await?;
    Ok(json!({}))
}

pub(super) async fn set_enabled<const ENABLED: bool>(
    call: &Call<'_>,
    fields: Fields<'_>,
) -> Result<Value> {
    let (action, change) = match ENABLED {
        true => (KmsAction::EnableKey, StateChange::Enable),
        false => (KmsAction::DisableKey, StateChange::Disable),
    };
    let key = managed_key(call, action, fields).await?;
    key.material.check_not_pending()?;
    call.cluster.set_state(&key, change).await?;
    Ok(json!({}))
}

pub(super) async fn schedule_deletion(call: &Call<'_>, fields: Fields<'_>) -> Result<Value> {
    let days = fields.integer("PendingWindowInDays")?.unwrap_or(DEFAULT_PENDING_DAYS);
    let key = modifiable_key(call, KmsAction::ScheduleKeyDeletion, fields).await?;
    let change = StateChange::ScheduleDeletion { after_secs: days * DAY_SECS };
    let (state, date) = state_and_date(call.cluster.set_state(&key, change).await?);
    Ok(json!({
        "KeyId": key.arn(),
        "KeyState": state,
        "DeletionDate": date,
        "PendingWindowInDays": days,
    }))
}

pub(super) async fn cancel_deletion(call: &Call<'_>, fields: Fields<'_>) -> Result<Value> {
    let key = managed_key(call, KmsAction::CancelKeyDeletion, fields).await?;
    if key.material.check_not_pending_deletion().is_ok() {
        return Err(Kind::WrongState.error(format!("{} is not pending deletion.", key.arn())));
    }
    call.cluster.set_state(&key, StateChange::CancelDeletion).await?;
    Ok(json!({ "KeyId": key.arn() }))
}

async fn modifiable_key(call: &Call<'_>, action: KmsAction, fields: Fields<'_>) -> Result<Key> {
    let key = managed_key(call, action, fields).await?;
    key.material.check_not_pending_deletion()?;
    Ok(key)
}

fn spec_and_usage(fields: Fields<'_>) -> Result<(KeySpec, KeyUsage)> {
    if fields.flag("MultiRegion")? {
        return Err(unsupported("MultiRegion"));
    }
    let field = match (fields.value("KeySpec"), fields.value("CustomerMasterKeySpec")) {
        (Some(_), Some(_)) => {
            return Err(must_be("CustomerMasterKeySpec", "absent if KeySpec is given"));
        }
        (None, Some(_)) => "CustomerMasterKeySpec",
        (_, None) => "KeySpec",
    };
    let spec = fields.choice(field, &KeySpec::ALL.map(|spec| (spec.name, spec)))?;
    let usages = [KeyUsage::Encrypt, KeyUsage::Sign, KeyUsage::Mac, KeyUsage::Encapsulate];
    let usage = fields.choice("KeyUsage", &usages.map(|usage| (usage.name(), usage)))?;
    let lacks_usage = fields.value("KeyUsage").is_none() && !spec.is_symmetric();
    if lacks_usage || !spec.usages().contains(&usage) {
        let supported: Vec<_> = spec.usages().iter().map(|usage| usage.name()).collect();
        return Err(must_be(
            "KeyUsage",
            format_args!("{} for {}", supported.join(" or "), spec.name),
        ));
    }
    Ok((spec, usage))
}

fn metadata(call: &Call<'_>, key: &Key) -> Value {
    let material = &key.material.key;
    let (state, deletion) = match state_and_date(material.state) {
        (_, None) if key.material.is_missing => ("PendingImport", None),
        other => other,
    };
    // The id outlasts deleted or expired material, and names the material to import again.
    let never_imported =
        key.options().external.as_ref().is_some_and(|external| external.fingerprint.is_none());
    let has_material_id = key.spec.is_symmetric() && !never_imported;
    let mut metadata = json!({
        "AWSAccountId": call.config().account,
        "KeyId": key.id(),
        "Arn": key.arn(),
        "CreationDate": seconds(key.record().created_at),
        "Description": key.record().description,
        "Enabled": state == "Enabled",
        "KeyState": state,
        "DeletionDate": deletion,
        "Origin": key.properties().origin,
        "KeyManager": "CUSTOMER",
        "MultiRegion": false,
        "CurrentKeyMaterialId": has_material_id.then(|| material_id(key, material.current.id)),
    });
    import::add_expiration(key, &mut metadata);
    json!({ "KeyMetadata": with_key_spec(key, metadata) })
}

fn state_and_date(state: KeyState) -> (&'static str, Option<f64>) {
    match state {
        KeyState::Enabled => ("Enabled", None),
        KeyState::Disabled => ("Disabled", None),
        KeyState::PendingDeletion { at } => ("PendingDeletion", Some(seconds(at))),
    }
}
