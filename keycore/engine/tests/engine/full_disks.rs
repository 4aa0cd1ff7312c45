//! Full disks: the engine's health report during the outage, and its audit log afterwards.

use std::sync::atomic::Ordering;

use keycore_audit::Outcome;
use keycore_wire::{
    Attributes, ClusterInfo, ClusterState, EngineHealth, KeyAlgorithm, RefusalCode, UserDelete,
};

use crate::harness::{Client, Replica, World, generate, name};
use crate::hooked::{Hook, Hooked};

fn problems(client: &mut Client) -> Vec<(RefusalCode, String)> {
    let problems = client.call(&EngineHealth).unwrap().troubles;
    problems.into_iter().map(|refusal| (refusal.code, refusal.detail)).collect()
}

/// Returns the recorded outcomes of `operation`, in order.
fn outcomes(replica: &Replica, operation: &str) -> Vec<Outcome> {
    let all = replica
        .audit
        .map(&replica.engine, |entry| (entry.operation == operation).then_some(entry.outcome));
    all.into_iter().flatten().collect()
}

#[test]
fn a_full_audit_disk_is_reported_until_space_is_freed() {
    let (_world, replica) = World::active();
    let mut client = replica.client();
    let mut root = replica.client_of("root");
    assert_eq!(problems(&mut client), []);
    replica.audit.broken.store(true, Ordering::SeqCst);
    let refusal = root.call(&UserDelete { name: name("web") }).unwrap_err();
    assert_eq!(refusal.code, RefusalCode::AuditUnavailable);
    assert!(refusal.detail.contains("the disk of the audit log is full"), "{refusal}");
    assert_eq!(client.call(&ClusterInfo).unwrap().state, ClusterState::Active);
    assert_eq!(problems(&mut client), [(refusal.code, refusal.detail.clone())]);
    // Later refusals give the same reason.
    assert_eq!(root.call(&UserDelete { name: name("web") }).unwrap_err(), refusal);
    replica.audit.broken.store(false, Ordering::SeqCst);
    replica.engine.flush_audit().unwrap();
    assert_eq!(problems(&mut client), []);
}

#[test]
fn a_full_store_disk_is_reported_until_space_is_freed() {
    let (world, _first) = World::active();
    let hook = Hook::default();
    let replica =
        world.open(Box::new(Hooked { store: world.store(), hook: hook.clone() }), 1, 7).unwrap();
    let mut client = replica.client();
    let mut root = replica.client_of("root");
    hook.set_full(true);
    let refusal = root.call(&UserDelete { name: name("web") }).unwrap_err();
    assert_eq!(refusal.code, RefusalCode::StoreUnavailable);
    assert!(refusal.detail.contains("the disk of the engine's store is full"), "{refusal}");
    replica.engine.run_maintenance(replica.now()).unwrap();
    assert_eq!(problems(&mut client), [(refusal.code, refusal.detail)]);
    hook.set_full(false);
    // The problem clears without another change.
    replica.engine.run_maintenance(replica.now()).unwrap();
    assert_eq!(problems(&mut client), []);
}

#[test]
fn the_outcome_of_a_change_is_recorded_once_space_is_freed() {
    for (syncs, outcome) in [
        // The `Begun` record does not reach the disk, so nothing is changed.
        (0, Outcome::Refused(RefusalCode::AuditUnavailable)),
        // The change is made, but its outcome can't be recorded yet.
        (1, Outcome::Done),
    ] {
        let (_world, replica) = World::active();
        let mut web = replica.client_of("web");
        replica.engine.flush_audit().unwrap();
        match syncs {
            0 => replica.audit.broken.store(true, Ordering::SeqCst),
            syncs => replica.audit.breaks_after.store(syncs, Ordering::SeqCst),
        }
        let request = generate(KeyAlgorithm::P256, Attributes::SIGN, "k");
        let reply = web.call(&request).map_err(|refusal| refusal.code);
        assert_eq!(reply.map_or_else(Outcome::Refused, |_| Outcome::Done), outcome);
        assert_eq!(
            web.refused(&request),
            RefusalCode::AuditUnavailable,
            "the retry is not started"
        );
        replica.audit.broken.store(false, Ordering::SeqCst);
        replica.engine.flush_audit().unwrap();
        assert_eq!(outcomes(&replica, "GenerateKey"), [Outcome::Begun, outcome]);
    }
}
