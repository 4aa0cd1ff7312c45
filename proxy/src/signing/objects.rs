//! What proxies share in the engines besides keys, and how they learn that it has changed.

use std::pin::Pin;
use std::sync::Arc;

use hsm_certs::ObjectStore;
use keycore_client::Error;
use keycore_wire::{GivenLabel, ListObjects, MAX_PAGE, ObjectInfo, ObjectPage, ObjectsWanted};

/// The objects of the proxy's crypto user.
pub trait SharedObjects: ObjectStore + Send + Sync {
    /// The store's revision, which grows with every change. Blocks, and leaves no record in the
    /// audit log.
    ///
    /// # Errors
    ///
    /// Why no engine has answered.
    fn revision(&self) -> Result<u64, Error>;

    /// A page with the object of this label, if there is one. For a worker's thread.
    fn look_up(
        &self,
        label: GivenLabel,
    ) -> Pin<Box<dyn Future<Output = Result<ObjectPage, Error>>>>;
}

/// Follows the changes of all objects.
pub(crate) struct Changes {
    objects: Arc<dyn SharedObjects>,
    /// The revision that the engine named last, and the one up to which changes are listed.
    seen: Option<(u64, u64)>,
}

/// What may be outdated.
pub(crate) enum Change {
    Object(ObjectInfo),
    /// All that was read before this revision: it is the first, or the store has gone back to it.
    Anything(u64),
}

impl Changes {
    pub(crate) fn new(objects: Arc<dyn SharedObjects>) -> Self {
        Self { objects, seen: None }
    }

    /// Reports what has changed since the last call that succeeded. Blocks.
    pub(crate) fn poll(&mut self, mut report: impl FnMut(Change)) -> Result<(), Error> {
        let revision = self.objects.revision()?;
        let mut since = match self.seen {
            Some((named, _)) if named == revision => return Ok(()),
            Some((named, listed)) if named < revision => listed,
            _ => {
                self.seen = Some((revision, revision));
                report(Change::Anything(revision));
                return Ok(());
            }
        };
        let mut after = None;
        loop {
            let which = ObjectsWanted::ChangedSince(since);
            let page = self.objects.list(&ListObjects { which, after, limit: MAX_PAGE })?;
            (since, after) = (page.revision, page.objects.last().map(|last| last.id));
            page.objects.into_iter().map(Change::Object).for_each(&mut report);
            if !page.more {
                self.seen = Some((revision, since));
                return Ok(());
            }
        }
    }
}
