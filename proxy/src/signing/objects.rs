//! Objects that proxies share through the engines, and polling for changes to them.

use std::pin::Pin;
use std::sync::Arc;

use hsm_certs::ObjectStore;
use keycore_client::Error;
use keycore_wire::{GivenLabel, ListObjects, MAX_PAGE, ObjectFilter, ObjectInfo, ObjectPage};

/// The objects of the proxy's crypto user.
pub trait SharedObjects: ObjectStore + Send + Sync {
    /// Returns the store's revision, which increases with every change. Blocks, and writes no audit
    /// record.
    ///
    /// # Errors
    ///
    /// If no engine is reachable.
    fn revision(&self) -> Result<u64, Error>;

    /// Returns a page with the object that has this label, if any. Must be polled on a worker
    /// thread.
    fn look_up(
        &self,
        label: GivenLabel,
    ) -> Pin<Box<dyn Future<Output = Result<ObjectPage, Error>>>>;

    /// Returns whether a lookup can miss an object that was just created on another machine. Must
    /// be called on a worker thread.
    fn may_lag(&self) -> bool {
        false
    }
}

/// Tracks changes to all objects.
pub(crate) struct ChangeTracker {
    objects: Arc<dyn SharedObjects>,
    /// The last revision that the engine reported, and the revision up to which changes were
    /// listed.
    revisions: Option<(u64, u64)>,
}

/// A change that may invalidate cached objects.
pub(crate) enum Change {
    Object(ObjectInfo),
    /// Invalidates everything read so far. This is the first poll, or the store was rolled back to
    /// this revision.
    Reset(u64),
}

impl ChangeTracker {
    pub(crate) fn new(objects: Arc<dyn SharedObjects>) -> Self {
        Self { objects, revisions: None }
    }

    /// Reports what has changed since the last call that succeeded. Blocks.
    pub(crate) fn poll(&mut self, mut report: impl FnMut(Change)) -> Result<(), Error> {
        let revision = self.objects.revision()?;
        let mut since = match self.revisions {
            Some((reported, _)) if reported == revision => return Ok(()),
            Some((reported, listed)) if reported < revision => listed,
            _ => {
                self.revisions = Some((revision, revision));
                report(Change::Reset(revision));
                return Ok(());
            }
        };
        let mut after = None;
        loop {
            let which = ObjectFilter::ChangedSince(since);
            let page = self.objects.list(&ListObjects { which, after, limit: MAX_PAGE })?;
            (since, after) = (page.revision, page.objects.last().map(|last| last.id));
            page.objects.into_iter().map(Change::Object).for_each(&mut report);
            if !page.more {
                self.revisions = Some((revision, since));
                return Ok(());
            }
        }
    }
}
