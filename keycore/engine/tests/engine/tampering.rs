//! Tests with a store that returns wrong data.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use keycore_engine::{FollowError, LeftBehind, OpenError, PasswordCost, ResealOutcome};
use keycore_store::{
    Changes, GroupTag, IndexTag, Kind, Record, RecordId, Revision, Store, StoreError,
};
use keycore_wire::{
    ActivateCluster, Attributes, FindKey, KeyAlgorithm, KeySelector, ListKeys, RefusalCode,
    RotateClusterKey, Sign, SignatureScheme,
};

use crate::delegate::delegate;
use crate::harness::{PASSWORD, World, name, secret};

const CLUSTER: Kind = Kind(1);
const USER: Kind = Kind(2);
const PUBLIC: Kind = Kind(4);
const PRIVATE: Kind = Kind(5);

/// A store that returns tampered records.
struct TamperingStore {
    honest: Box<dyn Store>,
    overrides: Arc<Mutex<HashMap<(Kind, RecordId), Record>>>,
    hides: Option<Hidden>,
    /// Number of recent commits that it hides.
    hidden_commits: Arc<AtomicU64>,
}

#[derive(Clone, Copy, PartialEq)]
enum Hidden {
    Count(Kind),
    Records(Kind),
}

impl TamperingStore {
    fn tamper(&self, kind: Kind, record: Record) -> Record {
        self.overrides.lock().unwrap().get(&(kind, record.id)).cloned().unwrap_or(record)
    }
}

impl Store for TamperingStore {
    delegate!(honest: walk, total, erase, purge, commit);

    fn revision(&mut self) -> Result<Revision, StoreError> {
        let hidden_commits = self.hidden_commits.load(Ordering::SeqCst);
        Ok(Revision(self.honest.revision()?.0 - hidden_commits))
    }

    fn load(&mut self, kind: Kind, id: RecordId) -> Result<Option<Record>, StoreError> {
        Ok(self.honest.load(kind, id)?.map(|record| self.tamper(kind, record)))
    }

    fn find(&mut self, kind: Kind, tag: &IndexTag) -> Result<Option<Record>, StoreError> {
        Ok(self.honest.find(kind, tag)?.map(|record| self.tamper(kind, record)))
    }

    fn scan(
        &mut self,
        kind: Kind,
        group: Option<&GroupTag>,
        after: Option<RecordId>,
        limit: usize,
    ) -> Result<Vec<Record>, StoreError> {
        if self.hides == Some(Hidden::Records(kind)) {
            return Ok(Vec::new());
        }
        let page = self.honest.scan(kind, group, after, limit)?;
        Ok(page.into_iter().map(|record| self.tamper(kind, record)).collect())
    }

    fn scan_changed(
        &mut self,
        kind: Kind,
        group: &GroupTag,
        since: Revision,
        after: Option<RecordId>,
        limit: usize,
    ) -> Result<Vec<Record>, StoreError> {
        let page = self.honest.scan_changed(kind, group, since, after, limit)?;
        Ok(page.into_iter().map(|record| self.tamper(kind, record)).collect())
    }

    fn count(&mut self, kind: Kind, group: Option<&GroupTag>) -> Result<u64, StoreError> {
        match self.hides {
            Some(Hidden::Count(hidden) | Hidden::Records(hidden)) if hidden == kind => Ok(0),
            _ => self.honest.count(kind, group),
        }
    }

    fn changes_since(&mut self, since: Revision) -> Result<(Revision, Changes), StoreError> {
        let (revision, changes) = self.honest.changes_since(since)?;
        match self.hidden_commits.load(Ordering::SeqCst) {
            0 => Ok((revision, changes)),
            hidden_commits => Ok((Revision(revision.0 - hidden_commits), Changes::All)),
        }
    }
}

#[test]
fn swapped_modified_or_replayed_records_do_not_open() {
    let (world, honest) = World::active();
    let mut web = honest.client_of("web");
    let one = web.generate(KeyAlgorithm::P256, Attributes::SIGN, "one");
    let two = web.generate(KeyAlgorithm::P256, Attributes::SIGN, "two");
    let target_id = RecordId(one.id.0);
    let other_id = RecordId(two.id.0);
    let mut store = world.store();
    let mut load = |kind, id| store.load(kind, id).unwrap().unwrap();
    let public = load(PUBLIC, target_id);
    let private = load(PRIVATE, target_id);
    let other_public = load(PUBLIC, other_id);
    let other_private = load(PRIVATE, other_id);
    let mut flipped = private.clone();
    flipped.sealed[60] ^= 1;

    let overrides = Arc::new(Mutex::new(HashMap::new()));
    let tampering = || {
        Box::new(TamperingStore {
            honest: world.store(),
            overrides: Arc::clone(&overrides),
            hides: None,
            hidden_commits: Arc::default(),
        })
    };
    for (case, kind, tampered) in [
        (
            "another key's private half",
            PRIVATE,
            Record { sealed: other_private.sealed.clone(), ..private.clone() },
        ),
        ("the same with its version", PRIVATE, Record { id: target_id, ..other_private }),
        ("another key's public half", PUBLIC, Record { id: target_id, ..other_public.clone() }),
        ("the public half as the private one", PRIVATE, public.clone()),
        ("another key's whole record", PUBLIC, other_public),
        (
            "another version",
            PUBLIC,
            Record { version: Revision(public.version.0 + 1), ..public.clone() },
        ),
        ("a flipped bit", PRIVATE, flipped),
        ("nothing", PRIVATE, Record { sealed: Vec::new(), ..private }),
    ] {
        overrides.lock().unwrap().insert((kind, target_id), tampered);
        let replica = world.open(tampering(), 1, 7).unwrap();
        let mut web = replica.client_of("web");
        let sign = Sign { key: one.id, scheme: SignatureScheme::EcdsaP256Sha256, message: b"m" };
        let code = web.refused(&sign);
        assert!(matches!(code, RefusalCode::Internal | RefusalCode::NotFound), "{case}: {code:?}");
        if kind == PUBLIC {
            let find = FindKey { key: KeySelector::Label(one.label.clone()) };
            assert_eq!(web.refused(&find), RefusalCode::Internal, "{case}");
        }
        overrides.lock().unwrap().clear();
    }
}

#[test]
fn a_replayed_user_record_stops_the_engine() {
    let (world, honest) = World::active();
    let mut store = world.store();
    let before = store.scan(USER, None, None, 10).unwrap();
    // Each login writes its user's record.
    honest.client_of("web");
    honest.client_of("root");
    let overrides: HashMap<_, _> = before
        .into_iter()
        .map(|old| {
            let now = store.load(USER, old.id).unwrap().unwrap();
            ((USER, old.id), Record { version: now.version, ..old })
        })
        .collect();
    let tampering = TamperingStore {
        honest: world.store(),
        overrides: Arc::new(Mutex::new(overrides)),
        hides: None,
        hidden_commits: Arc::default(),
    };
    assert!(matches!(world.open(Box::new(tampering), 1, 7).err(), Some(OpenError::Damaged(_))));
}

#[test]
fn hiding_user_records_does_not_allow_a_second_activation() {
    let (world, honest) = World::active();
    honest.client_of("web").generate(KeyAlgorithm::P256, Attributes::SIGN, "k");
    let hiding = |hidden| {
        Box::new(TamperingStore {
            honest: world.store(),
            overrides: Arc::default(),
            hides: Some(hidden),
            hidden_commits: Arc::default(),
        })
    };
    let activate = || ActivateCluster { admin: name("mallory"), password: secret(PASSWORD) };

    let counts_none = world.open(hiding(Hidden::Count(USER)), 1, 7).unwrap();
    assert_eq!(counts_none.client().refused(&activate()), RefusalCode::WrongClusterState);
    // An engine that never saw a user finds keys, which must belong to somebody.
    let shows_none = world.open(hiding(Hidden::Records(USER)), 1, 7).unwrap();
    assert_eq!(shows_none.client().refused(&activate()), RefusalCode::WrongClusterState);
}

#[test]
fn a_running_engine_detects_a_rolled_back_store() {
    let (world, _honest) = World::active();
    let hidden_commits = Arc::new(AtomicU64::new(0));
    let store = || TamperingStore {
        honest: world.store(),
        overrides: Arc::default(),
        hides: None,
        hidden_commits: Arc::clone(&hidden_commits),
    };
    let cost = PasswordCost::insecure_for_tests();
    let replica = world.open_with(Box::new(store()), Box::new(store()), 1, 7, cost).unwrap();
    let mut web = replica.client_of("web");
    web.generate(KeyAlgorithm::P256, Attributes::SIGN, "k");
    replica.follow();

    hidden_commits.store(1, Ordering::SeqCst);
    let followed = replica.engine.follow(replica.now());
    assert!(matches!(followed, Err(FollowError::PutBack { .. })), "{followed:?}");
    let list = ListKeys { after: None, limit: 1 };
    assert_eq!(web.refused(&list), RefusalCode::StoreUnavailable);
    hidden_commits.store(0, Ordering::SeqCst);
    web.call(&list).unwrap();
}

#[test]
fn a_rolled_back_cluster_key_stops_the_engine_until_restart() {
    let (world, honest) = World::active();
    let singleton_id = RecordId([0; 16]);
    let old = world.store().load(CLUSTER, singleton_id).unwrap().unwrap();
    let overrides = Arc::new(Mutex::new(HashMap::new()));
    let tampering = TamperingStore {
        honest: world.store(),
        overrides: Arc::clone(&overrides),
        hides: None,
        hidden_commits: Arc::default(),
    };
    let replica = world.open(Box::new(tampering), 1, 7).unwrap();
    let mut web = replica.client_of("web");
    let key = web.generate(KeyAlgorithm::P256, Attributes::SIGN, "k").id;
    let sign = Sign { key, scheme: SignatureScheme::EcdsaP256Sha256, message: b"m" };
    honest.client_of("root").call(&RotateClusterKey).unwrap();
    while honest.engine.reseal(honest.now()).unwrap() != ResealOutcome::Complete {}
    replica.follow();
    web.call(&sign).unwrap();

    overrides.lock().unwrap().insert((CLUSTER, singleton_id), old);
    honest.client_of("web");
    let followed = replica.engine.follow(replica.now());
    assert!(matches!(followed, Err(FollowError::ClusterKeyPutBack { known: 2 })), "{followed:?}");
    assert!(matches!(replica.engine.left_behind(), Some(LeftBehind::PutBack(_))));
    assert_eq!(web.refused(&sign), RefusalCode::ShuttingDown);
    // The engine stays stopped even when the current record is back.
    overrides.lock().unwrap().clear();
    honest.client_of("web");
    replica.follow();
    assert_eq!(web.refused(&sign), RefusalCode::ShuttingDown);
}
