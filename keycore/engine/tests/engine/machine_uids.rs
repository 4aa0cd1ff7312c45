//! The same uid can belong to different programs on different machines, so uids are per machine.

use keycore_wire::{
    PeerLogin, RefusalCode, Role, UserCreate, UserDelete, UserInfo, UserList, UserSetPeerUid,
};

use crate::harness::{Client, PEER, Replica, World, name, random_key};

/// The first replica of machine 1, and of machine 2.
const SECOND: u16 = 64;
const THIRD: u16 = 128;

/// The uid of all connections here.
const UID: u32 = match PEER {
    keycore_engine::Peer::Local { uid, .. } => uid,
    keycore_engine::Peer::Remote { .. } => 0,
};

fn create(user: &str, peer_uid: Option<u32>) -> UserCreate {
    UserCreate {
        idempotency_key: random_key(),
        name: name(user),
        role: Role::CryptoUser,
        password: None,
        peer_uid,
    }
}

fn set(user: &str, peer_uid: Option<u32>) -> UserSetPeerUid {
    UserSetPeerUid { name: name(user), peer_uid }
}

fn logs_in(replica: &Replica, user: &str) -> bool {
    replica.follow();
    match replica.client().call(&PeerLogin { user: name(user) }) {
        Ok(_) => true,
        Err(refusal) => {
            assert_eq!(refusal.code, RefusalCode::BadCredentials);
            false
        }
    }
}

fn listed(client: &mut Client, user: &str) -> UserInfo {
    let page = client.call(&UserList { after: None, limit: 256 }).unwrap();
    page.users.into_iter().find(|info| info.name == name(user)).unwrap()
}

#[test]
fn a_uid_logs_in_on_the_machine_that_it_was_set_on() {
    let (world, first) = World::active();
    let second = world.replica(SECOND);
    let third = world.replica(THIRD);
    let [mut local, mut remote, mut third_admin] =
        [&first, &second, &third].map(|r| r.client_of("root"));
    local.call(&create("proxy", Some(UID))).unwrap();
    assert!(logs_in(&first, "proxy") && logs_in(&world.replica(1), "proxy"));
    assert!(!logs_in(&second, "proxy"), "uids are per machine");

    // Another user can have the uid there, and only one.
    let created = remote.call(&create("mail", Some(UID))).unwrap();
    assert_eq!(created.peer_uid, Some(UID));
    assert!(logs_in(&second, "mail") && !logs_in(&first, "mail") && !logs_in(&third, "mail"));
    assert_eq!(remote.refused(&set("proxy", Some(UID))), RefusalCode::AlreadyExists);
    assert_eq!(remote.refused(&create("other", Some(UID))), RefusalCode::AlreadyExists);
    third_admin.call(&set("proxy", Some(UID))).unwrap();
    assert!(logs_in(&third, "proxy"));

    // Each machine lists only its own uid.
    remote.call(&set("proxy", Some(UID + 1))).unwrap();
    let uids =
        [&mut local, &mut remote, &mut third_admin].map(|root| listed(root, "proxy").peer_uid);
    assert_eq!(uids, [Some(UID), Some(UID + 1), Some(UID)]);
    remote.call(&set("proxy", Some(UID + 1))).unwrap();
    remote.call(&set("proxy", Some(UID + 2))).unwrap();
    assert_eq!(listed(&mut remote, "proxy").peer_uid, Some(UID + 2));
}

#[test]
fn the_last_uid_of_a_passwordless_user_cannot_be_removed() {
    let (world, first) = World::active();
    let second = world.replica(SECOND);
    let [mut local, mut remote] = [&first, &second].map(|replica| replica.client_of("root"));
    assert_eq!(remote.refused(&create("proxy", None)), RefusalCode::NoCredential);
    remote.call(&create("proxy", Some(UID))).unwrap();
    assert_eq!(remote.refused(&set("proxy", None)), RefusalCode::NoCredential);
    local.call(&set("proxy", Some(UID))).unwrap();
    remote.call(&set("proxy", None)).unwrap();
    assert!(logs_in(&first, "proxy") && !logs_in(&second, "proxy"));
    assert_eq!(local.refused(&set("proxy", None)), RefusalCode::NoCredential);
}

#[test]
fn a_deleted_user_leaves_no_uid_on_any_machine() {
    let (world, first) = World::active();
    let second = world.replica(SECOND);
    let [mut local, mut remote] = [&first, &second].map(|replica| replica.client_of("root"));
    remote.call(&create("proxy", Some(UID))).unwrap();
    local.call(&UserDelete { name: name("proxy") }).unwrap();
    remote.call(&create("next", Some(UID))).unwrap();
    assert!(logs_in(&second, "next"));
}

#[test]
fn user_creation_is_idempotent_across_machines() {
    let (world, first) = World::active();
    let second = world.replica(SECOND);
    let [mut local, mut remote] = [&first, &second].map(|replica| replica.client_of("root"));
    let request = create("proxy", Some(UID));
    let created = remote.call(&request).unwrap();
    assert_eq!(remote.call(&request).unwrap(), created);
    assert_eq!(local.call(&request).unwrap(), UserInfo { peer_uid: None, ..created });
    let differs = UserCreate { peer_uid: Some(UID + 1), ..request };
    assert_eq!(local.refused(&differs), RefusalCode::AlreadyExists);
}
