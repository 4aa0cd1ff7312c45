//! Remote clients that the store admits by their certificates.

use keycore_engine::{Admission, LoopLoad, Peer};
use keycore_wire::{
    AdmitClient, CertificateSha256, ConfirmClient, Hello, ListClients, LoginChallenge, MAX_PAGE,
    PeerLogin, Random, RefusalCode, RemoveClient, RequireAdmission, Role, TRUST_ANCHOR_USER,
    UserChangePassword, UserList,
};

use crate::harness::{Client, PASSWORD, Replica, World, name, secret};

/// The uid of the harness's local clients.
const OWN_UID: u32 = 1000;

/// Returns a cluster that admits the certificates 1 and 2, and a client of `trust-anchor`.
fn key_machine() -> (World, Replica, Client) {
    let (world, replica) = World::active_with(|options| options.uid = Some(OWN_UID));
    let mut root = replica.client_of("root");
    for user in [TRUST_ANCHOR_USER, "ca"] {
        root.create_user(user, Role::CryptoUser).unwrap();
    }
    let mut anchor = replica.client_of(TRUST_ANCHOR_USER);
    for number in [1, 2] {
        anchor.call(&admit(number)).unwrap();
    }
    anchor.call(&RequireAdmission).unwrap();
    (world, replica, anchor)
}

fn certificate(number: u16) -> CertificateSha256 {
    let mut hash = [7; 32];
    hash[..2].copy_from_slice(&number.to_be_bytes());
    CertificateSha256(hash)
}

fn admit(number: u16) -> AdmitClient {
    let machine = format!("web{number}").parse().unwrap();
    let trust_anchor = CertificateSha256([1; 32]);
    AdmitClient { name: machine, certificate: certificate(number), trust_anchor, user: name("web") }
}

fn connect(replica: &Replica, peer: Peer) -> Client {
    let connection = replica.engine.connect(peer);
    let mut client = Client { replica: replica.clone(), connection, loop_load: LoopLoad::Busy };
    client.call(&Hello::new("test")).unwrap();
    client
}

/// All web machines have the same address, as behind a NAT.
fn web_machine(replica: &Replica, number: u16) -> Client {
    let address = "192.0.2.1:4000".parse().unwrap();
    connect(replica, Peer::Remote { address, certificate: certificate(number) })
}

fn local(replica: &Replica, uid: u32) -> Client {
    connect(replica, Peer::Local { uid, gid: uid, pid: 1 })
}

#[test]
fn a_web_machine_logs_in_without_a_commit_and_is_named_in_the_log() {
    let (world, replica, _) = key_machine();
    let revision = world.store().revision().unwrap();
    let mut web1 = web_machine(&replica, 1);
    web1.call(&PeerLogin { user: name("web") }).unwrap();
    web1.call(&Random { length: 1 }).unwrap();
    web_machine(&replica, 2).login("web", "an outdated password").unwrap();
    assert_eq!(world.store().revision().unwrap(), revision);
    let records = replica.audit.map(&replica.engine, |entry| {
        (entry.operation.to_owned(), entry.detail.split(';').next().unwrap().to_owned())
    });
    let expected = [("PeerLogin", "from web1"), ("Random", "from web1"), ("Login", "from web2")];
    let expected = expected.map(|(operation, detail)| (operation.to_owned(), detail.to_owned()));
    assert!(records.ends_with(&expected), "{records:?}");

    assert_eq!(web1.refused(&PeerLogin { user: name("ca") }), RefusalCode::BadCredentials);
    assert_eq!(web1.login("ca", "a wrong password").unwrap_err().code, RefusalCode::BadCredentials);
    web1.login("ca", PASSWORD).unwrap();
}

#[test]
fn a_web_machine_can_stop_neither_another_one_nor_an_admin() {
    let (_world, replica, _) = key_machine();
    let mut thief = web_machine(&replica, 1);
    for guess in (0..40).map(|number| format!("wrong guess {number}")) {
        thief.login("web", &guess).unwrap();
        assert_eq!(thief.login("root", &guess).unwrap_err().code, RefusalCode::PermissionDenied);
        for user in ["web", "root"] {
            let challenge = LoginChallenge { user: name(user), password: secret(&guess) };
            assert_eq!(thief.refused(&challenge), RefusalCode::PermissionDenied);
        }
        let new = secret("the thief's password");
        let change = UserChangePassword { name: None, current: Some(secret(PASSWORD)), new };
        assert_eq!(thief.refused(&change), RefusalCode::PermissionDenied);
        thief.login("nobody", &guess).unwrap_err();
    }
    assert_eq!(thief.login("ca", PASSWORD).unwrap_err().code, RefusalCode::LoginThrottled);
    web_machine(&replica, 2).call(&PeerLogin { user: name("web") }).unwrap();
    let users = replica.client_of("web").call(&UserList { after: None, limit: 10 }).unwrap().users;
    assert!(users.iter().all(|user| !user.locked), "{users:?}");
}

#[test]
fn a_removal_holds_on_every_replica_and_is_permanent() {
    let (world, replica, mut anchor) = key_machine();
    let running = world.replica(1);
    let [mut web1, mut web2] = [1, 2].map(|number| web_machine(&running, number));
    let login = PeerLogin { user: name("web") };
    web1.call(&login).unwrap();
    web2.call(&login).unwrap();
    for _ in 0..2 {
        anchor.call(&RemoveClient { name: admit(1).name }).unwrap();
    }
    running.follow();
    assert_eq!(web1.refused(&Random { length: 1 }), RefusalCode::PermissionDenied);
    assert_eq!(web1.login("web", PASSWORD).unwrap_err().code, RefusalCode::PermissionDenied);
    assert_eq!(web2.refused(&Random { length: 1 }), RefusalCode::SessionEnded);
    web2.call(&login).unwrap();
    for replica in [&replica, &running, &world.replica(2)] {
        let verdicts = [1, 2, 3].map(|number| replica.engine.admission(certificate(number)));
        assert_eq!(verdicts, [Admission::Refused, Admission::Admitted, Admission::Refused]);
    }
    assert_eq!(anchor.refused(&admit(1)), RefusalCode::AlreadyExists);
    assert_eq!(anchor.refused(&RemoveClient { name: admit(3).name }), RefusalCode::NotFound);
    // Only the first half of the hash is the record's id.
    let mut similar = certificate(2);
    similar.0[31] ^= 1;
    assert_eq!(replica.engine.admission(similar), Admission::Refused);
}

#[test]
fn a_machine_confirms_one_of_its_own_certificates() {
    let (_world, replica, mut anchor) = key_machine();
    for number in [3, 4] {
        let trust_anchor = CertificateSha256([2; 32]);
        anchor.call(&AdmitClient { name: admit(1).name, trust_anchor, ..admit(number) }).unwrap();
    }
    let mut states_after = |number| {
        let mut client = web_machine(&replica, number);
        client.call(&PeerLogin { user: name("web") }).unwrap();
        client.call(&ConfirmClient).unwrap();
        let list = anchor.call(&ListClients { after: None }).unwrap();
        let state = |it: &keycore_wire::ClientInfo| match (it.is_removed, it.is_replaced) {
            (true, _) => "removed",
            (false, true) => "replaced",
            (false, false) => "used",
        };
        list.clients.iter().map(state).collect::<Vec<_>>()
    };
    assert_eq!(states_after(2), ["used"; 4]);
    assert_eq!(states_after(3), ["replaced", "used", "used", "removed"]);
    assert_eq!(states_after(1), ["used", "used", "replaced", "removed"]);
    assert_eq!(replica.client_of("web").refused(&ConfirmClient), RefusalCode::PermissionDenied);
    anchor.call(&RemoveClient { name: admit(1).name }).unwrap();
    for number in [1, 3, 4] {
        assert_eq!(replica.engine.admission(certificate(number)), Admission::Refused);
    }
}

#[test]
fn a_cluster_without_records_leaves_the_verdict_to_its_settings() {
    let (_world, replica) = World::active();
    assert_eq!(replica.engine.admission(certificate(1)), Admission::Unmanaged);
    let mut remote = web_machine(&replica, 1);
    let login = PeerLogin { user: name("web") };
    assert_eq!(remote.refused(&login), RefusalCode::BadCredentials);
    assert_eq!(local(&replica, 0).refused(&login), RefusalCode::BadCredentials);
    remote.login("web", "a wrong password").unwrap_err();
    remote.login("root", PASSWORD).unwrap();
    assert_eq!(remote.call(&ListClients { after: None }).unwrap().enforced_by, None);
}

#[test]
fn only_the_trust_anchor_with_the_engines_uid_changes_the_clients() {
    let (_world, replica, mut anchor) = key_machine();
    let mut others = [local(&replica, OWN_UID + 1), web_machine(&replica, 1), replica.client()];
    for (client, user) in others.iter_mut().zip([TRUST_ANCHOR_USER, TRUST_ANCHOR_USER, "web"]) {
        client.login(user, PASSWORD).unwrap();
        assert_eq!(client.refused(&admit(3)), RefusalCode::PermissionDenied);
        assert_eq!(client.refused(&RequireAdmission), RefusalCode::PermissionDenied);
        let remove = RemoveClient { name: admit(2).name };
        assert_eq!(client.refused(&remove), RefusalCode::PermissionDenied);
    }
    for user in ["root", TRUST_ANCHOR_USER] {
        let request = AdmitClient { user: name(user), ..admit(3) };
        assert_eq!(anchor.refused(&request), RefusalCode::PermissionDenied);
    }
}

#[test]
fn root_logs_in_only_as_the_user_of_the_web_machines() {
    let (_world, replica, _) = key_machine();
    local(&replica, 0).call(&PeerLogin { user: name("web") }).unwrap();
    for (uid, user) in [(0, "ca"), (0, "root"), (0, TRUST_ANCHOR_USER), (1, "web")] {
        let refused = local(&replica, uid).refused(&PeerLogin { user: name(user) });
        assert_eq!(refused, RefusalCode::BadCredentials, "{uid} as {user}");
    }
}

#[test]
fn the_list_has_pages() {
    let (_world, _replica, mut anchor) = key_machine();
    for number in 1..=MAX_PAGE + 1 {
        anchor.call(&admit(number)).unwrap();
    }
    let first = anchor.call(&ListClients { after: None }).unwrap();
    assert_eq!((first.clients.len(), first.more), (usize::from(MAX_PAGE), true));
    assert_eq!(first.enforced_by, Some(vec![0]));

    let rest = anchor.call(&ListClients { after: Some(certificate(MAX_PAGE)) }).unwrap();
    assert_eq!((rest.enforced_by, rest.more), (Some(vec![0]), false));
    assert_eq!(rest.clients.len(), 1);
    assert_eq!(rest.clients[0].name.as_str(), "web257");
}
