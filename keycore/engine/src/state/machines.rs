//! The machines that share the store.

use keycore_link::ObservedMachine;
use keycore_wire::MachineStatus;

use crate::state::Engine;

impl Engine {
    /// Returns the status of each machine. Without a shared store, there are none.
    pub(crate) fn machines(&self) -> Vec<MachineStatus> {
        match &self.sharing {
            Some(sharing) => sharing.link().machines().into_iter().map(status).collect(),
            None => Vec::new(),
        }
    }
}

fn status(observed: ObservedMachine) -> MachineStatus {
    let ObservedMachine { machine, silent_millis, ahead_millis } = observed;
    MachineStatus {
        machine: machine.number,
        name: machine.name,
        zone: machine.zone.and_then(|zone| zone.parse().ok()),
        addresses: machine.addresses,
        applied: machine.applied.0,
        engines: machine.engines,
        clock_ahead_millis: ahead_millis,
        silent_secs: u32::try_from(silent_millis / 1000).unwrap_or(u32::MAX),
        stale_for_secs: machine.stale_for_secs,
    }
}
