//! The store handles that a transaction locks.
//!
//! A commit to a shared store may block for seconds. It uses a separate handle, so the read handle
//! stays available for loading keys and applying deletions from other replicas.

use std::sync::{Mutex, MutexGuard};

use keycore_store::{Change, CommitError, Revision, Store};

use crate::lock::locked;

/// A store handle shared between threads.
pub(crate) type Handle = Mutex<Box<dyn Store>>;

/// Locks handles on demand, and unlocks them when dropped.
pub(crate) struct Handles<'a> {
    reader: &'a Handle,
    reading: Option<MutexGuard<'a, Box<dyn Store>>>,
    writer: Option<&'a Handle>,
    /// Stays locked after a commit conflict, so that the retry can't conflict with another thread
    /// of this engine.
    writing: Option<MutexGuard<'a, Box<dyn Store>>>,
}

impl<'a> Handles<'a> {
    /// Without a `writer`, the `reader` commits, too.
    pub(crate) fn new(reader: &'a Handle, writer: Option<&'a Handle>) -> Self {
        Self { reader, reading: None, writer, writing: None }
    }

    /// The handle for reading, locked.
    pub(crate) fn reader(&mut self) -> &mut dyn Store {
        &mut ***self.reading.get_or_insert_with(|| locked(self.reader))
    }

    /// As [`Store::commit`].
    pub(crate) fn commit(
        &mut self,
        base: Revision,
        changes: &[Change],
    ) -> Result<Revision, CommitError> {
        let Some(writer) = self.writer else { return self.reader().commit(base, changes) };
        self.reading = None;
        self.writing.get_or_insert_with(|| locked(writer)).commit(base, changes)
    }
}
