//! Finds the versions and the state of a key by its label.
//!
//! The engines check the state at each use, so what is cached here allows nothing. It only spares
//! a request the search for the label.

use std::cell::RefCell;
use std::num::NonZeroUsize;
use std::rc::Rc;
use std::time::Duration;

use keycore_wire::{KeyLabel, KeySelector, KeyState, KeyVersions, ListKeyVersions};
use lru::LruCache;
use tokio::time::Instant;

use super::Cluster;
use crate::error::{Except, Kind, Result};

/// How long a label is taken to name the same key, while the engines use that key.
const MAX_AGE: Duration = Duration::from_secs(10);

const CAPACITY: NonZeroUsize = NonZeroUsize::new(16_384).expect("not zero");

/// Enabled keys, with the time at which they were asked for.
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
        may_be_cached: bool,
    ) -> Result<Option<Rc<KeyVersions>>> {
        let cache = &self.gateway.versions;
        if may_be_cached
            && let Some((asked, known)) = cache.0.borrow_mut().get(label)
            && *asked + MAX_AGE >= self.began
        {
            return Ok(Some(Rc::clone(known)));
        }
        let request = ListKeyVersions { key: KeySelector::Label(label.clone()) };
        let found = self.ask(&request).await.except(Kind::NotFound)?.map(Rc::new);
        match &found {
            Some(key) if key.state == KeyState::Enabled => {
                cache.0.borrow_mut().put(label.clone(), (self.began, Rc::clone(key)));
            }
            _ => cache.remove(label),
        }
        Ok(found)
    }
}
