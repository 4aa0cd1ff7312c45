//! Rotation of symmetric keys. Old versions are kept as long as the key.

use hsm_kms_records::KmsAction;
use serde_json::{Value, json};

use super::blob::material_id;
use super::conditions::DEFAULT_ROTATION_DAYS;
use super::import;
use super::parameters::{Page, managed_key};
use crate::call::Call;
use crate::clock::{self, DAY_SECS, seconds};
use crate::cluster::Key;
use crate::error::Result;
use crate::fields::{Fields, unsupported};

pub(super) async fn enable(call: &Call<'_>, fields: Fields<'_>) -> Result<Value> {
    let days = fields.integer("RotationPeriodInDays")?.unwrap_or(DEFAULT_ROTATION_DAYS);
    schedule(call, &rotatable(call, KmsAction::EnableKeyRotation, fields).await?, days).await
}

pub(super) async fn disable(call: &Call<'_>, fields: Fields<'_>) -> Result<Value> {
    schedule(call, &rotatable(call, KmsAction::DisableKeyRotation, fields).await?, 0).await
}

pub(super) async fn status(call: &Call<'_>, fields: Fields<'_>) -> Result<Value> {
    let key = managed_key(call, KmsAction::GetKeyRotationStatus, fields).await?;
    let schedule =
        key.record().rotation.filter(|_| key.material.check_not_pending_deletion().is_ok());
    Ok(json!({
        "KeyId": key.arn(),
        "KeyRotationEnabled": schedule.is_some(),
        "RotationPeriodInDays": schedule.map(|rotation| rotation.period_secs.div_ceil(DAY_SECS)),
        "NextRotationDate": schedule.map(|rotation| seconds(rotation.due_at())),
    }))
}

pub(super) async fn on_demand(call: &Call<'_>, fields: Fields<'_>) -> Result<Value> {
    let key = rotatable(call, KmsAction::RotateKeyOnDemand, fields).await?;
    call.cluster.rotate(&key, None).await?;
    Ok(json!({ "KeyId": key.arn() }))
}

pub(super) async fn list(call: &Call<'_>, fields: Fields<'_>) -> Result<Value> {
    let skipped = [("ROTATIONS_ONLY", 1), ("ALL_KEY_MATERIAL", 0)];
    let skipped = fields.choice("IncludeKeyMaterial", &skipped)?;
    let key = managed_key(call, KmsAction::ListKeyRotations, fields).await?;
    let external = key.options().external.as_ref();
    let never_imported = external.is_some_and(|external| external.fingerprint.is_none());
    let versions = key.material.versions().skip(skipped).filter(|_| !never_imported);
    let entries = versions.map(|(number, version)| {
        let is_automatic = key.record().automatic_versions.contains(&number);
        let rotation_type = if is_automatic { "AUTOMATIC" } else { "ON_DEMAND" };
        let state = if number == key.material.latest() { "CURRENT" } else { "NON_CURRENT" };
        let mut entry = json!({
            "KeyId": key.arn(),
            "KeyMaterialId": material_id(&key, version.id),
            "KeyMaterialState": state,
            "RotationDate": (number > 1).then(|| seconds(version.created_at)),
            "RotationType": (number > 1).then_some(rotation_type),
        });
        if let Some(external) = external {
            let state = if key.material.is_missing { "PENDING_IMPORT" } else { "IMPORTED" };
            entry["ImportState"] = state.into();
            entry["KeyMaterialDescription"] = external.description.clone().into();
            import::add_expiration(&key, &mut entry);
        }
        (number, entry)
    });
    Ok(Page::from_fields(fields)?.paginate("Rotations", entries))
}

async fn rotatable(call: &Call<'_>, action: KmsAction, fields: Fields<'_>) -> Result<Key> {
    let key = managed_key(call, action, fields).await?;
    // AWS never schedules the rotation of imported material, whatever the key's state.
    if key.options().external.is_none() || action == KmsAction::RotateKeyOnDemand {
        key.material.check_enabled()?;
    }
    if !key.spec.is_symmetric() {
        return Err(unsupported(format_args!("Rotation of {} keys", key.spec.name)));
    }
    key.check_rotatable()?;
    Ok(key)
}

async fn schedule(call: &Call<'_>, key: &Key, days: u32) -> Result<Value> {
    let update = call.cluster.update(&key.stored, |entry| {
        entry.key.rotate_every(days * DAY_SECS, clock::now());
        Ok(())
    });
    update.await.map(|()| json!({}))
}
