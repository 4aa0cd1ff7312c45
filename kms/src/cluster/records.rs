//! Reads and changes records.
//!
//! What was read is kept until any record changes. One request to an engine tells whether one has,
//! and it is made at most once a second, and only while clients ask.

use std::any::Any;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::num::NonZeroUsize;
use std::rc::Rc;
use std::time::Duration;

use hsm_kms_records::{Record, Stored, UnreadableRecord};
use keycore_wire::{
    DeleteObject, ListObjects, MAX_OBJECT, MAX_PAGE, ObjectContent, ObjectId, ObjectPage,
    ObjectsWanted,
};
use lru::LruCache;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep_until};

use super::Cluster;
use crate::error::{Except, Kind, Result};

/// How long a change by another program can go unnoticed.
pub(super) const MAX_AGE: Duration = Duration::from_secs(1);

/// Requests with unknown access keys make the gateway look for changes this often at most.
const STRANGERS_INTERVAL: Duration = Duration::from_millis(50);

const CAPACITY: NonZeroUsize = NonZeroUsize::new(32_768).expect("not zero");

/// Records by their names.
pub(crate) type Records<R> = BTreeMap<String, Rc<Stored<R>>>;

pub(super) struct Cache {
    /// The values are [`Records`] of the kind.
    found: RefCell<LruCache<SearchOfKind, Rc<dyn Any>>>,
    /// None after a change of the gateway's own.
    look: Cell<Option<Look>>,
    /// Counts the clearings, so that an answer from before one is not kept after it.
    clearings: Cell<u64>,
    looking: Mutex<()>,
    reading: Mutex<()>,
}

impl Cache {
    pub(super) fn new() -> Self {
        Self {
            found: RefCell::new(LruCache::new(CAPACITY)),
            look: Cell::default(),
            clearings: Cell::default(),
            looking: Mutex::default(),
            reading: Mutex::default(),
        }
    }

    pub(super) fn clear(&self) {
        self.found.borrow_mut().clear();
        self.look.set(None);
        self.clearings.update(|count| count + 1);
    }
}

/// A [`Record::KIND`], and what was searched among its records.
type SearchOfKind = (&'static str, Search);

#[derive(PartialEq, Eq, Hash)]
enum Search {
    Name(String),
    Group(String),
}

/// The state of the store that the cache agrees with.
#[derive(Clone, Copy)]
struct Look {
    began: Instant,
    revision: u64,
    total: u64,
}

impl Cluster<'_> {
    pub(crate) async fn record<R: Record>(self, name: &str) -> Result<Option<Rc<Stored<R>>>> {
        Ok(self.search(Search::Name(name.to_owned())).await?.get(name).cloned())
    }

    pub(crate) async fn group<R: Record>(self, group: &str) -> Result<Rc<Records<R>>> {
        self.search(Search::Group(group.to_owned())).await
    }

    /// Up to `limit` records behind an object, and the object to go on behind if there are more.
    pub(crate) async fn page<R: Record>(
        self,
        which: ObjectsWanted,
        mut after: Option<ObjectId>,
        limit: usize,
    ) -> Result<(Vec<Stored<R>>, Option<ObjectId>)> {
        let mut found = Vec::new();
        loop {
            let page = self.list(which.clone(), after, MAX_PAGE).await?;
            found.extend(readable(&page));
            if found.len() > limit {
                found.truncate(limit);
                let next = found.last().map(|last| last.object);
                return Ok((found, next));
            }
            after = page.objects.last().map(|last| last.id);
            if !page.more {
                return Ok((found, None));
            }
        }
    }

    /// Fails with [`Kind::AlreadyExists`] if there is a record of this name.
    pub(crate) async fn create<R: Record>(self, record: &R) -> Result<()> {
        let creation = record.creation();
        check_size(&creation.content)?;
        let made = self.ask(&creation).await;
        self.gateway.records.clear();
        match made.except(Kind::AlreadyExists)? {
            Some(made) if made.content == creation.content => Ok(()),
            _ => Err(Kind::AlreadyExists.because(format!("{} already exists.", record.name()))),
        }
    }

    /// Changes a record. `edit` runs again if another change came first or an engine died, so it
    /// must do no harm on its own result.
    pub(crate) async fn change<R: Record>(
        self,
        stored: &Stored<R>,
        edit: impl Fn(&mut R) -> Result<()>,
    ) -> Result<()> {
        let mut changed = stored.clone();
        loop {
            edit(&mut changed.record)?;
            let replacement = changed.replacement();
            check_size(&replacement.content)?;
            let replaced = self.ask(&replacement).await;
            self.gateway.records.clear();
            match replaced {
                Err(error) if error.is_interrupted_change() => {}
                other => return other.map(drop),
            }
            let gone = || Kind::NotFound.because(format!("{} was deleted.", stored.record.name()));
            let (mut found, _) = self.page(ObjectsWanted::One(stored.object), None, 1).await?;
            let wanted = core::mem::replace(&mut changed, found.pop().ok_or_else(gone)?);
            // The caller's permission was checked with the record as it was.
            if ![stored, &wanted].iter().any(|it| it.record.is_guarded_like(&changed.record)) {
                let why = format!("{} was modified concurrently; try again.", stored.record.name());
                return Err(Kind::Throttled.because(why));
            }
        }
    }

    pub(crate) async fn delete<R>(self, stored: &Stored<R>) -> Result<()> {
        loop {
            let deleted = self.ask(&DeleteObject { object: stored.object }).await;
            self.gateway.records.clear();
            match deleted {
                Err(error) if error.is_interrupted_change() => {}
                other => return other.except(Kind::NotFound).map(drop),
            }
        }
    }

    /// Notices all changes that were made before this request began.
    pub(crate) async fn refresh(self) -> Result<()> {
        self.look(Duration::ZERO).await.map(drop)
    }

    /// The same for a request that has proved nothing yet.
    pub(crate) async fn refresh_for_stranger(self) -> Result<()> {
        if let Some(last) = self.gateway.records.look.get().filter(|it| it.began < self.began) {
            sleep_until(last.began + STRANGERS_INTERVAL).await;
        }
        self.refresh().await
    }

    async fn search<R: Record>(self, search: Search) -> Result<Rc<Records<R>>> {
        let (cache, name) = (&self.gateway.records, (R::KIND, search));
        let known = || cache.found.borrow_mut().get(&name).cloned()?.downcast().ok();
        self.look(MAX_AGE).await?;
        if let Some(known) = known() {
            return Ok(known);
        }
        // After a change, all requests miss the access keys at once. One reads them for all.
        let is_for_all = matches!(&name.1, Search::Group(group) if group.is_empty());
        let _turn = if is_for_all { Some(self.turn(&cache.reading).await?) } else { None };
        let look = self.look(MAX_AGE).await?;
        if let Some(known) = known() {
            return Ok(known);
        }
        let (which, is_group) = match &name.1 {
            Search::Name(name) => (R::named(name), false),
            Search::Group(group) => (R::in_group(group), true),
        };
        let (mut found, mut after) = (Records::new(), None);
        let (clearings, mut fits_look) = (cache.clearings.get(), true);
        loop {
            let page = self.list(which.clone(), after, MAX_PAGE).await?;
            // The next look tells nothing about what is older than the last one, nor about an
            // object that has come and gone since.
            fits_look &= page.revision >= look.revision
                && page.objects.iter().all(|object| object.version <= look.revision);
            let records = match is_group {
                true => readable(&page),
                false => {
                    Stored::<R>::among(&page.objects).collect::<core::result::Result<_, _>>()?
                }
            };
            found.extend(records.into_iter().map(|it| (it.record.name(), Rc::new(it))));
            after = page.objects.last().map(|last| last.id);
            if !page.more {
                break;
            }
        }
        let found = Rc::new(found);
        // A name that is missing is searched again: another gateway may be about to make it.
        if fits_look && clearings == cache.clearings.get() && (is_group || !found.is_empty()) {
            cache.found.borrow_mut().put(name, Rc::<Records<R>>::clone(&found));
        }
        Ok(found)
    }

    /// Looks for changes, unless that was done at most `max_age` before this request.
    async fn look(self, max_age: Duration) -> Result<Look> {
        let cache = &self.gateway.records;
        let recent = || cache.look.get().filter(|look| look.began + max_age >= self.began);
        if let Some(look) = recent() {
            return Ok(look);
        }
        let _turn = self.turn(&cache.looking).await?;
        if let Some(look) = recent() {
            return Ok(look);
        }
        let began = Instant::now();
        let mut unchanged = None;
        if let Some(last) = cache.look.get() {
            let page = self.list(ObjectsWanted::ChangedSince(last.revision), None, 1).await?;
            let is_same = page.total == last.total && page.revision >= last.revision;
            unchanged = (is_same && page.objects.is_empty()).then_some(page);
        }
        let ObjectPage { revision, total, .. } = match unchanged {
            Some(page) => page,
            None => {
                let page = self.list(ObjectsWanted::One(ObjectId([0; 16])), None, 1).await?;
                cache.clear();
                page
            }
        };
        let look = Look { began, revision, total };
        cache.look.set(Some(look));
        Ok(look)
    }

    async fn list(
        self,
        which: ObjectsWanted,
        after: Option<ObjectId>,
        limit: u16,
    ) -> Result<ObjectPage> {
        self.ask(&ListObjects { which, after, limit }).await
    }
}

/// A record that is left out allows nothing, and so the others go on to work.
fn readable<R: Record>(page: &ObjectPage) -> Vec<Stored<R>> {
    let warn = |problem: UnreadableRecord| tracing::warn!(%problem, "skipping a record");
    Stored::among(&page.objects).filter_map(|read| read.map_err(warn).ok()).collect()
}

pub(super) fn check_size(content: &ObjectContent) -> Result<()> {
    match content.length() {
        ..=MAX_OBJECT => Ok(()),
        length => Err(Kind::LimitReached.because(format!(
            "A key's policy, description and tags are limited to {MAX_OBJECT} bytes in total; \
             these need {length}."
        ))),
    }
}
