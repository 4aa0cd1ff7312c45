//! `C_SetAttributeValue`.

use std::sync::Arc;

use cryptoki_sys::{
    CK_OBJECT_HANDLE, CK_SESSION_HANDLE, CKA_CLASS, CKA_END_DATE, CKA_ID, CKA_LABEL,
    CKA_MODIFIABLE, CKA_SENSITIVE, CKA_START_DATE, CKA_SUBJECT, CKA_TOKEN, CKA_TRUSTED, CKA_VALUE,
    CKR_ATTRIBUTE_READ_ONLY, CKR_ATTRIBUTE_TYPE_INVALID, CKR_ATTRIBUTE_VALUE_INVALID,
    CKR_OBJECT_HANDLE_INVALID,
};
use keycore_wire::{
    Attribute as KeyAttribute, AttributeChange, GivenNames, KeyInfo, ListObjects, ObjectAttribute,
    ObjectClass, ObjectContent, ObjectFilter, ObjectInfo, RefusalCode, ReplaceObject, SetAttribute,
    SetGivenNames,
};

use crate::fault::{Fault, Result};
use crate::module::Module;
use crate::module::objects::ResolvedObject;
use crate::module::objects::new_key::given_names;
use crate::objects::attributes::{
    TEMPLATE_ATTRIBUTES, code_of, is_builtin_attribute, is_key_attribute,
};
use crate::objects::unique_id::UniqueId;
use crate::objects::{AttributeAnswer, Key, Object, SessionObject};
use crate::template::{Attribute, Template};

/// Maximum number of attempts to replace an object that others change concurrently.
const MAX_ATTEMPTS: usize = 5;

impl Module {
    /// `C_SetAttributeValue`.
    ///
    /// # Errors
    ///
    /// `CKR_ATTRIBUTE_READ_ONLY`.
    pub fn set_attributes(
        &self,
        session: CK_SESSION_HANDLE,
        object: CK_OBJECT_HANDLE,
        changes: &Template,
    ) -> Result<()> {
        let resolved =
            self.with(|library| library.find_for_update(session, object, CKA_MODIFIABLE))?;
        // Applications write back values that they have read, so skip unchanged ones.
        let is_new = |change: &&Attribute| {
            // This always reads as true, but the engine's attribute may differ.
            change.kind == CKA_SENSITIVE
                || resolved.object.attribute(change.kind)
                    != AttributeAnswer::Value(change.value.to_vec())
        };
        let changes: Vec<_> = changes.attributes().iter().filter(is_new).collect();
        match &resolved.object {
            Object::PrivateKey(key) | Object::PublicKey(key) | Object::SecretKey(key) => {
                self.change_key(&resolved, key, &changes)
            }
            Object::Stored(stored) => self.change_stored(&resolved, stored, &changes),
            Object::Session(object) => self.change_session_object(&resolved, object, &changes),
        }
    }

    fn change_key(
        &self,
        resolved: &ResolvedObject,
        key: &Key,
        changes: &[&Attribute],
    ) -> Result<()> {
        let mut flags = Vec::new();
        let mut id = &key.id[..];
        let mut label = key.label.as_bytes();
        for change in changes {
            let flag = TEMPLATE_ATTRIBUTES.iter().find(|(kind, _)| *kind == change.kind);
            match (change.kind, flag, &change.value[..]) {
                (CKA_ID, ..) => id = &change.value,
                (CKA_LABEL, ..) => label = &change.value,
                // Keys don't have these, but applications set them when they store a certificate.
                (CKA_SUBJECT | CKA_START_DATE | CKA_END_DATE, ..) => {}
                (CKA_TOKEN, ..) => return Err(read_only(change)),
                (_, Some((_, attribute)), [on]) => {
                    let on = *on != 0;
                    if key.info.attributes.has(*attribute) != on {
                        flags.push((*attribute, on));
                    }
                }
                (_, Some(_), _) => return Err(invalid(change)),
                (kind, None, _) if is_key_attribute(kind) => return Err(read_only(change)),
                _ => return Err(unknown(change)),
            }
        }
        let mut info = key.info.clone();
        for (attribute, on) in flags {
            info = self.set_flag(resolved, &info, attribute, on)?;
        }
        let names = given_names(id, label)?;
        let names = GivenNames {
            id: names.id.filter(|id| id.as_bytes() != info.id.0),
            label: names.label.filter(|label| label.as_str() != info.label.as_str()),
        };
        let is_renamed = id != key.id || label != key.label.as_bytes();
        // The id and label of a session key are kept only in this process.
        if is_renamed && info.attributes.has(KeyAttribute::Token) {
            self.call(resolved.slot, &SetGivenNames { key: info.id, names: names.clone() })?;
        }
        let renamed = Key::from(keycore_wire::NamedKey { info, names, spki: key.spki.clone() });
        self.with(|library| {
            library.slot(resolved.slot)?.cache.keys.set(Arc::new(renamed));
            Ok(())
        })
    }

    fn set_flag(
        &self,
        resolved: &ResolvedObject,
        info: &KeyInfo,
        attribute: KeyAttribute,
        on: bool,
    ) -> Result<KeyInfo> {
        let change = AttributeChange::Set(attribute, on);
        self.call(resolved.slot, &SetAttribute { key: info.id, change })
    }

    fn change_stored(
        &self,
        resolved: &ResolvedObject,
        stored: &ObjectInfo,
        changes: &[&Attribute],
    ) -> Result<()> {
        let mut current = stored.clone();
        for _ in 0..MAX_ATTEMPTS {
            let content = with_changes(&current.content, changes)?;
            let replace = ReplaceObject { object: current.id, expected: current.version, content };
            match self.call(resolved.slot, &replace) {
                Err(fault) if fault.refusal == Some(RefusalCode::ChangedMeanwhile) => {
                    let selector = ObjectFilter::One(current.id);
                    let list = ListObjects { which: selector, after: None, limit: 1 };
                    let reloaded = self.call(resolved.slot, &list)?.objects.into_iter().next();
                    current = reloaded.ok_or_else(|| {
                        Fault::new(CKR_OBJECT_HANDLE_INVALID, "the object was deleted concurrently")
                    })?;
                }
                other => {
                    let replaced = Arc::new(other?);
                    return self.with(|library| {
                        library.slot(resolved.slot)?.cache.stored.set(replaced);
                        Ok(())
                    });
                }
            }
        }
        Err(Fault::new(
            cryptoki_sys::CKR_FUNCTION_FAILED,
            "too many concurrent changes to the object",
        ))
    }

    fn change_session_object(
        &self,
        resolved: &ResolvedObject,
        object: &SessionObject,
        changes: &[&Attribute],
    ) -> Result<()> {
        let mut attributes = object.attributes.clone();
        for change in changes {
            if matches!(change.kind, CKA_CLASS | CKA_TOKEN | CKA_TRUSTED)
                || !object.spki.is_empty()
                    && is_builtin_attribute(ObjectClass::PublicKey, change.kind)
                    && !matches!(change.kind, CKA_ID | CKA_LABEL)
            {
                return Err(read_only(change));
            }
            attributes = attributes.replacing(change.kind, change.value.to_vec());
        }
        self.with(|library| {
            let cache = &mut library.slot(resolved.slot)?.cache;
            if let UniqueId::Session(number) = resolved.id {
                cache.replace_session_object(
                    number,
                    SessionObject { attributes, spki: object.spki.clone() },
                );
            }
            Ok(())
        })
    }
}

/// Returns a copy of `content` with the changes applied.
fn with_changes(content: &ObjectContent, changes: &[&Attribute]) -> Result<ObjectContent> {
    let mut content = content.clone();
    for change in changes {
        match change.kind {
            CKA_ID => content.id = given_names(&change.value, &[])?.id.unwrap_or_default(),
            CKA_LABEL => content.label = given_names(&[], &change.value)?.label.unwrap_or_default(),
            CKA_VALUE if content.class == ObjectClass::Data => {
                content.value = change.value.to_vec();
            }
            kind if is_builtin_attribute(content.class, kind) => return Err(read_only(change)),
            kind => {
                let code = code_of(kind);
                content.attributes.retain(|attribute| attribute.code != code);
                content.attributes.push(ObjectAttribute { code, value: change.value.to_vec() });
            }
        }
    }
    Ok(content)
}

fn read_only(change: &Attribute) -> Fault {
    let reason = format!("the attribute {:#x} is read-only", change.kind);
    Fault::new(CKR_ATTRIBUTE_READ_ONLY, reason)
}

fn invalid(change: &Attribute) -> Fault {
    let reason = format!("the attribute {:#x} must be CK_TRUE or CK_FALSE", change.kind);
    Fault::new(CKR_ATTRIBUTE_VALUE_INVALID, reason)
}

fn unknown(change: &Attribute) -> Fault {
    let reason = format!("keys have no attribute {:#x}", change.kind);
    Fault::new(CKR_ATTRIBUTE_TYPE_INVALID, reason)
}
