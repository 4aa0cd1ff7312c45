//! `C_CopyObject`. Copying a session key makes it permanent, which is how keytool stores keys.

use cryptoki_sys::{
    CK_OBJECT_HANDLE, CK_SESSION_HANDLE, CKA_CLASS, CKA_COPYABLE, CKA_PRIVATE, CKA_TOKEN, CKO_DATA,
    CKR_ACTION_PROHIBITED,
};
use keycore_wire::{Attribute, RefusalCode};

use crate::fault::{Fault, Result};
use crate::module::Module;
use crate::module::objects::ResolvedObject;
use crate::module::objects::change::{check_changes, overwrite, private_change};
use crate::module::objects::new_key::{engine_label, omit_default_label, readable_name};
use crate::objects::rules::Call;
use crate::objects::{Key, Object, content};
use crate::template::Template;

impl Module {
    /// `C_CopyObject`. Copying a session key makes it permanent.
    ///
    /// # Errors
    ///
    /// `CKR_ACTION_PROHIBITED` for other keys, and for objects that are not copyable.
    pub fn copy_object(
        &self,
        session: CK_SESSION_HANDLE,
        object: CK_OBJECT_HANDLE,
        template: &Template,
    ) -> Result<CK_OBJECT_HANDLE> {
        let resolved = self.with(|library| library.find(session, object))?;
        let original = &resolved.object;
        if let Object::PrivateKey(key) | Object::SecretKey(key) = original {
            if !original.is(CKA_COPYABLE) || template.flag(CKA_TOKEN)? != Some(true) {
                let reason = "keys can't be duplicated: copying only makes a modifiable, copyable \
                              session key permanent";
                return Err(Fault::new(CKR_ACTION_PROHIBITED, reason));
            }
            let changes = check_changes(Call::Copy, original, template)?;
            return self.persist_key(session, &resolved, key, &changes);
        }
        if !original.is(CKA_COPYABLE) {
            return Err(Fault::new(CKR_ACTION_PROHIBITED, "the object's CKA_COPYABLE is false"));
        }
        let mut copy =
            overwrite(original.to_template(), &check_changes(Call::Copy, original, template)?);
        // Engines show data before a login only if it is explicitly public, so keep it implicit.
        if original.assigned(CKA_PRIVATE).or(template.bytes(CKA_PRIVATE)).is_none()
            && original.number(CKA_CLASS) == Some(CKO_DATA)
        {
            copy = copy.without(CKA_PRIVATE);
        }
        self.add_object(session, &copy, content::from_template(&copy)?, original.pair().cloned())
    }

    /// Makes a session key permanent, with the changes. The original handle remains valid.
    fn persist_key(
        &self,
        session: CK_SESSION_HANDLE,
        resolved: &ResolvedObject,
        key: &Key,
        changes: &Template,
    ) -> Result<CK_OBJECT_HANDLE> {
        let slot = resolved.slot;
        self.with(|library| library.check_may_write(session, true))?;
        let mut change = private_change(key, changes)?;
        change.on = change.on.set(Attribute::Token, false);
        // The engines don't have the session key's metadata yet.
        let renamed = key.clone().with_metadata(&change.private, &change.public);
        change.private = renamed.private;
        change.private.names.label = renamed.label.try_into().ok();
        let persist = |is_taken| {
            let mut change = change.clone();
            let label = engine_label(readable_name(&change.private.names), is_taken)?;
            omit_default_label(&mut change.private, &label);
            change.keep_as = Some(label);
            self.change_key(slot, key, &change)
        };
        match persist(false) {
            Err(fault) if fault.refusal == Some(RefusalCode::AlreadyExists) => persist(true),
            other => other,
        }?;
        self.with(|library| {
            for id in key.unique_ids() {
                library.handles.detach(slot, id);
            }
            library.slot(slot)?.cache.forget_session_key(key.info.id);
            Ok(library.handles.get_or_insert(slot, resolved.id))
        })
    }
}
