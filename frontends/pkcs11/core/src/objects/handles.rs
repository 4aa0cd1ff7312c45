//! Object handles. They are sequential, and stay valid across failovers, reconnections and logins
//! for as long as the object exists.

use std::collections::HashMap;

use cryptoki_sys::{CK_OBJECT_HANDLE, CK_SLOT_ID};

use crate::objects::unique_id::UniqueId;

/// The handles of all slots.
#[derive(Default)]
pub(crate) struct Handles {
    last: CK_OBJECT_HANDLE,
    objects: HashMap<CK_OBJECT_HANDLE, HandleTarget>,
    handles: HashMap<(CK_SLOT_ID, UniqueId), CK_OBJECT_HANDLE>,
}

/// The target of a handle.
#[derive(Clone, Copy)]
struct HandleTarget {
    slot: CK_SLOT_ID,
    object: UniqueId,
    /// Whether destroying this handle leaves the object intact.
    is_detached: bool,
}

impl Handles {
    /// Returns the handle of an object, and allocates one on first use.
    pub(crate) fn get_or_insert(&mut self, slot: CK_SLOT_ID, object: UniqueId) -> CK_OBJECT_HANDLE {
        *self.handles.entry((slot, object)).or_insert_with(|| {
            // Start at 1, because 0 is CK_INVALID_HANDLE.
            self.last += 1;
            self.objects.insert(self.last, HandleTarget { slot, object, is_detached: false });
            self.last
        })
    }

    /// Resolves a handle of this slot.
    pub(crate) fn object(&self, slot: CK_SLOT_ID, handle: CK_OBJECT_HANDLE) -> Option<UniqueId> {
        self.objects.get(&handle).filter(|target| target.slot == slot).map(|target| target.object)
    }

    /// Detaches an object's handle. The object gets a new handle, and survives if the application
    /// destroys the old one.
    ///
    /// This gives the original of a copied key its own handle, although there is only one key. It
    /// also lets an application destroy a public key after its private key.
    pub(crate) fn detach(&mut self, slot: CK_SLOT_ID, object: UniqueId) {
        let handle = self.handles.remove(&(slot, object));
        if let Some(target) = handle.and_then(|handle| self.objects.get_mut(&handle)) {
            target.is_detached = true;
        }
    }

    /// Makes the handle of `old`, if it has one, refer to the object that replaces it.
    pub(crate) fn transfer(&mut self, slot: CK_SLOT_ID, old: UniqueId, new: UniqueId) {
        if let Some(handle) = self.handles.remove(&(slot, old)) {
            self.handles.insert((slot, new), handle);
            self.objects.insert(handle, HandleTarget { slot, object: new, is_detached: false });
        }
    }

    /// Forgets a handle if it is detached. Returns whether it was.
    pub(crate) fn forget_detached(&mut self, handle: CK_OBJECT_HANDLE) -> bool {
        let is_detached = self.objects.get(&handle).is_some_and(|target| target.is_detached);
        if is_detached {
            self.objects.remove(&handle);
        }
        is_detached
    }

    /// Forgets the handle of a deleted object.
    pub(crate) fn forget(&mut self, slot: CK_SLOT_ID, object: UniqueId) {
        if let Some(handle) = self.handles.remove(&(slot, object)) {
            self.objects.remove(&handle);
        }
    }

    /// Forgets all objects of a slot.
    pub(crate) fn forget_all(&mut self, slot: CK_SLOT_ID) {
        self.objects.retain(|_, target| target.slot != slot);
        self.handles.retain(|(owner, _), _| *owner != slot);
    }
}

#[cfg(test)]
mod tests {
    use keycore_wire::KeyId;

    use super::*;
    use crate::objects::unique_id::KeyPart;

    const KEY: UniqueId = UniqueId::Key(KeyId([1; 16]), KeyPart::Private);

    #[test]
    fn handles_are_stable_and_per_slot() {
        let mut handles = Handles::default();
        let first = handles.get_or_insert(0, KEY);
        let other = handles.get_or_insert(1, KEY);
        assert_eq!((first, other), (1, 2), "two users can have the same key");
        assert_eq!(handles.get_or_insert(0, KEY), first);
        assert_eq!(handles.object(0, first), Some(KEY));
        assert_eq!(handles.object(1, first), None);
        handles.forget(0, KEY);
        assert_eq!(handles.object(0, first), None);
        assert_eq!(handles.get_or_insert(0, KEY), 3, "no handle is used again");
        handles.forget_all(1);
        assert_eq!(handles.object(1, other), None);
        assert_eq!(handles.object(0, 3), Some(KEY));
    }

    #[test]
    fn a_detached_handle_works_until_it_is_destroyed() {
        let mut handles = Handles::default();
        let original = handles.get_or_insert(0, KEY);
        handles.detach(0, KEY);
        let copy = handles.get_or_insert(0, KEY);
        assert_ne!(original, copy);
        assert_eq!(handles.object(0, original), Some(KEY));
        assert!(!handles.forget_detached(copy));
        assert!(handles.forget_detached(original));
        assert_eq!(handles.object(0, original), None);
        assert_eq!(handles.object(0, copy), Some(KEY));
    }
}
