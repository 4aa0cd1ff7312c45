//! What this process knows of the objects of one slot, and how it asks the engines for more.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::time::Instant;

use cryptoki_sys::{CK_SESSION_HANDLE, CK_SLOT_ID, CKA_PRIVATE};
use keycore_wire::{
    Attribute, KeyClass, KeyId, KeysWanted, ListNamedKeys, ListObjects, MAX_PAGE, NamedKey,
    ObjectId, ObjectInfo, ObjectsWanted, UserName,
};

use crate::fault::Result;
use crate::module::Module;
use crate::objects::list::{Answer, List, Listed, Question, Which};
use crate::objects::unique_id::{Half, UniqueId};
use crate::objects::{Key, Object, SessionObject, profiles};

/// The objects of one slot, as far as they are known.
#[derive(Default)]
pub(crate) struct Known {
    /// The user who has logged in last: whose objects these are.
    pub(super) user: Option<UserName>,
    pub(super) keys: List<Key>,
    pub(super) stored: List<ObjectInfo>,
    /// Objects that only this process has, with their sessions.
    of_sessions: BTreeMap<u64, (CK_SESSION_HANDLE, Arc<SessionObject>)>,
    last_of_session: u64,
    /// The sessions that the engine's session keys end with.
    session_keys: HashMap<KeyId, CK_SESSION_HANDLE>,
    /// Public keys that a program has destroyed while their private keys stay.
    hidden: HashSet<KeyId>,
}

impl Known {
    /// Returns an object.
    pub(crate) fn object(&self, id: UniqueId) -> Option<Object> {
        match id {
            UniqueId::Key(id, half) => {
                let key = Arc::clone(self.keys.one(id)?);
                match half {
                    Half::Private => Some(Object::PrivateKey(key)),
                    Half::Public if self.hidden.contains(&id) => None,
                    Half::Public => Some(Object::PublicKey(key)),
                    Half::Secret => Some(Object::SecretKey(key)),
                }
            }
            UniqueId::Stored(id) => self.stored.one(id).cloned().map(Object::Stored),
            UniqueId::OfSession(number) => self
                .of_sessions
                .get(&number)
                .map(|(_, object)| Object::OfSession(Arc::clone(object))),
            UniqueId::Profile(profile) => {
                Some(Object::OfSession(Arc::new(profiles::object(profile))))
            }
        }
    }

    /// Returns the objects that only this process has.
    pub(super) fn of_sessions(&self) -> impl Iterator<Item = (UniqueId, &Arc<SessionObject>)> {
        self.of_sessions.iter().map(|(number, (_, object))| (UniqueId::OfSession(*number), object))
    }

    /// Adds an object that only this process has. `make` makes it, when its name is known.
    pub(super) fn add_of_session(
        &mut self,
        session: CK_SESSION_HANDLE,
        make: impl FnOnce(UniqueId) -> SessionObject,
    ) -> UniqueId {
        self.last_of_session += 1;
        let id = UniqueId::OfSession(self.last_of_session);
        self.of_sessions.insert(self.last_of_session, (session, Arc::new(make(id))));
        id
    }

    /// Replaces an object that only this process has.
    pub(super) fn replace_of_session(&mut self, number: u64, object: SessionObject) {
        if let Some((_, old)) = self.of_sessions.get_mut(&number) {
            *old = Arc::new(object);
        }
    }

    /// Removes an object that only this process has.
    pub(super) fn remove_of_session(&mut self, number: u64) {
        self.of_sessions.remove(&number);
    }

    /// Notes the session that a key ends with.
    pub(super) fn end_with(&mut self, key: KeyId, session: CK_SESSION_HANDLE) {
        self.session_keys.insert(key, session);
    }

    /// Notes that a key no longer ends with its session.
    pub(super) fn keep(&mut self, key: KeyId) {
        self.session_keys.remove(&key);
    }

    /// Hides the public half of a key pair.
    pub(super) fn hide(&mut self, key: KeyId) {
        self.hidden.insert(key);
    }

    /// Removes the objects of closed sessions. Returns them, and which of them are keys that the
    /// engine still has.
    pub(super) fn end(&mut self, sessions: &[CK_SESSION_HANDLE]) -> (Vec<UniqueId>, Vec<KeyId>) {
        self.end_those(|session, _| sessions.contains(&session))
    }

    /// Removes the private objects of all sessions. Returns the same.
    pub(super) fn end_private(&mut self) -> (Vec<UniqueId>, Vec<KeyId>) {
        self.end_those(|_, object| {
            object.is_none_or(|object| object.attributes.flag(CKA_PRIVATE) == Ok(Some(true)))
        })
    }

    /// Removes the objects of sessions for which `ends` says so. For keys, it gets no object.
    fn end_those(
        &mut self,
        ends: impl Fn(CK_SESSION_HANDLE, Option<&SessionObject>) -> bool,
    ) -> (Vec<UniqueId>, Vec<KeyId>) {
        let ended =
            self.of_sessions.extract_if(.., |_, (session, object)| ends(*session, Some(object)));
        let mut objects: Vec<_> = ended.map(|(number, _)| UniqueId::OfSession(number)).collect();
        let ended = self.session_keys.extract_if(|_, session| ends(*session, None));
        let keys: Vec<_> = ended.map(|(key, _)| key).collect();
        for key in &keys {
            objects.extend(self.keys.remove(*key).iter().flat_map(|key| key.unique_ids()));
        }
        (objects, keys)
    }

    /// Leaves the keys of sessions to the parent process: they end with its sessions.
    pub(crate) fn become_a_childs(&mut self) {
        self.session_keys.clear();
    }
}

impl Listed for Key {
    type Id = KeyId;

    fn id(&self) -> KeyId {
        self.info.id
    }

    fn given_id(&self) -> &[u8] {
        &self.id
    }

    fn given_label(&self) -> &str {
        &self.label
    }

    fn is_permanent(&self) -> bool {
        self.attributes().has(Attribute::Token)
    }
}

impl Listed for ObjectInfo {
    type Id = ObjectId;

    fn id(&self) -> ObjectId {
        self.id
    }

    fn given_id(&self) -> &[u8] {
        self.content.id.as_bytes()
    }

    fn given_label(&self) -> &str {
        self.content.label.as_str()
    }

    fn is_permanent(&self) -> bool {
        true
    }
}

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
        let id = self.info.id;
        match self.info.algorithm.class() {
            KeyClass::KeyPair => {
                vec![UniqueId::Key(id, Half::Private), UniqueId::Key(id, Half::Public)]
            }
            KeyClass::SecretKey => vec![UniqueId::Key(id, Half::Secret)],
        }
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

impl From<NamedKey> for Key {
    fn from(NamedKey { info, names, spki }: NamedKey) -> Self {
        let id = names.id.map_or(info.id.0.to_vec(), |id| id.as_bytes().to_vec());
        let label = names.label.map_or(info.label.as_str().to_owned(), String::from);
        Self { info, id, label, spki }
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
