//! `C_FindObjects`: which objects fit a template.

use std::collections::HashSet;
use std::sync::Arc;

use cryptoki_sys::{
    CK_OBJECT_HANDLE, CK_SESSION_HANDLE, CK_SLOT_ID, CKA_CLASS, CKA_ID, CKA_LABEL, CKO_CERTIFICATE,
    CKO_DATA, CKO_PRIVATE_KEY, CKO_PROFILE, CKO_PUBLIC_KEY, CKO_SECRET_KEY, CKR_DEVICE_ERROR,
    CKR_OPERATION_ACTIVE, CKR_OPERATION_NOT_INITIALIZED,
};
use keycore_wire::{KeyInfo, ObjectClass, ObjectInfo};

use crate::fault::{Fault, Result};
use crate::module::Module;
use crate::module::objects::remote::Remote;
use crate::objects::list::Which;
use crate::objects::unique_id::UniqueId;
use crate::objects::{Key, Object, profiles};
use crate::state::Library;
use crate::state::session::Search;
use crate::template::Template;

impl Module {
    /// `C_FindObjectsInit`.
    ///
    /// # Errors
    ///
    /// `CKR_OPERATION_ACTIVE`.
    pub fn find_init(&self, session: CK_SESSION_HANDLE, template: &Template) -> Result<()> {
        let slot = self.with(|library| {
            let session = library.session(session)?;
            match session.search {
                None => Ok(session.slot),
                Some(_) => Err(Fault::new(
                    CKR_OPERATION_ACTIVE,
                    "a search is already active in this session",
                )),
            }
        })?;
        let found = self.matching(slot, template)?;
        self.with(|library| {
            library.session(session)?.search = Some(Search(found.into_iter()));
            Ok(())
        })
    }

    /// `C_FindObjects`: at most `most` further objects.
    ///
    /// # Errors
    ///
    /// `CKR_OPERATION_NOT_INITIALIZED`.
    pub fn find(&self, session: CK_SESSION_HANDLE, most: usize) -> Result<Vec<CK_OBJECT_HANDLE>> {
        self.with(|library| {
            library.session(session)?;
            let Library { sessions, slots, handles, .. } = library;
            let session = sessions.get_mut(&session).ok_or_else(no_search)?;
            let known = &slots.get(&session.slot).ok_or_else(no_search)?.known;
            let Search(left) = session.search.as_mut().ok_or_else(no_search)?;
            let found = left.filter(|id| known.object(*id).is_some()).take(most);
            Ok(found.map(|id| handles.of(session.slot, id)).collect())
        })
    }

    /// `C_FindObjectsFinal`.
    ///
    /// # Errors
    ///
    /// `CKR_OPERATION_NOT_INITIALIZED`.
    pub fn find_final(&self, session: CK_SESSION_HANDLE) -> Result<()> {
        self.with(|library| library.session(session)?.search.take().map(drop).ok_or_else(no_search))
    }

    /// Returns the objects of a slot that fit a template. Engines are asked only for the classes that
    /// can fit.
    fn matching(&self, slot: CK_SLOT_ID, template: &Template) -> Result<Vec<UniqueId>> {
        let class = template.number(CKA_CLASS)?;
        let is_one_of = |classes: &[_]| class.is_none_or(|class| classes.contains(&class));
        let Some(which) = named(template) else { return Ok(Vec::new()) };
        let mut found = Vec::new();
        if is_one_of(&[CKO_PRIVATE_KEY, CKO_PUBLIC_KEY, CKO_SECRET_KEY]) {
            let mut keys = self.candidates::<Key>(slot, &which)?;
            if !self.with(|library| Ok(library.slot(slot)?.has_shared_keys))? {
                keys.retain(|key| !key.is_shared());
            }
            leave_out_lookalikes(&mut keys, template);
            // Many programs take the first key: an own one, and before those that it replaced.
            keys.sort_by_key(|key| {
                let KeyInfo { retired_until, created_at, id, .. } = key.info;
                (key.is_shared(), retired_until.is_some(), created_at, id)
            });
            found.extend(keys.iter().flat_map(|key| key.unique_ids()));
        }
        if is_one_of(&[CKO_CERTIFICATE, CKO_DATA, CKO_PUBLIC_KEY]) {
            let mut stored = self.candidates::<ObjectInfo>(slot, &which)?;
            stored.sort_by_key(|object| (object.created_at, object.id));
            found.extend(stored.iter().flat_map(|object| object.unique_ids()));
        }
        let has_certificates = class == Some(CKO_PROFILE) && {
            let all = self.candidates::<ObjectInfo>(slot, &Which::All)?;
            all.iter().any(|object| object.content.class == ObjectClass::Certificate)
        };
        self.with(|library| {
            let slot = library.slot(slot)?;
            found.extend(slot.known.of_sessions().map(|(id, _)| id));
            // Programs that list all objects don't expect this class.
            if class == Some(CKO_PROFILE) {
                found.extend(profiles::all(has_certificates));
            }
            let (known, is_logged_in) = (&slot.known, slot.login.is_logged_in());
            let fits =
                |object: &Object| object.fits(template) && (is_logged_in || !object.is_private());
            let objects = found.into_iter().filter_map(|id| Some((id, known.object(id)?)));
            let fitting: Vec<_> = objects.filter(|(_, object)| fits(object)).collect();
            Ok(without_repeated_public_keys(&fitting))
        })
    }

    /// Returns the keys, or the stored objects, with an id or a label, or all of them.
    ///
    /// A program that only looks for a few does not wait until all are listed: those are asked for.
    fn candidates<T: Remote>(&self, slot: CK_SLOT_ID, which: &Which) -> Result<Vec<Arc<T>>> {
        let known = || self.with(|library| Ok(T::list(&mut library.slot(slot)?.known).some(which)));
        let (is_logged_in, is_whole) = self.with(|library| {
            let slot = library.slot(slot)?;
            Ok((slot.login.is_logged_in(), T::list(&mut slot.known).is_whole()))
        })?;
        if !is_logged_in {
            return known();
        }
        let wants_all = *which == Which::All;
        if is_whole || wants_all {
            let was_asked = match self.refresh::<T>(slot, which, false) {
                // The objects are there, even if no engine is at the moment.
                Err(fault) if fault.code == CKR_DEVICE_ERROR && is_whole => return known(),
                other => other?,
            };
            if !wants_all && !was_asked && known()?.is_empty() {
                // Another process may have made it just now.
                self.refresh::<T>(slot, which, true)?;
            }
            if wants_all || self.is_whole::<T>(slot)? {
                return known();
            }
        }
        let listed: HashSet<_> = self.look_up::<T>(slot, which)?.into_iter().collect();
        // What was known under this name before may have another one now, or be gone.
        let is_current = |entry: &Arc<T>| !entry.is_permanent() || listed.contains(&entry.id());
        Ok(known()?.into_iter().filter(is_current).collect())
    }
}

/// Returns the id or the label that a template names; `None` if no object can have it.
fn named(template: &Template) -> Option<Which> {
    if let Some(id) = template.bytes(CKA_ID) {
        return id.to_vec().try_into().ok().map(Which::WithId);
    }
    match template.bytes(CKA_LABEL) {
        Some(label) => {
            String::from_utf8(label.to_vec()).ok()?.try_into().ok().map(Which::WithLabel)
        }
        None => Some(Which::All),
    }
}

/// Leaves out keys of other users that a program could take for an own one.
///
/// Any user can share a key with any other, and call it as one of theirs. A program that looks for
/// its key by that name, and encrypts with what it finds, would encrypt for a stranger. So a name
/// that an own key has leads to own keys only, and a list has no two owners' keys of one name. With
/// the other of its two names, a shared key is still found.
fn leave_out_lookalikes(keys: &mut Vec<Arc<Key>>, template: &Template) {
    let (id, label) = (template.bytes(CKA_ID), template.bytes(CKA_LABEL));
    let (own, shared): (Vec<_>, Vec<_>) = keys.iter().partition(|key| !key.is_shared());
    if own.is_empty() || shared.is_empty() {
        return;
    }
    if id.is_some() || label.is_some() {
        let is_wanted = |key: &&Arc<Key>| {
            id.is_none_or(|id| id == key.id)
                && label.is_none_or(|label| label == key.label.as_bytes())
        };
        if own.iter().any(is_wanted) {
            keys.retain(|key| !key.is_shared());
        }
        return;
    }
    let ids: HashSet<_> = own.iter().map(|key| key.id.clone()).collect();
    let labels: HashSet<_> = own.iter().map(|key| key.label.clone()).collect();
    keys.retain(|key| {
        let is_alike =
            ids.contains(&key.id) || !key.label.is_empty() && labels.contains(&key.label);
        !(key.is_shared() && is_alike)
    });
}

/// Leaves out stored public keys whose key pair is found, too: there are programs that store the
/// public key apart, and others that want one for each id.
fn without_repeated_public_keys(found: &[(UniqueId, Object)]) -> Vec<UniqueId> {
    let is_stored_key = |object: &Object| matches!(object, Object::Stored(stored) if stored.content.class == ObjectClass::PublicKey);
    let mut pairs = HashSet::new();
    if found.iter().any(|(_, object)| is_stored_key(object)) {
        pairs.extend(found.iter().filter_map(|(_, object)| match object {
            Object::PublicKey(key) => Some(&key.spki[..]),
            _ => None,
        }));
    }
    let is_repeated = |object: &Object| {
        matches!(object, Object::Stored(stored)
            if is_stored_key(object) && pairs.contains(&stored.content.value[..]))
    };
    found.iter().filter(|(_, object)| !is_repeated(object)).map(|(id, _)| *id).collect()
}

fn no_search() -> Fault {
    Fault::new(CKR_OPERATION_NOT_INITIALIZED, "no search is active in this session")
}

#[cfg(test)]
mod tests {
    use keycore_wire::{Attribute, Attributes, GivenNames, KeyAlgorithm, KeyId, NamedKey, UserId};

    use super::*;
    use crate::objects::sample_key::key_info;

    /// A key with these names; a shared one if `owner` is not 1.
    fn key(owner: u8, id: &[u8], label: &str) -> Arc<Key> {
        let attributes = Attributes::ENCRYPT.set(Attribute::Private, owner == 1);
        let info = KeyInfo {
            id: KeyId([owner; 16]),
            owner: UserId([owner; 16]),
            ..key_info(KeyAlgorithm::Aes256, attributes)
        };
        let names = GivenNames {
            id: Some(id.to_vec().try_into().unwrap()),
            label: Some(label.to_owned().try_into().unwrap()),
        };
        Arc::new(Key::from(NamedKey { info, names, spki: Vec::new() }))
    }

    #[test]
    fn no_other_users_key_is_found_by_the_name_of_an_own_one() {
        let all = [
            key(1, b"1", "master"),
            key(2, b"2", "master"),
            key(3, b"1", "other"),
            key(4, b"4", "theirs"),
            key(5, b"5", ""),
            key(1, b"6", ""),
        ];
        let owners = |template: Template| {
            let mut keys = all.to_vec();
            leave_out_lookalikes(&mut keys, &template);
            keys.retain(|key| key_fits(key, &template));
            keys.iter().map(|key| key.info.owner.0[0]).collect::<Vec<_>>()
        };
        let labeled = |label: &str| Template::default().with(CKA_LABEL, label.into());
        assert_eq!(owners(Template::default()), [1, 4, 5, 1]);
        assert_eq!(owners(labeled("master")), [1]);
        assert_eq!(owners(Template::default().with(CKA_ID, b"1".to_vec())), [1]);
        // These can't be meant to be the user's own.
        assert_eq!(owners(labeled("theirs")), [4]);
        assert_eq!(owners(Template::default().with(CKA_ID, b"2".to_vec())), [2]);
        assert_eq!(owners(labeled("other").with(CKA_ID, b"1".to_vec())), [3]);
    }

    fn key_fits(key: &Arc<Key>, template: &Template) -> bool {
        Object::SecretKey(Arc::clone(key)).fits(template)
    }
}
