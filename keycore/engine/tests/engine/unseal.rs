//! Unseal methods, and the behaviour of a sealed engine.

use core::time::Duration;

use keycore_engine::{OpenError, UnsealError};
use keycore_store::{Change, Kind, RecordId, StoreError};
use keycore_wire::{
    ActivateCluster, Attributes, ClusterInfo, ClusterState, ClusterStatus, Hello, InitializeBy,
    InitializeCluster, KeyAlgorithm, ListKeys, Login, NewUnseal, Ping, RefusalCode, Resume, Role,
    Secret, SelfTest, UnsealCluster, UnsealMethod, UserList,
};

use crate::harness::{Client, PASSWORD, Replica, World, name, secret};
use crate::hooked::{Hook, Hooked, Next};

const USER: Kind = Kind(2);
/// The record of the backup that a cluster was restored from.
const RESTORED: Kind = Kind(44);
const TWO_OF_THREE: UnsealMethod = UnsealMethod::Custodians { needed: 2, of: 3 };

/// Returns an active cluster that custodians unseal, its shares, and the replica that made it.
fn custodian_cluster() -> (World, Replica, Vec<Secret>) {
    let world = World::new();
    let creator = world.unsealed_by(0, None).unwrap();
    let NewUnseal { status, shares } =
        creator.client().call(&InitializeBy { method: TWO_OF_THREE }).unwrap();
    assert_eq!((status.state, shares.len()), (ClusterState::Initialized, 3));
    creator
        .client()
        .call(&ActivateCluster { admin: name("root"), password: secret(PASSWORD) })
        .unwrap();
    creator.client_of("root").create_user("web", Role::CryptoUser).unwrap();
    (world, creator, shares)
}

/// A sealed replica of an active cluster.
pub(crate) fn sealed() -> (World, Replica) {
    let (world, _creator, _shares) = custodian_cluster();
    let sealed = world.unsealed_by(1, None).unwrap();
    (world, sealed)
}

fn submit(client: &mut Client, part: &[u8]) -> Result<ClusterStatus, RefusalCode> {
    client.call(&UnsealCluster { part: Secret::new(part.to_vec()) }).map_err(|refusal| refusal.code)
}

fn progress(status: &ClusterStatus) -> (ClusterState, u8) {
    (status.state, status.unseal.as_ref().unwrap().shares_given)
}

/// If the reply did not contain the shares, nobody could unseal the cluster.
#[test]
fn shares_are_returned_even_if_the_status_cannot_be_read() {
    let world = World::new();
    let creator = world.unsealed_by(0, None).unwrap();
    let mut store = world.store();
    // The record of a restore is read once there is a cluster key to decrypt it.
    let garbage = Change::Put {
        kind: RESTORED,
        id: RecordId([0; 16]),
        expect: None,
        sealed: vec![2; 64],
        index: Vec::new(),
        group: None,
    };
    let base = store.revision().unwrap();
    let expect = store.commit(base, &[garbage]).unwrap();
    let NewUnseal { status, shares } =
        creator.client().call(&InitializeBy { method: TWO_OF_THREE }).unwrap();
    assert_eq!((status.state, shares.len()), (ClusterState::Initialized, 3));
    assert!(status.cluster.is_some());
    let unseal = status.unseal.unwrap();
    assert_eq!((unseal.method, unseal.generation), (TWO_OF_THREE, Some(1)));
    assert_eq!(creator.client().refused(&ClusterInfo), RefusalCode::Internal);

    let delete = Change::Delete { kind: RESTORED, id: RecordId([0; 16]), expect };
    let base = store.revision().unwrap();
    store.commit(base, &[delete]).unwrap();
    let status = creator.client().call(&ClusterInfo).unwrap();
    assert_eq!(status.unseal.unwrap(), unseal, "as in the first reply");
}

#[test]
fn a_sealed_engine_only_reports_its_status() {
    let (_world, sealed) = sealed();
    let mut client = sealed.raw_client();
    let hello = client.call(&Hello::new("test")).unwrap();
    assert_eq!((hello.state, hello.cluster.is_some()), (ClusterState::Sealed, true));
    client.call(&Ping).unwrap();
    let status = client.call(&ClusterInfo).unwrap();
    assert_eq!((progress(&status), status.users), ((ClusterState::Sealed, 0), 0));
    assert_eq!(status.unseal.unwrap().method, TWO_OF_THREE);
    assert_eq!(client.login("root", PASSWORD).unwrap_err().code, RefusalCode::Sealed);
    assert_eq!(client.refused(&InitializeCluster), RefusalCode::Sealed);
    assert_eq!(client.refused(&InitializeBy { method: TWO_OF_THREE }), RefusalCode::Sealed);
    let activate = ActivateCluster { admin: name("mallory"), password: secret(PASSWORD) };
    assert_eq!(client.refused(&activate), RefusalCode::Sealed);
    assert_eq!(client.refused(&UserList { after: None, limit: 1 }), RefusalCode::Sealed);
    assert_eq!(client.refused(&ListKeys { after: None, limit: 1 }), RefusalCode::Sealed);
    assert_eq!(client.refused(&SelfTest), RefusalCode::Sealed);
}

#[test]
fn any_two_of_three_shares_unseal_one_replica_and_only_that_one() {
    for [one, two] in [[0, 1], [2, 0], [1, 2]] {
        let (world, creator, shares) = custodian_cluster();
        let token = creator.client().login("web", PASSWORD).unwrap().token;
        let first = world.unsealed_by(1, None).unwrap();
        let second = world.unsealed_by(2, None).unwrap();
        let mut client = first.client();
        let status = submit(&mut client, shares[one].expose()).unwrap();
        assert_eq!(progress(&status), (ClusterState::Sealed, 1));
        // The same share does not count twice, and the reply says so.
        assert_eq!(submit(&mut client, shares[one].expose()), Err(RefusalCode::AlreadyExists));
        assert_eq!(progress(&client.call(&ClusterInfo).unwrap()), (ClusterState::Sealed, 1));
        let padded = [b" \n", shares[two].expose(), b"\n"].concat();
        assert_eq!(progress(&submit(&mut client, &padded).unwrap()), (ClusterState::Active, 0));
        assert_eq!(submit(&mut client, shares[one].expose()), Err(RefusalCode::WrongClusterState));
        assert_eq!(second.client().call(&ClusterInfo).unwrap().state, ClusterState::Sealed);
        // It is the same cluster, with the same users, sessions and keys.
        let mut web = first.client();
        web.call(&Resume { token }).unwrap();
        web.generate(KeyAlgorithm::P256, Attributes::SIGN, "key");
        assert_eq!(
            creator.client_of("web").call(&ListKeys { after: None, limit: 9 }).unwrap().keys.len(),
            1
        );
    }
}

#[test]
fn wrong_shares_are_refused_and_a_failed_set_is_wiped() {
    let (world, _creator, shares) = custodian_cluster();
    let (_other, _, others) = custodian_cluster();
    let replica = world.unsealed_by(1, None).unwrap();
    let mut client = replica.client();
    let mut typo = shares[0].expose().to_vec();
    typo[30] = if typo[30] == b'a' { b'b' } else { b'a' };
    for wrong in [&typo[..], b"", b"a passphrase of some length", others[0].expose(), &[b'x'; 4097]]
    {
        let refused = submit(&mut client, wrong).unwrap_err();
        assert!(
            matches!(refused, RefusalCode::WrongUnsealPart | RefusalCode::Malformed),
            "{refused:?}"
        );
        assert_eq!(progress(&client.call(&ClusterInfo).unwrap()).1, 0);
    }
    // A share that its custodian forged, with a valid check value.
    let genuine =
        keycore_backup::Share::parse(keycore_backup::SharePurpose::Unseal, shares[0].expose())
            .unwrap();
    let forged = keycore_backup::Share::split(
        keycore_backup::SharePurpose::Unseal,
        genuine.split_id(),
        &[1; 32],
        2,
        3,
    )
    .unwrap();
    assert_eq!(
        progress(&submit(&mut client, forged[1].as_bytes()).unwrap()),
        (ClusterState::Sealed, 1)
    );
    assert_eq!(submit(&mut client, shares[0].expose()), Err(RefusalCode::WrongUnsealPart));
    assert_eq!(progress(&client.call(&ClusterInfo).unwrap()), (ClusterState::Sealed, 0));
    submit(&mut client, shares[0].expose()).unwrap();
    assert_eq!(progress(&submit(&mut client, shares[1].expose()).unwrap()).0, ClusterState::Active);
}

#[test]
fn shares_are_kept_for_ten_minutes() {
    let (world, _creator, shares) = custodian_cluster();
    let replica = world.unsealed_by(1, None).unwrap();
    let mut client = replica.client();
    submit(&mut client, shares[0].expose()).unwrap();
    world.advance(Duration::from_secs(599));
    replica.follow();
    assert_eq!(progress(&client.call(&ClusterInfo).unwrap()).1, 1);
    world.advance(Duration::from_secs(1));
    replica.follow();
    assert_eq!(progress(&client.call(&ClusterInfo).unwrap()).1, 0);
    assert_eq!(
        progress(&submit(&mut client, shares[1].expose()).unwrap()),
        (ClusterState::Sealed, 1)
    );
}

#[test]
fn a_sealed_engine_forgets_a_zeroized_cluster() {
    let (world, creator, shares) = custodian_cluster();
    let replica = world.unsealed_by(1, None).unwrap();
    submit(&mut replica.client(), shares[0].expose()).unwrap();
    let cluster = creator.client().call(&ClusterInfo).unwrap().cluster.unwrap();
    creator.client_of("root").call(&keycore_wire::ZeroizeCluster { cluster }).unwrap();
    replica.follow();
    assert_eq!(replica.engine.cluster_state(), ClusterState::Uninitialized);
    assert!(!replica.engine.is_zeroized());
}

#[test]
fn unseal_progress_is_audited_without_the_shares() {
    let (world, _creator, shares) = custodian_cluster();
    let replica = world.unsealed_by(1, None).unwrap();
    let mut client = replica.client();
    submit(&mut client, shares[0].expose()).unwrap();
    submit(&mut client, shares[1].expose()).unwrap();
    let recorded =
        replica.audit.map(&replica.engine, |entry| format!("{} {}", entry.operation, entry.detail));
    assert!(recorded.contains(&"UnsealCluster 1 of 2 shares are in".to_owned()), "{recorded:?}");
    assert!(recorded.contains(&"UnsealCluster unsealed".to_owned()), "{recorded:?}");
    assert!(!recorded.iter().any(|line| line.contains("hsm-unseal-share")), "{recorded:?}");
}

#[test]
fn a_passphrase_is_stretched_and_a_key_is_not() {
    let key = data_encoding::HEXLOWER.encode(&(0..32).map(|n| n * 7).collect::<Vec<u8>>());
    let passphrase = "correct horse battery staple";
    for (secret, method) in [(&*key, UnsealMethod::Secret), (passphrase, UnsealMethod::Passphrase)]
    {
        let world = World::new();
        let replica = world.unsealed_by(0, Some(secret.as_bytes())).unwrap();
        let status = replica.client().call(&InitializeCluster).unwrap();
        assert_eq!(status.unseal.unwrap().method, method);
        world.unsealed_by(1, Some(secret.as_bytes())).unwrap();
        let wrong = world.unsealed_by(2, Some(b"another secret of some length")).err().unwrap();
        assert!(matches!(wrong, OpenError::Unseal(UnsealError::WrongSecret)), "{wrong}");
        // An engine without a secret in its configuration can be unsealed by a request.
        let sealed = world.unsealed_by(3, None).unwrap();
        assert_eq!(
            submit(&mut sealed.client(), b"something else"),
            Err(RefusalCode::WrongUnsealPart)
        );
        let status = submit(&mut sealed.client(), secret.as_bytes()).unwrap();
        assert_eq!(status.state, ClusterState::Initialized);
    }
}

#[test]
fn the_method_can_be_chosen_but_a_passphrase_is_never_used_as_a_key() {
    let world = World::new();
    let replica = world.unsealed_by(0, Some(b"correct horse battery staple")).unwrap();
    let initialize_with = |method| InitializeBy { method };
    assert_eq!(
        replica.client().refused(&initialize_with(UnsealMethod::Secret)),
        RefusalCode::UnsealSecretUnfit
    );
    let none = world.unsealed_by(1, None).unwrap();
    assert_eq!(
        none.client().refused(&initialize_with(UnsealMethod::Passphrase)),
        RefusalCode::UnsealSecretUnfit
    );
    assert_eq!(none.client().refused(&InitializeCluster), RefusalCode::UnsealSecretUnfit);
    for (needed, of) in [(1, 3), (3, 2), (2, 17), (0, 0)] {
        let custodians = UnsealMethod::Custodians { needed, of };
        assert_eq!(none.client().refused(&initialize_with(custodians)), RefusalCode::Malformed);
    }
    let created = replica.client().call(&initialize_with(UnsealMethod::Passphrase)).unwrap();
    assert!(created.shares.is_empty());
    assert_eq!(
        replica.client().refused(&initialize_with(UnsealMethod::Passphrase)),
        RefusalCode::WrongClusterState
    );
}

#[test]
fn guesses_at_a_passphrase_are_throttled() {
    let world = World::new();
    world
        .unsealed_by(0, Some(b"correct horse battery staple"))
        .unwrap()
        .client()
        .call(&InitializeCluster)
        .unwrap();
    let sealed = world.unsealed_by(1, None).unwrap();
    let mut client = sealed.client();
    let refused = (0..200).map(|_| submit(&mut client, b"a guess at the passphrase").unwrap_err());
    assert!(refused.into_iter().any(|code| code == RefusalCode::LoginThrottled));
    let login = Login { user: name("root"), password: secret(PASSWORD) };
    assert_eq!(client.refused(&login), RefusalCode::Sealed);
}

#[test]
fn forged_shares_are_throttled_so_that_they_do_not_fill_the_audit_log() {
    let (world, _creator, shares) = custodian_cluster();
    let sealed = world.unsealed_by(1, None).unwrap();
    let mut client = sealed.client();
    let refused: Vec<_> =
        (0..200).map(|_| submit(&mut client, b"hsm-unseal-share-forged").unwrap_err()).collect();
    let checked = refused.iter().filter(|code| **code == RefusalCode::WrongUnsealPart).count();
    assert!((1..=40).contains(&checked), "{checked} of 200 were checked");
    assert_eq!(refused.last(), Some(&RefusalCode::LoginThrottled));
    let records = sealed.audit.map(&sealed.engine, |entry| entry.operation == "UnsealCluster");
    assert!(records.iter().filter(|unseal| **unseal).count() <= 80, "{}", records.len());
    // The throttle expires.
    world.advance(Duration::from_secs(60));
    submit(&mut client, shares[0].expose()).unwrap();
    assert_eq!(progress(&submit(&mut client, shares[2].expose()).unwrap()).0, ClusterState::Active);
}

/// Custodians must not have to resubmit their shares after a transient disk error.
#[test]
fn shares_are_kept_until_the_cluster_is_open() {
    let (world, _creator, shares) = custodian_cluster();
    let hook = Hook::default();
    let store = Box::new(Hooked { store: world.store(), hook: hook.clone() });
    let replica = world.open(store, 1, 7).unwrap();
    let mut client = replica.client();
    submit(&mut client, shares[0].expose()).unwrap();
    hook.set(|kind| match kind {
        USER => Err(StoreError::Busy { path: "store.db".into() }),
        _ => Ok(Next::Keep),
    });
    assert_eq!(submit(&mut client, shares[1].expose()), Err(RefusalCode::StoreUnavailable));
    assert_eq!(progress(&client.call(&ClusterInfo).unwrap()), (ClusterState::Sealed, 2));
    hook.set(|_| Ok(Next::Remove));
    // Any other share of the same set unseals the engine now.
    assert_eq!(
        progress(&submit(&mut client, shares[2].expose()).unwrap()),
        (ClusterState::Active, 0)
    );
    replica.client_of("web");
}

#[test]
fn whitespace_and_a_byte_order_mark_around_a_secret_are_ignored() {
    const PASSPHRASE: &str = "correct horse battery staple";
    const SAVED: [&str; 3] = [
        "correct horse battery staple ",
        "\u{feff}correct horse battery staple",
        "correct horse battery staple\r\n",
    ];
    for first in [PASSPHRASE, SAVED[0], SAVED[1]] {
        let world = World::new();
        world
            .unsealed_by(0, Some(first.as_bytes()))
            .unwrap()
            .client()
            .call(&InitializeCluster)
            .unwrap();
        for later in SAVED.iter().chain([&PASSPHRASE]) {
            let replica = world.unsealed_by(1, Some(later.as_bytes())).unwrap();
            assert_eq!(
                replica.engine.cluster_state(),
                ClusterState::Initialized,
                "{first:?}, then {later:?}"
            );
        }
        let error = world.unsealed_by(1, Some(b"correct horse battery stable")).err().unwrap();
        assert!(matches!(error, OpenError::Unseal(UnsealError::WrongSecret)));
        assert!(error.to_string().contains("byte order mark"), "{error}");
    }
}
