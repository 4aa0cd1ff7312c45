//! What an engine needs to share its store with other machines.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use keycore_link::{Commit, Head, Revision, Seen};
use zeroize::Zeroizing;

/// The way to the shared store. The daemon implements it by `hsm-store-link`, tests by a simulated
/// one.
pub trait Link: Send + Sync {
    /// Makes a commit in the shared store, if that still ends at the commit's base. Returns after a
    /// few seconds at most; at once if the shared store is out of reach.
    fn commit(&self, commit: &Commit) -> Carried;

    /// Waits until this machine's copy has everything that the shared store had when this was
    /// called. Returns false if that can't be had now. All who wait share one question.
    fn refresh(&self) -> bool;

    /// The latest moment of `CLOCK_BOOTTIME` at which this machine's copy was known to be complete;
    /// `None` if it never was.
    fn contact(&self) -> Option<Duration>;

    /// Removes what the shared store knows of a machine. Returns false if it is out of reach.
    fn forget(&self, machine: u16) -> bool;

    /// What is known of all machines, by number.
    fn machines(&self) -> Vec<Seen>;

    /// Why this machine can't change anything although the shared store answers: it has gone
    /// another way, or was not written by this cluster's engines.
    fn trouble(&self) -> Option<String>;

    /// Why commits or updates fail at the moment, if more is known than that the shared store is
    /// unreachable: it is full, for example. Clients may see the text.
    fn failure(&self) -> Option<String> {
        None
    }

    /// A problem that will cause an outage later, such as a certificate that expires soon.
    fn warning(&self) -> Option<String> {
        None
    }
}

/// What became of a commit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Carried {
    /// It was made.
    Made,
    /// It was not made, and never will be: the shared store has this head.
    Conflict(Option<Head>),
    /// It was not made, and never will be: the shared store is out of reach.
    Unreachable,
    /// It may have been made, or may still be.
    Unknown,
}

/// The key that authenticates commits. All engines of a cluster derive the same one.
#[derive(Clone)]
pub struct CommitKey(pub(crate) Arc<Zeroizing<[u8; 32]>>);

impl CommitKey {
    /// Takes 32 secret bytes.
    pub fn new(bytes: Zeroizing<[u8; 32]>) -> Self {
        Self(Arc::new(bytes))
    }
}

/// What the handles of one process share: the link, and the key once the engine is unsealed.
pub struct Sharing {
    link: Box<dyn Link>,
    key: Mutex<ClusterKey>,
}

#[derive(Default)]
struct ClusterKey {
    key: Option<CommitKey>,
    /// The last erasure before the cluster that has this key; known once the key was used.
    since: Option<Revision>,
}

impl Sharing {
    /// Shares by this link.
    pub fn new(link: Box<dyn Link>) -> Arc<Self> {
        Arc::new(Self { link, key: Mutex::default() })
    }

    /// The way to the shared store.
    pub fn link(&self) -> &dyn Link {
        &*self.link
    }

    /// Sets the key of an unsealed engine; `None` once its cluster is gone. Without a key, commits
    /// are taken as they come, and checked when the key is there.
    pub fn set_key(&self, key: Option<CommitKey>) {
        *self.locked() = ClusterKey { key, since: None };
    }

    /// The key, if the engine is unsealed.
    pub fn key(&self) -> Option<CommitKey> {
        self.locked().key.clone()
    }

    /// The key, if it is that of the cluster that was made after the erasure at `since`. One of an
    /// earlier cluster is forgotten: another process may have applied the erasure.
    pub(crate) fn key_since(&self, since: Revision) -> Option<CommitKey> {
        let mut held = self.locked();
        match held.since {
            Some(before) if before < since => *held = ClusterKey::default(),
            _ => held.since = Some(since),
        }
        held.key.clone()
    }

    fn locked(&self) -> MutexGuard<'_, ClusterKey> {
        self.key.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
