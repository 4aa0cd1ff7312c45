//! The in-memory state of one replica, and its synchronization with the store. Operations read it,
//! and change the store through [`Engine::transact`].

mod admission;
pub(crate) mod backups;
pub(crate) mod batches;
pub(crate) mod checkpoints;
pub(crate) mod contact;
pub(crate) mod devices;
pub(crate) mod follow;
pub(crate) mod identity;
pub(crate) mod left_behind;
mod machines;
pub(crate) mod messages;
pub(crate) mod position;
pub(crate) mod preflight;
mod recent_signatures;
mod session_limits;
pub(crate) mod store_problem;
pub(crate) mod unsealing;
mod warnings;
pub(crate) mod zeroized;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError, RwLock, RwLockReadGuard};

use keycore_audit::Log;
use keycore_store::{RecordId, Revision, Sharing, Store, StoreError};
use keycore_sync::lock;
use keycore_wire::{ClusterState, KeyId, Refusal, SpkiSha256, UnixMillis, UserId};

use crate::crypto::mechanism::GcmNonces;
use crate::denial::Denial;
use crate::error::LeftBehind;
use crate::options::devices::{Devices, NoDevices};
use crate::options::{Now, Options};
use crate::policy::Permission;
use crate::policy::key_cache::{KeyCache, LoadedKey};
use crate::self_test::SelfTests;
use crate::session::audit_writer::AuditWriter;
use crate::session::login_throttle::LoginThrottle;
use crate::session::outage::StoreOutage;
use crate::session::registry::SessionRegistry;
use crate::session::tie::ClosedTies;
use crate::state::backups::Backups;
use crate::state::checkpoints::CheckpointState;
use crate::state::contact::Freshness;
use crate::state::follow::{StoreWatcher, check_not_rolled_back};
use crate::state::identity::ClusterIdentity;
use crate::state::messages::UploadedMessages;
use crate::state::position::Refreshes;
use crate::state::recent_signatures::RecentSignatures;
use crate::state::unsealing::Unsealing;
use crate::store::clock::WallClock;
use crate::store::handles::{Handle, Handles};
use crate::store::handover::HandoverTimer;
use crate::store::records::{CLUSTER, SINGLETON_ID};
use crate::store::seal::SealingKeys;
use crate::store::snapshot::Snapshot;
use crate::store::transaction::{Transact, Transaction, transact};
use crate::store::unseal_secret::UnsealSecret;

/// One replica of the engine, shared by all threads of the daemon.
///
/// Locks are taken in this order: `watcher` or `writer`, `store`, then one of the others.
pub struct Engine {
    pub(crate) options: Options,
    pub(crate) started_at: UnixMillis,
    pub(crate) unsealing: Unsealing,
    pub(crate) clock: WallClock,
    pub(crate) handover: HandoverTimer,
    /// Where the next scan for rotated keys with an expired grace period resumes.
    pub(crate) retired_cursor: Mutex<Option<RecordId>>,
    /// The scan cursor for keys whose deletion is scheduled.
    pub(crate) scheduled_cursor: Mutex<Option<RecordId>>,
    /// The scan cursors for grace period and deletion countdowns.
    pub(crate) countdown_cursors: [Mutex<Option<RecordId>>; 2],
    /// Why the store refused the last change; `None` after a change that succeeded.
    pub(crate) store_problem: Mutex<Option<Refusal>>,
    /// The cluster's keys. Set once the cluster is initialized and this engine is unsealed.
    pub(crate) sealing_keys: OnceLock<SealingKeys>,
    pub(crate) store: Handle,
    /// A separate handle for commits, which may block. `None` if the store has only one.
    writer: Option<Handle>,
    freshness: Freshness,
    pub(crate) refreshes: Refreshes,
    outage: StoreOutage,
    /// The revision of this engine's last commit.
    last_own_commit: AtomicU64,
    /// The link to other machines; `None` if the store is local.
    pub(crate) sharing: Option<Arc<Sharing>>,
    pub(crate) watcher: Mutex<StoreWatcher>,
    pub(crate) snapshot: RwLock<Snapshot>,
    pub(crate) key_cache: Mutex<KeyCache>,
    pub(crate) nonces: Mutex<GcmNonces>,
    pub(crate) recent_signatures: RecentSignatures,
    pub(crate) messages: UploadedMessages,
    pub(crate) audit: AuditWriter,
    /// Set when the cluster was destroyed. The engine then refuses everything.
    pub(crate) zeroized: AtomicBool,
    /// Set when this engine can no longer follow the cluster.
    pub(crate) left_behind: OnceLock<LeftBehind>,
    pub(crate) self_tests: SelfTests,
    pub(crate) checkpoints: CheckpointState,
    pub(crate) backups: Backups,
    /// The current warnings, by topic.
    warnings: Mutex<BTreeMap<&'static str, String>>,
    pub(crate) devices: Arc<dyn Devices>,
    batch_signer: Option<batches::BatchSigner>,
    /// The cluster's certificate and key for the network; `None` until a certificate is set.
    pub(crate) identity: RwLock<Option<Arc<ClusterIdentity>>>,
    pub(crate) login_throttle: LoginThrottle,
    /// The sessions with connections to this replica.
    pub(crate) sessions: Arc<SessionRegistry>,
    /// Ties whose connections have closed.
    pub(crate) closed_ties: Arc<ClosedTies>,
    /// Number of password verifications whose result was committed.
    pub(crate) password_checks: AtomicU64,
    /// Number of connections opened so far, which is used to number them.
    pub(crate) connections: AtomicU64,
    pub(crate) connection_counts: ConnectionCounts,
}

/// Counts the open connections.
#[derive(Default)]
pub(crate) struct ConnectionCounts {
    open: AtomicU32,
    logged_in: AtomicU32,
}

impl ConnectionCounts {
    pub(crate) fn on_open(&self) {
        self.open.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn on_close(&self, logged_in: bool) {
        self.open.fetch_sub(1, Ordering::Relaxed);
        self.logged_in.fetch_sub(logged_in.into(), Ordering::Relaxed);
    }

    /// Updates the count from a connection's previous and current login state.
    pub(crate) fn on_login_change(&self, before: bool, after: bool) {
        self.logged_in.fetch_add(after.into(), Ordering::Relaxed);
        self.logged_in.fetch_sub(before.into(), Ordering::Relaxed);
    }
}

impl Engine {
    /// Creates an engine that has not read its store yet.
    pub(crate) fn new(
        store: Box<dyn Store>,
        watcher_store: Box<dyn Store>,
        log: Log,
        unseal: Option<UnsealSecret>,
        options: Options,
        now: Now,
    ) -> Result<Self, StoreError> {
        let sharing = store.sharing();
        // `another` opens a second handle to the same store.
        let writer = store.another()?;
        Ok(Self {
            started_at: now.wall,
            unsealing: Unsealing::new(unseal),
            clock: WallClock::new(sharing.clone(), options.machine()),
            handover: HandoverTimer::default(),
            retired_cursor: Mutex::default(),
            scheduled_cursor: Mutex::default(),
            countdown_cursors: Default::default(),
            store_problem: Mutex::default(),
            sealing_keys: OnceLock::new(),
            writer: writer.map(Mutex::new),
            freshness: Freshness::new(sharing.is_some()),
            refreshes: Refreshes::default(),
            outage: StoreOutage::default(),
            last_own_commit: AtomicU64::new(0),
            sharing,
            store: Mutex::new(store),
            watcher: Mutex::new(StoreWatcher::new(watcher_store)),
            snapshot: RwLock::default(),
            key_cache: Mutex::new(KeyCache::new(options.key_cache)),
            nonces: Mutex::new(GcmNonces::new()),
            recent_signatures: RecentSignatures::new(),
            messages: UploadedMessages::default(),
            audit: AuditWriter::new(log, &options.accepted_audit_losses),
            zeroized: AtomicBool::new(false),
            left_behind: OnceLock::new(),
            self_tests: SelfTests::default(),
            checkpoints: CheckpointState::default(),
            backups: Backups::default(),
            warnings: Mutex::default(),
            batch_signer: None,
            devices: Arc::new(NoDevices),
            identity: RwLock::default(),
            login_throttle: LoginThrottle::default(),
            sessions: Arc::default(),
            closed_ties: Arc::default(),
            password_checks: AtomicU64::new(0),
            connections: AtomicU64::new(0),
            connection_counts: ConnectionCounts::default(),
            options,
        })
    }

    /// The settings that it was opened with.
    pub fn options(&self) -> &Options {
        &self.options
    }

    /// The self-test that failed, if one did. The engine then refuses almost everything until its
    /// process is restarted.
    pub fn failed_self_test(&self) -> Option<&str> {
        self.self_tests.failed()
    }

    /// Returns the number of passwords verified against a stored hash since the engine was opened.
    /// Only results that were committed, and so revealed, are counted. Account lockout limits the
    /// number of different wrong ones.
    pub fn password_checks(&self) -> u64 {
        self.password_checks.load(Ordering::Relaxed)
    }

    /// The latest store revision that this engine has applied. It uses no key, user or session that
    /// was deleted, changed or ended up to that revision.
    pub fn applied_revision(&self) -> Revision {
        self.snapshot().revision
    }

    /// The state of the cluster, as far as this engine knows.
    pub fn cluster_state(&self) -> ClusterState {
        match (self.sealing_keys.get(), self.snapshot().users.is_empty()) {
            (None, _) if self.unsealing.is_sealed() => ClusterState::Sealed,
            (None, _) => ClusterState::Uninitialized,
            (Some(_), true) => ClusterState::Initialized,
            (Some(_), false) => ClusterState::Active,
        }
    }

    /// Number of open connections.
    pub(crate) fn open_connections(&self) -> u32 {
        self.connection_counts.open.load(Ordering::Relaxed)
    }

    /// Number of open connections that are logged in.
    pub(crate) fn logged_in(&self) -> u32 {
        self.connection_counts.logged_in.load(Ordering::Relaxed)
    }

    /// Returns the cluster's keys, or refuses if the engine is sealed or the cluster is not
    /// initialized.
    pub(crate) fn sealing_keys(&self) -> Result<&SealingKeys, Denial> {
        self.sealing_keys.get().ok_or_else(|| match self.unsealing.is_sealed() {
            true => Denial::sealed(),
            false => Denial::cluster_state("the cluster is not initialized"),
        })
    }

    pub(crate) fn snapshot(&self) -> RwLockReadGuard<'_, Snapshot> {
        self.snapshot.read().unwrap_or_else(PoisonError::into_inner)
    }

    /// Runs a transaction of the control plane. Its changes are visible in the snapshot when this
    /// returns.
    pub(crate) fn transact<T>(
        &self,
        body: impl FnMut(&mut Transaction<'_>) -> Result<T, Denial>,
    ) -> Result<T, Denial> {
        <dyn Transact>::transact(self, body)
    }

    /// Not generic, because a copy for each caller would be a third of the crate's machine code.
    fn transact_dyn(
        &self,
        body: &mut dyn FnMut(&mut Transaction<'_>) -> Result<(), Denial>,
    ) -> Result<(), Denial> {
        let keys = self.sealing_keys()?;
        let mut handles = Handles::new(&self.store, self.writer.as_ref());
        let store = handles.reader();
        let known = self.snapshot().revision;
        let current = store.revision()?;
        check_not_rolled_back(known, current).map_err(|error| Denial::store(&error))?;
        let outcome = transact(&mut handles, keys, body).map_err(|denial| self.with_cause(denial));
        self.record_store_outcome(&outcome);
        let ((), committed) = outcome?;
        if let Some(committed) = committed {
            // The changes are committed. If they can't be read back now, [`Engine::follow`] does
            // it.
            if committed.records.contains(&(CLUSTER, SINGLETON_ID)) {
                let _best_effort = self.catch_up(handles.reader());
            }
            let _best_effort = self.refresh(handles.reader(), keys, &committed.records);
            self.record_own_commit(committed.revision);
        }
        Ok(())
    }

    /// Runs a transaction that consumes the approvals of `permission`. They are checked last, so
    /// that a dry run without approvals reports every other error first.
    pub(crate) fn transact_as<T>(
        &self,
        permission: &Permission,
        mut body: impl FnMut(&mut Transaction<'_>) -> Result<T, Denial>,
    ) -> Result<T, Denial> {
        self.transact(|txn| {
            let output = body(txn)?;
            permission.consume(txn)?;
            Ok(output)
        })
    }

    /// Records that this engine's own change brought the store to `revision`.
    pub(crate) fn record_own_commit(&self, revision: Revision) {
        self.last_own_commit.fetch_max(revision.0, Ordering::Relaxed);
        let mut snapshot = self.snapshot.write().unwrap_or_else(PoisonError::into_inner);
        if snapshot.revision.next() == revision {
            snapshot.revision = revision;
        }
    }

    pub(crate) fn cached_by_spki(&self, owner: UserId, spki: SpkiSha256) -> Option<Arc<LoadedKey>> {
        lock(&self.key_cache).by_spki(owner, spki)
    }

    pub(crate) fn cached_by_id(&self, owner: UserId, id: KeyId) -> Option<Arc<LoadedKey>> {
        lock(&self.key_cache).by_id(owner, id)
    }
}

impl Transact for Engine {
    fn run_transaction(
        &self,
        body: &mut dyn FnMut(&mut Transaction<'_>) -> Result<(), Denial>,
    ) -> Result<(), Denial> {
        self.transact_dyn(body)
    }
}
