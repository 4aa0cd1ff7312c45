//! Converts templates to the stored form of certificates, data and public keys.

use cryptoki_sys::{
    CKA_CERTIFICATE_TYPE, CKA_CHECK_VALUE, CKA_CLASS, CKA_ID, CKA_ISSUER, CKA_LABEL,
    CKA_PUBLIC_KEY_INFO, CKA_SERIAL_NUMBER, CKA_SUBJECT, CKA_VALUE, CKC_X_509, CKO_CERTIFICATE,
    CKO_PUBLIC_KEY, CKR_ATTRIBUTE_VALUE_INVALID,
};
use keycore_wire::{GivenId, GivenLabel, ObjectAttribute, ObjectClass, ObjectContent};

use crate::fault::{Fault, Result};
use crate::objects::attributes::{content_attribute, is_builtin_attribute};
use crate::objects::certificate::Certificate;
use crate::objects::metadata::{check_size, code_of, given_id, label_text};
use crate::objects::{public_key, rules};
use crate::template::Template;

/// Converts a template that has passed the table of attributes.
pub(crate) fn from_template(template: &Template) -> Result<ObjectContent> {
    let invalid = |reason| Fault::new(CKR_ATTRIBUTE_VALUE_INVALID, reason);
    let (class, value) = match template.required_number(CKA_CLASS)? {
        CKO_CERTIFICATE => {
            if template.number(CKA_CERTIFICATE_TYPE)?.is_some_and(|kind| kind != CKC_X_509) {
                return Err(invalid("the certificate type must be CKC_X_509"));
            }
            let der = template.required(CKA_VALUE)?;
            Certificate::read(der).map_err(|_| invalid("CKA_VALUE is not a DER certificate"))?;
            (ObjectClass::Certificate, der.to_vec())
        }
        CKO_PUBLIC_KEY => (ObjectClass::PublicKey, public_key::from_template(template)?),
        _ => (ObjectClass::Data, template.bytes(CKA_VALUE).unwrap_or_default().to_vec()),
    };
    let empty = ObjectContent {
        class,
        id: GivenId::default(),
        label: GivenLabel::default(),
        value,
        attributes: Vec::new(),
    };
    for kind in [CKA_CHECK_VALUE, CKA_PUBLIC_KEY_INFO] {
        let given = template.bytes(kind).filter(|given| !given.is_empty());
        if given.is_some_and(|given| Some(given) != content_attribute(&empty, kind).as_deref()) {
            return Err(rules::mismatch(kind));
        }
    }
    with_changes(empty, template)
}

/// Applies checked changes.
pub(crate) fn with_changes(
    mut content: ObjectContent,
    changes: &Template,
) -> Result<ObjectContent> {
    for change in changes.attributes() {
        let kind = change.kind;
        let value = &change.value[..];
        content.attributes.retain(|attribute| attribute.code != code_of(kind));
        let must_store = match kind {
            CKA_ID => {
                content.id = given_id(value)?;
                // Data has no id unless one was given.
                value.is_empty() && content.class == ObjectClass::Data
            }
            CKA_LABEL => {
                content.label = label_text(value);
                content.label.as_str().as_bytes() != value
            }
            CKA_VALUE if content.class == ObjectClass::Data => {
                content.value = value.to_vec();
                false
            }
            // These usually repeat a part of the certificate.
            CKA_SUBJECT | CKA_ISSUER | CKA_SERIAL_NUMBER => {
                content_attribute(&content, kind).as_deref() != Some(value)
            }
            _ => !is_builtin_attribute(content.class, kind),
        };
        if must_store {
            content.attributes.push(ObjectAttribute { code: code_of(kind), value: value.to_vec() });
        }
    }
    check_size(&content.attributes, content.value.len())?;
    Ok(content)
}
