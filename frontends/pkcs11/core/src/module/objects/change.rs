//! `C_SetAttributeValue`. The whole template is checked first, and applied in one request.

use std::sync::Arc;

use cryptoki_sys::{
    CK_ATTRIBUTE_TYPE, CK_OBJECT_HANDLE, CK_SESSION_HANDLE, CK_SLOT_ID, CKA_CLASS, CKA_ENCRYPT,
    CKA_KEY_TYPE, CKA_LABEL, CKA_MODIFIABLE, CKA_SENSITIVE, CKA_SIGN, CKA_TOKEN, CKA_WRAP,
    CKR_ACTION_PROHIBITED, CKR_ATTRIBUTE_READ_ONLY, CKR_FUNCTION_FAILED, CKR_OBJECT_HANDLE_INVALID,
};
use keycore_wire::{
    Attribute, Attributes, ChangeKey, KeyMetadata, ListObjects, ObjectFilter, ObjectInfo,
    RefusalCode, ReplaceObject,
};

use crate::fault::{Fault, Result};
use crate::module::Module;
use crate::module::objects::ResolvedObject;
use crate::objects::attributes::{OPTION_ATTRIBUTES, engine_attribute};
use crate::objects::metadata::{self, code_of};
use crate::objects::rules::{self, Call};
use crate::objects::unique_id::{KeyPart, UniqueId};
use crate::objects::{Key, Object, SessionObject, content};
use crate::template::Template;

/// Maximum number of attempts to replace an object that others change concurrently.
const MAX_ATTEMPTS: usize = 5;

/// The usages of a public key that are useless, or lose data, unless its private key has them too.
const PAIR_USAGES: [(CK_ATTRIBUTE_TYPE, Attribute); 2] =
    [(CKA_ENCRYPT, Attribute::Encrypt), (CKA_WRAP, Attribute::Wrap)];

impl Module {
    /// `C_SetAttributeValue`.
    ///
    /// # Errors
    ///
    /// `CKR_ATTRIBUTE_READ_ONLY`. After an error, nothing has changed.
    pub fn set_attributes(
        &self,
        session: CK_SESSION_HANDLE,
        object: CK_OBJECT_HANDLE,
        changes: &Template,
    ) -> Result<()> {
        let resolved =
            self.with(|library| library.find_for_update(session, object, CKA_MODIFIABLE))?;
        let changes = check_changes(Call::Set, &resolved.object, changes)?;
        if changes.attributes().is_empty() {
            return Ok(());
        }
        match &resolved.object {
            Object::PrivateKey(key) | Object::SecretKey(key) => {
                self.change_key(resolved.slot, key, &private_change(key, &changes)?)
            }
            Object::PublicKey(key) => {
                self.change_key(resolved.slot, key, &public_change(key, &changes)?)
            }
            Object::Stored(stored) => self.change_stored(resolved.slot, stored, &changes),
            Object::Session(object) => self.change_session_object(&resolved, object, &changes),
        }
    }

    /// Changes a key on the engines and in the cache.
    pub(super) fn change_key(&self, slot: CK_SLOT_ID, key: &Key, change: &ChangeKey) -> Result<()> {
        let changed = if key.attributes().has(Attribute::Token) || change.keep_as.is_some() {
            Key::from(self.call(slot, change)?)
        } else {
            // The metadata of a session key is kept only in this process.
            let mut changed = key.clone().with_metadata(&change.private, &change.public);
            metadata::check_size(&changed.private.attributes, 0)?;
            if !change.on.with(change.off).is_empty() || !change.revoke.is_empty() {
                let (private, public) = Default::default();
                let flags = ChangeKey { private, public, ..change.clone() };
                let Key { info, usage, .. } = self.call(slot, &flags)?.into();
                (changed.info, changed.usage) = (info, usage);
            }
            changed
        };
        self.with(|library| {
            library.slot(slot)?.cache.keys.set(Arc::new(changed));
            Ok(())
        })
    }

    fn change_stored(
        &self,
        slot: CK_SLOT_ID,
        stored: &ObjectInfo,
        changes: &Template,
    ) -> Result<()> {
        let mut current = stored.clone();
        for _ in 0..MAX_ATTEMPTS {
            let content = content::with_changes(current.content, changes)?;
            let replace = ReplaceObject { object: current.id, expected: current.version, content };
            match self.call(slot, &replace) {
                Err(fault) if fault.refusal == Some(RefusalCode::ChangedMeanwhile) => {
                    let list =
                        ListObjects { which: ObjectFilter::One(current.id), after: None, limit: 1 };
                    let reloaded = self.call(slot, &list)?.objects.into_iter().next();
                    current = reloaded.ok_or_else(|| {
                        Fault::new(CKR_OBJECT_HANDLE_INVALID, "the object was deleted concurrently")
                    })?;
                    if !Object::Stored(Arc::new(current.clone())).is(CKA_MODIFIABLE) {
                        return Err(Fault::new(
                            CKR_ACTION_PROHIBITED,
                            "the object is no longer modifiable",
                        ));
                    }
                }
                other => {
                    let replaced = Arc::new(other?);
                    return self.with(|library| {
                        library.slot(slot)?.cache.stored.set(replaced);
                        Ok(())
                    });
                }
            }
        }
        Err(Fault::new(CKR_FUNCTION_FAILED, "too many concurrent changes to the object"))
    }

    fn change_session_object(
        &self,
        resolved: &ResolvedObject,
        object: &SessionObject,
        changes: &Template,
    ) -> Result<()> {
        let attributes = overwrite(object.attributes.clone(), changes);
        let changed =
            SessionObject { attributes, spki: object.spki.clone(), pair: object.pair.clone() };
        self.with(|library| {
            if let UniqueId::Session(number) = resolved.id {
                library.slot(resolved.slot)?.cache.replace_session_object(number, changed);
            }
            Ok(())
        })
    }
}

/// Checks a template against the table of attributes, and returns the attributes that change.
pub(super) fn check_changes(call: Call, object: &Object, template: &Template) -> Result<Template> {
    let current = |kind| match object {
        // This reads as true even if the engine's attribute is off.
        Object::PrivateKey(key) | Object::SecretKey(key) if kind == CKA_SENSITIVE => {
            Some(vec![key.attributes().has(Attribute::Sensitive).into()])
        }
        _ => object.value(kind),
    };
    let class = object.number(CKA_CLASS).unwrap_or_default();
    let changes =
        rules::check_changes(call, class, object.number(CKA_KEY_TYPE), template, current)?;
    for (kind, usage) in PAIR_USAGES {
        if changes.flag(kind)? == Some(true)
            && object.pair().is_some_and(|pair| !pair.attributes.has(usage))
        {
            let reason = "can't be turned on, because the key pair has another purpose";
            return Err(rules::refusal(CKR_ATTRIBUTE_READ_ONLY, kind, reason));
        }
    }
    Ok(changes)
}

/// Returns `template` with the values of `changes`.
pub(super) fn overwrite(template: Template, changes: &Template) -> Template {
    changes
        .attributes()
        .iter()
        .fold(template, |all, change| all.replacing(change.kind, change.value.to_vec()))
}

/// Returns the request that changes a private or a secret key.
pub(super) fn private_change(key: &Key, changes: &Template) -> Result<ChangeKey> {
    let mut change = ChangeKey::new(key.info.id);
    change.private = changed_metadata(KeyPart::Private, &key.private, changes)?;
    for kind in changes.attributes().iter().map(|changed| changed.kind) {
        let Some(attribute) = engine_attribute(kind, key.info.algorithm) else { continue };
        match changes.flag(kind)? {
            Some(true) => change.on = change.on.set(attribute, true),
            Some(false) => change.off = change.off.set(attribute, true),
            None => {}
        }
    }
    for (kind, option) in OPTION_ATTRIBUTES {
        if changes.flag(kind)? == Some(false) {
            change.revoke.push(option);
        }
    }
    if change.off.has(Attribute::Sign) && key.info.attributes.has_any(Attributes::TLS_BOUND) {
        return Err(rules::refusal(
            CKR_ATTRIBUTE_READ_ONLY,
            CKA_SIGN,
            "can't be turned off on a TLS key",
        ));
    }
    // The engine refuses pkcs1-decrypt without a usage to apply it to.
    if !key.info.attributes.without(change.off).has_any(Attributes::ENCRYPT.with(Attributes::WRAP))
        && !change.off.is_empty()
    {
        change.off = change
            .off
            .set(Attribute::Pkcs1Decrypt, key.info.attributes.has(Attribute::Pkcs1Decrypt));
    }
    Ok(change)
}

/// Returns the request that changes the public half of a key pair, and nothing else.
fn public_change(key: &Key, changes: &Template) -> Result<ChangeKey> {
    let mut change = ChangeKey::new(key.info.id);
    change.public = changed_metadata(KeyPart::Public, &key.public, changes)?;
    change.public.set(code_of(CKA_TOKEN), &[1]);
    Ok(change)
}

fn changed_metadata(
    part: KeyPart,
    current: &KeyMetadata,
    changes: &Template,
) -> Result<KeyMetadata> {
    let mut changed = metadata::from_template(part, changes)?;
    // Stored bytes of the old label must not survive as the new one.
    if let (Some(label), Some(_)) =
        (changes.bytes(CKA_LABEL), current.attribute(code_of(CKA_LABEL)))
    {
        changed.set(code_of(CKA_LABEL), label);
    }
    Ok(changed)
}
