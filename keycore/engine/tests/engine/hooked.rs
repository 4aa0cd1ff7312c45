//! A store wrapper that runs a callback before reads, to inject races and disk failures.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use keycore_store::{
    Change, CommitError, GroupTag, Kind, Record, RecordId, Revision, Store, StoreError,
};

use crate::delegate::delegate;

type Callback = Box<dyn FnMut(Kind) -> Result<Next, StoreError> + Send>;

/// Whether a callback runs again at the next read.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Next {
    /// Keep the callback.
    Keep,
    /// Remove the callback.
    Remove,
}

/// A callback that runs before records are read, and a flag that simulates a full disk.
#[derive(Clone, Default)]
pub(crate) struct Hook(Arc<Mutex<Option<Callback>>>, Arc<AtomicBool>);

impl Hook {
    /// Sets whether commits fail because the disk is full.
    pub(crate) fn set_full(&self, full: bool) {
        self.1.store(full, Ordering::SeqCst);
    }

    /// Sets a callback for every read from now on. If it returns an error, the read fails with it.
    pub(crate) fn set(
        &self,
        callback: impl FnMut(Kind) -> Result<Next, StoreError> + Send + 'static,
    ) {
        *self.0.lock().unwrap() = Some(Box::new(callback));
    }

    /// Sets a callback that runs once, when records of `kind` are next read.
    pub(crate) fn once(&self, kind: Kind, callback: impl FnOnce() + Send + 'static) {
        let mut callback = Some(callback);
        self.set(move |read| {
            if read != kind {
                return Ok(Next::Keep);
            }
            callback.take().unwrap()();
            Ok(Next::Remove)
        });
    }

    /// Whether no callback is set any more.
    pub(crate) fn is_done(&self) -> bool {
        self.0.lock().unwrap().is_none()
    }

    fn read(&self, kind: Kind) -> Result<(), StoreError> {
        // The callback is taken out while it runs, because it may read this store, too.
        let Some(mut callback) = self.0.lock().unwrap().take() else { return Ok(()) };
        let next = callback(kind);
        if !matches!(next, Ok(Next::Remove)) {
            *self.0.lock().unwrap() = Some(callback);
        }
        next.map(|_| ())
    }
}

/// A store with a [`Hook`].
pub(crate) struct Hooked {
    pub(crate) store: Box<dyn Store>,
    pub(crate) hook: Hook,
}

impl Store for Hooked {
    delegate!(store: revision, find, count, walk, total, erase, changes_since);

    fn load(&mut self, kind: Kind, id: RecordId) -> Result<Option<Record>, StoreError> {
        self.hook.read(kind)?;
        self.store.load(kind, id)
    }

    fn scan(
        &mut self,
        kind: Kind,
        group: Option<&GroupTag>,
        after: Option<RecordId>,
        limit: usize,
    ) -> Result<Vec<Record>, StoreError> {
        self.hook.read(kind)?;
        self.store.scan(kind, group, after, limit)
    }

    fn scan_changed(
        &mut self,
        kind: Kind,
        group: &GroupTag,
        since: Revision,
        after: Option<RecordId>,
        limit: usize,
    ) -> Result<Vec<Record>, StoreError> {
        self.hook.read(kind)?;
        self.store.scan_changed(kind, group, since, after, limit)
    }

    fn commit(&mut self, base: Revision, changes: &[Change]) -> Result<Revision, CommitError> {
        if self.hook.1.load(Ordering::SeqCst) {
            return Err(StoreError::Full { path: "store.db".into() }.into());
        }
        self.store.commit(base, changes)
    }

    /// Uses a timeout of zero, so that no test waits.
    fn purge(&mut self, _timeout: core::time::Duration) -> Result<bool, StoreError> {
        self.store.purge(core::time::Duration::ZERO)
    }
}
