//! Engine behaviour when other machines share the store: clock skew, and limits on commit size.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use keycore_engine::{Now, ResealOutcome};
use keycore_link::{Commit, CommitId, Machine, ObservedMachine};
use keycore_store::{Change, CommitError, CommitOutcome, Link, Revision, Sharing, Store};
use keycore_wire::{
    Attributes, ChangeUnseal, EngineHealth, ForgetMachine, GivenNames, KeyAlgorithm, KeyId,
    ListKeys, MAX_OBJECT, Random, RefusalCode, Role, RotateClusterKey, RotateKey, SetGivenNames,
    SetKeyState, StateChange, UnixMillis, UnsealMethod, UserList, UserSetPeerUid, ZeroizeKeys,
};

use crate::delegate::delegate;
use crate::harness::{Replica, World, generate, name, random_key, secret};
use crate::objects::certificate;

/// A fake link that reports configured machines, and records the largest commit.
#[derive(Clone, Default)]
struct FakeLink(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    machines: Vec<ObservedMachine>,
    max_changes: usize,
    max_bytes: usize,
}

impl FakeLink {
    /// Sets a machine's clock offset, applied revision and time since its last heartbeat.
    fn set(&self, number: u16, ahead_millis: i64, applied: Revision, silent_millis: u64) {
        let id = CommitId([0; 16]);
        let machine = Machine {
            number,
            mark: id,
            name: format!("machine-{number}"),
            zone: None,
            addresses: Vec::new(),
            applied,
            engines: 1,
            stale_for_secs: 3600,
            clock: 0,
            beat: 1,
            writer: id,
            boot: id,
        };
        let machines = &mut self.0.lock().unwrap().machines;
        machines.retain(|observed| observed.machine.number != number);
        machines.push(ObservedMachine { machine, silent_millis, ahead_millis });
    }
}

impl Link for FakeLink {
    fn commit(&self, _commit: &Commit) -> CommitOutcome {
        CommitOutcome::Unreachable
    }

    fn refresh(&self) -> bool {
        true
    }

    /// Later than any time in these tests, so the engine is never cut off.
    fn contact(&self) -> Option<Duration> {
        Some(Duration::from_hours(1_000_000))
    }

    fn forget(&self, machine: u16) -> bool {
        self.0.lock().unwrap().machines.retain(|observed| observed.machine.number != machine);
        true
    }

    fn machines(&self) -> Vec<ObservedMachine> {
        self.0.lock().unwrap().machines.clone()
    }

    fn trouble(&self) -> Option<String> {
        None
    }
}

/// A store wrapper that reports other machines.
struct SharedStore(Box<dyn Store>, FakeLink);

impl Store for SharedStore {
    delegate!(0: revision, load, find, scan, scan_changed, count);
    delegate!(0: walk, total, erase, purge, changes_since);

    fn commit(&mut self, base: Revision, changes: &[Change]) -> Result<Revision, CommitError> {
        let sealed = |change: &Change| match change {
            Change::Put { sealed, .. } | Change::Reseal { sealed, .. } => sealed.len(),
            Change::Delete { .. } => 0,
        };
        let mut state = self.1.0.lock().unwrap();
        state.max_changes = state.max_changes.max(changes.len());
        state.max_bytes = state.max_bytes.max(changes.iter().map(sealed).sum());
        drop(state);
        self.0.commit(base, changes)
    }

    fn sharing(&self) -> Option<Arc<Sharing>> {
        Some(Sharing::new(Box::new(self.1.clone())))
    }
}

/// Returns a replica of machine 0, and the first replica of machine 1, which has the fake link.
fn two_machines() -> (World, Replica, Replica, FakeLink) {
    let (world, first) = World::active();
    let link = FakeLink::default();
    let second = world.open(Box::new(SharedStore(world.store(), link.clone())), 64, 7).unwrap();
    (world, first, second, link)
}

fn ahead(now: Now, by: Duration) -> Now {
    Now { wall: UnixMillis(now.wall.0 + u64::try_from(by.as_millis()).unwrap()), ..now }
}

#[test]
fn a_machine_that_is_ahead_keeps_the_new_wrapping_key_until_all_have_it() {
    let (world, first, second, link) = two_machines();
    link.set(0, -20_000, Revision(0), 0);
    let mut root = second.client_of("root");
    let secret = Some(secret("correct horse battery staple"));
    root.call(&ChangeUnseal { method: UnsealMethod::Passphrase, secret }).unwrap();
    let changed = world.store().revision().unwrap();
    let mut assert_handover_pending = |reason: &str| {
        second.engine.run_maintenance(ahead(second.now(), Duration::from_secs(20))).unwrap();
        assert_eq!(root.refused(&RotateClusterKey), RefusalCode::Overloaded, "{reason}");
    };
    assert_handover_pending("its clock is 20 s ahead, and no second has passed");
    world.advance(Duration::from_secs(11));
    assert_handover_pending("machine 0 has not applied it");
    // Machine 0 catches up late, and keeps running without the new secret.
    first.follow();
    first.client_of("web").call(&Random { length: 1 }).unwrap();
    link.set(0, -20_000, changed, 0);
    second.engine.run_maintenance(second.now()).unwrap();
    root.call(&RotateClusterKey).unwrap();
}

#[test]
fn an_unreachable_machine_does_not_prolong_the_key_handover() {
    let (world, _first, second, link) = two_machines();
    link.set(2, 0, Revision(0), 60_000);
    let mut root = second.client_of("root");
    let secret = Some(secret("correct horse battery staple"));
    root.call(&ChangeUnseal { method: UnsealMethod::Passphrase, secret }).unwrap();
    second.engine.run_maintenance(second.now()).unwrap();
    world.advance(Duration::from_secs(10));
    second.engine.run_maintenance(second.now()).unwrap();
    root.call(&RotateClusterKey).unwrap();
}

#[test]
fn clock_skew_suspends_scheduled_deletions_and_is_reported() {
    let (world, _first, second, link) = two_machines();
    let mut web = second.client_of("web");
    let old = web.generate(KeyAlgorithm::P256, Attributes::SIGN, "key").id;
    web.call(&RotateKey { idempotency_key: random_key(), key: old, grace_secs: 8 }).unwrap();
    world.advance(Duration::from_secs(8));
    let mut exists = |key: KeyId| {
        let keys = web.call(&ListKeys { after: None, limit: 9 }).unwrap().keys;
        keys.iter().any(|info| info.id == key)
    };
    let problems = || {
        let problems = second.client().call(&EngineHealth).unwrap().troubles;
        problems.into_iter().map(|problem| problem.code).collect::<Vec<_>>()
    };
    // Its own entry and a silent machine don't count.
    link.set(1, 0, Revision(0), 0);
    link.set(3, 0, Revision(0), 60_000);
    link.set(0, -40_000, Revision(0), 0);
    link.set(2, -41_000, Revision(0), 0);
    let error = second.engine.run_maintenance(second.now()).unwrap_err();
    assert!(error.contains("clock is 40 s ahead of most others"), "{error}");
    assert!(exists(old));
    assert_eq!(problems(), [RefusalCode::ClockOff]);
    // Only one of the two other machines disagrees, so the local clock is still trusted.
    link.set(2, 29_000, Revision(0), 0);
    second.engine.run_maintenance(second.now()).unwrap();
    assert!(!exists(old));
    assert_eq!(problems(), []);
}

#[test]
fn clock_skew_prevents_scheduling_a_deletion() {
    let (_world, _first, second, link) = two_machines();
    let mut web = second.client_of("web");
    let key = web.generate(KeyAlgorithm::P256, Attributes::SIGN, "key").id;
    link.set(0, 172_800_000, Revision(0), 0);
    let rotation = RotateKey { idempotency_key: random_key(), key, grace_secs: 86_400 };
    assert_eq!(web.refused(&rotation), RefusalCode::ClockOff);
    let change = StateChange::ScheduleDeletion { after_secs: 86_400 };
    assert_eq!(web.refused(&SetKeyState { key, change, seen: 0 }), RefusalCode::ClockOff);
    web.call(&SetKeyState { key, change: StateChange::Disable, seen: 0 }).unwrap();
}

#[test]
fn a_deletion_date_set_by_a_slow_clock_is_postponed() {
    let (world, first) = World::active();
    let mut web = first.client_of("web");
    let key = web.generate(KeyAlgorithm::P256, Attributes::SIGN, "key").id;
    web.call(&RotateKey { idempotency_key: random_key(), key, grace_secs: 86_400 }).unwrap();
    // Machine 1 starts later, and has the right time.
    world.set_clock_offset(Duration::from_hours(48));
    let link = FakeLink::default();
    link.set(0, -172_800_000, Revision(0), 0);
    link.set(2, 0, Revision(0), 0);
    let second = world.open(Box::new(SharedStore(world.store(), link.clone())), 64, 7).unwrap();
    let exists_after = |hours| {
        world.advance(Duration::from_hours(hours));
        second.engine.run_maintenance(second.now()).unwrap();
        let keys = second.client_of("web").call(&ListKeys { after: None, limit: 9 }).unwrap().keys;
        keys.iter().any(|info| info.id == key)
    };
    assert!(exists_after(0));
    link.set(0, 0, Revision(0), 0);
    assert!(exists_after(23));
    assert!(!exists_after(1));
}

#[test]
fn the_first_machine_is_forgotten_with_its_uids() {
    let (_world, first, second, _others) = two_machines();
    let set = UserSetPeerUid { name: name("web"), peer_uid: Some(990) };
    first.client_of("root").call(&set).unwrap();
    second.follow();
    second.client_of("root").call(&ForgetMachine { machine: 0 }).unwrap();
    first.follow();
    let page = first.client_of("root").call(&UserList { after: None, limit: 9 }).unwrap();
    assert!(page.users.iter().all(|user| user.peer_uid.is_none()));
}

#[test]
fn a_machine_that_is_forgotten_leaves_no_uid() {
    let (world, _first, second, link) = two_machines();
    let third = world.replica(128);
    let set = UserSetPeerUid { name: name("web"), peer_uid: Some(990) };
    third.client_of("root").call(&set).unwrap();
    link.set(2, 0, Revision(0), 60_000);
    let mut root = second.client_of("root");
    root.call(&set).unwrap();
    root.call(&ForgetMachine { machine: 2 }).unwrap();
    let uid = |replica: &Replica| {
        let page = replica.client_of("root").call(&UserList { after: None, limit: 9 }).unwrap();
        page.users.iter().find(|user| user.name == name("web")).unwrap().peer_uid
    };
    assert_eq!((uid(&third), uid(&second)), (None, Some(990)));
}

/// A commit to a shared store is limited to 9,000 changes and 8 MiB, and each record counts twice.
#[test]
fn widely_shared_keys_are_deleted_within_the_commit_limit() {
    const KEYS: usize = 70;
    let (_world, _first, second, link) = two_machines();
    let mut root = second.client_of("root");
    let users: Vec<_> = (0..20).map(|n| format!("user-{n}")).collect();
    for user in &users {
        root.create_user(user, Role::CryptoUser).unwrap();
    }
    let mut web = second.client_of("web");
    for n in 0..KEYS {
        let mut request = generate(KeyAlgorithm::Aes128, Attributes::ENCRYPT, &format!("key-{n}"));
        request.template.share_with = users.iter().map(|user| name(user)).collect();
        let key = web.call(&request).unwrap().id;
        let id = Some(vec![1].try_into().unwrap());
        let label = Some("label".to_owned().try_into().unwrap());
        web.call(&SetGivenNames { key, names: GivenNames { id, label } }).unwrap();
    }
    assert_eq!(root.call(&ZeroizeKeys { user: name("web") }).unwrap().keys, KEYS as u64);
    assert!(web.call(&ListKeys { after: None, limit: 9 }).unwrap().keys.is_empty());
    let largest = link.0.lock().unwrap().max_changes;
    assert!((900..1_400).contains(&largest), "{largest} changes in one commit");
}

#[test]
fn large_records_are_resealed_within_the_commit_limit() {
    let (_world, _first, second, link) = two_machines();
    let mut web = second.client_of("web");
    for n in 0..200 {
        web.call(&certificate(&[n], "CA", &[n; MAX_OBJECT - 100])).unwrap();
    }
    second.client_of("root").call(&RotateClusterKey).unwrap();
    link.0.lock().unwrap().max_bytes = 0;
    while second.engine.reseal(second.now()).unwrap() != ResealOutcome::Complete {}
    let largest = link.0.lock().unwrap().max_bytes;
    assert!(
        (1 << 19..(1 << 20) + 2 * MAX_OBJECT).contains(&largest),
        "{largest} bytes in one commit"
    );
}
