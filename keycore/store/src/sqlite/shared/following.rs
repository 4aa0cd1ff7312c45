//! Applies commits from the shared store, and prepares this machine's own commits.

use aws_lc_rs::rand;
use keycore_link::{Change, Commit, CommitId, Content, Head, Revision};
use rusqlite::{Connection, TransactionBehavior};

use crate::authentication::{Authenticator, Checksum, Digest, digest};
use crate::error::{CommitError, StoreError};
use crate::sharing::Sharing;
use crate::sqlite::error::{Error, commit_error};
use crate::sqlite::shared::checking::{Verification, check_retained, checksum_at};
use crate::sqlite::shared::copy::{ApplyOutcome, MissingCommits, SharedCopy};
use crate::sqlite::shared::tables::{self, CopyMeta, Proof, Stage};
use crate::sqlite::{archive, commit, read, saved};

/// Maximum total size of the commits that are resent in one batch.
const MAX_RESEND_BYTES: usize = 8 << 20;

impl SharedCopy {
    /// Applies a commit of the shared store, if it is the next one.
    ///
    /// # Errors
    ///
    /// [`StoreError`] if the copy can't be read or written.
    pub fn apply(&mut self, commit: &Commit) -> Result<ApplyOutcome, StoreError> {
        let outcome = apply(&mut self.store.db, &self.sharing, commit);
        // `data_version` does not count this connection's own commits.
        self.store.cached_head = None;
        outcome.map_err(|error| self.fail(error))
    }

    /// Returns the local commits that a shared store at `head` is missing.
    ///
    /// # Errors
    ///
    /// [`StoreError`] if the copy can't be read.
    pub fn missing_commits(&mut self, head: Head) -> Result<MissingCommits, StoreError> {
        missing_commits(&self.store.db, head).map_err(|error| self.store.fail(error))
    }

    /// Whether `head` is older than all commits that the copy retains. In that case,
    /// [`SharedCopy::missing_commits`] can't determine whether it belongs to the copy's history.
    ///
    /// # Errors
    ///
    /// [`StoreError`] if the copy can't be read.
    pub fn is_too_far_ahead_of(&mut self, head: Head) -> Result<bool, StoreError> {
        let db = &self.store.db;
        let check = || {
            Ok(shared_meta(db)?.is_some()
                && head.revision < read::revision(db)?
                && tables::id(db, head.revision)?.is_none())
        };
        check().map_err(|error| self.store.fail(error))
    }

    /// Returns the retained commits after `after`, in order.
    ///
    /// # Errors
    ///
    /// [`StoreError`] if the copy can't be read.
    pub fn commits(&mut self, after: Revision) -> Result<Vec<Commit>, StoreError> {
        let db = &self.store.db;
        let read_retained = || {
            if shared_meta(db)?.is_none() {
                Ok(Vec::new())
            } else {
                tables::commits(db, after, usize::MAX)
            }
        };
        read_retained().map_err(|error| self.store.fail(error))
    }

    /// Builds an authenticated commit on top of the copy's head, which must be at `base` if that is
    /// given. Does not change the copy.
    pub(super) fn draft(
        &mut self,
        base: Option<Revision>,
        content: Content,
    ) -> Result<Commit, CommitError> {
        let zero_id = CommitId([0; 16]);
        let head = Head { revision: Revision(0), id: zero_id };
        let mut commit = Commit { before: zero_id, head, machine: 0, content, mac: [0; 32] };
        loop {
            match sign_draft(&mut self.store.db, &self.sharing, base, &mut commit) {
                Ok(true) => return Ok(commit),
                Ok(false) if self.check()? => {}
                Ok(false) => return Err(self.fail(Error::Forged).into()),
                Err(error) => return Err(commit_error(&self.store.path, error)),
            }
        }
    }
}

fn apply(db: &mut Connection, sharing: &Sharing, commit: &Commit) -> Result<ApplyOutcome, Error> {
    // Usually another replica has already applied the commit. Check that without the write lock.
    if let Err(outcome) = check_position(&*db.transaction()?, commit)? {
        return Ok(outcome);
    }
    let transaction = db.transaction_with_behavior(TransactionBehavior::Immediate)?;
    let copy = match check_position(&transaction, commit)? {
        Ok(copy) => copy,
        Err(outcome) => return Ok(outcome),
    };
    let Head { revision, id } = commit.head;
    let key = sharing.key_since(copy.erased).map(|key| Authenticator::new(&key));
    let before = match &key {
        None => None,
        Some(key) => match check_retained(&transaction, &copy, key)? {
            Verification::Authentic(checksum) => Some(checksum),
            Verification::Unknown => None,
            Verification::Forged => return Ok(ApplyOutcome::Forged),
        },
    };
    let changed = match apply_content(&transaction, revision, &commit.content) {
        Err(Error::Conflict | Error::Taken(_) | Error::Repeated(..)) => {
            return Ok(ApplyOutcome::Forged);
        }
        applied => applied?,
    };
    let encoded = commit.encode();
    let erases = commit.content == Content::Erasure;
    let before = if erases { Some(Checksum::EMPTY) } else { before };
    let proof = match key.as_ref().zip(before) {
        None => Proof::Changed(changed),
        Some((key, mut checksum)) => {
            changed.iter().for_each(|record| key.toggle(&mut checksum, record));
            if !key.verifies(&encoded, checksum) {
                return Ok(ApplyOutcome::Forged);
            }
            Proof::Checksum(key.encrypt_checksum(checksum, id))
        }
    };
    if erases {
        tables::clear_commits(&transaction)?;
    }
    tables::retain_commit(&transaction, commit.head, &encoded, &proof)?;
    let erased = if erases { revision } else { copy.erased };
    CopyMeta { id, erased, ..copy }.write(&transaction)?;
    transaction.commit()?;
    if erases {
        saved::remove_all(db)?;
    }
    // After an erasure, this discards the key, because the next cluster has a different one.
    sharing.key_since(erased);
    Ok(ApplyOutcome::Applied)
}

/// Returns the copy's metadata if `commit` directly follows its head, and otherwise the reason why
/// not.
fn check_position(
    db: &Connection,
    commit: &Commit,
) -> rusqlite::Result<Result<CopyMeta, ApplyOutcome>> {
    let Some(copy) = shared_meta(db)? else { return Ok(Err(ApplyOutcome::TooOld)) };
    let last = read::revision(db)?;
    let next = commit.head.revision;
    if next > last.next() {
        return Ok(Err(ApplyOutcome::TooOld));
    }
    if next == last.next() {
        return Ok(if commit.before == copy.id { Ok(copy) } else { Err(ApplyOutcome::Parted) });
    }
    let same = tables::id(db, next)?.is_none_or(|id| id == commit.head.id);
    Ok(Err(if same { ApplyOutcome::Known } else { ApplyOutcome::Parted }))
}

fn missing_commits(db: &Connection, head: Head) -> rusqlite::Result<MissingCommits> {
    let snapshot = db.unchecked_transaction()?;
    if shared_meta(&snapshot)?.is_none() || head.revision > read::revision(&snapshot)? {
        return Ok(MissingCommits::These(Vec::new()));
    }
    if tables::id(&snapshot, head.revision)? != Some(head.id) {
        return Ok(MissingCommits::Parted);
    }
    Ok(MissingCommits::These(tables::commits(&snapshot, head.revision, MAX_RESEND_BYTES)?))
}

/// Returns the copy's metadata if it is in the shared state.
pub(super) fn shared_meta(db: &Connection) -> rusqlite::Result<Option<CopyMeta>> {
    Ok(tables::copy_meta(db)?.filter(|copy| copy.stage == Stage::Shared))
}

/// Applies a commit's changes within a transaction. Returns the digests of the changed records,
/// both before and after the change.
fn apply_content(
    db: &Connection,
    revision: Revision,
    content: &Content,
) -> Result<Vec<Digest>, Error> {
    let changes = match content {
        Content::Changes(changes) => changes,
        Content::Erasure => {
            commit::clear(db)?;
            commit::set_revision(db, revision)?;
            return Ok(Vec::new());
        }
    };
    commit::check_no_duplicates(changes)?;
    let mut digests = Vec::with_capacity(2 * changes.len());
    let mut add_digest = |change: &Change| {
        let (kind, id) = change.record();
        digests.extend(archive::load(db, kind, id)?.as_ref().map(digest));
        Ok::<_, rusqlite::Error>(())
    };
    changes.iter().try_for_each(&mut add_digest)?;
    commit::apply_all(db, revision, changes)?;
    changes.iter().try_for_each(&mut add_digest)?;
    Ok(digests)
}

/// Fills in a commit's header and MAC. Returns false if the copy has to be verified first.
fn sign_draft(
    db: &mut Connection,
    sharing: &Sharing,
    base: Option<Revision>,
    commit: &mut Commit,
) -> Result<bool, Error> {
    if let Content::Changes(changes) = &commit.content {
        commit::check_no_duplicates(changes)?;
    }
    let transaction = db.transaction_with_behavior(TransactionBehavior::Immediate)?;
    // The machine may have left its cluster since the local commit was refused. The caller then
    // retries.
    let copy = tables::copy_meta(&transaction)?.ok_or(Error::Conflict)?;
    if copy.stage != Stage::Shared {
        return Err(Error::Copying);
    }
    let last = read::revision(&transaction)?;
    if base.is_some_and(|base| base != last) {
        return Err(Error::Conflict);
    }
    let key = Authenticator::new(&sharing.key_since(copy.erased).ok_or(Error::Sealed)?);
    let Some(mut checksum) = checksum_at(&transaction, &copy, last, &key)? else {
        return Ok(false);
    };
    if commit.content == Content::Erasure {
        checksum = Checksum::EMPTY;
    } else {
        // Apply the changes to validate them. They are rolled back with the transaction.
        let changed = apply_content(&transaction, last.next(), &commit.content)?;
        changed.iter().for_each(|record| key.toggle(&mut checksum, record));
    }
    let mut id = [0; 16];
    rand::fill(&mut id).map_err(|_| Error::Random)?;
    commit.before = copy.id;
    commit.head = Head { revision: last.next(), id: CommitId(id) };
    commit.machine = copy.machine;
    key.sign(commit, checksum);
    Ok(true)
}
