//! Reports the engines' devices. A device that is down is only a warning here, because the test
//! signatures show whether a site depends on it.

use std::collections::BTreeMap;

use keycore_wire::DeviceStatus;

use super::{Entry, Section};
use crate::signing::findings;

/// Returns one report per device, from each engine's view of it.
pub(super) fn reports(devices: &[(String, DeviceStatus)]) -> Vec<Section> {
    let mut reports = BTreeMap::<_, Section>::new();
    for (engine, device) in devices {
        let report = reports.entry(&device.name).or_default();
        report.hosts = format!("device {}", device.name);
        if report.key.is_empty() {
            report.key.clone_from(&device.description);
        }
        let findings = findings::from_device(engine, device, devices);
        report.entries.extend(findings.map(|finding| Entry::with_subject(&finding)));
    }
    reports.into_values().collect()
}
