//! Rotating the cluster key and changing the unseal method while replicas keep running.

use core::time::Duration;

use keycore_engine::{LeftBehind, OpenError, ResealOutcome, UnsealError};
use keycore_store::{Change, Kind, RecordId, Store};
use keycore_wire::{
    Attributes, ChangeUnseal, ClusterInfo, InitializeCluster, KeyAlgorithm, KeySelector, ListKeys,
    Ping, RefusalCode, Resume, RotateClusterKey, Secret, Sign, SignatureScheme, UnsealMethod,
    ZeroizeCluster,
};

use crate::harness::{Client, PASSWORD, Replica, World};
use crate::identity::{Ca, csr};
use crate::key_lifetimes::session_key;

const CLUSTER: Kind = Kind(1);
const HANDOVER: Kind = Kind(48);
const ROTATION: Kind = Kind(49);
const RESTORED: Kind = Kind(44);

/// Returns the generations of the cluster key that records were sealed with.
fn generations(store: &mut dyn Store) -> Vec<u32> {
    let sealed = store.walk(None, 10_000).unwrap();
    let generation_of = |sealed: &[u8]| match sealed[0] {
        1 => 1,
        _ => u32::from_be_bytes(sealed[1..5].try_into().unwrap()),
    };
    let sealed_records = sealed.iter().filter(|(kind, _)| *kind != CLUSTER);
    let mut generations: Vec<_> =
        sealed_records.map(|(_, record)| generation_of(&record.sealed)).collect();
    generations.sort_unstable();
    generations.dedup();
    generations
}

fn generate_keys(replica: &Replica, labels: core::ops::Range<usize>) {
    let mut web = replica.client_of("web");
    for n in labels {
        web.generate(KeyAlgorithm::Ed25519, Attributes::SIGN, &format!("key-{n}"));
    }
}

/// Signs with every key of the user, and returns their number.
fn sign_with_all(client: &mut Client) -> usize {
    let mut count = 0;
    let mut after = None;
    loop {
        let page = client.call(&ListKeys { after, limit: 100 }).unwrap();
        for key in &page.keys {
            let scheme = SignatureScheme::Ed25519;
            client.call(&Sign { key: key.id, scheme, message: b"message" }).unwrap();
            count += 1;
        }
        after = page.keys.last().map(|key| key.id);
        if !page.more {
            return count;
        }
    }
}

fn reseal(replica: &Replica) -> ResealOutcome {
    replica.engine.reseal(replica.now()).unwrap()
}

fn finish_rotation(replica: &Replica) {
    for _ in 0..1000 {
        match reseal(replica) {
            ResealOutcome::Batch => {}
            ResealOutcome::Complete => return,
            ResealOutcome::Idle => panic!("another replica holds the claim"),
        }
    }
    panic!("the rotation did not complete");
}

fn generation(replica: &Replica) -> u32 {
    replica.client().call(&ClusterInfo).unwrap().unseal.unwrap().generation.unwrap()
}

#[test]
fn all_records_are_resealed_while_two_replicas_serve() {
    let (world, first) = World::active();
    let second = world.replica(1);
    generate_keys(&first, 0..200);
    let mut first_client = first.client_of("web");
    let mut second_client = second.client_of("web");
    assert_eq!(generations(&mut *world.store()), [1]);

    let mut root = first.client_of("root");
    let status = root.call(&RotateClusterKey).unwrap().unseal.unwrap();
    let progress = status.resealing.unwrap();
    assert_eq!((status.generation, progress.done), (Some(2), 0));
    assert_eq!(root.refused(&RotateClusterKey), RefusalCode::WrongClusterState);
    // The sibling has not seen the rotation yet, but reads and writes with the new generation, too.
    generate_keys(&second, 200..210);
    assert_eq!(generations(&mut *world.store()), [1, 2]);
    let mut batches = 0;
    while reseal(&first) == ResealOutcome::Batch {
        batches += 1;
        assert_eq!(reseal(&second), ResealOutcome::Idle, "one at a time");
        assert_eq!(sign_with_all(&mut first_client), 210 + batches - 1);
        assert_eq!(sign_with_all(&mut second_client), 210 + batches - 1);
        generate_keys(
            if batches % 2 == 0 { &first } else { &second },
            1000 + batches..1001 + batches,
        );
        let reported =
            first.client().call(&ClusterInfo).unwrap().unseal.unwrap().resealing.unwrap();
        assert!(
            reported.done <= reported.total && reported.total == progress.total,
            "{reported:?}"
        );
    }
    assert!(batches > 3, "{batches} batches");
    assert_eq!(generations(&mut *world.store()), [2]);
    assert!(world.store().scan(ROTATION, None, None, 1).unwrap().is_empty());
    let reported =
        first.audit.map(&first.engine, |entry| format!("{} {}", entry.operation, entry.detail));
    let complete =
        |line: &String| line.starts_with("ClusterKeyRotated generation 2 of the cluster key");
    assert!(reported.iter().any(complete), "{reported:?}");

    // All replicas find old and new names, including one that starts now.
    second.follow();
    for replica in [&first, &second, &world.replica(2)] {
        assert_eq!(generation(replica), 2);
        let mut web = replica.client_of("web");
        assert_eq!(sign_with_all(&mut web), 210 + batches);
        let label = KeySelector::Label("key-7".parse().unwrap());
        web.call(&keycore_wire::FindKey { key: label }).unwrap();
    }
    assert_eq!(reseal(&first), ResealOutcome::Idle);
    root.call(&RotateClusterKey).unwrap();
    finish_rotation(&first);
    assert_eq!(generations(&mut *world.store()), [3]);
}

#[test]
fn tokens_last_until_the_old_generation_is_dropped() {
    let (world, first) = World::active();
    let second = world.replica(1);
    let old = first.client().login("web", PASSWORD).unwrap().token;
    let mut logged_in = first.client_of("web");
    first.client_of("root").call(&RotateClusterKey).unwrap();
    let resume = |replica: &Replica, token: &keycore_wire::SessionToken| {
        let token = keycore_wire::SessionToken(token.0.duplicate());
        replica.client().call(&Resume { token }).map_err(|refusal| refusal.code)
    };
    // A token of the new generation is valid at once, even on a replica that does not know this
    // generation yet.
    let new = first.client().login("web", PASSWORD).unwrap().token;
    resume(&second, &new).unwrap();
    // Resuming with a token returns one of the same generation.
    let again = resume(&second, &old).unwrap().token;
    finish_rotation(&first);
    second.follow();
    for replica in [&first, &second] {
        for token in [&old, &again] {
            assert_eq!(resume(replica, token).unwrap_err(), RefusalCode::SessionEnded);
        }
        resume(replica, &new).unwrap();
    }
    // A connection that is already logged in stays logged in.
    logged_in.generate(KeyAlgorithm::P256, Attributes::SIGN, "after");
}

#[test]
fn another_replica_resumes_a_dead_replicas_rotation() {
    let (world, first) = World::active();
    generate_keys(&first, 0..100);
    first.client_of("root").call(&RotateClusterKey).unwrap();
    assert_eq!(reseal(&first), ResealOutcome::Batch);
    drop(first);
    let second = world.replica(1);
    assert_eq!(reseal(&second), ResealOutcome::Idle, "the first one may still be resealing");
    world.advance(Duration::from_secs(11));
    finish_rotation(&second);
    assert_eq!(generations(&mut *world.store()), [2]);
    assert_eq!(sign_with_all(&mut second.client_of("web")), 100);
}

#[test]
fn a_damaged_record_blocks_the_rotation_and_is_reported() {
    let (world, replica) = World::active();
    generate_keys(&replica, 0..3);
    let mut store = world.store();
    let secret = Kind(5);
    let damaged = store.scan(secret, None, None, 1).unwrap().remove(0);
    let mut sealed = damaged.sealed.clone();
    *sealed.last_mut().unwrap() ^= 1;
    let change = Change::Reseal { kind: secret, id: damaged.id, expect: damaged.version, sealed };
    let revision = store.revision().unwrap();
    store.commit(revision, &[change]).unwrap();
    replica.client_of("root").call(&RotateClusterKey).unwrap();
    let error = replica.engine.reseal(replica.now()).unwrap_err();
    assert!(error.contains("of kind 5 is damaged"), "{error}");
    assert!(generations(&mut *store).contains(&1));
}

#[test]
fn the_unseal_method_changes_while_replicas_serve() {
    let (world, first) = World::active();
    let second = world.replica(1);
    generate_keys(&first, 0..3);
    let mut root = first.client_of("root");
    let change = |method, secret: Option<&[u8]>| ChangeUnseal {
        method,
        secret: secret.map(|secret| Secret::new(secret.to_vec())),
    };
    let three_of_five = UnsealMethod::Custodians { needed: 3, of: 5 };
    for wrong in [
        change(UnsealMethod::Passphrase, None),
        change(three_of_five, Some(b"correct horse battery staple")),
        // A change to custodians takes two steps, see `custodians.rs`.
        change(three_of_five, None),
    ] {
        assert_eq!(root.refused(&wrong), RefusalCode::Malformed);
    }
    for invalid in [
        change(UnsealMethod::Secret, Some(b"correct horse battery staple, which is no key")),
        change(UnsealMethod::Passphrase, Some(b"too short")),
    ] {
        assert_eq!(root.refused(&invalid), RefusalCode::UnsealSecretUnfit);
    }
    let passphrase = b"correct horse battery staple";
    root.call(&change(UnsealMethod::Passphrase, Some(passphrase))).unwrap();
    assert_eq!(
        root.refused(&change(UnsealMethod::Passphrase, Some(passphrase))),
        RefusalCode::Overloaded
    );
    assert_eq!(root.refused(&RotateClusterKey), RefusalCode::Overloaded);
    // Both replicas keep running. The second one receives the new key, so it can follow a rotation.
    second.follow();
    generate_keys(&second, 3..5);
    let run_maintenance =
        |replica: &Replica| replica.engine.run_maintenance(replica.now()).unwrap();
    run_maintenance(&first);
    assert_eq!(world.store().scan(HANDOVER, None, None, 9).unwrap().len(), 1);
    world.advance(Duration::from_secs(10));
    run_maintenance(&first);
    assert!(world.store().scan(HANDOVER, None, None, 9).unwrap().is_empty());
    let old = world.unsealed_by(2, Some(&[7; 32])).err().unwrap();
    assert!(matches!(old, OpenError::Unseal(UnsealError::WrongSecret)), "{old}");
    let third = world.unsealed_by(2, Some(passphrase)).unwrap();
    root.call(&RotateClusterKey).unwrap();
    finish_rotation(&first);
    for replica in [&first, &second, &third] {
        assert_eq!(sign_with_all(&mut replica.client_of("web")), 5);
    }
    let reported =
        first.audit.map(&first.engine, |entry| format!("{} {}", entry.operation, entry.detail));
    assert!(reported.contains(&"ChangeUnseal passphrase".to_owned()), "{reported:?}");
}

/// The handover is sealed with the new generation, which a replica that lags behind does not have
/// yet.
#[test]
fn an_unseal_change_waits_for_replicas_to_follow_a_rotation() {
    let (world, first) = World::active();
    let second = world.replica(1);
    generate_keys(&first, 0..1);
    let mut root = first.client_of("root");
    root.call(&RotateClusterKey).unwrap();
    let secret = || Some(Secret::new(b"correct horse battery staple".to_vec()));
    let change = || ChangeUnseal { method: UnsealMethod::Passphrase, secret: secret() };
    assert_eq!(root.refused(&change()), RefusalCode::Overloaded);
    finish_rotation(&first);
    assert_eq!(
        root.refused(&change()),
        RefusalCode::Overloaded,
        "the second one may not have followed yet"
    );
    // Another rotation leaves no replica behind.
    root.call(&RotateClusterKey).unwrap();
    finish_rotation(&first);
    second.follow();
    world.advance(Duration::from_secs(10));
    first.engine.run_maintenance(first.now()).unwrap();
    root.call(&change()).unwrap();
    second.follow();
    assert_eq!(sign_with_all(&mut second.client_of("web")), 1);
}

#[test]
fn a_failure_to_build_the_reply_keeps_the_old_unseal_method() {
    let (world, first) = World::active();
    let mut root = first.client_of("root");
    let mut store = world.store();
    let garbage = |sealed| Change::Put {
        kind: RESTORED,
        id: RecordId([0; 16]),
        expect: None,
        sealed,
        index: Vec::new(),
        group: None,
    };
    let base = store.revision().unwrap();
    let expect = store.commit(base, &[garbage(vec![2; 64])]).unwrap();
    let secret = Some(Secret::new(b"correct horse battery staple".to_vec()));
    assert_eq!(
        root.refused(&ChangeUnseal { method: UnsealMethod::Passphrase, secret }),
        RefusalCode::Internal
    );
    let delete = Change::Delete { kind: RESTORED, id: RecordId([0; 16]), expect };
    store.commit(expect, &[delete]).unwrap();
    world.unsealed_by(1, Some(&[7; 32])).unwrap();
}

/// Otherwise it would sign for deleted users and with deleted keys until its process ends.
#[test]
fn a_replica_that_missed_the_handover_stops_serving() {
    let (world, first) = World::active();
    let second = world.replica(1);
    generate_keys(&first, 0..1);
    let mut second_client = second.client_of("web");
    assert_eq!(sign_with_all(&mut second_client), 1);
    let key = second_client.call(&ListKeys { after: None, limit: 1 }).unwrap().keys[0].id;
    second_client.call(&session_key("of-a-session")).unwrap();
    let passphrase = b"correct horse battery staple";
    let change = ChangeUnseal {
        method: UnsealMethod::Passphrase,
        secret: Some(Secret::new(passphrase.to_vec())),
    };
    first.client_of("root").call(&change).unwrap();
    world.advance(Duration::from_secs(11));
    first.engine.run_maintenance(first.now()).unwrap();
    assert_eq!(second.engine.left_behind(), None);
    let error = second.engine.follow(second.now()).unwrap_err().to_string();
    assert!(error.contains("restart it"), "{error}");
    assert_eq!(second.engine.left_behind(), Some(&LeftBehind::MethodChanged));
    let sign = Sign { key, scheme: SignatureScheme::Ed25519, message: b"message" };
    assert_eq!(second_client.refused(&sign), RefusalCode::ShuttingDown);
    assert_eq!(
        second_client.refused(&ListKeys { after: None, limit: 1 }),
        RefusalCode::ShuttingDown
    );
    assert_eq!(second.client().login("web", PASSWORD).unwrap_err().code, RefusalCode::ShuttingDown);
    second_client.call(&Ping).unwrap();
    let reported =
        second.audit.map(&second.engine, |entry| format!("{} {}", entry.operation, entry.detail));
    assert!(
        reported.iter().any(|line| line.contains("was changed while this engine did not follow")),
        "{reported:?}"
    );
    // It does not clean up the store either, because its state may be stale.
    world.advance(Duration::from_hours(13));
    let before = world.store().revision().unwrap();
    second.engine.run_maintenance(second.now()).unwrap();
    assert_eq!(world.store().revision().unwrap(), before);
    first.engine.run_maintenance(first.now()).unwrap();
    assert_ne!(world.store().revision().unwrap(), before);

    // Its process is restarted.
    let restarted = world.unsealed_by(1, Some(passphrase)).unwrap();
    assert_eq!(sign_with_all(&mut restarted.client_of("web")), 1);
}

/// It can't know which generation is current, or which cluster its certificate belongs to.
#[test]
fn a_replica_that_was_left_behind_neither_reseals_nor_presents_a_certificate() {
    let (world, first) = World::active();
    let second = world.replica(1);
    generate_keys(&first, 0..1);
    let mut root = first.client_of("root");
    let request = csr(&mut root);
    Ca::new().set(&mut root, &request).unwrap();
    root.call(&RotateClusterKey).unwrap();
    second.follow();
    assert!(second.engine.cluster_identity().is_some());
    finish_rotation(&first);
    world.advance(Duration::from_secs(11));
    first.engine.run_maintenance(first.now()).unwrap();
    let secret = Some(Secret::new(b"correct horse battery staple".to_vec()));
    root.call(&ChangeUnseal { method: UnsealMethod::Passphrase, secret }).unwrap();
    world.advance(Duration::from_secs(11));
    first.engine.run_maintenance(first.now()).unwrap();

    // It still has two generations, so it assumes that the rotation is in progress and that no
    // replica is working on it.
    assert!(
        second.engine.reseal(second.now()).is_err(),
        "it can't read the cluster's record any more"
    );
    second.engine.follow(second.now()).unwrap_err();
    assert_eq!(second.engine.left_behind(), Some(&LeftBehind::MethodChanged));
    let before = world.store().revision().unwrap();
    for _ in 0..3 {
        assert_eq!(reseal(&second), ResealOutcome::Idle);
        assert!(second.engine.cluster_identity().is_none());
    }
    assert_eq!(world.store().revision().unwrap(), before);
    assert!(first.engine.cluster_identity().is_some());
}

#[test]
fn a_stalled_replica_forgets_a_cluster_that_was_replaced() {
    let (world, first) = World::active();
    let second = world.replica(1);
    generate_keys(&first, 0..1);
    let mut second_client = second.client_of("web");
    assert_eq!(sign_with_all(&mut second_client), 1);
    let cluster = first.client().call(&ClusterInfo).unwrap().cluster.unwrap();
    first.client_of("root").call(&ZeroizeCluster { cluster }).unwrap();
    world.replica(0).client().call(&InitializeCluster).unwrap();
    second.engine.follow(second.now()).unwrap_err();
    assert!(second.engine.is_zeroized());
    assert_eq!(
        second_client.refused(&ListKeys { after: None, limit: 1 }),
        RefusalCode::ShuttingDown
    );
}
