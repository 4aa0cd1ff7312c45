//! Two engines on one store.

use keycore_wire::{
    Attributes, DeleteKey, KeyAlgorithm, RefusalCode, Role, SignatureScheme, TlsSign,
    UserChangePassword,
};

use crate::harness::{PASSWORD, World, generate, handshake, name, secret};

/// `ClusterInfo` and the follower both lock the store and the snapshot. They must not deadlock.
#[test]
fn cluster_information_and_the_follower_do_not_wait_for_each_other() {
    let (world, first) = World::active();
    let second = world.replica(1);
    let done = core::sync::atomic::AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            for n in 0..100 {
                first
                    .client_of("root")
                    .create_user(&format!("user-{n}"), Role::ApplianceUser)
                    .unwrap();
            }
            done.store(true, core::sync::atomic::Ordering::SeqCst);
        });
        for _ in 0..2 {
            scope.spawn(|| {
                let mut client = second.client();
                while !done.load(core::sync::atomic::Ordering::SeqCst) {
                    client.call(&keycore_wire::ClusterInfo).unwrap();
                }
            });
        }
        while !done.load(core::sync::atomic::Ordering::SeqCst) {
            second.follow();
        }
    });
}

#[test]
fn key_creation_and_deletion_reach_the_other_replica() {
    let (world, first) = World::active();
    let second = world.replica(1);
    let mut first_client = first.client_of("web");
    let mut second_client = second.client_of("web");
    let info = first_client.generate(KeyAlgorithm::P256, Attributes::TLS_SERVER, "tls");
    let message = handshake();
    let scheme = SignatureScheme::EcdsaP256Sha256;
    let sign = TlsSign { key: info.spki_sha256.unwrap(), scheme, site: "www", message: &message };
    second_client.call(&sign).unwrap();
    let (signed, inline) = second_client.call_and_report_inline(&sign);
    assert_eq!((signed.is_ok(), inline), (true, true));

    first_client.call(&DeleteKey { key: info.id }).unwrap();
    assert_eq!(first_client.refused(&sign), RefusalCode::NotFound);
    first.follow();
    assert!(second.engine.applied_revision() < first.engine.applied_revision());
    assert!(second.follow());
    assert_eq!(second.engine.applied_revision(), first.engine.applied_revision());
    assert_eq!(second_client.refused(&sign), RefusalCode::NotFound);
}

#[test]
fn a_password_change_ends_sessions_on_other_replicas() {
    let (world, first) = World::active();
    let second = world.replica(1);
    let mut second_client = second.client_of("web");
    let change = UserChangePassword {
        name: Some(name("web")),
        current: None,
        new: secret("another password"),
    };
    first.client_of("root").call(&change).unwrap();
    second.follow();
    let key = generate(KeyAlgorithm::P256, Attributes::SIGN, "k");
    assert_eq!(second_client.refused(&key), RefusalCode::SessionEnded);
    assert_eq!(
        second.client().login("web", PASSWORD).unwrap_err().code,
        RefusalCode::BadCredentials
    );
}

#[test]
fn concurrent_changes_on_two_replicas_all_succeed() {
    let (world, first) = World::active();
    let second = world.replica(1);
    std::thread::scope(|scope| {
        for (replica, prefix) in [(&first, "a"), (&second, "b")] {
            scope.spawn(move || {
                let mut web = replica.client_of("web");
                for number in 0..10 {
                    web.generate(
                        KeyAlgorithm::Ed25519,
                        Attributes::SIGN,
                        &format!("{prefix}{number}"),
                    );
                    replica.follow();
                }
            });
        }
    });
    let status = first.client().call(&keycore_wire::ClusterInfo).unwrap();
    assert_eq!(status.keys, 20);
}

#[test]
fn only_one_of_two_racing_replicas_gets_a_label() {
    let (world, first) = World::active();
    let second = world.replica(1);
    let created: usize = std::thread::scope(|scope| {
        let threads = [&first, &second].map(|replica| {
            scope.spawn(move || {
                let mut web = replica.client_of("web");
                let results = (0..5).map(|number| {
                    web.call(&generate(
                        KeyAlgorithm::Ed25519,
                        Attributes::SIGN,
                        &format!("k{number}"),
                    ))
                    .is_ok()
                });
                results.filter(|created| *created).count()
            })
        });
        threads.into_iter().map(|handle| handle.join().unwrap()).sum()
    });
    assert_eq!(created, 5);
}
