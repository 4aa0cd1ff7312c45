//! `C_CopyObject`. Of keys, it makes one of a session permanent: so keytool stores keys.

use std::sync::Arc;

use cryptoki_sys::{
    CK_OBJECT_HANDLE, CK_SESSION_HANDLE, CKA_CLASS, CKA_COPYABLE, CKA_ENCRYPT, CKA_ID, CKA_LABEL,
    CKA_PUBLIC_KEY_INFO, CKA_TOKEN, CKA_UNIQUE_ID, CKA_VERIFY, CKO_PUBLIC_KEY,
    CKR_ACTION_PROHIBITED,
};
use keycore_wire::{KeepKey, RefusalCode};

use crate::fault::{Fault, Result};
use crate::module::Module;
use crate::module::objects::Found;
use crate::module::objects::new_key::{given_names, own_label, readable_name};
use crate::objects::attributes::of_session_object;
use crate::objects::unique_id::UniqueId;
use crate::objects::{Key, Object};
use crate::template::Template;

impl Module {
    /// `C_CopyObject`. Of keys, it makes one of the session permanent.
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
        let found = self.with(|library| library.find(session, object))?;
        let original = match &found.object {
            Object::PrivateKey(key) | Object::SecretKey(key) => {
                if !found.object.is(CKA_COPYABLE) || template.flag(CKA_TOKEN)? != Some(true) {
                    let reason =
                        "keys can't be duplicated: copying only makes a session key permanent";
                    return Err(Fault::new(CKR_ACTION_PROHIBITED, reason));
                }
                return self.keep_key(session, &found, key, template);
            }
            Object::PublicKey(key) => Template::default()
                .with_number(CKA_CLASS, CKO_PUBLIC_KEY)
                .with(CKA_PUBLIC_KEY_INFO, key.spki.clone())
                .with(CKA_ID, key.id.clone())
                .with(CKA_LABEL, key.label.clone().into_bytes())
                .with_flag(CKA_TOKEN, found.object.is(CKA_TOKEN))
                .with_flag(CKA_VERIFY, found.object.is(CKA_VERIFY))
                .with_flag(CKA_ENCRYPT, found.object.is(CKA_ENCRYPT)),
            Object::Stored(stored) => {
                of_session_object(&stored.content, found.id).replacing(CKA_TOKEN, vec![1])
            }
            Object::OfSession(object) => object.attributes.clone(),
        };
        let changes = template.attributes().iter();
        let copy = changes.fold(original.without(CKA_UNIQUE_ID), |copy, change| {
            copy.replacing(change.kind, change.value.to_vec())
        });
        self.create_object(session, &copy)
    }

    /// Makes a session's key permanent. The original's handle goes on to work.
    fn keep_key(
        &self,
        session: CK_SESSION_HANDLE,
        found: &Found,
        key: &Key,
        template: &Template,
    ) -> Result<CK_OBJECT_HANDLE> {
        self.with(|library| library.check_may_write(session, true))?;
        let label = template.bytes(CKA_LABEL).unwrap_or(key.label.as_bytes());
        let names = given_names(template.bytes(CKA_ID).unwrap_or(&key.id), label)?;
        let wanted = readable_name(&names);
        let keep = |taken| {
            let label = own_label(wanted, taken)?;
            self.call(found.slot, &KeepKey { key: key.info.id, label })
        };
        let info = match keep(false) {
            Err(fault) if fault.refusal == Some(RefusalCode::AlreadyExists) => keep(true),
            other => other,
        }?;
        let kept = self.name_key(found.slot, &info, &names)?;
        self.with(|library| {
            for id in kept.unique_ids() {
                library.handles.detach(found.slot, id);
            }
            let known = &mut library.slot(found.slot)?.known;
            known.keep(info.id);
            known.keys.set(Arc::new(kept));
            Ok(match found.id {
                UniqueId::Key(_, half) => {
                    library.handles.of(found.slot, UniqueId::Key(info.id, half))
                }
                other => library.handles.of(found.slot, other),
            })
        })
    }
}
