//! A wall clock that jumps and is then corrected must not delete keys, revive sessions or lock
//! accounts.

use core::time::Duration;

use keycore_wire::{
    Attribute, AttributeChange, Attributes, ChangeUnseal, KeyAlgorithm, KeyId, ListKeys,
    ListSessionKeys, Logout, Random, RefusalCode, Resume, RotateClusterKey, RotateKey,
    SessionToken, SetAttribute, SetKeyState, StateChange, UnsealMethod,
};

use crate::harness::{Client, PASSWORD, Replica, World, generate, random_key, secret};

const DAY: Duration = Duration::from_hours(24);
const HOUR: Duration = Duration::from_hours(1);

fn rotate(web: &mut Client, label: &str, grace: Duration) -> KeyId {
    let old = web.generate(KeyAlgorithm::P256, Attributes::SIGN, label).id;
    let grace_secs = u32::try_from(grace.as_secs()).unwrap();
    web.call(&RotateKey { idempotency_key: random_key(), key: old, grace_secs }).unwrap();
    old
}

fn keys_after_maintenance(replica: &Replica, web: &mut Client) -> Vec<KeyId> {
    replica.engine.run_maintenance(replica.now()).unwrap();
    web.call(&ListKeys { after: None, limit: 99 })
        .unwrap()
        .keys
        .into_iter()
        .map(|key| key.id)
        .collect()
}

#[test]
fn a_clock_jump_deletes_no_key() {
    let (world, replica) = World::active();
    let mut web = replica.client_of("web");
    let old = rotate(&mut web, "key", 30 * DAY);
    let session_key = {
        let mut request = generate(KeyAlgorithm::Aes128, Attributes::ENCRYPT, "session");
        request.template.attributes = request.template.attributes.set(Attribute::Token, false);
        web.call(&request).unwrap().id
    };
    world.advance(2 * HOUR);
    assert!(keys_after_maintenance(&replica, &mut web).contains(&old));
    // The wrong clock affects both a running engine and a newly started one.
    world.set_clock_offset(60 * DAY);
    let new_replica = world.replica(1);
    for _ in 0..3 {
        world.advance(Duration::from_secs(10));
        for engine in [&replica, &new_replica] {
            engine.engine.run_maintenance(engine.now()).unwrap();
        }
    }
    world.set_clock_offset(Duration::ZERO);
    assert!(keys_after_maintenance(&replica, &mut web).contains(&old));
    assert_eq!(web.call(&ListSessionKeys).unwrap().keys[0].id, session_key);

    // When the old key is due, it is deleted at once, because the clock has been right since.
    world.advance(30 * DAY);
    let mut web = replica.client_of("web");
    assert!(!keys_after_maintenance(&replica, &mut web).contains(&old));
}

#[test]
fn the_clock_is_trusted_after_an_hour() {
    let (world, replica) = World::active();
    let old = rotate(&mut replica.client_of("web"), "key", 30 * DAY);
    world.advance(30 * DAY);
    let new_replica = world.replica(1);
    let mut web = new_replica.client_of("web");
    assert!(keys_after_maintenance(&new_replica, &mut web).contains(&old));
    world.advance(HOUR);
    assert!(!keys_after_maintenance(&new_replica, &mut web).contains(&old));
    // If a key is rotated while the process runs, the old key is deleted when it is due, without
    // waiting for an hour.
    let fresh = world.replica(2);
    let mut web = fresh.client_of("web");
    let short_grace_key = rotate(&mut web, "other", Duration::from_secs(8));
    assert!(keys_after_maintenance(&fresh, &mut web).contains(&short_grace_key));
    world.advance(Duration::from_secs(8));
    assert!(!keys_after_maintenance(&fresh, &mut web).contains(&short_grace_key));
}

#[test]
fn a_waiting_period_survives_the_correction_of_a_slow_clock_and_a_restart() {
    correct_a_slow_clock(false);
}

#[test]
fn a_waiting_period_survives_a_restart_and_then_the_correction_of_a_slow_clock() {
    correct_a_slow_clock(true);
}

#[test]
fn a_boot_with_a_reset_clock_does_not_restart_a_waiting_period() {
    let (world, replica) = World::active();
    world.set_clock_offset(10 * DAY);
    let old = rotate(&mut replica.client_of("web"), "key", DAY);
    world.advance(22 * HOUR);
    drop(replica);
    world.set_clock_offset(Duration::ZERO);
    let restarted = world.replica(1);
    world.set_clock_offset(10 * DAY);
    let exists =
        || keys_after_maintenance(&restarted, &mut restarted.client_of("web")).contains(&old);
    assert!(exists());
    world.advance(3 * HOUR);
    assert!(!exists());
}

fn correct_a_slow_clock(restarts_first: bool) {
    let (world, replica) = World::active();
    let mut web = replica.client_of("web");
    let old = rotate(&mut web, "key", DAY);
    let key = web.generate(KeyAlgorithm::P256, Attributes::SIGN, "scheduled").id;
    let change = StateChange::ScheduleDeletion { after_secs: 86_400 };
    web.call(&SetKeyState { key, change, seen: 0 }).unwrap();
    let count = |replica: &Replica| {
        let keys = keys_after_maintenance(replica, &mut replica.client_of("web"));
        [old, key].iter().filter(|key| keys.contains(key)).count()
    };
    // The clock was two days behind.
    if !restarts_first {
        world.set_clock_offset(2 * DAY);
    }
    assert_eq!(count(&replica), 2);
    drop((web, replica));
    let restarted = world.replica(1);
    if restarts_first {
        world.set_clock_offset(2 * DAY);
    }
    for _ in 0..23 {
        world.advance(HOUR);
        assert_eq!(count(&restarted), 2);
    }
    world.advance(HOUR);
    assert_eq!(count(&restarted), 0);
}

#[test]
fn a_rotated_key_is_not_deleted_once_destroyable_is_cleared() {
    let (world, replica) = World::active();
    let mut web = replica.client_of("web");
    let old = rotate(&mut web, "key", Duration::from_secs(8));
    let destroyable =
        |on| SetAttribute { key: old, change: AttributeChange::Set(Attribute::Destroyable, on) };
    web.call(&destroyable(false)).unwrap();
    world.advance(2 * HOUR);
    assert!(keys_after_maintenance(&replica, &mut web).contains(&old));
    web.call(&destroyable(true)).unwrap();
    assert!(!keys_after_maintenance(&replica, &mut web).contains(&old));
}

#[test]
fn a_clock_jump_does_not_prune_revocations() {
    let (world, replica) = World::active();
    let mut web = replica.client();
    let token = web.login("web", PASSWORD).unwrap().token;
    web.call(&Logout).unwrap();
    let resume = || Resume { token: SessionToken(token.0.duplicate()) };
    world.set_clock_offset(60 * DAY);
    for _ in 0..2 {
        replica.client_of("web").call(&Logout).unwrap();
    }
    world.set_clock_offset(Duration::ZERO);
    assert_eq!(replica.client().refused(&resume()), RefusalCode::SessionEnded);
    assert_eq!(world.replica(1).client().refused(&resume()), RefusalCode::SessionEnded);
}

#[test]
fn a_clock_jump_causes_no_lockout() {
    let (world, replica) = World::active();
    let mut root = replica.client_of("root");
    world.set_clock_offset(60 * DAY);
    for n in 0..6 {
        assert_eq!(
            replica.client().login("root", &format!("guess {n}")).unwrap_err().code,
            RefusalCode::BadCredentials
        );
    }
    assert_eq!(
        replica.client().login("root", PASSWORD).unwrap_err().code,
        RefusalCode::AccountLocked
    );
    let secret = Some(secret("correct horse battery staple"));
    let mut other = replica.client();
    world.set_clock_offset(Duration::ZERO);
    other.login("root", PASSWORD).unwrap();

    // A wrong clock during `ChangeUnseal` does not block later cluster key rotations, either.
    world.set_clock_offset(60 * DAY);
    let mut ahead = replica.client_of("root");
    ahead.call(&ChangeUnseal { method: UnsealMethod::Passphrase, secret }).unwrap();
    world.set_clock_offset(Duration::ZERO);
    root.call(&Random { length: 1 }).unwrap();
    assert_eq!(root.refused(&RotateClusterKey), RefusalCode::Overloaded);
    replica.engine.run_maintenance(replica.now()).unwrap();
    root.call(&RotateClusterKey).unwrap();
}
