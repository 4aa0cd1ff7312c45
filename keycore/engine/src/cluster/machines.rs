//! The machines of a cluster with a shared store, and their replication status.

use keycore_link::{MAX_MACHINE, MAX_REPLICAS_PER_MACHINE, replica_number};
use keycore_wire::{ForgetMachine, MachineList, RefusalCode, StoreStatus};

use crate::denial::Denial;
use crate::options::Now;
use crate::policy::Permission;
use crate::state::Engine;
use crate::state::checkpoints::delete_anchor;
use crate::store::clock::is_in_contact;
use crate::store::{machine_uids, user_index, user_lists};

/// Lists the machines, as this engine knows them.
pub(crate) fn list(engine: &Engine, _permission: &Permission, now: Now) -> MachineList {
    let local_machine = engine.options.machine();
    let revision = engine.snapshot().revision.0;
    MachineList {
        own: local_machine,
        revision,
        contact: engine.contact(now),
        machines: engine.machines(),
    }
}

/// Reports this engine's contact with the shared store.
pub(crate) fn store_health(engine: &Engine, permission: &Permission, now: Now) -> StoreStatus {
    let mut status = engine.store_status(now);
    // A store that delivers updates but accepts no logins limits only the caller's session.
    if let Some(session) = permission.principal().and_then(|principal| principal.session) {
        let ends_at = session.expires_at.plus(engine.options.stale_for);
        let left = u32::try_from(ends_at.0.saturating_sub(now.wall.0) / 1000).unwrap_or(u32::MAX);
        status.signs_for_secs = status.signs_for_secs.map(|secs| secs.min(left));
    }
    // Clients read elsewhere as soon as they see this, so it must not wait for a timeout.
    let is_lost = engine.sharing.as_ref().is_some_and(|sharing| !sharing.link().is_reachable());
    status.is_in_contact &= !is_lost;
    status
}

/// Unregisters a machine that was permanently removed from the cluster.
pub(crate) fn forget(
    engine: &Engine,
    permission: &Permission,
    request: ForgetMachine,
) -> Result<(), Denial> {
    let admin = permission.actor()?;
    let machine = request.machine;
    let Some(sharing) = &engine.sharing else {
        let detail = "the store is not shared, so there are no other machines";
        return Err(Denial::new(RefusalCode::NotFound, detail));
    };
    if machine > MAX_MACHINE || machine == engine.options.machine() {
        return Err(Denial::new(RefusalCode::NotFound, "no other machine has this number"));
    }
    let known = sharing.link().machines();
    let found = known.iter().find(|observed| observed.machine.number == machine);
    if found.is_some_and(is_in_contact) {
        return Err(Denial::cluster_state(
            "this machine is in contact: stop its engines and its hsm-store-link first",
        ));
    }
    let mut has_more_uids = engine.transact_as(permission, |txn| {
        user_index::check_exists(txn, admin)?;
        (0..MAX_REPLICAS_PER_MACHINE)
            .try_for_each(|index| delete_anchor(txn, replica_number(machine, index)))?;
        machine_uids::delete_for_machine(txn, machine)
    })?;
    while has_more_uids {
        has_more_uids = engine.transact(|txn| machine_uids::delete_for_machine(txn, machine))?;
    }
    while engine.transact(|txn| user_lists::delete_for_machine(txn, machine))? {}
    if sharing.link().forget(machine) {
        Ok(())
    } else {
        Err(engine.with_cause(Denial::unreachable()))
    }
}
