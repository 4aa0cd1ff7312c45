//! Taking commits of the shared store, and preparing those of this machine.

use aws_lc_rs::rand;
use keycore_link::{Change, Commit, CommitId, Content, Head, Revision};
use rusqlite::{Connection, TransactionBehavior};

use crate::authentication::{Authenticator, Digest, Sum, digest};
use crate::error::{CommitError, StoreError};
use crate::sharing::Sharing;
use crate::sqlite::error::{Error, commit_error};
use crate::sqlite::shared::checking::{Checked, check_kept, sum_at};
use crate::sqlite::shared::copy::{Lost, SharedCopy, Taken};
use crate::sqlite::shared::tables::{self, Copy, Proof, Stage};
use crate::sqlite::{archive, commit, read};

/// Most bytes of commits that are made again at once.
const LOST_BYTES: usize = 8 << 20;

impl SharedCopy {
    /// Applies a commit of the shared store, if it is the next one.
    ///
    /// # Errors
    ///
    /// [`StoreError`] if the copy can't be read or written.
    pub fn take(&mut self, commit: &Commit) -> Result<Taken, StoreError> {
        let taken = take(&mut self.store.db, &self.sharing, commit);
        // `data_version` does not count this connection's own commits.
        self.store.seen = None;
        taken.map_err(|error| self.fail(error))
    }

    /// What the shared store lacks if it has this head.
    ///
    /// # Errors
    ///
    /// [`StoreError`] if the copy can't be read.
    pub fn lost_by(&mut self, head: Head) -> Result<Lost, StoreError> {
        lost_by(&self.store.db, head).map_err(|error| self.store.fail(error))
    }

    /// Whether `head` is older than all commits that the copy keeps. [`SharedCopy::lost_by`] can't
    /// tell then whether it belongs to the copy's history.
    ///
    /// # Errors
    ///
    /// [`StoreError`] if the copy can't be read.
    pub fn is_too_far_ahead_of(&mut self, head: Head) -> Result<bool, StoreError> {
        let db = &self.store.db;
        let check = || {
            Ok(shared(db)?.is_some()
                && head.revision < read::revision(db)?
                && tables::id(db, head.revision)?.is_none())
        };
        check().map_err(|error| self.store.fail(error))
    }

    /// The commits after `after`, in order, as far as they are kept.
    ///
    /// # Errors
    ///
    /// [`StoreError`] if the copy can't be read.
    pub fn commits(&mut self, after: Revision) -> Result<Vec<Commit>, StoreError> {
        let db = &self.store.db;
        let kept = || {
            if shared(db)?.is_none() {
                Ok(Vec::new())
            } else {
                tables::commits(db, after, usize::MAX)
            }
        };
        kept().map_err(|error| self.store.fail(error))
    }

    /// Makes a commit out of these changes, to follow the copy's last one, which must be `base` if
    /// that is given. The copy stays as it is.
    pub(super) fn draft(
        &mut self,
        base: Option<Revision>,
        content: Content,
    ) -> Result<Commit, CommitError> {
        let nothing = CommitId([0; 16]);
        let head = Head { revision: Revision(0), id: nothing };
        let mut commit = Commit { before: nothing, head, machine: 0, content, mac: [0; 32] };
        loop {
            match complete(&mut self.store.db, &self.sharing, base, &mut commit) {
                Ok(true) => return Ok(commit),
                Ok(false) if self.check()? => {}
                Ok(false) => return Err(self.fail(Error::Forged).into()),
                Err(error) => return Err(commit_error(&self.store.path, error)),
            }
        }
    }
}

fn take(db: &mut Connection, sharing: &Sharing, commit: &Commit) -> Result<Taken, Error> {
    // Another replica has applied most commits already, which is found without the write lock.
    if let Err(taken) = place(&*db.transaction()?, commit)? {
        return Ok(taken);
    }
    let transaction = db.transaction_with_behavior(TransactionBehavior::Immediate)?;
    let copy = match place(&transaction, commit)? {
        Ok(copy) => copy,
        Err(taken) => return Ok(taken),
    };
    let Head { revision, id } = commit.head;
    let key = sharing.key_since(copy.erased).map(|key| Authenticator::new(&key));
    let before = match &key {
        None => None,
        Some(key) => match check_kept(&transaction, &copy, key)? {
            Checked::Good(sum) => Some(sum),
            Checked::Unknown => None,
            Checked::Forged => return Ok(Taken::Forged),
        },
    };
    let changed = match apply(&transaction, revision, &commit.content) {
        Err(Error::Conflict | Error::Taken(_) | Error::Repeated(..)) => return Ok(Taken::Forged),
        applied => applied?,
    };
    let encoded = commit.encode();
    let erases = commit.content == Content::Erasure;
    let before = if erases { Some(Sum::EMPTY) } else { before };
    let proof = match key.as_ref().zip(before) {
        None => Proof::Changed(changed),
        Some((key, mut sum)) => {
            changed.iter().for_each(|record| key.toggle(&mut sum, record));
            if !key.verifies(&encoded, sum) {
                return Ok(Taken::Forged);
            }
            Proof::Sum(key.hide(sum, id))
        }
    };
    if erases {
        tables::forget_commits(&transaction)?;
    }
    tables::keep(&transaction, commit.head, &encoded, &proof)?;
    let erased = if erases { revision } else { copy.erased };
    Copy { id, erased, ..copy }.write(&transaction)?;
    transaction.commit()?;
    // After an erasure this forgets the key: the next cluster has another one.
    sharing.key_since(erased);
    Ok(Taken::Applied)
}

/// Returns the copy if this commit is the next one, or why it is not.
fn place(db: &Connection, commit: &Commit) -> rusqlite::Result<Result<Copy, Taken>> {
    let Some(copy) = shared(db)? else { return Ok(Err(Taken::TooOld)) };
    let (last, next) = (read::revision(db)?, commit.head.revision);
    if next > last.next() {
        return Ok(Err(Taken::TooOld));
    }
    if next == last.next() {
        return Ok(if commit.before == copy.id { Ok(copy) } else { Err(Taken::Parted) });
    }
    let same = tables::id(db, next)?.is_none_or(|id| id == commit.head.id);
    Ok(Err(if same { Taken::Known } else { Taken::Parted }))
}

fn lost_by(db: &Connection, head: Head) -> rusqlite::Result<Lost> {
    let snapshot = db.unchecked_transaction()?;
    if shared(&snapshot)?.is_none() || head.revision > read::revision(&snapshot)? {
        return Ok(Lost::These(Vec::new()));
    }
    if tables::id(&snapshot, head.revision)? != Some(head.id) {
        return Ok(Lost::Parted);
    }
    Ok(Lost::These(tables::commits(&snapshot, head.revision, LOST_BYTES)?))
}

/// The copy, if the store is one.
pub(super) fn shared(db: &Connection) -> rusqlite::Result<Option<Copy>> {
    Ok(tables::copy(db)?.filter(|copy| copy.stage == Stage::Shared))
}

/// Makes the changes of a commit within a transaction. Returns the digests of the changed records,
/// as they were before and as they are after it.
fn apply(db: &Connection, at: Revision, content: &Content) -> Result<Vec<Digest>, Error> {
    let changes = match content {
        Content::Changes(changes) => changes,
        Content::Erasure => {
            commit::clear(db)?;
            commit::set_revision(db, at)?;
            return Ok(Vec::new());
        }
    };
    commit::check_named_once(changes)?;
    let mut digests = Vec::with_capacity(2 * changes.len());
    let mut note = |change: &Change| {
        let (kind, id) = change.record();
        digests.extend(archive::one(db, kind, id)?.as_ref().map(digest));
        Ok::<_, rusqlite::Error>(())
    };
    changes.iter().try_for_each(&mut note)?;
    commit::make(db, at, changes)?;
    changes.iter().try_for_each(&mut note)?;
    Ok(digests)
}

/// Completes a commit that has its content. Returns false if the copy has to be checked first.
fn complete(
    db: &mut Connection,
    sharing: &Sharing,
    base: Option<Revision>,
    commit: &mut Commit,
) -> Result<bool, Error> {
    if let Content::Changes(changes) = &commit.content {
        commit::check_named_once(changes)?;
    }
    let transaction = db.transaction_with_behavior(TransactionBehavior::Immediate)?;
    // The machine may have left its cluster since its own commit was refused: decide again.
    let copy = tables::copy(&transaction)?.ok_or(Error::Conflict)?;
    if copy.stage != Stage::Shared {
        return Err(Error::Copying);
    }
    let last = read::revision(&transaction)?;
    if base.is_some_and(|base| base != last) {
        return Err(Error::Conflict);
    }
    let key = Authenticator::new(&sharing.key_since(copy.erased).ok_or(Error::Sealed)?);
    let Some(mut sum) = sum_at(&transaction, &copy, last, &key)? else { return Ok(false) };
    if commit.content == Content::Erasure {
        sum = Sum::EMPTY;
    } else {
        // Makes the changes, which finds whatever is wrong with them. They are undone with the
        // transaction.
        let changed = apply(&transaction, last.next(), &commit.content)?;
        changed.iter().for_each(|record| key.toggle(&mut sum, record));
    }
    let mut id = [0; 16];
    rand::fill(&mut id).map_err(|_| Error::Random)?;
    commit.before = copy.id;
    commit.head = Head { revision: last.next(), id: CommitId(id) };
    commit.machine = copy.machine;
    key.sign(commit, sum);
    Ok(true)
}
