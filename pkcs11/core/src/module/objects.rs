//! The object management functions.

use cryptoki_sys::{
    CK_ATTRIBUTE_TYPE, CK_OBJECT_HANDLE, CK_SESSION_HANDLE, CK_SLOT_ID, CK_ULONG, CKA_DESTROYABLE,
    CKA_TOKEN, CKR_ACTION_PROHIBITED, CKR_OBJECT_HANDLE_INVALID, CKR_SESSION_READ_ONLY,
    CKR_USER_NOT_LOGGED_IN,
};
use keycore_wire::{Attributes, DeleteKey, DeleteObject, KeyId, Operation, RefusalCode, UserName};

use crate::fault::{Fault, Result};
use crate::module::Module;
use crate::objects::list::Which;
use crate::objects::unique_id::{Half, UniqueId};
use crate::objects::{AttributeAnswer, Key, Known, Object};
use crate::state::Library;

mod change;
mod copy;
mod creation;
mod generation;
mod new_key;
mod remote;
mod search;
mod wrapping;

pub(super) use new_key::random;

/// An object with what a change of it needs.
struct Found {
    slot: CK_SLOT_ID,
    id: UniqueId,
    object: Object,
}

impl Library {
    /// Returns the object that a handle stands for.
    fn find(&mut self, session: CK_SESSION_HANDLE, handle: CK_OBJECT_HANDLE) -> Result<Found> {
        let unknown = || {
            let reason = format!("object {handle} does not exist, or no longer exists");
            Fault::new(CKR_OBJECT_HANDLE_INVALID, reason)
        };
        let slot = self.session(session)?.slot;
        let id = self.handles.object(slot, handle).ok_or_else(unknown)?;
        let of = self.slot(slot)?;
        let object = of.known.object(id).ok_or_else(unknown)?;
        if object.is_private() && !of.login.is_logged_in() {
            let reason = "private objects require a logged-in user";
            return Err(Fault::new(CKR_USER_NOT_LOGGED_IN, reason));
        }
        Ok(Found { slot, id, object })
    }

    /// Returns the object that a handle stands for, if this session may change it.
    fn find_to_change(
        &mut self,
        session: CK_SESSION_HANDLE,
        handle: CK_OBJECT_HANDLE,
        permission: CK_ATTRIBUTE_TYPE,
    ) -> Result<Found> {
        let found = self.find(session, handle)?;
        self.check_may_write(session, found.object.is(CKA_TOKEN))?;
        if !found.object.is(permission) {
            let reason = format!("the attribute {permission:#x} of the object does not allow it");
            return Err(Fault::new(CKR_ACTION_PROHIBITED, reason));
        }
        Ok(found)
    }

    /// Refuses changes of the token's objects by sessions that only read.
    fn check_may_write(&mut self, session: CK_SESSION_HANDLE, token: bool) -> Result<()> {
        if token && !self.session(session)?.may_write {
            let reason = "the session was opened without CKF_RW_SESSION";
            return Err(Fault::new(CKR_SESSION_READ_ONLY, reason));
        }
        Ok(())
    }

    /// Forgets the objects of a slot if they are those of another user than the one who has logged in
    /// now.
    pub(crate) fn forget_objects_of_others(&mut self, slot: CK_SLOT_ID, user: &UserName) {
        let Some(known) = self.slots.get_mut(&slot).map(|slot| &mut slot.known) else { return };
        if known.user.as_ref().is_some_and(|before| before != user) {
            *known = Known::default();
            self.handles.forget_all(slot);
        }
        known.user = Some(user.clone());
    }
}

impl Module {
    /// Returns what a handle stands for.
    pub(crate) fn object(
        &self,
        session: CK_SESSION_HANDLE,
        handle: CK_OBJECT_HANDLE,
    ) -> Result<Object> {
        self.with(|library| Ok(library.find(session, handle)?.object))
    }

    /// Returns what a handle stands for, to be used as a key.
    pub(crate) fn object_to_use(
        &self,
        session: CK_SESSION_HANDLE,
        handle: CK_OBJECT_HANDLE,
    ) -> Result<Object> {
        Ok(self.find_to_use(session, handle)?.object)
    }

    /// Reads a key without usages again: it may have been disabled when it was found, and programs
    /// keep their handles.
    fn find_to_use(&self, session: CK_SESSION_HANDLE, handle: CK_OBJECT_HANDLE) -> Result<Found> {
        let find = || self.with(|library| library.find(session, handle));
        let found = find()?;
        if let Object::PrivateKey(key) | Object::PublicKey(key) | Object::SecretKey(key) =
            &found.object
            && !key.info.attributes.has_any(Attributes::USAGES)
            && let Ok(id) = key.id.clone().try_into()
            && self.look_up::<Key>(found.slot, &Which::WithId(id)).is_ok()
        {
            return find();
        }
        Ok(found)
    }

    /// `C_GetAttributeValue`: an answer for each of `kinds`, in their order.
    ///
    /// # Errors
    ///
    /// `CKR_OBJECT_HANDLE_INVALID`.
    pub fn attributes(
        &self,
        session: CK_SESSION_HANDLE,
        object: CK_OBJECT_HANDLE,
        kinds: &[CK_ATTRIBUTE_TYPE],
    ) -> Result<Vec<AttributeAnswer>> {
        let object = self.object(session, object)?;
        Ok(kinds.iter().map(|kind| object.attribute(*kind)).collect())
    }

    /// `C_GetObjectSize`: the length of what is public of it.
    ///
    /// # Errors
    ///
    /// `CKR_OBJECT_HANDLE_INVALID`.
    pub fn object_size(
        &self,
        session: CK_SESSION_HANDLE,
        object: CK_OBJECT_HANDLE,
    ) -> Result<CK_ULONG> {
        let size = match self.object(session, object)? {
            Object::PrivateKey(key) | Object::PublicKey(key) => key.spki.len(),
            Object::SecretKey(key) => key.info.algorithm.secret_len().unwrap_or_default(),
            Object::Stored(object) => object.content.length(),
            Object::OfSession(object) => object.attributes.to_bytes().len(),
        };
        Ok(size as CK_ULONG)
    }

    /// `C_DestroyObject`.
    ///
    /// The private key takes its public key with it. A public key alone is only hidden from this
    /// process: it can't be taken from its private key.
    ///
    /// # Errors
    ///
    /// `CKR_OBJECT_HANDLE_INVALID`, `CKR_ACTION_PROHIBITED`.
    pub fn destroy_object(
        &self,
        session: CK_SESSION_HANDLE,
        object: CK_OBJECT_HANDLE,
    ) -> Result<()> {
        let found = self.with(|library| {
            library.session(session)?;
            if library.handles.forget_detached(object) {
                return Ok(None);
            }
            library.find_to_change(session, object, CKA_DESTROYABLE).map(Some)
        })?;
        let Some(Found { slot, id, .. }) = found else { return Ok(()) };
        match id {
            UniqueId::Key(key, Half::Private | Half::Secret) => {
                self.delete(slot, &DeleteKey { key })?;
            }
            UniqueId::Stored(object) => self.delete(slot, &DeleteObject { object })?,
            UniqueId::Key(_, Half::Public) | UniqueId::OfSession(_) | UniqueId::Profile(_) => {}
        }
        self.with(|library| {
            let known = &mut library.slot(slot)?.known;
            match id {
                UniqueId::Key(key, Half::Public) => known.hide(key),
                UniqueId::Key(key, _) => {
                    known.keep(key);
                    known.keys.remove(key);
                    library.handles.detach(slot, UniqueId::Key(key, Half::Public));
                }
                UniqueId::Stored(object) => drop(known.stored.remove(object)),
                UniqueId::OfSession(number) => known.remove_of_session(number),
                UniqueId::Profile(_) => {}
            }
            library.handles.forget(slot, id);
            Ok(())
        })
    }

    /// Ends the objects of sessions that were closed.
    pub(crate) fn end_objects_of(&self, slot: CK_SLOT_ID, sessions: &[CK_SESSION_HANDLE]) {
        self.end_objects(slot, |known| known.end(sessions));
    }

    /// Ends the private objects of all sessions of a slot, before its user logs out.
    pub(crate) fn end_private_objects_of(&self, slot: CK_SLOT_ID) {
        self.end_objects(slot, Known::end_private);
    }

    /// Forgets objects, and deletes those that the engine has. An engine that can't be reached
    /// deletes them itself when the login ends.
    fn end_objects(
        &self,
        slot: CK_SLOT_ID,
        end: impl FnOnce(&mut Known) -> (Vec<UniqueId>, Vec<KeyId>),
    ) {
        let keys = self.with(|library| {
            let (objects, keys) = end(&mut library.slot(slot)?.known);
            for id in objects {
                library.handles.forget(slot, id);
            }
            Ok(keys)
        });
        for key in keys.unwrap_or_default() {
            if self.delete(slot, &DeleteKey { key }).is_err() {
                return;
            }
        }
    }

    /// Deletes a key or an object of the engine. It may be gone already.
    fn delete<T: Operation>(&self, slot: CK_SLOT_ID, operation: &T) -> Result<()> {
        match self.call(slot, operation) {
            Err(fault) if fault.refusal != Some(RefusalCode::NotFound) => Err(fault),
            _ => Ok(()),
        }
    }
}
