//! Backups are made, listed, verified and restored into another cluster, or refused.

use std::collections::BTreeMap;
use std::io::{self, Cursor, Read, Seek, SeekFrom, Write};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use keycore_audit::Outcome;
use keycore_backup::{Identity, IdentityType};
use keycore_engine::{BackupFile, BackupPlan, BackupStorage, OpenError, ResealOutcome};
use keycore_store::Kind;
use keycore_wire::{
    Attribute, Attributes, BackupChunk, BackupContent, BackupCreate, BackupEnd, BackupEndBy,
    BackupInfo, BackupList, BackupRestore, BackupVerify, BindDevice, ClusterInfo, ClusterState,
    ClusterStatus, CreateKey, InitializeCluster, KeyAlgorithm, KeyFilter, KeyOptions, KeyPurpose,
    KeySelector, KeySource, ObjectFilter, PublicKey, QuorumApprove, QuorumService, QuorumSetValue,
    Refusal, RefusalCode, Resume, Role, RotateClusterKey, Secret, SessionToken, SetGivenNames,
    Sign, SignData, SignMechanism, SignatureScheme, StateChange, UnsealCluster, UnsealMethod,
    UserChangePassword, UserList, ZeroizeCluster,
};

use crate::fake_device::FakeDevice;
use crate::harness::{ANCHORS, Client, PASSWORD, Replica, World, generate, name};
use crate::key_states::{run_maintenance, set};
use crate::key_versions::{DATA, aes, decrypt, encrypt, rotate_and_keep, versions};
use crate::positions::OrderedClient;
use crate::quorum::{PersonalKey, propose, register};
use crate::{ml_kem, named_keys, objects};

/// Records that mark audit logs as being on another machine after a restore.
const RESTORED_ANCHOR: Kind = Kind(56);

/// An in-memory backup directory.
#[derive(Clone, Default)]
struct MemoryDirectory {
    files: Arc<Mutex<BTreeMap<String, Vec<u8>>>>,
    full: Arc<AtomicBool>,
}

struct PendingFile {
    backups: MemoryDirectory,
    content: Cursor<Vec<u8>>,
}

impl MemoryDirectory {
    fn names(&self) -> Vec<String> {
        self.files.lock().unwrap().keys().cloned().collect()
    }

    fn file(&self, name: &str) -> Vec<u8> {
        self.files.lock().unwrap()[name].clone()
    }
}

impl BackupStorage for MemoryDirectory {
    fn create(&self) -> io::Result<Box<dyn BackupFile>> {
        Ok(Box::new(PendingFile { backups: self.clone(), content: Cursor::default() }))
    }

    fn names(&self) -> io::Result<Vec<String>> {
        Ok(Self::names(self))
    }

    fn open(&self, name: &str) -> io::Result<(Box<dyn Read>, u64)> {
        let file = self.file(name);
        let size = file.len() as u64;
        Ok((Box::new(Cursor::new(file)), size))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.files
            .lock()
            .unwrap()
            .remove(name)
            .map(drop)
            .ok_or_else(|| io::ErrorKind::NotFound.into())
    }
}

impl BackupFile for PendingFile {
    fn sync(&mut self) -> io::Result<()> {
        Ok(())
    }

    fn publish(self: Box<Self>, name: &str) -> io::Result<()> {
        self.backups.files.lock().unwrap().insert(name.to_owned(), self.content.into_inner());
        Ok(())
    }
}

impl Write for PendingFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.backups.full.load(Ordering::SeqCst) {
            return Err(io::ErrorKind::StorageFull.into());
        }
        self.content.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Read for PendingFile {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        self.content.read(bytes)
    }
}

impl Seek for PendingFile {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        self.content.seek(to)
    }
}

fn identity(key_byte: u8) -> Identity {
    Identity::from_bytes(IdentityType::Hybrid, &mut [key_byte; 32])
}

fn identity_text(key_byte: u8) -> Secret {
    Secret::new(identity(key_byte).to_text().as_bytes().to_vec())
}

/// Enables backups on a replica, encrypted to `identity(1)`.
fn enable(
    world: &World,
    replica: &mut Replica,
    backups: &MemoryDirectory,
    every: Option<Duration>,
    keep: usize,
) {
    let recipients = vec![identity(1).recipient().unwrap()];
    let plan = BackupPlan { place: Box::new(backups.clone()), recipients, every, keep };
    Arc::get_mut(&mut replica.engine).unwrap().enable_backups(world.archive(), Some(plan));
}

/// An active cluster with backups.
fn active() -> (World, Replica, MemoryDirectory) {
    let (world, replica) = World::active();
    drop(replica);
    let mut replica = world.replica(0);
    let backups = MemoryDirectory::default();
    enable(&world, &mut replica, &backups, None, 90);
    (world, replica, backups)
}

/// Returns an engine without a cluster, which can restore backups. It has an unseal secret of its
/// own.
fn uninitialized() -> (World, Replica) {
    let world = World::new();
    let mut replica = world.open(world.store(), 0, 99).unwrap();
    Arc::get_mut(&mut replica.engine).unwrap().enable_backups(world.archive(), None);
    (world, replica)
}

/// Sends a file in chunks of `size`.
fn send(client: &mut Client, file: &[u8], size: usize) -> Result<(), Refusal> {
    let mut offset = 0;
    for bytes in file.chunks(size) {
        client.call(&BackupChunk { offset, bytes })?;
        offset += bytes.len() as u64;
    }
    Ok(())
}

/// Sends a file in chunks of `size`, followed by `BackupEnd`.
fn upload(client: &mut Client, file: &[u8], size: usize) -> Result<BackupContent, Refusal> {
    send(client, file, size)?;
    client.call(&BackupEnd)
}

fn restore(client: &mut Client, file: &[u8], key_byte: u8) -> Result<BackupContent, Refusal> {
    client.call(&BackupRestore { identity: identity_text(key_byte), rehearse: false })?;
    upload(client, file, 10_000)
}

fn state(replica: &Replica) -> ClusterStatus {
    replica.client().call(&ClusterInfo).unwrap()
}

fn backup(replica: &Replica, backups: &MemoryDirectory) -> (BackupInfo, Vec<u8>) {
    let info = replica.client_of("root").call(&BackupCreate).unwrap();
    let file = backups.file(&info.name);
    (info, file)
}

fn public_key(client: &mut Client, label: &str) -> Vec<u8> {
    client.call(&PublicKey { key: KeySelector::Label(label.parse().unwrap()) }).unwrap().spki
}

#[test]
fn the_previous_cluster_refuses_a_client_that_has_used_the_restored_one() {
    let (_world, old, backups) = active();
    let mut previous = OrderedClient::new(&old);
    let key = previous.new_key("key");
    let (_, file) = backup(&old, &backups);
    for number in 0..10 {
        previous.new_key(&format!("newer{number}"));
    }
    let (_new_world, new) = uninitialized();
    restore(&mut new.client(), &file, 1).unwrap();
    let mut restored = OrderedClient::new(&new);
    assert!(restored.position.history.supersedes(previous.position.history));
    assert_eq!(restored.sign(key, previous.position), Ok(()));

    let change = generate(KeyAlgorithm::P256, Attributes::SIGN, "lost");
    let refusal = previous.call(&change, restored.position).unwrap_err();
    assert_eq!(refusal.code, RefusalCode::Superseded);
    assert_eq!(previous.sign(key, restored.position), Err(RefusalCode::Superseded));
    assert_eq!(state(&old).keys, 11);
    assert_eq!(previous.sign(key, keycore_wire::Position::default()), Ok(()), "as for handshakes");
}

#[test]
fn a_restored_ml_kem_key_recovers_earlier_secrets() {
    let (_world, old, backups) = active();
    let mut web = old.client_of("web");
    let key = ml_kem::readable_key(&mut web, KeyAlgorithm::MlKem1024, "kem");
    let sent = web.call(&ml_kem::encapsulate(key)).unwrap();
    let (_, file) = backup(&old, &backups);
    let (_new_world, new) = uninitialized();
    restore(&mut new.client(), &file, 1).unwrap();
    assert!(ml_kem::recovers(&mut new.client_of("web"), key, &sent));
}

#[test]
fn a_restored_cluster_has_the_same_keys_users_and_policies() {
    let (_world, old, backups) = active();
    let mut web = old.client_of("web");
    let key = web.generate(KeyAlgorithm::P256, Attributes::SIGN, "p");
    for n in 0..40 {
        web.generate(KeyAlgorithm::Ed25519, Attributes::SIGN, &format!("e{n}"));
    }
    let given = named_keys::names(Some(b"given"), None);
    let by_id = KeyFilter::WithId(given.id.clone().unwrap());
    web.call(&SetGivenNames { key: key.id, names: given }).unwrap();
    let certificate = web.call(&objects::certificate(b"given", "", b"der")).unwrap();
    for n in 0..6 {
        assert!(old.client().login("web", &format!("guess {n}")).is_err());
    }
    old.engine.checkpoint_audit(old.now()).unwrap();
    let anchored = old.client_of("root").call(&ANCHORS).unwrap().list;
    let (info, file) = backup(&old, &backups);
    assert_eq!((info.content.users, info.content.keys), (2, 41));
    assert_eq!((info.size, backups.names()), (file.len() as u64, vec![info.name.clone()]));
    let page = old.client_of("root").call(&BackupList { after: None, limit: 10 }).unwrap();
    assert_eq!(
        (&page.backups[..], &page.damaged[..], page.more),
        (&[info.clone()][..], &[][..], false)
    );
    let login_refusal = web.login("web", PASSWORD).unwrap_err().code;
    assert_eq!(login_refusal, RefusalCode::AccountLocked);
    let token = old.client().login("root", PASSWORD).unwrap().token;

    let (world, new) = uninitialized();
    let mut client = new.client();
    let content = restore(&mut client, &file, 1).unwrap();
    assert_eq!(content, *info.content);
    let restored = state(&new);
    assert_eq!((restored.cluster, restored.state), (state(&old).cluster, ClusterState::Active));
    assert_eq!((restored.users, restored.keys), (2, 41));
    let from = restored.restored.unwrap();
    assert_eq!((from.revision, from.made_at), (info.content.revision, info.content.made_at));
    assert!(restored.revision > info.content.revision);

    // The audit key and the anchors are restored, although their audit log is on another machine.
    assert_eq!(new.client_of("root").call(&ANCHORS).unwrap().list, anchored);
    new.engine.checkpoint_audit(new.now()).unwrap();

    // The account is still locked because of the wrong passwords in the old cluster. An admin
    // unlocks it.
    let mut root = new.client_of("root");
    assert_eq!(new.client().login("web", PASSWORD).unwrap_err().code, RefusalCode::AccountLocked);
    let users = root.call(&UserList { after: None, limit: 10 }).unwrap().users;
    assert_eq!(users.iter().filter(|user| user.locked).count(), 1);
    let change = UserChangePassword {
        name: Some("web".parse().unwrap()),
        current: None,
        new: crate::harness::secret(PASSWORD),
    };
    root.call(&change).unwrap();
    let mut restored_web = new.client_of("web");
    let spki = public_key(&mut restored_web, "p");
    assert_eq!(spki, public_key(&mut web, "p"));
    let sign = Sign {
        key: key.id,
        scheme: SignatureScheme::EcdsaP256Sha256,
        message: b"the same key signs this",
    };
    assert_eq!(named_keys::ids(&mut restored_web, &by_id), [key.id]);
    let same_id = ObjectFilter::WithId(certificate.content.id.clone());
    assert_eq!(objects::listed(&mut restored_web, &same_id, 9), [certificate]);
    let signature = restored_web.call(&sign).unwrap();
    verify_p256(&spki, sign.message, &signature.bytes);

    // Users have the same permissions as before.
    assert_eq!(
        restored_web.create_user("eve", Role::Admin).unwrap_err().code,
        RefusalCode::PermissionDenied
    );
    assert_eq!(root.refused(&sign), RefusalCode::PermissionDenied);
    // Earlier sessions are not valid in the restored cluster, but stay valid in the original one.
    let resume = || Resume { token: SessionToken(token.0.duplicate()) };
    assert_eq!(new.client().refused(&resume()), RefusalCode::SessionEnded);
    old.client().call(&resume()).unwrap();
    // A sibling and a restarted engine see the same.
    let later = world.open(world.store(), 1, 99).unwrap();
    assert_eq!(later.client().refused(&resume()), RefusalCode::SessionEnded);
    let token = later.client().login("web", PASSWORD).unwrap().token;
    new.client().call(&Resume { token }).unwrap();

    let recorded =
        new.audit.map(&new.engine, |entry| (entry.operation.to_owned(), entry.detail.to_owned()));
    assert!(
        recorded
            .iter()
            .any(|(operation, detail)| operation == "AuditRestored"
                && detail.contains("anchored at"))
    );
    let expected = format!("cluster {} at revision {}", content.cluster, content.revision);
    assert!(recorded.contains(&("BackupEnd".to_owned(), expected)), "{recorded:?}");
}

fn verify_p256(spki: &[u8], message: &[u8], signature: &[u8]) {
    use p256::ecdsa::signature::Verifier;
    use p256::pkcs8::DecodePublicKey;
    let key = p256::ecdsa::VerifyingKey::from_public_key_der(spki).unwrap();
    key.verify(message, &p256::ecdsa::Signature::from_der(signature).unwrap()).unwrap();
}

#[test]
fn a_damaged_backup_leaves_the_store_empty_and_a_retry_succeeds() {
    let (_world, old, backups) = active();
    let mut web = old.client_of("web");
    for n in 0..300 {
        web.generate(KeyAlgorithm::Ed25519, Attributes::SIGN, &format!("e{n}"));
    }
    let (_, file) = backup(&old, &backups);
    let (_world, new) = uninitialized();
    let mut client = new.client();
    let flipped = |index: usize| {
        let mut file = file.clone();
        file[index] ^= 1;
        file
    };
    // Flipping the lowest bit of an ASCII digit yields another digit.
    let time = file.windows(8).position(|bytes| bytes == b"time-ms=").unwrap() + 10;
    for (case, file, key_byte, code, expected) in [
        ("wrong identity", file.clone(), 2, RefusalCode::WrongIdentity, "does not open"),
        ("header", flipped(time), 1, RefusalCode::BadBackup, "header was changed"),
        ("first chunk", flipped(3000), 1, RefusalCode::BadBackup, "at 0 bytes"),
        ("second chunk", flipped(70_000), 1, RefusalCode::BadBackup, "at 65552 bytes"),
        ("last byte", flipped(file.len() - 1), 1, RefusalCode::BadBackup, "truncated"),
        ("cut", file[..file.len() - 1].to_vec(), 1, RefusalCode::BadBackup, "truncated"),
        ("cut at a chunk", file[..100_000].to_vec(), 1, RefusalCode::BadBackup, "truncated"),
        ("junk", b"not a backup at all".to_vec(), 1, RefusalCode::BadBackup, "not a backup"),
        ("empty", Vec::new(), 1, RefusalCode::BadBackup, "truncated"),
    ] {
        let refusal = restore(&mut client, &file, key_byte).unwrap_err();
        assert_eq!(refusal.code, code, "{case}: {refusal}");
        assert!(refusal.detail.contains(expected), "{case}: {refusal}");
        assert_eq!(
            client.refused(&BackupEnd),
            RefusalCode::BadBackup,
            "{case}: the restore was aborted"
        );
        assert_eq!(state(&new).state, ClusterState::Uninitialized, "{case}");
    }
    let begin = BackupRestore { identity: identity_text(1), rehearse: false };
    client.call(&begin).unwrap();
    client.call(&BackupChunk { offset: 0, bytes: &file[..1000] }).unwrap();
    let gap = client.call(&BackupChunk { offset: 1001, bytes: &file[1001..2000] }).unwrap_err();
    assert!(gap.detail.contains("the bytes at 1000"), "{gap}");
    let malformed = Secret::new(b"AGE-SECRET-KEY-1".to_vec());
    let no_key = BackupRestore { identity: malformed, rehearse: false };
    assert_eq!(client.refused(&no_key), RefusalCode::WrongIdentity);

    // Another connection began a restore and did not complete it. That connection may still be
    // open.
    let mut abandoned = new.client();
    abandoned.call(&begin).unwrap();
    let sent = &file[..file.len() - 10];
    for (n, bytes) in sent.chunks(10_000).enumerate() {
        abandoned.call(&BackupChunk { offset: n as u64 * 10_000, bytes }).unwrap();
    }
    client.call(&begin).unwrap();
    let rest = BackupChunk { offset: sent.len() as u64, bytes: &file[sent.len()..] };
    assert_eq!(abandoned.refused(&rest), RefusalCode::BadBackup, "a newer restore replaced it");
    restore(&mut client, &file, 1).unwrap();
    assert_eq!(abandoned.refused(&BackupEnd), RefusalCode::BadBackup);
    assert_eq!(state(&new).keys, 300);
}

#[test]
fn a_disconnect_aborts_the_restore() {
    let (_world, old, backups) = active();
    let mut web = old.client_of("web");
    for n in 0..300 {
        web.generate(KeyAlgorithm::Ed25519, Attributes::SIGN, &format!("e{n}"));
    }
    let (_, file) = backup(&old, &backups);
    let (_world, new) = uninitialized();
    let mut abandoned = new.client();
    abandoned.call(&BackupRestore { identity: identity_text(1), rehearse: false }).unwrap();
    let sent = &file[..file.len() - 10];
    for (n, bytes) in sent.chunks(10_000).enumerate() {
        abandoned.call(&BackupChunk { offset: n as u64 * 10_000, bytes }).unwrap();
    }
    new.engine.disconnect(abandoned.connection, new.now());
    new.follow();
    new.client().call(&InitializeCluster).unwrap();
}

#[test]
fn restore_requires_an_uninitialized_cluster_and_a_dry_run_writes_nothing() {
    let (_world, old, backups) = active();
    let (info, file) = backup(&old, &backups);
    let mut root = old.client_of("root");
    let begin = |dry_run| BackupRestore { identity: identity_text(1), rehearse: dry_run };
    assert_eq!(old.client().refused(&begin(false)), RefusalCode::WrongClusterState);

    root.call(&BackupVerify { identity: identity_text(1) }).unwrap();
    assert_eq!(upload(&mut root, &file, 65_536).unwrap(), *info.content);
    root.call(&BackupVerify { identity: identity_text(2) }).unwrap();
    assert_eq!(upload(&mut root, &file, 65_536).unwrap_err().code, RefusalCode::WrongIdentity);

    let (_world, new) = uninitialized();
    let mut client = new.client();
    client.call(&begin(true)).unwrap();
    assert_eq!(upload(&mut client, &file, 65_536).unwrap(), *info.content);
    assert_eq!(state(&new).state, ClusterState::Uninitialized);
    // Another client initializes the cluster during the restore.
    client.call(&begin(false)).unwrap();
    new.client().call(&InitializeCluster).unwrap();
    assert_eq!(
        upload(&mut client, &file, 65_536).unwrap_err().code,
        RefusalCode::WrongClusterState
    );
    // Without a login, a client can only send long requests in a restore that it began.
    let chunk = BackupChunk { offset: 0, bytes: &file };
    assert_eq!(new.client().refused(&chunk), RefusalCode::Malformed);
}

#[test]
fn a_zeroized_cluster_is_restored_in_place() {
    let (world, replica, backups) = active();
    let (_, file) = backup(&replica, &backups);
    let destroyed = state(&replica);
    let cluster = destroyed.cluster.unwrap();
    replica.client_of("root").call(&ZeroizeCluster { cluster }).unwrap();
    drop(replica);
    let mut restarted = world.replica(0);
    enable(&world, &mut restarted, &backups, None, 90);
    restore(&mut restarted.client(), &file, 1).unwrap();
    restarted.client_of("web");
    assert!(state(&restarted).revision > destroyed.revision, "revisions never decrease");
}

#[test]
fn a_damaged_record_fails_the_backup() {
    let (world, replica, backups) = active();
    let key = replica.client_of("web").generate(KeyAlgorithm::P256, Attributes::SIGN, "p");
    let mut store = world.store();
    let revision = store.revision().unwrap();
    let kind = Kind(5);
    let id = keycore_store::RecordId(key.id.0);
    let record = store.load(kind, id).unwrap().unwrap();
    let mut sealed = record.sealed;
    sealed[60] ^= 1;
    let expect = Some(record.version);
    let index = Vec::new();
    store
        .commit(
            revision,
            &[keycore_store::Change::Put { kind, id, expect, sealed, index, group: None }],
        )
        .unwrap();
    let refusal = replica.client_of("root").call(&BackupCreate).unwrap_err();
    assert!(refusal.detail.contains("kind 5 does not open"), "{refusal}");
    assert!(backups.names().is_empty());
}

#[test]
fn one_replica_makes_each_scheduled_backup_and_old_ones_are_removed() {
    let (world, replica) = World::active();
    drop(replica);
    let backups = MemoryDirectory::default();
    let hour = Duration::from_hours(1);
    let replicas = [0, 1].map(|number| {
        let mut replica = world.replica(number);
        enable(&world, &mut replica, &backups, Some(hour * 24), 3);
        replica
    });
    let run_schedule = |number: usize| {
        let replica: &Replica = &replicas[number];
        replica.follow();
        replica.engine.backup_if_due(replica.now())
    };
    let mut latest = run_schedule(0).unwrap().unwrap();
    assert_eq!(run_schedule(1).unwrap(), None, "the other replica made the backup");
    world.advance(hour * 23);
    assert_eq!((run_schedule(0).unwrap(), run_schedule(1).unwrap()), (None, None));
    for day in 1..6 {
        world.advance(hour * 24);
        let number = day % 2;
        let created = run_schedule(number).unwrap().unwrap();
        assert!(created.name > latest.name);
        latest = created;
        assert_eq!(run_schedule(1 - number).unwrap(), None);
    }
    assert_eq!(backups.names().len(), 3);
    assert_eq!(backups.names().last(), Some(&latest.name));
    let healthy = state(&replicas[0]).backups.unwrap();
    assert_eq!((healthy.name, healthy.failures), (latest.name.clone(), 0));

    backups.full.store(true, Ordering::SeqCst);
    world.advance(hour * 24);
    assert_eq!(run_schedule(0).unwrap_err().code, RefusalCode::BackupsUnavailable);
    assert_eq!(run_schedule(1).unwrap(), None, "not tried again at once");
    world.advance(hour / 4);
    run_schedule(1).unwrap_err();
    let failing = state(&replicas[0]).backups.unwrap();
    assert_eq!((failing.name, failing.failures), (latest.name.clone(), 2));
    assert!(failing.failure.contains("no storage space"), "{}", failing.failure);
    assert_eq!(backups.names().len(), 3, "existing backups are kept");
    backups.full.store(false, Ordering::SeqCst);
    world.advance(hour / 4);
    run_schedule(0).unwrap().unwrap();
    assert_eq!(state(&replicas[1]).backups.unwrap().failures, 0);
    let recorded = replicas[0].audit.map(&replicas[0].engine, |entry| {
        (entry.operation == "BackupCreate").then(|| entry.detail.to_owned())
    });
    assert!(
        recorded.iter().flatten().any(|detail| detail.starts_with("scheduled: hsm-")),
        "{recorded:?}"
    );
}

#[test]
fn backups_are_unavailable_unless_configured() {
    let (_world, replica) = World::active();
    let mut root = replica.client_of("root");
    assert_eq!(root.refused(&BackupCreate), RefusalCode::BackupsUnavailable);
    assert_eq!(
        root.refused(&BackupList { after: None, limit: 1 }),
        RefusalCode::BackupsUnavailable
    );
    assert_eq!(replica.engine.backup_if_due(replica.now()), Ok(None));
}

#[test]
fn a_backup_on_demand_is_made_once_when_it_is_approved() {
    let (_world, replica, backups) = active();
    let mut root = replica.client_of("root");
    let keys = ["alice", "bob"].map(|user| {
        let key = PersonalKey::p256();
        root.create_user(user, Role::Admin).unwrap();
        register(&mut replica.client_of(user), user, KeyPurpose::Approval, &key).unwrap();
        (user, key)
    });
    root.call(&QuorumSetValue { service: QuorumService::Cluster, value: 2 }).unwrap();
    assert_eq!(root.refused(&BackupCreate), RefusalCode::QuorumRequired);
    let token = propose(&mut root, &BackupCreate).unwrap();
    for (approvals, (user, key)) in keys.iter().enumerate() {
        assert_eq!(
            (backups.names().len(), root.refused(&BackupCreate)),
            (0, RefusalCode::QuorumRequired),
            "{approvals}"
        );
        let signature = key.sign(&token.text);
        root.call(&QuorumApprove { token: token.id, approver: name(user), signature }).unwrap();
    }
    root.call(&BackupCreate).unwrap();
    assert_eq!(backups.names().len(), 1);
    assert_eq!(root.refused(&BackupCreate), RefusalCode::QuorumRequired);
}

/// Completes a rotation of the cluster key.
fn finish_rotation(replica: &Replica) {
    for _ in 0..100 {
        if replica.engine.reseal(replica.now()).unwrap() == ResealOutcome::Complete {
            return;
        }
    }
    panic!("the rotation did not complete");
}

#[test]
fn a_backup_during_a_rotation_is_complete_and_the_rotation_resumes_after_restore() {
    let (_world, old, backups) = active();
    let mut web = old.client_of("web");
    for n in 0..100 {
        web.generate(KeyAlgorithm::Ed25519, Attributes::SIGN, &format!("e{n}"));
    }
    old.client_of("root").call(&RotateClusterKey).unwrap();
    assert_eq!(old.engine.reseal(old.now()).unwrap(), ResealOutcome::Batch);
    let (_, file) = backup(&old, &backups);
    finish_rotation(&old);
    let (_, later) = backup(&old, &backups);

    for file in [file, later] {
        let (world, new) = uninitialized();
        restore(&mut new.client(), &file, 1).unwrap();
        let unseal = state(&new).unseal.unwrap();
        assert_eq!(unseal.generation, Some(2));
        if unseal.resealing.is_some() {
            world.advance(Duration::from_secs(11));
            finish_rotation(&new);
        }
        assert_eq!(state(&new).unseal.unwrap().resealing, None);
        for label in ["e0", "e99"] {
            let mut old_client = old.client_of("web");
            let mut new_client = new.client_of("web");
            assert_eq!(public_key(&mut old_client, label), public_key(&mut new_client, label));
        }
        let again = world.open(world.store(), 1, 99).unwrap();
        assert_eq!(state(&again).keys, 100);
    }
}

/// Returns a cluster with audit anchors for replicas 0 and 5, and a hundred keys.
fn cluster_with_anchors() -> (World, Replica, MemoryDirectory) {
    let (world, old, backups) = active();
    let sibling = world.replica(5);
    for replica in [&old, &sibling] {
        // This writes a record for the checkpoint to sign.
        replica.client().login("web", "a wrong password").unwrap_err();
        replica.engine.checkpoint_audit(replica.now()).unwrap();
    }
    let mut web = old.client_of("web");
    for n in 0..100 {
        web.generate(KeyAlgorithm::Ed25519, Attributes::SIGN, &format!("e{n}"));
    }
    (world, old, backups)
}

/// Checks that replica 5 starts without its earlier audit log, which is on another machine. Replica
/// 0 must not, because its log belongs to this machine.
fn check_logs(world: &World) {
    let fifth = world.open(world.store(), 5, 99).unwrap();
    assert_eq!(state(&fifth).state, ClusterState::Active);
    let error = world.open(world.store(), 0, 99).err().unwrap();
    assert!(matches!(error, OpenError::AuditRolledBack(_)), "{error}");
}

#[test]
fn local_and_remote_anchors_stay_distinct_throughout_a_rotation() {
    let (_old_world, old, backups) = cluster_with_anchors();
    let (_, file) = backup(&old, &backups);
    let (world, new) = uninitialized();
    restore(&mut new.client(), &file, 1).unwrap();
    let restored_anchors = || world.store().scan(RESTORED_ANCHOR, None, None, 9).unwrap().len();
    assert_eq!(restored_anchors(), 2);
    new.engine.checkpoint_audit(new.now()).unwrap();
    assert_eq!(restored_anchors(), 1, "the log of replica 0 is here now");
    new.client_of("root").call(&RotateClusterKey).unwrap();
    check_logs(&world);
    let mut batches = 0;
    while new.engine.reseal(new.now()).unwrap() == ResealOutcome::Batch {
        check_logs(&world);
        batches += 1;
    }
    assert!((3..100).contains(&batches), "{batches} batches");
    check_logs(&world);
}

#[test]
fn anchors_restored_during_a_rotation_are_marked_as_remote() {
    let (_old_world, old, backups) = cluster_with_anchors();
    old.client_of("root").call(&RotateClusterKey).unwrap();
    assert_eq!(old.engine.reseal(old.now()).unwrap(), ResealOutcome::Batch);
    let (_, file) = backup(&old, &backups);
    let (world, new) = uninitialized();
    restore(&mut new.client(), &file, 1).unwrap();
    new.engine.checkpoint_audit(new.now()).unwrap();
    world.advance(Duration::from_secs(11));
    finish_rotation(&new);
    check_logs(&world);
}

#[test]
fn a_second_restore_also_starts_new_audit_logs() {
    let (_old_world, old, backups) = cluster_with_anchors();
    let (_, file) = backup(&old, &backups);
    let (second_world, second) = uninitialized();
    restore(&mut second.client(), &file, 1).unwrap();
    second.engine.checkpoint_audit(second.now()).unwrap();
    drop(second);
    let mut second = second_world.open(second_world.store(), 6, 99).unwrap();
    enable(&second_world, &mut second, &backups, None, 90);
    let (_, file) = backup(&second, &backups);
    let (third_world, third) = uninitialized();
    restore(&mut third.client(), &file, 1).unwrap();
    third.engine.checkpoint_audit(third.now()).unwrap();
    check_logs(&third_world);
}

#[test]
fn a_restore_with_custodians_issues_new_shares() {
    let (_old_world, old, backups) = active();
    old.client_of("web").generate(KeyAlgorithm::P256, Attributes::SIGN, "www");
    let (info, file) = backup(&old, &backups);
    let world = World::new();
    let mut new = world.unsealed_by(0, None).unwrap();
    Arc::get_mut(&mut new.engine).unwrap().enable_backups(world.archive(), None);
    let end_with_custodians =
        |needed, of| BackupEndBy { method: UnsealMethod::Custodians { needed, of } };
    let mut client = new.client();
    let begin = |client: &mut Client, dry_run| {
        client.call(&BackupRestore { identity: identity_text(1), rehearse: dry_run }).unwrap();
        send(client, &file, 10_000).unwrap();
    };
    // Without a secret in the configuration, custodians have to unseal the restored cluster. A dry
    // run needs neither.
    begin(&mut client, false);
    let refused = client.call(&BackupEnd).unwrap_err();
    assert!(refused.detail.contains("--custodians"), "{refused}");
    assert_eq!(client.refused(&end_with_custodians(2, 3)), RefusalCode::BadBackup);
    begin(&mut client, true);
    assert_eq!(client.refused(&end_with_custodians(2, 3)), RefusalCode::BadBackup);
    client.call(&BackupEnd).unwrap();
    assert_eq!(state(&new).state, ClusterState::Uninitialized);

    begin(&mut client, false);
    assert_eq!(client.refused(&end_with_custodians(1, 1)), RefusalCode::Malformed);
    assert_eq!(
        client.refused(&BackupEndBy { method: UnsealMethod::Secret }),
        RefusalCode::UnsealSecretUnfit
    );
    let created = client.call(&end_with_custodians(2, 3)).unwrap();
    assert_eq!((created.status.state, created.shares.len()), (ClusterState::Sealed, 3));
    assert_eq!(created.status.cluster, Some(info.content.cluster));
    for share in &created.shares[1..] {
        client.call(&UnsealCluster { part: share.duplicate() }).unwrap();
    }
    let mut old_client = old.client_of("web");
    let mut new_client = new.client_of("web");
    assert_eq!(public_key(&mut old_client, "www"), public_key(&mut new_client, "www"));
    let recorded =
        new.audit.map(&new.engine, |entry| format!("{} {}", entry.operation, entry.detail));
    let revision = info.content.revision;
    let restored = format!(
        "BackupEndBy cluster {} at revision {revision}; 2 of 3 custodians",
        info.content.cluster
    );
    assert!(recorded.contains(&restored), "{recorded:?}");
}

/// The disk may be full when the restore ends. By then its `Begun` record is on disk.
#[test]
fn a_restore_is_audited_before_the_cluster_exists() {
    let (_old_world, old, backups) = active();
    let (_, file) = backup(&old, &backups);
    let (_world, new) = uninitialized();
    let mut client = new.client();
    client.call(&BackupRestore { identity: identity_text(1), rehearse: false }).unwrap();
    send(&mut client, &file, 10_000).unwrap();
    new.audit.breaks_after.store(1, Ordering::SeqCst);
    client.call(&BackupEnd).unwrap();
    assert_eq!(state(&new).state, ClusterState::Active);
    new.audit.broken.store(false, Ordering::SeqCst);
    let recorded = new.audit.map(&new.engine, |entry| (entry.operation.to_owned(), entry.outcome));
    assert!(recorded.contains(&("BackupEnd".to_owned(), Outcome::Begun)), "{recorded:?}");
}

#[test]
fn unsolicited_backup_chunks_do_not_fill_the_log() {
    let (_world, replica) = World::active();
    let mut client = replica.client();
    for _ in 0..100 {
        assert_eq!(
            client.refused(&BackupChunk { offset: 0, bytes: b"piece" }),
            RefusalCode::BadBackup
        );
    }
    let recorded = replica.audit.map(&replica.engine, |entry| entry.operation == "BackupChunk");
    assert!(recorded.iter().filter(|chunk| **chunk).count() <= 32, "{}", recorded.len());
}

#[test]
fn a_restored_key_has_its_versions_and_an_overdue_deletion_can_be_cancelled() {
    let (_world, old, backups) = active();
    let mut web = old.client_of("web");
    let first = aes(&mut web, "k");
    let sealed = web.call(&encrypt(first)).unwrap();
    let key = (0..10).fold(first, |key, _| web.call(&rotate_and_keep(key)).unwrap().id);
    let before = web.call(&set(key, StateChange::ScheduleDeletion { after_secs: 60 })).unwrap();
    let (_, file) = backup(&old, &backups);

    let (world, new) = uninitialized();
    world.advance(Duration::from_hours(24));
    restore(&mut new.client(), &file, 1).unwrap();
    assert!(new.engine.warnings()["overdue deletions"].contains(&format!("id:{key} of web")));
    world.advance(Duration::from_mins(59));
    run_maintenance(&new);
    let mut web = new.client_of("web");
    assert_eq!(versions(&mut web, first), before);
    assert_eq!(web.refused(&decrypt(first, &sealed)), RefusalCode::KeyPendingDeletion);
    web.call(&set(key, StateChange::CancelDeletion)).unwrap();
    web.call(&set(key, StateChange::Enable)).unwrap();
    assert_eq!(web.call(&decrypt(first, &sealed)).unwrap().bytes.expose(), DATA);
}

#[test]
fn a_restored_key_in_a_device_keeps_its_restrictions() {
    let (_world, mut replica, backups) = active();
    let device = FakeDevice::attach(&mut replica);
    let usages = Attributes::of(&[Attribute::Sign]);
    let bind = BindDevice { user: name("web"), device: "main".parse().ok(), usages };
    replica.client_of("root").call(&bind).unwrap();
    let [allowed, other] = [KeyAlgorithm::P256, KeyAlgorithm::P384].map(SignMechanism::best);
    let mut options = KeyOptions::default();
    options.restrictions.mechanisms = vec![allowed.to_string()];
    let source = KeySource::Generate(generate(KeyAlgorithm::P256, Attributes::SIGN, "ca"));
    let key = replica.client_of("web").call(&CreateKey { source, options }).unwrap().key.info.id;
    let (_, file) = backup(&replica, &backups);

    let (_world, mut restored) = uninitialized();
    let new_device = FakeDevice::attach(&mut restored);
    restore(&mut restored.client(), &file, 1).unwrap();
    let mut web = restored.client_of("web");
    let sign = |mechanism| SignData { key, mechanism, prehashed: false, data: b"x" };
    assert!(web.call(&sign(allowed)).unwrap_err().is_device_unavailable());
    new_device.state().keys = std::mem::take(&mut device.state().keys);
    web.call(&sign(allowed)).unwrap();
    assert_eq!(web.refused(&sign(other)), RefusalCode::MechanismNotOffered);
}
