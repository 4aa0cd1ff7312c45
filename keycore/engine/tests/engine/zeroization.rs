//! Zeroizing a cluster that has two replicas.

use std::collections::HashSet;

use keycore_wire::{
    ActivateCluster, Attributes, ClusterId, ClusterInfo, ClusterState, InitializeCluster,
    KeyAlgorithm, Ping, RefusalCode, Sign, SignatureScheme, ZeroizeCluster,
};

use crate::harness::{PASSWORD, World, name, secret};
use crate::hooked::{Hook, Hooked};

#[test]
fn zeroization_reaches_every_replica_and_allows_reinitialization() {
    let (world, this_replica) = World::active();
    let other_replica = world.replica(1);
    let mut root = this_replica.client_of("root");
    let mut web = other_replica.client_of("web");
    let key = web.generate(KeyAlgorithm::P256, Attributes::SIGN, "k").id;
    let sign = Sign { key, scheme: SignatureScheme::EcdsaP256Sha256, message: b"m" };
    web.call(&sign).unwrap();
    let old = this_replica.client().call(&ClusterInfo).unwrap().cluster.unwrap();

    assert_eq!(web.refused(&ZeroizeCluster { cluster: old }), RefusalCode::PermissionDenied);
    let another = ZeroizeCluster { cluster: ClusterId([1; 16]) };
    assert_eq!(root.refused(&another), RefusalCode::NotFound);
    web.call(&sign).unwrap();

    root.call(&ZeroizeCluster { cluster: old }).unwrap();
    // A sibling that has not noticed yet writes nothing into the store of the next cluster.
    let stray = other_replica.client().login("nobody", PASSWORD).err().unwrap();
    assert_eq!(stray.code, RefusalCode::ShuttingDown);
    other_replica.follow();
    for replica in [&this_replica, &other_replica] {
        assert!(replica.engine.is_zeroized());
        let mut client = replica.client();
        client.call(&Ping).unwrap();
        assert_eq!(client.refused(&ClusterInfo), RefusalCode::ShuttingDown);
        assert_eq!(client.refused(&InitializeCluster), RefusalCode::ShuttingDown);
        assert_eq!(client.login("root", PASSWORD).err().unwrap().code, RefusalCode::ShuttingDown);
        replica.engine.run_maintenance(replica.now()).unwrap();
    }
    assert_eq!(web.refused(&sign), RefusalCode::ShuttingDown);
    let last = this_replica.audit.map(&this_replica.engine, |entry| entry.operation.to_owned());
    assert!(last.contains(&"ZeroizeCluster".to_owned()), "{last:?}");

    // The processes exit and are restarted.
    let restarted = world.replica(0);
    let mut client = restarted.client();
    let info = client.call(&ClusterInfo).unwrap();
    assert_eq!((info.state, info.cluster), (ClusterState::Uninitialized, None));
    client.call(&InitializeCluster).unwrap();
    client.call(&ActivateCluster { admin: name("root"), password: secret(PASSWORD) }).unwrap();
    let info = client.call(&ClusterInfo).unwrap();
    assert_ne!(info.cluster, Some(old));
    assert_eq!((info.users, info.keys), (1, 0));
}

#[test]
fn nothing_of_the_cluster_is_left_in_the_store() {
    let (world, replica) = World::active();
    replica.client_of("web").generate(KeyAlgorithm::Rsa2048, Attributes::SIGN, "k");
    let before = world.bytes_on_disk();
    let cluster = replica.client().call(&ClusterInfo).unwrap().cluster.unwrap();
    // A backup that reads the store must not prevent this.
    let mut reader = world.archive();
    let mut follower = world.store();
    reader.begin_export().unwrap();
    reader.export(None, 1).unwrap();
    let old_revision = follower.revision().unwrap();
    // Like a sibling that makes a backup, this thread ends its export when it sees the empty store,
    // and not before.
    let sibling = std::thread::spawn(move || {
        while follower.total().unwrap() > 0 {
            std::thread::yield_now();
        }
        reader.end_export();
        follower.revision().unwrap() > old_revision
    });
    replica.client_of("root").call(&ZeroizeCluster { cluster }).unwrap();
    assert!(sibling.join().unwrap());
    let after = world.bytes_on_disk();
    let survives = |block: &[u8]| after.windows(block.len()).any(|window| window == block);
    // Sealed records look random. So if a 16-byte block is still there, it was not overwritten.
    let looks_random = |block: &&[u8]| {
        let distinct: HashSet<_> = block.iter().collect();
        // The schema is text, and stays.
        distinct.len() > 12 && block.iter().filter(|byte| !byte.is_ascii()).count() > 3
    };
    let surviving = before.chunks(16).filter(looks_random).filter(|block| survives(block)).count();
    let blocks = before.chunks(16).filter(looks_random).count();
    assert!(blocks > 50, "{blocks}");
    assert_eq!(surviving, 0, "of {blocks} pieces");
}

#[test]
fn zeroization_reports_a_reader_that_blocks_the_purge() {
    let (world, _first) = World::active();
    let store = Hooked { store: world.store(), hook: Hook::default() };
    let replica = world.open(Box::new(store), 1, 7).unwrap();
    let cluster = replica.client().call(&ClusterInfo).unwrap().cluster.unwrap();
    let mut reader = world.archive();
    reader.begin_export().unwrap();
    reader.export(None, 1).unwrap();
    let refusal = replica.client_of("root").call(&ZeroizeCluster { cluster }).unwrap_err();
    assert!(refusal.detail.contains("all records are deleted, but their bytes"), "{refusal}");
    assert_eq!(world.store().total().unwrap(), 0);
    reader.end_export();
    assert!(world.store().purge(core::time::Duration::ZERO).unwrap());
}
