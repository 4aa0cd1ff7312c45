//! Engines on several machines: connected, cut off, and with a faulty shared store.

mod cluster;
mod histories;
mod own_writes;

use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex, mpsc};
use std::time::Duration;

use keycore_engine::{FollowError, ResealOutcome};
use keycore_link::{Content, ObservedMachine};
use keycore_store::simulation::Partition;
use keycore_store::{
    ApplyOutcome, Change, Commit, CommitId, CommitOutcome, Head, Link, SharedCopy, Sharing,
};
use keycore_wire::{
    Attributes, ChangeUnseal, ClusterInfo, Contact, DeleteKey, EngineHealth, InitializeCluster,
    KeyAlgorithm, KeyId, ListMachines, Logout, PeerLogin, RefusalCode, Resume, Role,
    RotateClusterKey, Secret, Sign, SignatureScheme, UnsealCluster, UnsealMethod, UserLogout,
    UserSetPeerUid, ZeroizeCluster,
};

use self::cluster::{Cluster, STALE_FOR, UNSEAL_SECRET};
use crate::harness::{Client, PASSWORD, Replica, generate, name, secret};

const POLL_INTERVAL: Duration = Duration::from_millis(25);

fn sign(key: KeyId) -> Sign<'static> {
    Sign { key, scheme: SignatureScheme::EcdsaP256Sha256, message: b"message" }
}

fn new_key(client: &mut Client, label: &str) -> KeyId {
    client.generate(KeyAlgorithm::P256, Attributes::SIGN, label).id
}

fn clients(cluster: &Cluster) -> [Client; 3] {
    [0, 1, 2].map(|machine| cluster.engines[machine].client_of("web"))
}

fn problems(engine: &Replica) -> Vec<RefusalCode> {
    let health = engine.client().call(&EngineHealth).unwrap();
    health.troubles.iter().map(|problem| problem.code).collect()
}

#[test]
fn changes_are_visible_on_other_machines_before_updates_arrive() {
    let cluster = Cluster::active(1);
    let [mut local, mut remote, _] = clients(&cluster);
    let key = new_key(&mut local, "new");
    remote.call(&sign(key)).unwrap();
    assert!(remote.call_and_report_inline(&sign(key)).1, "a warm key needs no worker");

    cluster.engines[0].client_of("root").create_user("mail", Role::CryptoUser).unwrap();
    let token = cluster.engines[0].client().login("mail", PASSWORD).unwrap().token;
    cluster.engines[2].client().call(&Resume { token }).unwrap();

    local.call(&DeleteKey { key }).unwrap();
    cluster.advance(POLL_INTERVAL);
    assert_eq!(remote.refused(&sign(key)), RefusalCode::NotFound);
}

#[test]
fn a_session_ended_elsewhere_cannot_write_before_updates_arrive() {
    let cluster = Cluster::active(1);
    let [_, mut remote, _] = clients(&cluster);
    let key = new_key(&mut remote, "kept");
    cluster.engines[0].client_of("root").call(&UserLogout { name: name("web") }).unwrap();
    assert_eq!(remote.refused(&DeleteKey { key }), RefusalCode::SessionEnded);
}

#[test]
fn a_full_disk_sends_a_change_that_cannot_be_repeated_to_another_machine() {
    let cluster = Cluster::active(1);
    let [mut local, mut remote, _] = clients(&cluster);
    let key = new_key(&mut local, "key");
    let full = &cluster.engines[1];
    full.audit.broken.store(true, Ordering::SeqCst);
    assert_eq!(remote.refused(&DeleteKey { key }), RefusalCode::ReadOnly);
    assert_eq!(remote.refused(&sign(key)), RefusalCode::AuditUnavailable);
    assert_eq!(remote.refused(&keycore_wire::BackupEnd), RefusalCode::AuditUnavailable);
    local.call(&DeleteKey { key }).unwrap();
}

#[test]
fn a_cut_off_machine_is_read_only_and_signs_until_stale_for_elapses() {
    let cluster = Cluster::active(1);
    let isolated = &cluster.engines[1];
    let uid = UserSetPeerUid { name: name("web"), peer_uid: Some(1000) };
    isolated.client_of("root").call(&uid).unwrap();
    let [mut local, mut remote, _] = clients(&cluster);
    let deleted = new_key(&mut local, "deleted");
    let kept = new_key(&mut local, "kept");
    let resume = Resume { token: local.login("web", PASSWORD).unwrap().token };
    cluster.advance(POLL_INTERVAL);
    cluster.machines[1].partition(Partition::Full);
    local.call(&DeleteKey { key: deleted }).unwrap();

    cluster.advance(STALE_FOR - Duration::from_secs(1));
    remote.call(&sign(deleted)).unwrap();
    isolated.client().call(&resume).unwrap();
    assert_eq!(remote.refused(&DeleteKey { key: kept }), RefusalCode::ReadOnly);
    assert_eq!(remote.refused(&Logout), RefusalCode::ReadOnly);
    assert_eq!(isolated.client().login("web", PASSWORD).unwrap_err().code, RefusalCode::ReadOnly);
    assert_eq!(problems(isolated), [RefusalCode::ReadOnly]);
    let contact = remote.call(&ListMachines).unwrap().contact;
    assert_eq!(contact, Contact::CutOff { since_secs: 29, signs_for_secs: 1 });

    // An engine that starts now can be unsealed as usual, but has the same deadline.
    let restarted = cluster.open(1, 1, &cluster.machines[1].sharing(), None).unwrap();
    let mut restarted_client = restarted.client();
    restarted_client.call(&UnsealCluster { part: Secret::new(UNSEAL_SECRET.to_vec()) }).unwrap();
    restarted_client.call(&PeerLogin { user: name("web") }).unwrap();
    restarted_client.call(&sign(kept)).unwrap();

    cluster.advance(Duration::from_secs(1));
    assert_eq!(remote.refused(&sign(deleted)), RefusalCode::CutOff);
    assert_eq!(restarted_client.refused(&sign(kept)), RefusalCode::CutOff);
    assert_eq!(isolated.client().refused(&resume), RefusalCode::CutOff);
    assert_eq!(problems(isolated), [RefusalCode::CutOff]);
    isolated.client().call(&ClusterInfo).unwrap();
    local.call(&sign(kept)).unwrap();

    // The copy has caught up, but the engine still has the deleted key in its cache.
    cluster.machines[1].partition(Partition::None);
    assert!(cluster.machines[1].follow());
    assert_eq!(remote.refused(&sign(deleted)), RefusalCode::NotFound);
    remote.call(&sign(kept)).unwrap();
    assert_eq!(problems(isolated), []);
}

#[test]
fn sessions_outlast_an_outage_but_expire_on_time_otherwise() {
    let mut cluster = Cluster::active(1);
    cluster.session_lifetime = Duration::from_secs(5);
    cluster.engines[1] = cluster.open(1, 1, &cluster.links[1], Some(UNSEAL_SECRET)).unwrap();
    let engine = &cluster.engines[1];
    let pass = |seconds| (0..seconds * 2).for_each(|_| cluster.advance(Duration::from_millis(500)));
    let log_in = || {
        let mut client = engine.client();
        let token = client.login("web", PASSWORD).unwrap().token;
        (client, Resume { token })
    };
    let (mut expired, expired_token) = log_in();
    let key = new_key(&mut expired, "key");
    pass(5);
    assert_eq!(expired.refused(&sign(key)), RefusalCode::SessionEnded);
    let (mut open, token) = log_in();
    let (mut logged_out, logged_out_token) = log_in();
    logged_out.call(&Logout).unwrap();
    pass(1);

    cluster.machines[1].partition(Partition::Full);
    pass(20);
    open.call(&sign(key)).unwrap();
    engine.client().call(&token).unwrap();
    assert_eq!(expired.refused(&sign(key)), RefusalCode::SessionEnded);
    for token in [&expired_token, &logged_out_token] {
        assert_eq!(engine.client().refused(token), RefusalCode::SessionEnded);
    }

    cluster.machines[1].partition(Partition::None);
    pass(1);
    open.call(&sign(key)).expect("there is time to log in again");
    assert_eq!(engine.client().refused(&token), RefusalCode::SessionEnded);
    pass(30);
    assert_eq!(open.refused(&sign(key)), RefusalCode::SessionEnded);
}

#[test]
fn a_cut_off_machine_does_not_report_a_miss_as_not_found() {
    let cluster = Cluster::active(1);
    let [mut local, mut remote, mut logged_out] = clients(&cluster);
    let ended = Resume { token: logged_out.login("web", PASSWORD).unwrap().token };
    logged_out.call(&Logout).unwrap();
    cluster.advance(POLL_INTERVAL);
    cluster.machines[1].partition(Partition::Full);
    assert_eq!(remote.refused(&sign(new_key(&mut local, "new"))), RefusalCode::ReadOnly);
    cluster.engines[0].client_of("root").call(&UserLogout { name: name("web") }).unwrap();
    let newer = Resume { token: local.login("web", PASSWORD).unwrap().token };
    assert_eq!(remote.refused(&newer), RefusalCode::ReadOnly);
    assert_eq!(remote.refused(&ended), RefusalCode::SessionEnded);
}

#[test]
fn a_store_that_is_not_published_needs_no_contact() {
    let cluster = Cluster::unshared(1);
    cluster.engines[0].client().call(&InitializeCluster).unwrap();
    cluster.activate(0);
    cluster.advance(2 * STALE_FOR);
    let mut web = cluster.engines[0].client_of("web");
    let key = new_key(&mut web, "own");
    assert_eq!(web.call(&ListMachines).unwrap().contact, Contact::Alone);

    // A store that is still being published needs no contact either.
    let mut copy = SharedCopy::open(&cluster.file(0), Arc::clone(&cluster.links[0])).unwrap();
    copy.begin_publish(0, CommitId([0; 16])).unwrap();
    cluster.advance(POLL_INTERVAL);
    cluster.advance(2 * STALE_FOR);
    web.call(&sign(key)).unwrap();
    assert_eq!(web.refused(&DeleteKey { key }), RefusalCode::StoreUnavailable);
}

#[test]
fn at_most_six_wrong_passwords_are_checked_despite_network_faults() {
    let mut max_checks = 0;
    for seed in 0..12 {
        let cluster = Cluster::active(seed);
        let checks =
            || cluster.engines.iter().map(|replica| replica.engine.password_checks()).sum::<u64>();
        let before = checks();
        cluster.network.set_faults(keycore_store::simulation::Faults::MANY);
        for round in 0..8 {
            let machine = &cluster.machines[round % 3];
            machine.partition(if round % 2 == 0 {
                Partition::Full
            } else {
                Partition::RepliesOnly
            });
            let guesses = cluster.engines.iter().enumerate().map(|(n, engine)| {
                let guess = format!("guess {round} {n}");
                Box::new(move || drop(engine.client().login("web", &guess))) as _
            });
            cluster.network.run_concurrently(guesses.collect());
            machine.partition(Partition::None);
            cluster.advance(Duration::from_secs(5));
        }
        cluster.network.settle();
        let refused = cluster.engines[2].client().login("web", PASSWORD).unwrap_err();
        assert_eq!(refused.code, RefusalCode::AccountLocked, "seed {seed}");
        max_checks = max_checks.max(checks() - before);
    }
    // An attempt whose commit timed out may count, but its result is not revealed.
    assert_eq!(max_checks, 6);
}

#[test]
fn concurrent_valid_logins_on_many_machines_cause_no_lockout() {
    let cluster = Cluster::active(1);
    let open = |n: u16| {
        let machine = usize::from(n % 3);
        cluster.open(machine, n, &cluster.machines[machine].sharing(), Some(UNSEAL_SECRET)).unwrap()
    };
    let engines: Vec<_> = (1..=12).map(open).collect();
    for _ in 0..5 {
        let logins = engines.iter().map(|engine| Box::new(|| drop(engine.client_of("web"))) as _);
        cluster.network.run_concurrently(logins.collect());
    }
}

#[test]
fn key_creation_is_idempotent_across_machines() {
    let cluster = Cluster::active(1);
    let request = generate(KeyAlgorithm::P256, Attributes::SIGN, "once");
    let created = &Mutex::new(Vec::new());
    let request = &request;
    let tasks = clients(&cluster).map(|mut client| {
        Box::new(move || {
            let key = client.call(request).unwrap().id;
            created.lock().unwrap().push(key);
        }) as _
    });
    cluster.network.run_concurrently(tasks.into());
    let created = created.lock().unwrap();
    assert_eq!(*created, [created[0]; 3]);
}

#[test]
fn only_one_concurrent_initialization_succeeds() {
    for seed in 0..5 {
        let cluster = Cluster::unshared(seed);
        cluster.share();
        let created = &Mutex::new(0);
        let tasks = cluster.engines.iter().map(|engine| {
            Box::new(move || {
                let initialized = engine.client().call(&InitializeCluster).is_ok();
                *created.lock().unwrap() += u8::from(initialized);
            }) as _
        });
        cluster.network.run_concurrently(tasks.collect());
        assert_eq!(*created.lock().unwrap(), 1);
        cluster.advance(POLL_INTERVAL);
        cluster.activate(1);
        let [mut local, _, mut remote] = clients(&cluster);
        remote.call(&sign(new_key(&mut local, "first"))).unwrap();
    }
}

#[test]
fn all_machines_follow_unseal_changes_rotation_and_zeroization() {
    let cluster = Cluster::active(1);
    let key = new_key(&mut cluster.engines[2].client_of("web"), "old");
    let mut root = cluster.engines[1].client_of("root");
    let secret = Some(secret("correct horse battery staple"));
    root.call(&ChangeUnseal { method: UnsealMethod::Passphrase, secret }).unwrap();
    for _ in 0..2 {
        cluster.advance(Duration::from_secs(11));
        cluster.engines[2].engine.run_maintenance(cluster.engines[2].now()).unwrap();
    }
    // Machine 2 misses the whole rotation.
    cluster.machines[2].partition(Partition::Full);
    root.call(&RotateClusterKey).unwrap();
    let rotator = &cluster.engines[1];
    assert!(
        (0..20).any(|_| rotator.engine.reseal(rotator.now()).unwrap() == ResealOutcome::Complete)
    );
    cluster.network.settle();
    for mut client in clients(&cluster) {
        client.call(&sign(key)).unwrap();
    }

    let mut root = cluster.engines[0].client_of("root");
    let id = root.call(&ClusterInfo).unwrap().cluster.unwrap();
    root.call(&ZeroizeCluster { cluster: id }).unwrap();
    cluster.advance(POLL_INTERVAL);
    assert!(cluster.engines.iter().all(|replica| replica.engine.is_zeroized()));
    assert!(cluster.machines.iter().all(|machine| machine.records().is_empty()));
}

#[test]
fn a_diverged_machine_adopts_a_history_of_any_length() {
    for remote_commits in 1..=3 {
        let cluster = Cluster::active(1);
        let [mut local, mut remote, _] = clients(&cluster);
        cluster.advance(POLL_INTERVAL);
        let lost = ["one", "two"].map(|label| new_key(&mut local, label))[0];
        local.call(&sign(lost)).unwrap();
        cluster.network.drop_latest_commits(2);
        let keys: Vec<_> =
            (0..remote_commits).map(|n| new_key(&mut remote, &format!("key-{n}"))).collect();
        cluster.advance(POLL_INTERVAL);
        assert!(matches!(local.call(&ListMachines).unwrap().contact, Contact::Parted { .. }));
        assert_eq!(local.refused(&DeleteKey { key: lost }), RefusalCode::ReadOnly);
        local.call(&sign(lost)).unwrap();

        cluster.machines[0].join(&cluster.links[0]).unwrap();
        cluster.advance(POLL_INTERVAL);
        assert_eq!(local.refused(&sign(lost)), RefusalCode::NotFound, "{remote_commits}");
        local.call(&DeleteKey { key: keys[0] }).unwrap();
    }
}

/// Returns a commit on top of the shared store's head, made without the cluster key.
fn forged(cluster: &Cluster, content: Content) -> Commit {
    let last = cluster.network.head().unwrap();
    let head = Head { revision: last.revision.next(), id: CommitId([9; 16]) };
    Commit { before: last.id, head, machine: 0, content, mac: [0; 32] }
}

#[test]
fn a_forged_commit_applied_while_sealed_stops_the_machine() {
    let cluster = Cluster::active(1);
    let [_, mut remote, _] = clients(&cluster);
    let key = new_key(&mut remote, "key");
    let record = cluster.network.records().pop().unwrap();
    let delete = Change::Delete { kind: record.kind, id: record.id, expect: record.version };
    let commit = forged(&cluster, Content::Changes(vec![delete]));
    let apply = |link| SharedCopy::open(&cluster.file(1), link).unwrap().apply(&commit).unwrap();
    assert_eq!(apply(Arc::clone(&cluster.links[1])), ApplyOutcome::Forged);
    assert_eq!(apply(cluster.machines[1].sharing()), ApplyOutcome::Applied);

    let replica = &cluster.engines[1];
    assert!(matches!(replica.engine.follow(replica.now()), Err(FollowError::Forged)));
    assert_eq!(remote.refused(&sign(key)), RefusalCode::ShuttingDown);
    let refused =
        cluster.open(1, 1, &cluster.machines[1].sharing(), Some(UNSEAL_SECRET)).err().unwrap();
    assert!(refused.to_string().contains("no engine of this cluster made"), "{refused}");
}

#[test]
fn a_forged_erasure_does_not_empty_local_copies() {
    let cluster = Cluster::active(1);
    let mut copy = SharedCopy::open(&cluster.file(1), Arc::clone(&cluster.links[1])).unwrap();
    copy.begin_replacement(1, CommitId([1; 16])).unwrap();
    copy.end_replacement(&forged(&cluster, Content::Erasure)).unwrap_err();
    assert_eq!(cluster.machines[1].records(), cluster.machines[0].records());
}

/// A link whose commits can be intercepted by a function.
struct InterceptedLink<F>(Arc<Sharing>, F);

impl<F: Fn() -> Option<CommitOutcome> + Send + Sync> Link for InterceptedLink<F> {
    fn commit(&self, commit: &Commit) -> CommitOutcome {
        self.1().unwrap_or_else(|| self.0.link().commit(commit))
    }

    fn refresh(&self) -> bool {
        self.0.link().refresh()
    }

    fn contact(&self) -> Option<Duration> {
        self.0.link().contact()
    }

    fn forget(&self, machine: u16) -> bool {
        self.0.link().forget(machine)
    }

    fn machines(&self) -> Vec<ObservedMachine> {
        self.0.link().machines()
    }

    fn trouble(&self) -> Option<String> {
        self.0.link().trouble()
    }
}

#[test]
fn a_login_without_a_commit_neither_counts_nor_reveals_its_result() {
    let cluster = Cluster::active(1);
    let log_in = |password| cluster.engines[0].client().login("web", password);
    log_in("guess 0").unwrap_err();
    let commits = Arc::new(AtomicU32::new(0));
    let counter = Arc::clone(&commits);
    let fail = move || {
        counter.fetch_add(1, Ordering::SeqCst);
        Some(CommitOutcome::Unreachable)
    };
    let link = Sharing::new(Box::new(InterceptedLink(Arc::clone(&cluster.links[1]), fail)));
    let replica = cluster.open(1, 1, &link, Some(UNSEAL_SECRET)).unwrap();
    let interrupted = |password: &str| {
        let refusal = replica.client().login("web", password).unwrap_err();
        (refusal, commits.swap(0, Ordering::SeqCst))
    };
    for n in 0..8 {
        let right = interrupted(PASSWORD);
        assert_eq!((right.0.code, right.1), (RefusalCode::StoreUnavailable, 1));
        assert_eq!(interrupted(&format!("guess {n}")), right);
    }
    log_in(PASSWORD).unwrap();
}

/// However long the others take, logins in progress are no failed attempts.
#[test]
fn stalled_valid_logins_cause_no_lockout() {
    let cluster = Cluster::active(1);
    for index in 1..=7 {
        // The replica stops after its first commit.
        let commits = AtomicU32::new(0);
        let stall = move || {
            (commits.fetch_add(1, Ordering::SeqCst) > 0).then_some(CommitOutcome::Unreachable)
        };
        let link = Sharing::new(Box::new(InterceptedLink(Arc::clone(&cluster.links[1]), stall)));
        let replica = cluster.open(1, index, &link, Some(UNSEAL_SECRET)).unwrap();
        replica.client().login("web", PASSWORD).unwrap();
    }
}

#[test]
fn a_blocked_commit_delays_neither_cache_misses_nor_deletions() {
    let cluster = Cluster::active(1);
    let (blocked_tx, blocked_rx) = mpsc::channel();
    let hang = move || {
        let (release, released) = mpsc::channel::<()>();
        blocked_tx.send(release).unwrap();
        let ended = released.recv_timeout(Duration::from_mins(1));
        assert_eq!(ended, Err(mpsc::RecvTimeoutError::Disconnected), "others waited for it");
        Some(CommitOutcome::Unknown)
    };
    let link = Sharing::new(Box::new(InterceptedLink(Arc::clone(&cluster.links[1]), hang)));
    let replica = cluster.open(1, 1, &link, Some(UNSEAL_SECRET)).unwrap();
    let mut local = cluster.engines[0].client();
    let resume = Resume { token: local.login("web", PASSWORD).unwrap().token };
    let key = new_key(&mut local, "cold");
    let [mut writer, mut signer] = [replica.client(), replica.client()];
    writer.call(&resume).and_then(|_| signer.call(&resume)).unwrap();
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let refusal = writer.call(&DeleteKey { key }).unwrap_err();
            assert_eq!(refusal.code, RefusalCode::StoreUnavailable);
            assert!(refusal.detail.contains("may have been made"), "{refusal}");
        });
        let _release = blocked_rx.recv_timeout(Duration::from_mins(1)).unwrap();
        signer.call(&sign(key)).unwrap();
        local.call(&DeleteKey { key }).unwrap();
        cluster.advance(POLL_INTERVAL);
        replica.follow();
        assert_eq!(signer.refused(&sign(key)), RefusalCode::NotFound);
    });
}
