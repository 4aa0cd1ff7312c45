//! The part of `hsm cluster info` about backups.

use keycore_wire::{BackupHealth, ClusterStatus, RestoredFrom};
use serde_json::{Value, json};

use crate::output::timestamp;

/// Describes the backup status, according to the engine with the newest revision.
pub(super) fn lines<'a>(replies: impl Iterator<Item = &'a ClusterStatus>) -> String {
    let mut text = String::new();
    let Some(status) = replies.max_by_key(|status| status.revision) else { return text };
    if let Some(RestoredFrom { revision, made_at, restored_at }) = status.restored.as_deref() {
        text.push_str(&format!(
            "\nrestored {} from the backup of revision {revision}, made {}",
            timestamp(*restored_at),
            timestamp(*made_at)
        ));
    }
    if let Some(BackupHealth { made_at, name, failures, failure }) = status.backups.as_deref() {
        match made_at {
            Some(time) => text.push_str(&format!("\nlast backup {}: {name}", timestamp(*time))),
            None => text.push_str("\nno backup was made yet"),
        }
        if *failures > 0 {
            text.push_str(&format!(
                "\nbackups are failing ({failures} failures since the last success): {failure}"
            ));
        }
    }
    text
}

/// Returns as JSON when the cluster was restored, and from which backup.
pub(super) fn restore_json(status: &ClusterStatus) -> Value {
    status.restored.as_deref().map_or(Value::Null, |restored| {
        json!({
            "revision": restored.revision,
            "made_at": timestamp(restored.made_at),
            "restored_at": timestamp(restored.restored_at),
        })
    })
}

/// Returns as JSON the last backup and the failures since.
pub(super) fn json(status: &ClusterStatus) -> Value {
    status.backups.as_deref().map_or(Value::Null, |health| {
        json!({
            "made_at": health.made_at.map(timestamp),
            "name": health.name,
            "failures": health.failures,
            "failure": health.failure,
        })
    })
}
