//! The descriptions and settings of the mounts. Only the configuration file changes them.

use hsm_kms_records::{Uuid, idempotency_key_of};
use serde_json::{Value, json};

use super::reply::Reply;
use super::system::VERSION;
use crate::config::{Mount, Mounts};
use crate::error::Result;
use crate::fields::{Fields, missing, must_be};

pub(super) fn list(mounts: &Mounts) -> Reply {
    Reply::repeating(describe_all(mounts))
}

pub(super) fn read(mount: &Mount) -> Reply {
    Reply::repeating(describe(mount))
}

/// Implements `sys/internal/ui/mounts`.
pub(super) fn list_visible(mounts: &Mounts) -> Reply {
    json!({ "auth": {}, "secret": describe_all(mounts) }).into()
}

/// Implements `sys/internal/ui/mounts/PATH`, with which clients find the mount of a path.
pub(super) fn find(mount: &Mount) -> Reply {
    let mut description = describe(mount);
    description["path"] = format!("{}/", mount.path).into();
    description.into()
}

pub(super) fn read_tuning() -> Reply {
    let mut tuning = tuning();
    tuning["description"] = "".into();
    Reply::repeating(tuning)
}

/// Implements `vault secrets enable` for a configured mount, so that setup scripts run unchanged.
pub(super) fn enable(fields: Fields<'_>) -> Result<Reply> {
    fields.value("type").ok_or_else(|| missing("type"))?;
    fields.choice("type", &[("transit", ())])?;
    Ok(Reply::NO_CONTENT)
}

/// Implements `cache-config`. A write succeeds if it changes nothing.
pub(super) fn configure_cache(fields: Fields<'_>) -> Result<Reply> {
    if fields.value("size").is_some_and(|size| *size != 0) {
        return Err(must_be("size", "0: hsm-kms caches no key material"));
    }
    Ok(json!({ "size": 0 }).into())
}

/// Implements `config/keys`. A write succeeds if it changes nothing.
pub(super) fn configure_keys(fields: Fields<'_>) -> Result<Reply> {
    if fields.flag("disable_upsert")? {
        let expected = "false: to keep encrypt from creating keys, use a token without CreateKey";
        return Err(must_be("disable_upsert", expected));
    }
    Ok(json!({ "disable_upsert": false }).into())
}

fn describe_all(mounts: &Mounts) -> Value {
    mounts.iter().map(|mount| (format!("{}/", mount.path), describe(mount))).collect()
}

fn describe(mount: &Mount) -> Value {
    json!({
        "type": "transit",
        "accessor": format!("transit_{}", mount.path),
        // Derived from the path, so that all gateways report the same.
        "uuid": Uuid::from_random(idempotency_key_of(&mount.path).0),
        "description": "",
        "config": tuning(),
        "options": {},
        "local": false,
        "seal_wrap": false,
        "external_entropy_access": false,
        "deprecation_status": "supported",
        "plugin_version": "",
        "running_plugin_version": format!("v{VERSION}"),
        "running_sha256": "",
    })
}

fn tuning() -> Value {
    json!({ "default_lease_ttl": 0, "max_lease_ttl": 0, "force_no_cache": false })
}
