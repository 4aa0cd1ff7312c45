//! `C_CreateObject`: creates certificates, data and public keys, and imports keys.

use std::sync::Arc;

use aws_lc_rs::digest::{SHA256, digest};
use cryptoki_sys::{
    CK_OBJECT_CLASS, CK_OBJECT_HANDLE, CK_SESSION_HANDLE, CK_SLOT_ID, CKA_CERTIFICATE_TYPE,
    CKA_CLASS, CKA_ID, CKA_KEY_TYPE, CKA_LABEL, CKA_TOKEN, CKA_TRUSTED, CKA_UNIQUE_ID, CKA_VALUE,
    CKC_X_509, CKO_CERTIFICATE, CKO_DATA, CKO_PRIVATE_KEY, CKO_PUBLIC_KEY, CKO_SECRET_KEY,
    CKR_ATTRIBUTE_READ_ONLY, CKR_ATTRIBUTE_VALUE_INVALID, CKR_TEMPLATE_INCONSISTENT,
};
use keycore_wire::{
    CreateObject, FindKey, GivenId, IdempotencyKey, ImportKey, KeyFilter, KeySelector,
    ListNamedKeys, MAX_OBJECT, ObjectAttribute, ObjectClass, ObjectContent, SpkiSha256,
};

use crate::fault::{Fault, Result};
use crate::module::Module;
use crate::module::objects::new_key::{NewKey, given_names, random};
use crate::objects::attributes::{code_of, is_builtin_attribute, session_object_attributes};
use crate::objects::certificate::Certificate;
use crate::objects::unique_id::UniqueId;
use crate::objects::{SessionObject, private_key, public_key};
use crate::template::Template;

impl Module {
    /// `C_CreateObject`.
    ///
    /// # Errors
    ///
    /// `CKR_TEMPLATE_INCOMPLETE`, `CKR_TEMPLATE_INCONSISTENT`, `CKR_SESSION_READ_ONLY`.
    pub fn create_object(
        &self,
        session: CK_SESSION_HANDLE,
        template: &Template,
    ) -> Result<CK_OBJECT_HANDLE> {
        let class = match template.required_number(CKA_CLASS)? {
            CKO_CERTIFICATE => ObjectClass::Certificate,
            CKO_DATA => ObjectClass::Data,
            CKO_PUBLIC_KEY => ObjectClass::PublicKey,
            class @ (CKO_PRIVATE_KEY | CKO_SECRET_KEY) => {
                return self.import_key(session, class, template);
            }
            other => {
                let reason = format!("objects of the class {other:#x} are not supported");
                return Err(Fault::new(CKR_ATTRIBUTE_VALUE_INVALID, reason));
            }
        };
        let mut content = content(class, template)?;
        let is_token_object = template.flag(CKA_TOKEN)?.unwrap_or(false);
        let slot = self.with(|library| {
            library.check_may_write(session, is_token_object)?;
            Ok(library.session(session)?.slot)
        })?;
        if template.bytes(CKA_ID).is_none_or(<[u8]>::is_empty)
            && let Some(id) = self.matching_key_id(slot, &content)?
        {
            content.id = id;
        }
        if !is_token_object {
            return self.add_session_object(session, slot, &content);
        }
        let idempotency_key = IdempotencyKey(random()?);
        let stored = self.call(slot, &CreateObject { idempotency_key, content })?;
        self.with(|library| {
            let id = stored.id;
            library.slot(slot)?.cache.stored.set(Arc::new(stored));
            Ok(library.handles.get_or_insert(slot, UniqueId::Stored(id)))
        })
    }

    fn import_key(
        &self,
        session: CK_SESSION_HANDLE,
        class: CK_OBJECT_CLASS,
        template: &Template,
    ) -> Result<CK_OBJECT_HANDLE> {
        let key_type = template.required_number(CKA_KEY_TYPE)?;
        let read = || match class {
            CKO_PRIVATE_KEY => private_key::pkcs8(key_type, template),
            _ => private_key::secret(key_type, template),
        };
        let new =
            NewKey { session, key_type, template, public: None, is_unwrapped_or_derived: false };
        let created = self.create_key(&new, class, |slot, idempotency_key, template| {
            self.call(slot, &ImportKey { idempotency_key, template, key: read()? })
        })?;
        Ok(created.key)
    }

    /// Adds an object that exists only in this process.
    pub(super) fn add_session_object(
        &self,
        session: CK_SESSION_HANDLE,
        slot: CK_SLOT_ID,
        content: &ObjectContent,
    ) -> Result<CK_OBJECT_HANDLE> {
        let spki = match content.class {
            ObjectClass::PublicKey => content.value.clone(),
            ObjectClass::Certificate | ObjectClass::Data => Vec::new(),
        };
        self.with(|library| {
            let id = library.slot(slot)?.cache.add_session_object(session, |id| SessionObject {
                attributes: session_object_attributes(content, id),
                spki,
            });
            Ok(library.handles.get_or_insert(slot, id))
        })
    }

    /// Returns the `CKA_ID` of the key pair that a certificate or a public key belongs to.
    /// Applications match them by that id.
    fn matching_key_id(
        &self,
        slot: CK_SLOT_ID,
        content: &ObjectContent,
    ) -> Result<Option<GivenId>> {
        let spki = match content.class {
            ObjectClass::Certificate => match Certificate::read(&content.value) {
                Ok(certificate) => certificate.spki,
                Err(_) => return Ok(None),
            },
            ObjectClass::PublicKey => &content.value,
            ObjectClass::Data => return Ok(None),
        };
        if !self.with(|library| Ok(library.slot(slot)?.login.is_logged_in()))? {
            return Ok(None);
        }
        let mut hash = SpkiSha256([0; 32]);
        hash.0.copy_from_slice(digest(&SHA256, spki).as_ref());
        let Ok(key) = self.call(slot, &FindKey { key: KeySelector::SpkiSha256(hash) }) else {
            return Ok(None);
        };
        let list = ListNamedKeys { which: KeyFilter::One(key.id), after: None, limit: 1 };
        let given_id = self.call(slot, &list)?.keys.into_iter().find_map(|entry| entry.names.id);
        Ok(given_id.or_else(|| key.id.0.to_vec().try_into().ok()))
    }
}

/// Converts a template to the stored form of an object.
pub(super) fn content(class: ObjectClass, template: &Template) -> Result<ObjectContent> {
    let invalid = |reason| Fault::new(CKR_ATTRIBUTE_VALUE_INVALID, reason);
    if template.bytes(CKA_UNIQUE_ID).is_some() || template.flag(CKA_TRUSTED)? == Some(true) {
        let reason = "applications can't set CKA_UNIQUE_ID or CKA_TRUSTED";
        return Err(Fault::new(CKR_ATTRIBUTE_READ_ONLY, reason));
    }
    let value = match class {
        ObjectClass::Certificate => {
            if template.number(CKA_CERTIFICATE_TYPE)?.is_some_and(|kind| kind != CKC_X_509) {
                return Err(invalid("the certificate type must be CKC_X_509"));
            }
            let der = template.required(CKA_VALUE)?;
            Certificate::read(der).map_err(|_| invalid("CKA_VALUE is not a DER certificate"))?;
            der.to_vec()
        }
        ObjectClass::Data => template.bytes(CKA_VALUE).unwrap_or_default().to_vec(),
        ObjectClass::PublicKey => public_key::from_template(template)?,
    };
    let names = given_names(
        template.bytes(CKA_ID).unwrap_or_default(),
        template.bytes(CKA_LABEL).unwrap_or_default(),
    )?;
    let others = template
        .attributes()
        .iter()
        .filter(|attribute| !is_builtin_attribute(class, attribute.kind));
    let attributes = others.map(|attribute| ObjectAttribute {
        code: code_of(attribute.kind),
        value: attribute.value.to_vec(),
    });
    let content = ObjectContent {
        class,
        id: names.id.unwrap_or_default(),
        label: names.label.unwrap_or_default(),
        value,
        attributes: attributes.collect(),
    };
    if content.length() > MAX_OBJECT {
        let reason = format!("an object must be at most {MAX_OBJECT} bytes");
        return Err(Fault::new(CKR_TEMPLATE_INCONSISTENT, reason));
    }
    Ok(content)
}
