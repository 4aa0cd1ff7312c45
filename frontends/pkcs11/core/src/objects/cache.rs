//! The object cache of a slot.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use cryptoki_sys::{CK_SESSION_HANDLE, CKA_PRIVATE};
use keycore_wire::{Attribute, GivenId, GivenLabel, KeyId, ObjectId, ObjectInfo, UserName};

use crate::objects::list::{CachedList, ListEntry};
use crate::objects::unique_id::{KeyPart, UniqueId};
use crate::objects::{Key, Object, SessionObject, profiles};

/// The cached keys and stored objects of a slot, and its session objects.
#[derive(Default)]
pub(crate) struct ObjectCache {
    /// The user who logged in last, and whose objects these are.
    pub(crate) user: Option<UserName>,
    pub(crate) keys: CachedList<Key>,
    pub(crate) stored: CachedList<ObjectInfo>,
    /// The session objects, each with its session.
    session_objects: BTreeMap<u64, (CK_SESSION_HANDLE, Arc<SessionObject>)>,
    last_session_object: u64,
    /// The session that owns each session key on the engines.
    session_keys: HashMap<KeyId, CK_SESSION_HANDLE>,
}

impl ObjectCache {
    /// Looks up an object by its id.
    pub(crate) fn object(&self, id: UniqueId) -> Option<Object> {
        match id {
            UniqueId::Key(id, part) => {
                let key = Arc::clone(self.keys.get(id)?);
                match part {
                    KeyPart::Private => Some(Object::PrivateKey(key)),
                    KeyPart::Public if !key.has_public_half() => None,
                    KeyPart::Public => Some(Object::PublicKey(key)),
                    KeyPart::Secret => Some(Object::SecretKey(key)),
                }
            }
            UniqueId::Stored(id) => self.stored.get(id).cloned().map(Object::Stored),
            UniqueId::Session(number) => self
                .session_objects
                .get(&number)
                .map(|(_, object)| Object::Session(Arc::clone(object))),
            UniqueId::Profile(profile) => {
                Some(Object::Session(Arc::new(profiles::object(profile))))
            }
        }
    }

    /// Returns the session objects.
    pub(crate) fn session_objects(&self) -> impl Iterator<Item = (UniqueId, &Arc<SessionObject>)> {
        self.session_objects
            .iter()
            .map(|(number, (_, object))| (UniqueId::Session(*number), object))
    }

    /// Allocates an id, and adds the session object that `build` returns for it.
    pub(crate) fn add_session_object(
        &mut self,
        session: CK_SESSION_HANDLE,
        build: impl FnOnce(UniqueId) -> SessionObject,
    ) -> UniqueId {
        self.last_session_object += 1;
        let id = UniqueId::Session(self.last_session_object);
        self.session_objects.insert(self.last_session_object, (session, Arc::new(build(id))));
        id
    }

    /// Replaces a session object.
    pub(crate) fn replace_session_object(&mut self, number: u64, object: SessionObject) {
        if let Some((_, old)) = self.session_objects.get_mut(&number) {
            *old = Arc::new(object);
        }
    }

    /// Removes a session object.
    pub(crate) fn remove_session_object(&mut self, number: u64) {
        self.session_objects.remove(&number);
    }

    /// Records the session that owns a session key.
    pub(crate) fn add_session_key(&mut self, key: KeyId, session: CK_SESSION_HANDLE) {
        self.session_keys.insert(key, session);
    }

    /// Records that a key is no longer a session key.
    pub(crate) fn forget_session_key(&mut self, key: KeyId) {
        self.session_keys.remove(&key);
    }

    /// Removes the objects of closed sessions. Returns their ids, and the session keys to delete on
    /// the engines.
    pub(crate) fn remove_sessions(
        &mut self,
        sessions: &[CK_SESSION_HANDLE],
    ) -> (Vec<UniqueId>, Vec<KeyId>) {
        self.remove_matching(|session, _| sessions.contains(&session))
    }

    /// Like [`Self::remove_sessions`], but removes the private objects of all sessions. Also
    /// zeroizes the hash subkeys, with which tags could be forged after a logout.
    pub(crate) fn remove_private(&mut self) -> (Vec<UniqueId>, Vec<KeyId>) {
        for key in self.keys.all() {
            key.hash_subkey.clear();
        }
        self.remove_matching(|_, object| {
            object.is_none_or(|object| object.attributes.flag(CKA_PRIVATE) == Ok(Some(true)))
        })
    }

    /// Removes the session objects for which `should_remove` returns true. For a session key, its
    /// second argument is `None`.
    fn remove_matching(
        &mut self,
        should_remove: impl Fn(CK_SESSION_HANDLE, Option<&SessionObject>) -> bool,
    ) -> (Vec<UniqueId>, Vec<KeyId>) {
        let removed = self
            .session_objects
            .extract_if(.., |_, (session, object)| should_remove(*session, Some(object)));
        let mut objects: Vec<_> = removed.map(|(number, _)| UniqueId::Session(number)).collect();
        let removed = self.session_keys.extract_if(|_, session| should_remove(*session, None));
        let keys: Vec<_> = removed.map(|(key, _)| key).collect();
        for key in &keys {
            objects.extend(self.keys.remove(*key).iter().flat_map(|key| key.unique_ids()));
        }
        (objects, keys)
    }

    /// Forgets the session keys in a forked child, so that only the parent deletes them.
    pub(crate) fn reset_after_fork(&mut self) {
        self.session_keys.clear();
    }
}

impl ListEntry for Key {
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

    fn public_id(&self) -> Option<&[u8]> {
        self.public.names.id.as_ref().map(GivenId::as_bytes)
    }

    fn public_label(&self) -> Option<&str> {
        self.public.names.label.as_ref().map(GivenLabel::as_str)
    }

    fn is_permanent(&self) -> bool {
        self.attributes().has(Attribute::Token)
    }

    /// Keeps the hash subkey, so that a logout also reaches the operations that have the old entry.
    fn replacing(mut self: Arc<Self>, old: &Self) -> Arc<Self> {
        Arc::make_mut(&mut self).hash_subkey = old.hash_subkey.clone();
        self
    }

    fn wipe(&self) {
        self.hash_subkey.clear();
    }
}

impl ListEntry for ObjectInfo {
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
