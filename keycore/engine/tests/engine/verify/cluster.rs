//! The store from which every run of the search starts.

use std::fs;
use std::path::Path;

use keycore_engine::Options;
use keycore_store::SqliteStore;
use keycore_wire::{
    ActivateCluster, Attributes, InitializeCluster, KeyAlgorithm, KeyId, KeyPurpose, QuorumService,
    QuorumSetPolicy, QuorumSetValue, Role,
};
use tempfile::TempDir;

use super::offline::RsaKey;
use crate::harness::{COST, PASSWORD, Replica, World, name, secret};
use crate::quorum::{PersonalKey, register};

/// The crypto user who owns the keys of the scenarios.
pub(super) const OWNER: &str = "web";
/// A crypto user whose password and approval key the searcher always has.
pub(super) const ACCOMPLICE: &str = "eve";
/// Crypto users who approve nothing for the searcher.
pub(super) const APPROVERS: [&str; 2] = ["ann", "ben"];
/// The admin as whom the searcher may act.
pub(super) const ADMIN: &str = "alice";

/// An active cluster in which admins need two approvals, and proposers may approve.
///
/// Runs use copies of it, because RSA keys are slow to generate.
pub(super) struct Cluster {
    directory: TempDir,
    approval_keys: Vec<(&'static str, PersonalKey)>,
    /// An RSA key of the owner that the engine generated for wrapping and unwrapping.
    pub(super) wrapping: KeyId,
    /// An RSA key that the searcher has outside the engine.
    pub(super) known_rsa: RsaKey,
    /// An RSA key that only the checker knows.
    pub(super) secret_rsa: RsaKey,
}

impl Cluster {
    pub(super) fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let replica = open(directory.path(), 0);
        let mut root = replica.client();
        root.call(&InitializeCluster).unwrap();
        root.call(&ActivateCluster { admin: name("root"), password: secret(PASSWORD) }).unwrap();
        let mut root = replica.client_of("root");
        let admins = [ADMIN, "bob", "carol"].map(|user| (user, Role::Admin));
        let users = [OWNER, ACCOMPLICE].into_iter().chain(APPROVERS);
        let mut approval_keys = Vec::new();
        for (user, role) in users.map(|user| (user, Role::CryptoUser)).chain(admins) {
            let key = PersonalKey::p256();
            root.create_user(user, role).unwrap();
            register(&mut replica.client_of(user), user, KeyPurpose::Approval, &key).unwrap();
            approval_keys.push((user, key));
        }
        root.call(&QuorumSetPolicy { timeout_secs: None, self_approval: Some(true) }).unwrap();
        for service in [QuorumService::User, QuorumService::Cluster, QuorumService::Quorum] {
            root.call(&QuorumSetValue { service, value: 2 }).unwrap();
        }
        let mut owner = replica.client_of(OWNER);
        Self {
            directory,
            approval_keys,
            wrapping: owner.generate(KeyAlgorithm::Rsa2048, Attributes::WRAP, "rsa-wrap").id,
            known_rsa: RsaKey::generate(),
            secret_rsa: RsaKey::generate(),
        }
    }

    /// Starts an engine on a copy of the store, in the directory that it returns.
    pub(super) fn copy(&self) -> (TempDir, Replica) {
        let copy = tempfile::tempdir().unwrap();
        for file in fs::read_dir(self.directory.path()).unwrap() {
            let file = file.unwrap();
            fs::copy(file.path(), copy.path().join(file.file_name())).unwrap();
        }
        // The audit log is new, so it must not be that of replica 0.
        let replica = open(copy.path(), 1);
        (copy, replica)
    }

    pub(super) fn approval_key(&self, user: &str) -> &PersonalKey {
        &self.approval_keys.iter().find(|(name, _)| *name == user).unwrap().1
    }
}

/// Opens a replica with `rsa-sign-and-decrypt`, which only adds to what the searcher can do.
fn open(directory: &Path, number: u16) -> Replica {
    let store = || Box::new(SqliteStore::open(&directory.join("store.db")).unwrap());
    let options = Options {
        password_cost: COST,
        unseal_cost: COST,
        rsa_sign_and_decrypt: true,
        ..Options::new(number, 100)
    };
    World::new().open_with_options(store(), store(), Some(&[7; 32]), options).unwrap()
}
