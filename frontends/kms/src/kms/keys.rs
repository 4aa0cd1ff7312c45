//! Operations that create and describe keys, and change their state.

use std::rc::Rc;

use data_encoding::BASE64;
use hsm_kms_records::{Action, KeyRecord, KeySpec, KeyUsage, Record};
use keycore_wire::{KeyState, StateChange};
use serde_json::{Value, json};

use super::algorithms::with_key_spec;
use super::blob::material_id;
use super::parameters::{self, Page, managed_key};
use super::{policies, tags};
use crate::call::{Call, NO_CONTEXT};
use crate::clock::{DAY_SECS, seconds};
use crate::cluster::{Cluster, Key};
use crate::error::{Kind, Result};
use crate::fields::{Fields, must_be, unsupported};

pub(super) async fn create(call: &Call<'_>, fields: Fields<'_>) -> Result<Value> {
    call.authorize(Action::CreateKey)?;
    let (spec, usage) = spec_and_usage(fields)?;
    let mut draft = Cluster::draft()?;
    draft.creator = Some(call.caller.principal().name.clone());
    draft.description = description(fields.optional_string("Description")?.unwrap_or_default())?;
    tags::merge(&mut draft, fields)?;
    if !draft.tags.is_empty() {
        call.authorize(Action::TagResource)?;
    }
    if fields.value("Policy").is_some() {
        draft.policy = policies::validate(call, &draft, fields).await?;
    }
    let key = call.cluster.create_key(draft, spec, usage).await?;
    call.audit_parameter("keyArn", key.arn());
    Ok(metadata(call, &key))
}

pub(super) async fn describe(call: &Call<'_>, fields: Fields<'_>) -> Result<Value> {
    let key =
        parameters::key(call, Action::DescribeKey, fields.string("KeyId")?, NO_CONTEXT).await?;
    Ok(metadata(call, &key))
}

pub(super) async fn public_key(call: &Call<'_>, fields: Fields<'_>) -> Result<Value> {
    let name = fields.string("KeyId")?;
    let key = parameters::key(call, Action::GetPublicKey, name, NO_CONTEXT).await?;
    key.material.check_enabled()?;
    let current = &key.material.key.current;
    if current.spki_sha256.is_none() {
        return Err(Kind::Unsupported.error(format!("{} has no public key.", key.arn())));
    }
    let spki = BASE64.encode(&call.cluster.public_key(current.id).await?);
    Ok(with_key_spec(&key, json!({ "KeyId": key.arn(), "PublicKey": spki })))
}

pub(super) async fn list(call: &Call<'_>, fields: Fields<'_>) -> Result<Value> {
    call.authorize(Action::ListKeys)?;
    let Page { limit, after } = Page::from_fields(fields)?;
    let (records, next) = call.cluster.page(KeyRecord::in_group(""), after, limit).await?;
    let mut entries = Vec::new();
    for stored in records {
        let key = call.cluster.key_from_record(Rc::new(stored), true).await?;
        entries.extend(key.map(|key| json!({ "KeyId": key.id(), "KeyArn": key.arn() })));
    }
    Ok(Page::reply("Keys", &entries, next))
}

pub(super) async fn update_description(call: &Call<'_>, fields: Fields<'_>) -> Result<Value> {
    edit(call, Action::UpdateKeyDescription, fields, |record| {
        record.description = description(fields.string("Description")?)?;
        Ok(())
    })
    .await
}

/// Updates the record of a key that is not pending deletion.
pub(super) async fn edit(
    call: &Call<'_>,
    action: Action,
    fields: Fields<'_>,
    edit: impl Fn(&mut KeyRecord) -> Result<()>,
) -> Result<Value> {
    let key = modifiable_key(call, action, fields).await?;
    call.cluster.update(&key.stored, edit).await?;
    Ok(json!({}))
}

pub(super) async fn set_enabled<const ENABLED: bool>(
    call: &Call<'_>,
    fields: Fields<'_>,
) -> Result<Value> {
    let (action, change) = match ENABLED {
        true => (Action::EnableKey, StateChange::Enable),
        false => (Action::DisableKey, StateChange::Disable),
    };
    call.cluster.set_state(&modifiable_key(call, action, fields).await?, change).await?;
    Ok(json!({}))
}

pub(super) async fn schedule_deletion(call: &Call<'_>, fields: Fields<'_>) -> Result<Value> {
    let days = fields.number("PendingWindowInDays", 7..=30)?.unwrap_or(30);
    let key = modifiable_key(call, Action::ScheduleKeyDeletion, fields).await?;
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
    let key = managed_key(call, Action::CancelKeyDeletion, fields.string("KeyId")?).await?;
    if key.material.check_not_pending_deletion().is_ok() {
        return Err(Kind::WrongState.error(format!("{} is not pending deletion.", key.arn())));
    }
    call.cluster.set_state(&key, StateChange::CancelDeletion).await?;
    Ok(json!({ "KeyId": key.arn() }))
}

async fn modifiable_key(call: &Call<'_>, action: Action, fields: Fields<'_>) -> Result<Key> {
    let key = managed_key(call, action, fields.string("KeyId")?).await?;
    key.material.check_not_pending_deletion()?;
    Ok(key)
}

fn spec_and_usage(fields: Fields<'_>) -> Result<(KeySpec, KeyUsage)> {
    fields.choice("Origin", &[("AWS_KMS", ())])?;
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
    let usages = [KeyUsage::Encrypt, KeyUsage::Sign, KeyUsage::Mac];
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

fn description(text: &str) -> Result<String> {
    match text.chars().count() {
        ..=8192 => Ok(text.to_owned()),
        _ => Err(must_be("Description", "at most 8192 characters")),
    }
}

fn metadata(call: &Call<'_>, key: &Key) -> Value {
    let material = &key.material.key;
    let (state, deletion) = state_and_date(material.state);
    let is_generated = material.current.is_generated();
    let metadata = json!({
        "AWSAccountId": call.config().account,
        "KeyId": key.id(),
        "Arn": key.arn(),
        "CreationDate": seconds(key.record().created_at),
        "Description": key.record().description,
        "Enabled": material.state == KeyState::Enabled,
        "KeyState": state,
        "DeletionDate": deletion,
        "Origin": if is_generated { "AWS_KMS" } else { "EXTERNAL" },
        "KeyManager": "CUSTOMER",
        "MultiRegion": false,
        "CurrentKeyMaterialId": key.spec.is_symmetric().then(|| material_id(material.current.id)),
    });
    json!({ "KeyMetadata": with_key_spec(key, metadata) })
}

fn state_and_date(state: KeyState) -> (&'static str, Option<f64>) {
    match state {
        KeyState::Enabled => ("Enabled", None),
        KeyState::Disabled => ("Disabled", None),
        KeyState::PendingDeletion { at } => ("PendingDeletion", Some(seconds(at))),
    }
}
