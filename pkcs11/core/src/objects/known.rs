//! What this process knows of the objects of one slot, and how it asks the engines for more.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;

use cryptoki_sys::{CK_SESSION_HANDLE, CKA_PRIVATE};
use keycore_wire::{Attribute, KeyId, ObjectId, ObjectInfo, UserName};

use crate::objects::list::{List, Listed};
use crate::objects::unique_id::{Half, UniqueId};
use crate::objects::{Key, Object, SessionObject, profiles};

/// The objects of one slot, as far as they are known.
#[derive(Default)]
pub(crate) struct Known {
    /// The user who has logged in last: whose objects these are.
    pub(crate) user: Option<UserName>,
    pub(crate) keys: List<Key>,
    pub(crate) stored: List<ObjectInfo>,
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
    pub(crate) fn of_sessions(&self) -> impl Iterator<Item = (UniqueId, &Arc<SessionObject>)> {
        self.of_sessions.iter().map(|(number, (_, object))| (UniqueId::OfSession(*number), object))
    }

    /// Adds an object that only this process has. `make` makes it, when its name is known.
    pub(crate) fn add_of_session(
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
    pub(crate) fn replace_of_session(&mut self, number: u64, object: SessionObject) {
        if let Some((_, old)) = self.of_sessions.get_mut(&number) {
            *old = Arc::new(object);
        }
    }

    /// Removes an object that only this process has.
    pub(crate) fn remove_of_session(&mut self, number: u64) {
        self.of_sessions.remove(&number);
    }

    /// Notes the session that a key ends with.
    pub(crate) fn end_with(&mut self, key: KeyId, session: CK_SESSION_HANDLE) {
        self.session_keys.insert(key, session);
    }

    /// Notes that a key no longer ends with its session.
    pub(crate) fn keep(&mut self, key: KeyId) {
        self.session_keys.remove(&key);
    }

    /// Hides the public half of a key pair.
    pub(crate) fn hide(&mut self, key: KeyId) {
        self.hidden.insert(key);
    }

    /// Removes the objects of closed sessions. Returns them, and which of them are keys that the
    /// engine still has.
    pub(crate) fn end(&mut self, sessions: &[CK_SESSION_HANDLE]) -> (Vec<UniqueId>, Vec<KeyId>) {
        self.end_those(|session, _| sessions.contains(&session))
    }

    /// Removes the private objects of all sessions. Returns the same.
    pub(crate) fn end_private(&mut self) -> (Vec<UniqueId>, Vec<KeyId>) {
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
