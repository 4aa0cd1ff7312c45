//! Fetches the lists of keys and stored objects from the engines.

use std::time::Instant;

use cryptoki_sys::CK_SLOT_ID;
use keycore_wire::{
    KeyId, KeysWanted, ListNamedKeys, ListObjects, MAX_PAGE, ObjectId, ObjectInfo, ObjectsWanted,
};

use crate::fault::Result;
use crate::module::Module;
use crate::objects::list::{Answer, List, Listed, Question, Which};
use crate::objects::unique_id::UniqueId;
use crate::objects::{Key, Known};

/// A list that engines have.
pub(super) trait Remote: Listed + Sized {
    /// Returns the list of a slot.
    fn list(known: &mut Known) -> &mut List<Self>;

    /// Returns the objects of PKCS#11 that an entry stands for.
    fn unique_ids(&self) -> Vec<UniqueId>;

    /// Asks for the entries after one, and whether there are more.
    fn page(
        module: &Module,
        slot: CK_SLOT_ID,
        which: &Which,
        after: Option<Self::Id>,
    ) -> Result<(Answer<Self>, bool)>;
}

impl Remote for Key {
    fn list(known: &mut Known) -> &mut List<Self> {
        &mut known.keys
    }

    fn unique_ids(&self) -> Vec<UniqueId> {
        Self::unique_ids(self)
    }

    fn page(
        module: &Module,
        slot: CK_SLOT_ID,
        which: &Which,
        after: Option<KeyId>,
    ) -> Result<(Answer<Self>, bool)> {
        let which = match which {
            Which::All => KeysWanted::All,
            Which::ChangedSince(revision) => KeysWanted::ChangedSince(*revision),
            Which::WithId(id) => KeysWanted::WithId(id.clone()),
            Which::WithLabel(label) => KeysWanted::WithLabel(label.clone()),
        };
        let page = module.call(slot, &ListNamedKeys { which, after, limit: MAX_PAGE })?;
        let entries = page.keys.into_iter().map(Self::from).collect();
        Ok((Answer { entries, revision: page.revision, total: page.total }, page.more))
    }
}

impl Remote for ObjectInfo {
    fn list(known: &mut Known) -> &mut List<Self> {
        &mut known.stored
    }

    fn unique_ids(&self) -> Vec<UniqueId> {
        vec![UniqueId::Stored(self.id)]
    }

    fn page(
        module: &Module,
        slot: CK_SLOT_ID,
        which: &Which,
        after: Option<ObjectId>,
    ) -> Result<(Answer<Self>, bool)> {
        let which = match which {
            Which::All => ObjectsWanted::All,
            Which::ChangedSince(revision) => ObjectsWanted::ChangedSince(*revision),
            Which::WithId(id) => ObjectsWanted::WithId(id.clone()),
            Which::WithLabel(label) => ObjectsWanted::WithLabel(label.clone()),
        };
        let page = module.call(slot, &ListObjects { which, after, limit: MAX_PAGE })?;
        let answer = Answer { entries: page.objects, revision: page.revision, total: page.total };
        Ok((answer, page.more))
    }
}

impl Module {
    /// Brings a list up to date: at most every 100 ms, unless it must be `now`. Returns whether an
    /// engine was asked. If entries are gone, the list stays whole only if all are `wanted`.
    pub(super) fn refresh<T: Remote>(
        &self,
        slot: CK_SLOT_ID,
        wanted: &Which,
        now: bool,
    ) -> Result<bool> {
        let question = || {
            self.with(|library| {
                Ok(T::list(&mut library.slot(slot)?.known).question(Instant::now(), now))
            })
        };
        let Some(first) = question()? else { return Ok(false) };
        self.learn::<T>(slot, &first)?;
        // Changes can show that entries are gone. Then all are listed again.
        if *wanted == Which::All
            && !self.is_whole::<T>(slot)?
            && let Some(second) = question()?
        {
            self.learn::<T>(slot, &second)?;
        }
        Ok(true)
    }

    /// Whether all entries of a list are known.
    pub(super) fn is_whole<T: Remote>(&self, slot: CK_SLOT_ID) -> Result<bool> {
        self.with(|library| Ok(T::list(&mut library.slot(slot)?.known).is_whole()))
    }

    /// Asks an engine for the entries with an id or a label. Returns them.
    pub(super) fn look_up<T: Remote>(&self, slot: CK_SLOT_ID, which: &Which) -> Result<Vec<T::Id>> {
        let question = self.with(|library| {
            Ok(T::list(&mut library.slot(slot)?.known).ask(Instant::now(), which.clone()))
        })?;
        self.learn::<T>(slot, &question)
    }

    /// Asks an engine, and takes in the answer. Returns the entries of the answer.
    fn learn<T: Remote>(&self, slot: CK_SLOT_ID, question: &Question) -> Result<Vec<T::Id>> {
        let (mut answer, mut more) = T::page(self, slot, &question.which, None)?;
        while more {
            let after = answer.entries.last().map(Listed::id);
            let (next, has_more) = T::page(self, slot, &question.which, after)?;
            // A page without entries would be followed by the same one for ever.
            more = has_more && !next.entries.is_empty();
            answer.entries.extend(next.entries);
            answer.total = next.total;
        }
        let ids = answer.entries.iter().map(Listed::id).collect();
        self.with(|library| {
            let known = &mut library.slots.get_mut(&slot);
            let Some(known) = known.as_mut().map(|slot| &mut slot.known) else { return Ok(()) };
            for gone in T::list(known).learn(question, answer) {
                for id in gone.unique_ids() {
                    library.handles.forget(slot, id);
                }
            }
            Ok(())
        })?;
        Ok(ids)
    }
}
