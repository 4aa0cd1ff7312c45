//! Rotating the cluster key. New writes are sealed with the new generation immediately. Records
//! that the older one sealed are resealed in the background; then the older generation is dropped.
//!
//! The keyring with both generations is committed first. Every transaction reads the keyring first
//! (`transaction.rs`) and is a compare-and-swap, so from then on no replica writes with the old
//! generation. One replica at a time goes through all records in batches. Each batch is a commit
//! that also stores the progress: if the replica is killed, another one continues after the last
//! batch. When a pass finds no old record, the rotation is complete, and the old generation is
//! removed in the same commit as the progress record.

use core::time::Duration;

use keycore_audit::{Entry, Outcome};
use keycore_store::{Kind, Record, RecordId};
use keycore_wire::{ClusterStatus, Resealing, UnixMillis};
use serde::{Deserialize, Serialize};

use crate::cluster::lifecycle;
use crate::cluster::unseal::handover_in_progress;
use crate::denial::Denial;
use crate::options::Now;
use crate::policy::Permission;
use crate::state::Engine;
use crate::state::checkpoints::engine_entry;
use crate::store::handover::Handover;
use crate::store::keyring::new_key;
use crate::store::records::{CLUSTER, Content, PublicKeyPart, SINGLETON_ID, SecretKeyPart};
use crate::store::transaction::Transaction;
use crate::store::user_index;

/// Number of records resealed per commit. Such a commit blocks other writes for about 10 ms.
const BATCH_SIZE: usize = 128;

/// Number of records checked per commit in later passes, where few need resealing.
const RESCAN_BATCH_SIZE: usize = 1024;

/// Time without a batch after which another replica takes over the rotation.
const CLAIM_TIMEOUT: Duration = Duration::from_secs(10);

/// The progress of a rotation.
#[derive(Serialize, Deserialize)]
pub(crate) struct Rotation {
    /// The last record that was checked in this pass.
    after: Option<(u8, [u8; 16])>,
    /// Number of finished passes.
    #[serde(rename = "walks")]
    passes: u32,
    /// Whether this pass has found a record that needed resealing.
    found: bool,
    /// Number of records that the first pass has processed, and the total when it began.
    done: u64,
    total: u64,
    /// The replica that works on it, and the time of its last batch.
    claim: Option<(u16, UnixMillis)>,
}

impl Content for Rotation {
    const KIND: Kind = Kind(49);
}

impl Rotation {
    fn new(total: u64) -> Self {
        Self { after: None, passes: 0, found: false, done: 0, total, claim: None }
    }

    /// Returns the progress for cluster information.
    pub(crate) fn progress(&self) -> Resealing {
        let done = if self.passes > 0 { self.total } else { self.done.min(self.total) };
        Resealing { done, total: self.total }
    }

    fn is_claimed_by_other(&self, replica: u16, now: Now) -> bool {
        self.claim.is_some_and(|(claimant, claimed_at)| {
            claimant != replica && !now.has_passed(claimed_at, CLAIM_TIMEOUT)
        })
    }
}

/// The result of [`Engine::reseal`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ResealOutcome {
    /// No rotation is in progress, or another replica is working on it.
    Idle,
    /// A batch is done, and there is more to do.
    Batch,
    /// The rotation is complete, and the old generation is removed.
    Complete,
}

/// Adds a new generation of the cluster key.
pub(crate) fn rotate(
    engine: &Engine,
    permission: &Permission,
    now: Now,
) -> Result<ClusterStatus, Denial> {
    engine.self_tests.check_rng_health()?;
    let key = new_key()?;
    let admin = permission.actor()?;
    engine.transact_as(permission, |txn| {
        user_index::check_exists(txn, admin)?;
        let handover = txn.load::<Handover>(SINGLETON_ID)?;
        if let Some(handover) =
            handover.as_ref().filter(|found| found.content.changes_unseal_method())
        {
            return Err(handover_in_progress(&handover.content));
        }
        let ring = txn.keys().ring();
        if !ring.has_one_generation() {
            return Err(Denial::cluster_state(
                "the cluster key is being rotated; hsm cluster info shows the progress",
            ));
        }
        let next = ring.with_next(&key).map_err(|error| Denial::internal(error.to_string()))?;
        let total = txn.total()?;
        txn.put(SINGLETON_ID, None, &Rotation::new(total), Vec::new(), None)?;
        let version = handover.map(|found| found.version);
        txn.put(SINGLETON_ID, version, &Handover::for_rotation(now), Vec::new(), None)?;
        put_ring(txn, &next)
    })?;
    lifecycle::status(engine, permission)
}

fn put_ring(
    txn: &mut Transaction<'_>,
    ring: &crate::store::keyring::Keyring,
) -> Result<(), Denial> {
    let wrapped = txn.cluster()?;
    let wrapping =
        ring.wrapping.as_ref().ok_or_else(|| Denial::internal("the ring was never wrapped"))?;
    txn.put_cluster(|version| wrapped.rewrap(wrapping, ring, version))
}

impl Engine {
    /// Reseals a batch of records if the cluster key is being rotated. The daemon calls it again
    /// soon after [`ResealOutcome::Batch`], and about every second otherwise. Without a rotation it
    /// costs nothing.
    ///
    /// # Errors
    ///
    /// Returns a message for the engine's log if the store failed or a record is damaged. Nothing
    /// is lost, and the next call tries again.
    pub fn reseal(&self, now: Now) -> Result<ResealOutcome, String> {
        let Some(keys) = self.sealing_keys.get() else { return Ok(ResealOutcome::Idle) };
        if keys.ring().has_one_generation()
            || self.left_behind().is_some()
            || self.audit.check_ready().is_err()
        {
            return Ok(ResealOutcome::Idle);
        }
        let replica = self.options.replica;
        let describe = |denial: Denial| format!("{} {}", denial.refusal, denial.reason);
        let (resealed, total) =
            self.transact(|txn| reseal_batch(txn, replica, now)).map_err(describe)?;
        if resealed == ResealOutcome::Complete {
            let generation = keys.ring().newest().number;
            let detail = format!(
                "generation {generation} of the cluster key has sealed all of {total} records"
            );
            let entry =
                Entry { outcome: Outcome::Done, ..engine_entry("ClusterKeyRotated", &detail, now) };
            self.audit.append_and_sync(&entry).map_err(describe)?;
        }
        Ok(resealed)
    }

    /// Returns the progress of the rotation, if there is one.
    pub(crate) fn resealing(&self) -> Result<Option<Resealing>, Denial> {
        match self.sealing_keys.get() {
            Some(keys) if !keys.ring().has_one_generation() => self.transact(|txn| {
                Ok(txn.load::<Rotation>(SINGLETON_ID)?.map(|found| found.content.progress()))
            }),
            _ => Ok(None),
        }
    }
}

/// Processes one batch. Also returns the total number of records.
fn reseal_batch(
    txn: &mut Transaction<'_>,
    replica: u16,
    now: Now,
) -> Result<(ResealOutcome, u64), Denial> {
    let ring = txn.keys().ring();
    if ring.has_one_generation() {
        return Ok((ResealOutcome::Idle, 0));
    }
    let found = txn.load::<Rotation>(SINGLETON_ID)?;
    let version = found.as_ref().map(|found| found.version);
    let mut rotation = match found {
        Some(found) => found.content,
        None => Rotation::new(txn.total()?),
    };
    if rotation.is_claimed_by_other(replica, now) {
        return Ok((ResealOutcome::Idle, 0));
    }
    let after = rotation.after.map(|(kind, id)| (Kind(kind), RecordId(id)));
    let page =
        txn.walk(after, if rotation.passes == 0 { BATCH_SIZE } else { RESCAN_BATCH_SIZE })?;
    if page.is_empty() && !rotation.found && rotation.passes > 0 {
        if let Some(version) = version {
            txn.delete::<Rotation>(SINGLETON_ID, version);
        }
        put_ring(txn, &ring.newest_only())?;
        return Ok((ResealOutcome::Complete, rotation.total));
    }
    if page.is_empty() {
        rotation = Rotation {
            after: None,
            passes: rotation.passes.saturating_add(1),
            found: false,
            ..rotation
        };
    }
    reseal_page(txn, &mut rotation, page)?;
    rotation.claim = Some((replica, now.wall));
    txn.put(SINGLETON_ID, version, &rotation, Vec::new(), None)?;
    Ok((ResealOutcome::Batch, rotation.total))
}

fn reseal_page(
    txn: &mut Transaction<'_>,
    rotation: &mut Rotation,
    page: Vec<(Kind, Record)>,
) -> Result<(), Denial> {
    let mut resealed = 0;
    for (kind, record) in page {
        // Skip the cluster key record, which is not sealed, and the progress record, which every
        // batch rewrites.
        let was_resealed =
            kind != CLUSTER && kind != Rotation::KIND && txn.reseal(kind, &record)?;
        if was_resealed {
            rotation.found = true;
            resealed += 1;
            if kind == PublicKeyPart::KIND
                && let Some(secret) = txn.load_sealed(SecretKeyPart::KIND, record.id)?
            {
                // Both records of a key must always have the same version.
                txn.reseal(SecretKeyPart::KIND, &secret)?;
            }
        }
        if rotation.passes == 0 {
            rotation.done += 1;
        }
        rotation.after = Some((kind.0, record.id.0));
        // Bound the commit even if a later pass finds many old records, because it blocks other
        // changes.
        if resealed == BATCH_SIZE || txn.is_full() {
            break;
        }
    }
    Ok(())
}
