//! Looks up and caches the versions and state of a key by its label.
//!
//! The engines check a key's state on every use, so a stale entry grants nothing. The cache only
//! saves the label lookup. With `use-old-versions`, it can delay the use of a new version.

use std::cell::RefCell;
use std::num::NonZeroUsize;
use std::rc::Rc;
use std::time::Duration;

use keycore_wire::{KeyLabel, KeySelector, KeyState, KeyVersions, ListKeyVersions};
use lru::LruCache;
use tokio::time::Instant;

use super::Cluster;
use crate::error::{Kind, Result, ResultExt};

/// How long a label is assumed to name the same key, as long as the engines accept that key.
const MAX_AGE: Duration = Duration::from_secs(10);

const CAPACITY: NonZeroUsize = NonZeroUsize::new(16_384).expect("not zero");

/// Enabled keys, with the time of their lookup.
pub(super) struct Cache(RefCell<LruCache<KeyLabel, (Instant, Rc<KeyVersions>)>>);

impl Cache {
    pub(super) fn new() -> Self {
        Self(RefCell::new(LruCache::new(CAPACITY)))
    }

    pub(super) fn remove(&self, label: &KeyLabel) {
        self.0.borrow_mut().pop(label);
    }
}

impl Cluster<'_> {
    pub(crate) async fn versions(
        self,
        label: &KeyLabel,
        allow_cached: bool,
    ) -> Result<Option<Rc<KeyVersions>>> {
        let cache = &self.gateway.versions;
        if allow_cached
            && let Some((fetched_at, cached)) = cache.0.borrow_mut().get(label)
            && *fetched_at + MAX_AGE >= self.started_at
        {
            return Ok(Some(Rc::clone(cached)));
        }
        let request = ListKeyVersions { key: KeySelector::Label(label.clone()) };
        let found = self.send(&request).await.none_if(Kind::NotFound)?.map(Rc::new);
        match &found {
            Some(key) if key.state == KeyState::Enabled => {
                cache.0.borrow_mut().put(label.clone(), (self.started_at, Rc::clone(key)));
            }
            _ => cache.remove(label),
        }
        Ok(found)
    }
}
