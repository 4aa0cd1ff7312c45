//! Simulates power cuts while the cluster changes to custodians. The old secret or the shares that
//! a client received must unseal whatever is left, with all keys.

use std::fs::File;
use std::io::Write;
use std::path::Path;

use keycore_wire::{
    ActivateCluster, Attributes, ClusterInfo, ClusterState, ConfirmCustodians, InitializeCluster,
    KeyAlgorithm, ListKeys, PrepareCustodians, Role, Secret, UnsealCluster, UnsealMethod,
};

use super::disk::{Disk, PersistedWrites};
use super::recording::{self, ACKNOWLEDGEMENTS, DIRECTORY, Event};
use crate::harness::{PASSWORD, Replica, World, name, secret};

/// The replies that the client has received so far.
#[derive(Default)]
struct Replies {
    has_key: bool,
    shares: Vec<Secret>,
    confirmed: bool,
}

impl Replies {
    fn record(&mut self, line: &str) {
        match line.split(' ').collect::<Vec<_>>()[..] {
            ["key"] => self.has_key = true,
            ["shares", ref shares @ ..] => {
                self.shares = shares.iter().map(|share| secret(share)).collect();
            }
            ["confirmed"] => self.confirmed = true,
            ref other => panic!("{other:?}"),
        }
    }

    fn confirmation(&self) -> ConfirmCustodians {
        ConfirmCustodians { shares: self.shares.iter().map(Secret::duplicate).collect() }
    }
}

#[test]
#[ignore = "needs strace"]
fn a_power_cut_leaves_the_secret_or_the_acknowledged_shares_valid() {
    let events = recording::record("crash::custodians::recorded");
    let mut disk = Disk::default();
    let mut replies = Replies::default();
    let mut by_shares = 0;
    let mut by_secret = 0;
    for (index, event) in events.iter().enumerate() {
        if let Event::Acknowledged(line) = event {
            replies.record(line);
            continue;
        }
        disk.apply(event);
        // Before there is a key, nothing can be lost.
        if !replies.has_key {
            continue;
        }
        for persisted in [
            PersistedWrites::None,
            PersistedWrites::All,
            PersistedWrites::RandomSubset(index as u64),
        ] {
            let directory = recording::tmpfs_directory();
            disk.after_power_cut(persisted).write_to(directory.path());
            match recover(directory.path(), &replies) {
                UnsealMethod::Custodians { .. } => by_shares += 1,
                _ => by_secret += 1,
            }
        }
    }
    assert!(
        replies.confirmed && by_secret > 20 && by_shares > 5,
        "{by_secret} by the secret, {by_shares} by shares"
    );
    println!("{by_secret} disks open by the secret, {by_shares} by the shares");
}

/// Unseals a disk image with the secret or the acknowledged shares, then completes the change.
fn recover(directory: &Path, replies: &Replies) -> UnsealMethod {
    let replica = World::on_disk(directory, 0);
    let method = replica.client().call(&ClusterInfo).unwrap().unseal.unwrap().method;
    match method {
        UnsealMethod::Custodians { .. } => {
            assert!(!replies.shares.is_empty(), "nobody has the shares");
            unseal(&replica, &replies.shares);
        }
        _ => assert!(!replies.confirmed, "the old secret still works after the confirmation"),
    }
    check_key(&replica);
    if replies.shares.is_empty() {
        return method;
    }
    // Repeating the confirmation completes the change, wherever it was interrupted.
    let mut root = replica.client_of("root");
    let status = root.call(&replies.confirmation()).unwrap();
    assert_eq!(status.unseal.unwrap().method, UnsealMethod::Custodians { needed: 2, of: 3 });
    drop((root, replica));
    let replica = World::on_disk(directory, 0);
    unseal(&replica, &replies.shares);
    check_key(&replica);
    method
}

fn unseal(replica: &Replica, shares: &[Secret]) {
    let mut client = replica.client();
    assert_eq!(client.call(&ClusterInfo).unwrap().state, ClusterState::Sealed);
    for share in &shares[1..] {
        client.call(&UnsealCluster { part: share.duplicate() }).unwrap();
    }
    assert_eq!(client.call(&ClusterInfo).unwrap().state, ClusterState::Active);
}

fn check_key(replica: &Replica) {
    let keys = replica.client_of("web").call(&ListKeys { after: None, limit: 9 }).unwrap().keys;
    assert_eq!(keys.len(), 1);
}

/// The recorded process. Another test starts it with [`DIRECTORY`] set.
#[test]
#[ignore = "helper"]
fn recorded() {
    let directory = std::env::var_os(DIRECTORY).expect("another test starts this one");
    let directory = Path::new(&directory);
    let mut replies = File::create(directory.join(ACKNOWLEDGEMENTS)).unwrap();
    let mut acknowledge =
        |line: &str| assert_eq!(replies.write(line.as_bytes()).unwrap(), line.len());
    let replica = World::on_disk(directory, 0);
    replica.client().call(&InitializeCluster).unwrap();
    let activate = ActivateCluster { admin: name("root"), password: secret(PASSWORD) };
    replica.client().call(&activate).unwrap();
    let mut root = replica.client_of("root");
    root.create_user("web", Role::CryptoUser).unwrap();
    replica.client_of("web").generate(KeyAlgorithm::Ed25519, Attributes::SIGN, "key");
    acknowledge("key");
    let prepared = root.call(&PrepareCustodians { needed: 2, of: 3 }).unwrap();
    let shares = prepared.shares.iter().map(|share| str::from_utf8(share.expose()).unwrap());
    let mut line = vec!["shares"];
    line.extend(shares);
    acknowledge(&line.join(" "));
    let shares = prepared.shares.iter().map(Secret::duplicate).collect();
    root.call(&ConfirmCustodians { shares }).unwrap();
    acknowledge("confirmed");
    drop((root, replica));
}
