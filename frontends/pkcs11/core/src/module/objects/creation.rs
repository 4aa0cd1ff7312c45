//! `C_CreateObject`: creates certificates, data and public keys, and imports keys.

use std::sync::Arc;

use cryptoki_sys::{
    CK_KEY_TYPE, CK_OBJECT_CLASS, CK_OBJECT_HANDLE, CK_SESSION_HANDLE, CK_SLOT_ID, CKA_CLASS,
    CKA_KEY_TYPE, CKA_PRIVATE, CKA_TOKEN, CKO_CERTIFICATE, CKO_DATA, CKO_PRIVATE_KEY,
    CKO_PUBLIC_KEY, CKO_SECRET_KEY, CKR_ATTRIBUTE_VALUE_INVALID,
};
use keycore_wire::{
    Attribute, CreateObject, FindKey, GivenId, IdempotencyKey, ImportKey, KeyFilter, KeyInfo,
    KeySelector, KeySource, ListNamedKeys, ObjectClass, ObjectContent,
};

use crate::fault::{Fault, Result};
use crate::module::Module;
use crate::objects::attributes::session_object_attributes;
use crate::objects::certificate::Certificate;
use crate::objects::key_request::KeyRequest;
use crate::objects::rules::{self, Call};
use crate::objects::unique_id::UniqueId;
use crate::objects::{SessionObject, content, private_key, public_key};
use crate::random::random;
use crate::state::login::not_logged_in;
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
        let class = template.required_number(CKA_CLASS)?;
        let key_type = match class {
            CKO_CERTIFICATE | CKO_DATA => None,
            CKO_PUBLIC_KEY => {
                let key_type =
                    public_key::attribute(&public_key::from_template(template)?, CKA_KEY_TYPE);
                key_type.and_then(|value| value.try_into().ok()).map(CK_KEY_TYPE::from_ne_bytes)
            }
            CKO_PRIVATE_KEY | CKO_SECRET_KEY => return self.import_key(session, class, template),
            other => {
                let reason = format!("objects of the class {other:#x} are not supported");
                return Err(Fault::new(CKR_ATTRIBUTE_VALUE_INVALID, reason));
            }
        };
        let template = rules::check_new(Call::Create, class, key_type, template)?;
        let mut content = content::from_template(&template)?;
        if content.id.as_bytes().is_empty()
            && let Some(id) = self.matching_key_id(self.session_slot(session)?, &content)?
        {
            content.id = id;
        }
        self.add_object(session, &template, content, None)
    }

    /// Adds an object to the token or to the session, as its template says.
    pub(super) fn add_object(
        &self,
        session: CK_SESSION_HANDLE,
        template: &Template,
        content: ObjectContent,
        pair: Option<KeyInfo>,
    ) -> Result<CK_OBJECT_HANDLE> {
        let is_token_object = template.flag(CKA_TOKEN)? == Some(true);
        let slot = self.with(|library| {
            library.check_may_write(session, is_token_object)?;
            let slot = library.session(session)?.slot;
            if template.flag(CKA_PRIVATE)? == Some(true)
                && !library.slot(slot)?.login.is_logged_in()
            {
                return Err(not_logged_in());
            }
            Ok(slot)
        })?;
        let id = match is_token_object {
            true => self.store_object(slot, content)?,
            false => self.add_session_object(session, &content, pair)?,
        };
        self.with(|library| Ok(library.handles.get_or_insert(slot, id)))
    }

    /// Stores an object on the engines.
    pub(super) fn store_object(
        &self,
        slot: CK_SLOT_ID,
        content: ObjectContent,
    ) -> Result<UniqueId> {
        let idempotency_key = IdempotencyKey(random()?);
        let stored = self.call(slot, &CreateObject { idempotency_key, content })?;
        self.with(|library| {
            let id = stored.id;
            library.slot(slot)?.cache.stored.set(Arc::new(stored));
            Ok(UniqueId::Stored(id))
        })
    }

    /// Adds an object that exists only in this process.
    pub(super) fn add_session_object(
        &self,
        session: CK_SESSION_HANDLE,
        content: &ObjectContent,
        pair: Option<KeyInfo>,
    ) -> Result<UniqueId> {
        let spki = match content.class {
            ObjectClass::PublicKey => content.value.clone(),
            ObjectClass::Certificate | ObjectClass::Data => Vec::new(),
        };
        self.with(|library| {
            let slot = library.session(session)?.slot;
            Ok(library.slot(slot)?.cache.add_session_object(session, |id| SessionObject {
                attributes: session_object_attributes(content, id),
                spki,
                pair,
            }))
        })
    }

    /// Returns the key pair with this public key, if the user has one.
    pub(super) fn find_pair(&self, slot: CK_SLOT_ID, spki: &[u8]) -> Option<KeyInfo> {
        self.call(slot, &FindKey { key: KeySelector::SpkiSha256(public_key::spki_sha256(spki)) })
            .ok()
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
        let request = KeyRequest::new(Call::Create, class, key_type, template)?;
        let key = self.create_key(session, &request, |idempotency_key, template| {
            Ok(KeySource::Import(ImportKey { idempotency_key, template, key: read()? }))
        })?;
        self.add_key(session, key)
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
        let Some(key) = self.find_pair(slot, spki) else { return Ok(None) };
        if !key.attributes.has(Attribute::Token)
            && let Some(cached) =
                self.with(|library| Ok(library.slot(slot)?.cache.keys.get(key.id).cloned()))?
            && !cached.is_shared()
        {
            // Only this process knows the names of a session key.
            return Ok(cached.id.clone().try_into().ok());
        }
        let list = ListNamedKeys { which: KeyFilter::One(key.id), after: None, limit: 1 };
        let given_id = self.call(slot, &list)?.keys.into_iter().find_map(|entry| entry.names.id);
        Ok(given_id.or_else(|| key.id.0.to_vec().try_into().ok()))
    }
}
