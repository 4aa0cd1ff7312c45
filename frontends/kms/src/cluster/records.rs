//! Reads, caches and updates records.
//!
//! Records stay cached until any record changes. A single request to an engine detects that. It is
//! sent at most once a second, and only while there are client requests.

use std::any::Any;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::num::NonZeroUsize;
use std::rc::Rc;
use std::time::Duration;

use hsm_kms_records::{Record, Stored, UnreadableRecord};
use keycore_wire::{
    DeleteObject, ListObjects, MAX_OBJECT, MAX_PAGE, ObjectContent, ObjectFilter, ObjectId,
    ObjectPage,
};
use lru::LruCache;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep_until};

use super::Cluster;
use crate::error::{Kind, Result, ResultExt};

/// The longest time for which a change by another process can go unnoticed.
pub(super) const MAX_AGE: Duration = Duration::from_secs(1);

/// The minimum interval between polls that are triggered by unknown access keys.
const UNKNOWN_KEY_POLL_INTERVAL: Duration = Duration::from_millis(50);

const CAPACITY: NonZeroUsize = NonZeroUsize::new(32_768).expect("not zero");

/// Records, keyed by name.
pub(crate) type Records<R> = BTreeMap<String, Rc<Stored<R>>>;

pub(super) struct Cache {
    /// Each value is a [`Records`] of the query's record kind.
    entries: RefCell<LruCache<CacheKey, Rc<dyn Any>>>,
    /// `None` after this gateway has changed a record.
    last_poll: Cell<Option<Poll>>,
    /// Incremented by each `clear`, so that a reply requested before it is not cached after it.
    generation: Cell<u64>,
    poll_lock: Mutex<()>,
    reload_lock: Mutex<()>,
}

impl Cache {
    pub(super) fn new() -> Self {
        Self {
            entries: RefCell::new(LruCache::new(CAPACITY)),
            last_poll: Cell::default(),
            generation: Cell::default(),
            poll_lock: Mutex::default(),
            reload_lock: Mutex::default(),
        }
    }

    pub(super) fn clear(&self) {
        self.entries.borrow_mut().clear();
        self.last_poll.set(None);
        self.generation.update(|count| count + 1);
    }
}

/// A [`Record::KIND`] and a query for records of that kind.
type CacheKey = (&'static str, Query);

#[derive(PartialEq, Eq, Hash)]
enum Query {
    Name(String),
    Group(String),
    All,
}

/// The state of the store at the last poll. The cache is consistent with it.
#[derive(Clone, Copy)]
struct Poll {
    started_at: Instant,
    revision: u64,
    total: u64,
}

impl Cluster<'_> {
    pub(crate) async fn record<R: Record>(self, name: &str) -> Result<Option<Rc<Stored<R>>>> {
        Ok(self.query(Query::Name(name.to_owned())).await?.get(name).cloned())
    }

    /// Returns the records of a [group](Record::group). The default group is the empty string.
    pub(crate) async fn group<R: Record>(self, group: &str) -> Result<Rc<Records<R>>> {
        self.query(Query::Group(group.to_owned())).await
    }

    /// Returns the records of all groups, as of this request. Reads every object, unless no record
    /// has changed since the last call.
    pub(crate) async fn all<R: Record>(self) -> Result<Rc<Records<R>>> {
        self.refresh().await?;
        self.query(Query::All).await
    }

    /// Returns up to `limit` records following `after`, and the next cursor if there are more.
    pub(crate) async fn page<R: Record>(
        self,
        selector: ObjectFilter,
        mut after: Option<ObjectId>,
        limit: usize,
    ) -> Result<(Vec<Stored<R>>, Option<ObjectId>)> {
        let mut found = Vec::new();
        // `All` also matches records of other kinds, such as the key of each alias.
        let objects_per_record = if selector == ObjectFilter::All { 3 } else { 1 };
        // One further record shows that there are more.
        let mut batch_len = limit.saturating_add(1).saturating_mul(objects_per_record);
        loop {
            let length = batch_len.min(MAX_PAGE.into()) as u16;
            let page = self.list(selector.clone(), after, length).await?;
            batch_len = batch_len.saturating_mul(2);
            found.extend(parse_records(&page));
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
        let created = self.send(&creation).await;
        self.gateway.records.clear();
        let exists = || Kind::AlreadyExists.error(format!("{} already exists.", record.name()));
        let created = created.none_if(Kind::AlreadyExists)?;
        let created = created.filter(|it| it.content == creation.content).ok_or_else(exists)?;
        // The engines don't detect a record that another program created with another idempotency
        // key. An engine that lists the new object is recent enough to tell.
        let objects = self.objects_of(record).await?;
        if objects.contains(&created.id) && objects.iter().any(|object| *object != created.id) {
            self.delete_object(created.id).await?;
            return Err(exists());
        }
        Ok(())
    }

    /// Updates a record, and deletes its duplicates. `edit` must be idempotent: it runs again after
    /// a conflicting change or the loss of an engine.
    pub(crate) async fn update<R: Record>(
        self,
        stored: &Stored<R>,
        edit: impl Fn(&mut R) -> Result<()>,
    ) -> Result<()> {
        // The object in effect stays even if it is not `stored`, so that two gateways can't each
        // delete the other's.
        let objects = self.objects_of(&stored.record).await?;
        for object in objects.iter().filter(|object| Some(*object) != objects.last()) {
            self.delete_object(*object).await?;
        }
        let mut changed = stored.clone();
        loop {
            edit(&mut changed.record)?;
            let replacement = changed.replacement();
            check_size(&replacement.content)?;
            let replaced = self.send(&replacement).await;
            self.gateway.records.clear();
            match replaced {
                Err(error) if error.is_interrupted_change() => {}
                other => return other.map(drop),
            }
            let deleted = || Kind::NotFound.error(format!("{} was deleted.", stored.record.name()));
            let (mut found, _) = self.page(ObjectFilter::One(stored.object), None, 1).await?;
            let attempted = core::mem::replace(&mut changed, found.pop().ok_or_else(deleted)?);
            // The caller was authorized against an earlier version of the record, so retry only if
            // its access control is unchanged.
            if ![stored, &attempted]
                .iter()
                .any(|earlier| earlier.record.is_guarded_like(&changed.record))
            {
                let reason =
                    format!("{} was modified concurrently; try again.", stored.record.name());
                return Err(Kind::Throttled.error(reason));
            }
        }
    }

    /// Deletes a record, after the duplicates that would take its place.
    pub(crate) async fn delete<R: Record>(self, stored: &Stored<R>) -> Result<()> {
        let objects = self.objects_of(&stored.record).await?;
        // If the record is already gone, its name may belong to a new one.
        let position = objects.iter().position(|object| *object == stored.object).unwrap_or(0);
        for object in &objects[..position] {
            self.delete_object(*object).await?;
        }
        self.delete_object(stored.object).await
    }

    /// Returns the objects that hold a record of this name. The last is the one in effect.
    async fn objects_of<R: Record>(self, record: &R) -> Result<Vec<ObjectId>> {
        let mut objects = Vec::new();
        for selector in R::all_named(&record.name()) {
            let (found, _) = self.page::<R>(selector, None, usize::MAX).await?;
            objects.extend(found.iter().map(|stored| stored.object));
        }
        Ok(objects)
    }

    async fn delete_object(self, object: ObjectId) -> Result<()> {
        loop {
            let deleted = self.send(&DeleteObject { object }).await;
            self.gateway.records.clear();
            match deleted {
                Err(error) if error.is_interrupted_change() => {}
                other => return other.none_if(Kind::NotFound).map(drop),
            }
        }
    }

    /// Picks up all changes made before this request began.
    pub(crate) async fn refresh(self) -> Result<()> {
        self.poll(Duration::ZERO).await.map(drop)
    }

    /// Like [`Self::refresh`], but rate-limited, because the request is not authenticated yet.
    pub(crate) async fn refresh_on_unknown_key(self) -> Result<()> {
        if let Some(last) =
            self.gateway.records.last_poll.get().filter(|poll| poll.started_at < self.started_at)
        {
            sleep_until(last.started_at + UNKNOWN_KEY_POLL_INTERVAL).await;
        }
        self.refresh().await
    }

    async fn query<R: Record>(self, query: Query) -> Result<Rc<Records<R>>> {
        let cache = &self.gateway.records;
        let key = (R::KIND, query);
        let cached = || cache.entries.borrow_mut().get(&key).cloned()?.downcast().ok();
        self.poll(MAX_AGE).await?;
        if let Some(cached) = cached() {
            return Ok(cached);
        }
        // After a change, all requests miss the cached access keys at once. Only one of them
        // reloads the group.
        let is_whole_kind = matches!(&key.1, Query::Group(group) if group.is_empty());
        let _guard = if is_whole_kind { Some(self.lock(&cache.reload_lock).await?) } else { None };
        let poll = self.poll(MAX_AGE).await?;
        if let Some(cached) = cached() {
            return Ok(cached);
        }
        let (mut selector, mut fallback, is_group) = match &key.1 {
            Query::Name(name) => (R::named(name), R::extended_named(name), false),
            Query::Group(group) => (R::in_group(group), None, true),
            Query::All => (ObjectFilter::All, None, true),
        };
        let mut found = Records::new();
        let mut after = None;
        let generation = cache.generation.get();
        let mut is_cacheable = true;
        loop {
            let page = self.list(selector.clone(), after, MAX_PAGE).await?;
            // Cache only results that are consistent with the last poll. The next poll would not
            // detect data that is older than the last poll, or an object that was created and
            // deleted between the two.
            is_cacheable &= page.revision >= poll.revision
                && page.objects.iter().all(|object| object.version <= poll.revision);
            let records = match is_group {
                true => parse_records(&page),
                false => Stored::<R>::from_objects(&page.objects)
                    .collect::<core::result::Result<_, _>>()?,
            };
            found.extend(records.into_iter().map(|stored| (stored.record.name(), Rc::new(stored))));
            after = page.objects.last().map(|last| last.id);
            if !page.more {
                let Some(next) = fallback.take().filter(|_| found.is_empty()) else { break };
                (selector, after) = (next, None);
            }
        }
        let found = Rc::new(found);
        // A missing name is not cached, because another gateway may be about to create it.
        if is_cacheable && generation == cache.generation.get() && (is_group || !found.is_empty()) {
            cache.entries.borrow_mut().put(key, Rc::<Records<R>>::clone(&found));
        }
        Ok(found)
    }

    /// Polls for changes, unless the last poll began at most `max_age` before this request.
    async fn poll(self, max_age: Duration) -> Result<Poll> {
        let cache = &self.gateway.records;
        let recent =
            || cache.last_poll.get().filter(|poll| poll.started_at + max_age >= self.started_at);
        if let Some(poll) = recent() {
            return Ok(poll);
        }
        let _guard = self.lock(&cache.poll_lock).await?;
        if let Some(poll) = recent() {
            return Ok(poll);
        }
        let started_at = Instant::now();
        let mut unchanged = None;
        if let Some(last) = cache.last_poll.get() {
            let page = self.list(ObjectFilter::ChangedSince(last.revision), None, 1).await?;
            let is_same = page.total == last.total && page.revision >= last.revision;
            unchanged = (is_same && page.objects.is_empty()).then_some(page);
        }
        let ObjectPage { revision, total, .. } = match unchanged {
            Some(page) => page,
            None => {
                // Only the revision and the object count are needed, so query a dummy id.
                let page = self.list(ObjectFilter::One(ObjectId([0; 16])), None, 1).await?;
                cache.clear();
                page
            }
        };
        let poll = Poll { started_at, revision, total };
        cache.last_poll.set(Some(poll));
        Ok(poll)
    }

    async fn list(
        self,
        selector: ObjectFilter,
        after: Option<ObjectId>,
        limit: u16,
    ) -> Result<ObjectPage> {
        self.send(&ListObjects { which: selector, after, limit }).await
    }
}

/// Returns the records that can be parsed. Skipping the others is safe, because a missing record
/// grants nothing.
fn parse_records<R: Record>(page: &ObjectPage) -> Vec<Stored<R>> {
    let warn = |problem: UnreadableRecord| tracing::warn!(%problem, "skipping a record");
    Stored::from_objects(&page.objects).filter_map(|read| read.map_err(warn).ok()).collect()
}

pub(super) fn check_size(content: &ObjectContent) -> Result<()> {
    match content.length() {
        ..=MAX_OBJECT => Ok(()),
        length => Err(Kind::LimitReached.error(format!(
            "A key's policy, description and tags are limited to {MAX_OBJECT} bytes in total; \
             these need {length}."
        ))),
    }
}
