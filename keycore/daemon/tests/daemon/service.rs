//! The service on the socket, for clients that follow the protocol.

use std::fs::{self, Permissions};
use std::io::Write;
use std::os::unix::fs::PermissionsExt;

use keycore_wire::{
    ActivateCluster, ClusterInfo, InitializeCluster, Login, Ping, RefusalCode, ReplyError, Secret,
    UserName, decode_reply,
};

use rustix::process::Uid;

use crate::fixture::Daemon;
use crate::peer::{Peer, request};

/// Starts a replica of an activated cluster. Each login then costs a password hash.
fn start_active(config: &str) -> Daemon {
    let daemon = Daemon::start(&format!("replicas = 1\n{config}"));
    let mut peer = daemon.connect(0).greet();
    peer.call(&InitializeCluster).unwrap();
    let admin = "admin".parse().unwrap();
    let password = Secret::new(b"a password of a test".to_vec());
    peer.call(&ActivateCluster { admin, password }).unwrap();
    daemon
}

fn wrong_login() -> Login {
    Login {
        user: "nobody".parse::<UserName>().unwrap(),
        password: Secret::new(b"wrong password".to_vec()),
    }
}

#[test]
fn pipelined_requests_are_all_answered_whatever_their_number() {
    let daemon = Daemon::start("replicas = 1\nmax-in-flight = 4");
    let mut peer = daemon.connect(0).greet();
    let count = 500;
    let mut bytes = Vec::new();
    for id in 0..count {
        bytes.extend(if id % 5 == 0 { request(id, &ClusterInfo) } else { request(id, &Ping) });
    }
    peer.stream.write_all(&bytes).unwrap();
    let mut answered: Vec<u32> = (0..count).map(|_| peer.receive().unwrap().unwrap().0).collect();
    answered.sort_unstable();
    assert!(answered.into_iter().eq(0..count));
}

#[test]
fn a_client_that_stops_sending_still_gets_its_answers() {
    let daemon = start_active("");
    let mut peer = daemon.connect(0).greet();
    let id = peer.send(&wrong_login()).unwrap();
    peer.stream.shutdown(std::net::Shutdown::Write).unwrap();
    assert_eq!(peer.receive().unwrap().unwrap().0, id);
    assert!(peer.sees_disconnect());
}

#[test]
fn slow_requests_block_nobody_and_a_reused_slot_gets_no_stale_reply() {
    let daemon = start_active("max-queue = 64");
    let mut other = daemon.connect(0).greet();
    for _ in 0..5 {
        let mut login_client = daemon.connect(0).greet();
        for _ in 0..20 {
            login_client.send(&wrong_login()).unwrap();
        }
        other.ping();
        drop(login_client);
        // The new connection probably gets the slot of the closed one, whose jobs are still
        // running.
        let mut next = daemon.connect(0).greet();
        for _ in 0..20 {
            next.ping();
        }
    }
}

#[test]
fn a_full_queue_refuses_instead_of_growing() {
    let daemon = start_active("max-queue = 1");
    let mut peer = daemon.connect(0).greet();
    for _ in 0..30 {
        peer.send(&wrong_login()).unwrap();
    }
    let mut overloaded = 0;
    for _ in 0..30 {
        let (_, body) = peer.receive().unwrap().unwrap();
        match decode_reply::<Login>(&body) {
            Err(ReplyError::Refused(refusal)) if refusal.code == RefusalCode::Overloaded => {
                overloaded += 1;
            }
            Err(ReplyError::Refused(_)) => {}
            other => panic!("logged in? {:?}", other.is_ok()),
        }
    }
    assert!((1..30).contains(&overloaded), "{overloaded} of 30 refused");
    peer.ping();
}

#[test]
fn connections_above_the_limit_are_closed_until_one_leaves() {
    let daemon = Daemon::start("replicas = 1\nmax-connections = 3");
    let mut admitted: Vec<_> = (0..3).map(|_| daemon.connect(0).greet()).collect();
    assert!(daemon.connect(0).sees_disconnect());
    admitted.iter_mut().for_each(Peer::ping);
    admitted.pop();
    crate::fixture::await_some("a free connection slot", || {
        Peer::connect(&daemon.socket(0)).ok()?.try_hello().ok()
    });
}

#[test]
#[ignore = "needs root"]
fn the_refusal_of_an_unlisted_user_names_allow_uids() {
    const UNLISTED_UID: u32 = 54_321;
    let daemon = Daemon::start("replicas = 1\nmax-connections = 4");
    // File permissions keep most users out. The engine checks those who get past them.
    for (path, mode) in [("", 0o755), ("run", 0o755), ("run/engine-0.sock", 0o666)] {
        fs::set_permissions(daemon.env().path(path), Permissions::from_mode(mode)).unwrap();
    }
    let socket = daemon.socket(0);
    let unlisted = std::thread::spawn(move || {
        rustix::thread::set_thread_uid(Uid::from_raw(UNLISTED_UID)).unwrap();
        let mut peer = Peer::connect(&socket).unwrap();
        let refusal = peer.try_hello().unwrap_err().to_string();
        assert!(peer.sees_disconnect());
        // Many refused connections don't use up the limit of connections.
        (refusal, (0..30).map(|_| Peer::connect(&socket).unwrap()).collect::<Vec<_>>())
    });
    let (refusal, connections) = unlisted.join().unwrap();
    assert!(refusal.contains("54321") && refusal.contains("allow-uids"), "{refusal}");
    let mut admitted: Vec<_> = (0..4).map(|_| daemon.connect(0).greet()).collect();
    admitted.iter_mut().for_each(Peer::ping);
    drop(connections);
}

#[test]
fn the_client_library_connects() {
    use keycore_client::{Endpoint, blocking::Client};

    let daemon = Daemon::start("");
    let endpoints = [0, 1].map(|index| Endpoint::Unix(daemon.socket(index)));
    let mut client = Client::connect(&endpoints, crate::fixture::TIMEOUT).unwrap();
    assert_eq!(client.hello().replica, 0);
    client.call(&Ping).unwrap();
}
