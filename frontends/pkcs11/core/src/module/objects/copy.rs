//! `C_CopyObject`. Copying a session key makes it permanent, which is how keytool stores keys.

use std::sync::Arc;

use cryptoki_sys::{
    CK_OBJECT_HANDLE, CK_SESSION_HANDLE, CKA_CLASS, CKA_COPYABLE, CKA_ENCRYPT, CKA_ID, CKA_LABEL,
    CKA_PUBLIC_KEY_INFO, CKA_TOKEN, CKA_UNIQUE_ID, CKA_VERIFY, CKO_PUBLIC_KEY,
    CKR_ACTION_PROHIBITED,
};
use keycore_wire::{KeepKey, RefusalCode};

use crate::fault::{Fault, Result};
use crate::module::Module;
use crate::module::objects::ResolvedObject;
use crate::module::objects::new_key::{engine_label, given_names, readable_name};
use crate::objects::attributes::session_object_attributes;
use crate::objects::unique_id::UniqueId;
use crate::objects::{Key, Object};
use crate::template::Template;

impl Module {
    /// `C_CopyObject`. Copying a session key makes it permanent.
    ///
    /// # Errors
    ///
    /// `CKR_ACTION_PROHIBITED` for other keys.
    pub fn copy_object(
        &self,
        session: CK_SESSION_HANDLE,
        object: CK_OBJECT_HANDLE,
        template: &Template,
    ) -> Result<CK_OBJECT_HANDLE> {
        let resolved = self.with(|library| library.find(session, object))?;
        let original = match &resolved.object {
            Object::PrivateKey(key) | Object::SecretKey(key) => {
                if !resolved.object.is(CKA_COPYABLE) || template.flag(CKA_TOKEN)? != Some(true) {
                    let reason =
                        "keys can't be duplicated: copying only makes a session key permanent";
                    return Err(Fault::new(CKR_ACTION_PROHIBITED, reason));
                }
                return self.persist_key(session, &resolved, key, template);
            }
            Object::PublicKey(key) => Template::default()
                .with_number(CKA_CLASS, CKO_PUBLIC_KEY)
                .with(CKA_PUBLIC_KEY_INFO, key.spki.clone())
                .with(CKA_ID, key.id.clone())
                .with(CKA_LABEL, key.label.clone().into_bytes())
                .with_flag(CKA_TOKEN, resolved.object.is(CKA_TOKEN))
                .with_flag(CKA_VERIFY, resolved.object.is(CKA_VERIFY))
                .with_flag(CKA_ENCRYPT, resolved.object.is(CKA_ENCRYPT)),
            Object::Stored(stored) => session_object_attributes(&stored.content, resolved.id)
                .replacing(CKA_TOKEN, vec![1]),
            Object::Session(object) => object.attributes.clone(),
        };
        let changes = template.attributes().iter();
        let copy = changes.fold(original.without(CKA_UNIQUE_ID), |copy, change| {
            copy.replacing(change.kind, change.value.to_vec())
        });
        self.create_object(session, &copy)
    }

    /// Makes a session key permanent. The original handle remains valid.
    fn persist_key(
        &self,
        session: CK_SESSION_HANDLE,
        resolved: &ResolvedObject,
        key: &Key,
        template: &Template,
    ) -> Result<CK_OBJECT_HANDLE> {
        self.with(|library| library.check_may_write(session, true))?;
        let label = template.bytes(CKA_LABEL).unwrap_or(key.label.as_bytes());
        let names = given_names(template.bytes(CKA_ID).unwrap_or(&key.id), label)?;
        let requested_label = readable_name(&names);
        let persist = |is_taken| {
            let label = engine_label(requested_label, is_taken)?;
            self.call(resolved.slot, &KeepKey { key: key.info.id, label })
        };
        let info = match persist(false) {
            Err(fault) if fault.refusal == Some(RefusalCode::AlreadyExists) => persist(true),
            other => other,
        }?;
        let persisted = self.name_key(resolved.slot, &info, &names)?;
        self.with(|library| {
            for id in persisted.unique_ids() {
                library.handles.detach(resolved.slot, id);
            }
            let cache = &mut library.slot(resolved.slot)?.cache;
            cache.forget_session_key(info.id);
            cache.keys.set(Arc::new(persisted));
            Ok(match resolved.id {
                UniqueId::Key(_, part) => {
                    library.handles.get_or_insert(resolved.slot, UniqueId::Key(info.id, part))
                }
                other => library.handles.get_or_insert(resolved.slot, other),
            })
        })
    }
}
