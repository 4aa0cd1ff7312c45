//! `C_FindObjects`: searches for the objects that match a template.

use std::collections::HashSet;
use std::sync::Arc;

use cryptoki_sys::{
    CK_OBJECT_HANDLE, CK_SESSION_HANDLE, CK_SLOT_ID, CKA_CLASS, CKA_ID, CKA_LABEL, CKO_CERTIFICATE,
    CKO_DATA, CKO_PRIVATE_KEY, CKO_PROFILE, CKO_PUBLIC_KEY, CKO_SECRET_KEY, CKR_DEVICE_ERROR,
    CKR_OPERATION_ACTIVE, CKR_OPERATION_NOT_INITIALIZED,
};
use keycore_wire::{KeyInfo, ObjectClass, ObjectInfo};

use crate::config::key_policy::Preset;
use crate::fault::{Fault, Result};
use crate::module::Module;
use crate::module::objects::remote::RemoteEntry;
use crate::objects::list::{Filter, ListEntry};
use crate::objects::metadata::label_text;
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

    /// `C_FindObjects`: returns up to `max` more objects.
    ///
    /// # Errors
    ///
    /// `CKR_OPERATION_NOT_INITIALIZED`.
    pub fn find(&self, session: CK_SESSION_HANDLE, max: usize) -> Result<Vec<CK_OBJECT_HANDLE>> {
        self.with(|library| {
            library.session(session)?;
            let Library { sessions, slots, handles, .. } = library;
            let session = sessions.get_mut(&session).ok_or_else(no_search)?;
            let cache = &slots.get(&session.slot).ok_or_else(no_search)?.cache;
            let Search(remaining) = session.search.as_mut().ok_or_else(no_search)?;
            let found = remaining.filter(|id| cache.object(*id).is_some()).take(max);
            Ok(found.map(|id| handles.get_or_insert(session.slot, id)).collect())
        })
    }

    /// Returns the number of results that [`Module::find`] has not returned yet. CloudHSM reports
    /// it for a NULL array. `None` if no search is active, or the slot does not imitate CloudHSM.
    pub fn count_remaining(&self, session: CK_SESSION_HANDLE) -> Option<usize> {
        let count = self.with(|library| {
            let session = library.sessions.get(&session).ok_or_else(no_search)?;
            let slot = library.slots.get(&session.slot).ok_or_else(no_search)?;
            let search = session.search.as_ref().filter(|_| slot.preset == Some(Preset::CloudHsm));
            let Search(remaining) = search.ok_or_else(no_search)?;
            Ok(remaining.as_slice().iter().filter(|id| slot.cache.object(**id).is_some()).count())
        });
        count.ok()
    }

    /// `C_FindObjectsFinal`.
    ///
    /// # Errors
    ///
    /// `CKR_OPERATION_NOT_INITIALIZED`.
    pub fn find_final(&self, session: CK_SESSION_HANDLE) -> Result<()> {
        self.with(|library| library.session(session)?.search.take().map(drop).ok_or_else(no_search))
    }

    /// Returns the objects of a slot that match a template. Queries the engines only for classes
    /// that can match.
    fn matching(&self, slot: CK_SLOT_ID, template: &Template) -> Result<Vec<UniqueId>> {
        let class = template.number(CKA_CLASS)?;
        let is_one_of = |classes: &[_]| class.is_none_or(|class| classes.contains(&class));
        let Some(filter) = filter_for(template) else { return Ok(Vec::new()) };
        let is_logged_in = self.with(|library| Ok(library.slot(slot)?.login.is_logged_in()))?;
        let mut public = None;
        if !is_logged_in && is_one_of(&[CKO_CERTIFICATE, CKO_DATA, CKO_PUBLIC_KEY]) {
            public = self.public_objects(slot, &filter, is_one_of(&[CKO_PUBLIC_KEY]))?;
        }
        let is_listed = public.is_some();
        let mut found = public.unwrap_or_default();
        if !is_listed && is_one_of(&[CKO_PRIVATE_KEY, CKO_PUBLIC_KEY, CKO_SECRET_KEY]) {
            let mut keys = self.candidates::<Key>(slot, &filter)?;
            if !self.with(|library| Ok(library.slot(slot)?.shows_shared_keys))? {
                keys.retain(|key| !key.is_shared());
            }
            remove_lookalikes(&mut keys, template);
            // Many applications use the first result, so put the user's own keys before shared
            // ones, and current keys before retired ones.
            keys.sort_by_key(|key| {
                let KeyInfo { retired_until, created_at, id, .. } = key.info;
                (key.is_shared(), retired_until.is_some(), created_at, id)
            });
            found.extend(keys.iter().flat_map(|key| key.unique_ids()));
        }
        if !is_listed && is_one_of(&[CKO_CERTIFICATE, CKO_DATA, CKO_PUBLIC_KEY]) {
            let mut stored = self.candidates::<ObjectInfo>(slot, &filter)?;
            stored.sort_by_key(|object| (object.created_at, object.id));
            found.extend(stored.iter().flat_map(|object| object.unique_ids()));
        }
        let has_certificates = class == Some(CKO_PROFILE) && {
            let all = self.candidates::<ObjectInfo>(slot, &Filter::All)?;
            all.iter().any(|object| object.content.class == ObjectClass::Certificate)
        };
        self.with(|library| {
            let slot = library.slot(slot)?;
            found.extend(slot.cache.session_objects().map(|(id, _)| id));
            // Applications that list all objects don't expect this class.
            if class == Some(CKO_PROFILE) {
                found.extend(profiles::all(has_certificates));
            }
            let cache = &slot.cache;
            let is_logged_in = slot.login.is_logged_in();
            let is_match = |object: &Object| {
                object.matches(template) && (is_logged_in || !object.is_private())
            };
            let objects = found.into_iter().filter_map(|id| Some((id, cache.object(id)?)));
            let matched: Vec<_> = objects.filter(|(_, object)| is_match(object)).collect();
            Ok(without_repeated_public_keys(&matched))
        })
    }

    /// Returns the keys or stored objects that match `filter`.
    ///
    /// A search by id or label fetches only its matches, and does not wait for the full list.
    fn candidates<T: RemoteEntry>(&self, slot: CK_SLOT_ID, filter: &Filter) -> Result<Vec<Arc<T>>> {
        let cached =
            || self.with(|library| Ok(T::list(&mut library.slot(slot)?.cache).matching(filter)));
        let (is_logged_in, is_complete) = self.with(|library| {
            let slot = library.slot(slot)?;
            Ok((slot.login.is_logged_in(), T::list(&mut slot.cache).is_complete()))
        })?;
        if !is_logged_in {
            return cached();
        }
        let is_unfiltered = *filter == Filter::All;
        if is_complete || is_unfiltered {
            let was_refreshed = match self.refresh::<T>(slot, filter, false) {
                // Serve from the cache while no engine is reachable.
                Err(fault) if fault.code == CKR_DEVICE_ERROR && is_complete => return cached(),
                other => other?,
            };
            if !is_unfiltered && !was_refreshed && cached()?.is_empty() {
                // Another process may have just created it.
                self.refresh::<T>(slot, filter, true)?;
            }
            if is_unfiltered || self.is_complete::<T>(slot)? {
                return cached();
            }
        }
        let listed: HashSet<_> = self.look_up::<T>(slot, filter)?.into_iter().collect();
        // A cached match may have been renamed or deleted.
        let is_current = |entry: &Arc<T>| !entry.is_permanent() || listed.contains(&entry.id());
        Ok(cached()?.into_iter().filter(is_current).collect())
    }
}

/// Returns the filter for a template's id or label, or `None` if no object can match.
fn filter_for(template: &Template) -> Option<Filter> {
    if let Some(id) = template.bytes(CKA_ID) {
        return id.to_vec().try_into().ok().map(Filter::WithId);
    }
    Some(
        template.bytes(CKA_LABEL).map_or(Filter::All, |label| Filter::WithLabel(label_text(label))),
    )
}

/// Removes other users' keys that an application could mistake for the user's own.
///
/// Any user can share a key, under any name, with any other user. An application that finds its key
/// by name could then encrypt with an attacker's key. So a name of one of the user's own keys
/// matches only own keys, and a full listing omits shared keys with such a name. A shared key with
/// a colliding label is still found by its id, and vice versa.
fn remove_lookalikes(keys: &mut Vec<Arc<Key>>, template: &Template) {
    let id = template.bytes(CKA_ID);
    let label = template.bytes(CKA_LABEL).map(label_text);
    let (own, shared): (Vec<_>, Vec<_>) = keys.iter().partition(|key| !key.is_shared());
    if own.is_empty() || shared.is_empty() {
        return;
    }
    if id.is_some() || label.is_some() {
        let is_match = |key: &&Arc<Key>| {
            id.is_none_or(|id| ids(key).any(|own| own == id))
                && label.as_ref().is_none_or(|label| labels(key).any(|own| own == label.as_str()))
        };
        if own.iter().any(is_match) {
            keys.retain(|key| !key.is_shared());
        }
        return;
    }
    let ids: HashSet<_> = own.iter().flat_map(|key| ids(key)).map(<[u8]>::to_vec).collect();
    let labels: HashSet<_> = own.iter().flat_map(|key| labels(key)).map(str::to_owned).collect();
    keys.retain(|key| {
        let has_same_name =
            ids.contains(&key.id) || !key.label.is_empty() && labels.contains(&key.label);
        !(key.is_shared() && has_same_name)
    });
}

fn ids(key: &Key) -> impl Iterator<Item = &[u8]> {
    core::iter::once(key.given_id()).chain(key.public_id())
}

fn labels(key: &Key) -> impl Iterator<Item = &str> {
    core::iter::once(key.given_label()).chain(key.public_label())
}

/// Removes the public halves that the application never created, if the results have a stored
/// object with the same key. Some applications import both halves, and expect one public key.
fn without_repeated_public_keys(found: &[(UniqueId, Object)]) -> Vec<UniqueId> {
    let stored = found.iter().filter(|(_, object)| matches!(object, Object::Stored(_)));
    let stored: HashSet<_> = stored.map(|(_, object)| object.spki()).collect();
    let is_repeated = |object: &Object| match object {
        Object::PublicKey(key) => key.public.is_empty() && stored.contains(&key.spki[..]),
        _ => false,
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

    /// Returns a key with this id and label. It is a shared key unless `owner` is 1.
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
    fn own_keys_hide_shared_keys_with_the_same_name() {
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
            remove_lookalikes(&mut keys, &template);
            keys.retain(|key| key_matches(key, &template));
            keys.iter().map(|key| key.info.owner.0[0]).collect::<Vec<_>>()
        };
        let labeled = |label: &str| Template::default().with(CKA_LABEL, label.into());
        assert_eq!(owners(Template::default()), [1, 4, 5, 1]);
        assert_eq!(owners(labeled("master")), [1]);
        assert_eq!(owners(Template::default().with(CKA_ID, b"1".to_vec())), [1]);
        // None of the user's own keys matches these.
        assert_eq!(owners(labeled("theirs")), [4]);
        assert_eq!(owners(Template::default().with(CKA_ID, b"2".to_vec())), [2]);
        assert_eq!(owners(labeled("other").with(CKA_ID, b"1".to_vec())), [3]);
    }

    fn key_matches(key: &Arc<Key>, template: &Template) -> bool {
        Object::SecretKey(Arc::clone(key)).matches(template)
    }
}
