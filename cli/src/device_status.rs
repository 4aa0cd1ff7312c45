//! Describes devices and their keys, for all commands that show them.

use data_encoding::HEXLOWER;
use keycore_wire::{DeviceKeyInfo, DeviceStatus};
use serde_json::{Value, json};

use crate::output;

/// The note of commands that delete keys.
pub(crate) const NOT_DESTROYED: &str = "Deleting destroys nothing in a device. As an admin, hsm \
    device prune destroys the deleted keys that were generated there; remove adopted keys with the \
    device's own tools.";

/// The note of commands that create, verify or restore backups.
pub(crate) const NOT_IN_BACKUP: &str = "The backup refers to keys in devices, but does NOT contain \
    them: back up each device by its own means. After a restore, hsm device list --check proves \
    that they are still there. A restored cluster shares them with the original: a key that \
    either destroys is lost to both.";

/// Formats devices as a table, followed by their problems.
pub(crate) fn table(devices: &[DeviceStatus]) -> String {
    if devices.is_empty() {
        return "This engine has no devices: see hsm device add.\n".to_owned();
    }
    let row = |device: &DeviceStatus| {
        [
            device.name.to_string(),
            state(device).to_owned(),
            device.sessions.to_string(),
            device.queue.to_string(),
            device.signatures.to_string(),
            device.refused.to_string(),
            device.restarts.to_string(),
            format!("{:.1} ms", latency_ms(device)),
            device.description.clone(),
        ]
    };
    let headers = [
        "DEVICE",
        "STATE",
        "SESSIONS",
        "QUEUE",
        "SIGNATURES",
        "REFUSED",
        "RESTARTS",
        "LATENCY",
        "DESCRIPTION",
    ];
    let mut text = output::table(headers, &devices.iter().map(row).collect::<Vec<_>>());
    for device in devices {
        for problem in device.problem.iter().cloned().chain(warnings(device)) {
            text.push_str(&format!("device {}: {problem}\n", device.name));
        }
    }
    text
}

/// Formats the devices of one engine for `hsm cluster info`. Each line starts with a newline.
pub(crate) fn lines(engine: &str, devices: &[DeviceStatus]) -> String {
    let mut text = String::new();
    for device in devices {
        let name = &device.name;
        let detail = device.problem.as_ref().unwrap_or(&device.description);
        text.push_str(&format!("\n{engine}: device {name} is {}: {detail}", state(device)));
        for warning in warnings(device) {
            text.push_str(&format!("\n{engine}: device {name}: {warning}"));
        }
    }
    text
}

/// Formats devices as a JSON array.
pub(crate) fn json(devices: &[DeviceStatus]) -> Value {
    let view = |device: &DeviceStatus| {
        json!({
            "name": device.name,
            "state": state(device),
            "description": device.description,
            "problem": device.problem,
            "warnings": device.warnings,
            "machine_bound": device.is_machine_bound,
            "sessions": device.sessions,
            "queue": device.queue,
            "signatures": device.signatures,
            "refused": device.refused,
            "wrong_signatures": device.wrong_signatures,
            "restarts": device.restarts,
            "latency_ms": latency_ms(device),
        })
    };
    devices.iter().map(view).collect()
}

/// Formats the place of a key in its device as JSON.
pub(crate) fn key_json(key: &DeviceKeyInfo) -> Value {
    json!({
        "device": key.device,
        "object_id": HEXLOWER.encode(&key.object_id),
        "object_label": key.object_label,
        "extractable": key.extractable,
    })
}

fn state(device: &DeviceStatus) -> &'static str {
    if device.problem.is_none() { "up" } else { "down" }
}

fn latency_ms(device: &DeviceStatus) -> f64 {
    f64::from(device.latency_us) / 1000.0
}

fn warnings(device: &DeviceStatus) -> impl Iterator<Item = String> {
    let wrong = device.wrong_signatures;
    let discarded = (wrong > 0).then(|| format!("{wrong} wrong signatures were discarded"));
    device.warnings.iter().cloned().chain(discarded)
}
