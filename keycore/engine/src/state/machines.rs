//! The machines that share the store, and the records in which they confirm something.

use keycore_link::ObservedMachine;
use keycore_wire::MachineStatus;

use crate::denial::Denial;
use crate::state::Engine;
use crate::store::records::{Content, SINGLETON_ID};
use crate::store::transaction::Transaction;

impl Engine {
    /// Returns the status of each machine. Without a shared store, there are none.
    pub(crate) fn machines(&self) -> Vec<MachineStatus> {
        match &self.sharing {
            Some(sharing) => sharing.link().machines().into_iter().map(status).collect(),
            None => Vec::new(),
        }
    }
}

/// Adds `machine` to the list that `confirmed` selects in the only record of its kind. Writes
/// nothing if the list has it.
pub(crate) fn confirm<T: Content + Default>(
    txn: &mut Transaction<'_>,
    machine: u16,
    confirmed: fn(&mut T) -> &mut Vec<u16>,
) -> Result<(), Denial> {
    let found = txn.load::<T>(SINGLETON_ID)?;
    let version = found.as_ref().map(|found| found.version);
    let mut record = found.map(|found| found.content).unwrap_or_default();
    let machines = confirmed(&mut record);
    if machines.contains(&machine) {
        return Ok(());
    }
    machines.push(machine);
    txn.put(SINGLETON_ID, version, &record, Vec::new(), None)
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
