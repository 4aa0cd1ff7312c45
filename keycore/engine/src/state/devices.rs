//! The devices that an engine can use.

use std::sync::Arc;

use keycore_wire::{DeviceName, DeviceStatus};

use crate::denial::Denial;
use crate::options::devices::Devices;
use crate::state::Engine;

impl Engine {
    /// Enables keys in devices. Without this call, requests that need a device are refused.
    pub fn enable_devices(&mut self, devices: Arc<dyn Devices>) {
        self.devices = devices;
    }

    /// Returns the state of a device, if this engine's configuration has it.
    pub(crate) fn device_status(&self, device: &DeviceName) -> Option<DeviceStatus> {
        self.devices.statuses().into_iter().find(|status| status.name == *device)
    }

    /// Refuses unless the device is usable. Returns this machine's number if no other machine has
    /// the device's keys.
    pub(crate) fn check_device(&self, device: &DeviceName) -> Result<Option<u16>, Denial> {
        match self.device_status(device) {
            None => Err(Denial::device(device, "engine.toml has no [[device]] with this name")),
            Some(status) => match self.devices.outage(device) {
                Some(problem) => Err(Denial::device(device, problem)),
                None => Ok(status.is_machine_bound.then(|| self.options.machine())),
            },
        }
    }
}
