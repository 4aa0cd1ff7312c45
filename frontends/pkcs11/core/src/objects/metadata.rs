//! Converts names and other attributes to the form in which the engines store them.

use cryptoki_sys::{
    CK_ATTRIBUTE_TYPE, CKA_ALLOWED_MECHANISMS, CKA_COPYABLE, CKA_DECAPSULATE, CKA_DERIVE,
    CKA_DESTROYABLE, CKA_ENCAPSULATE, CKA_ENCRYPT, CKA_END_DATE, CKA_ID, CKA_LABEL, CKA_MODIFIABLE,
    CKA_PRIVATE, CKA_SIGN_RECOVER, CKA_START_DATE, CKA_SUBJECT, CKA_UNWRAP_TEMPLATE, CKA_VERIFY,
    CKA_VERIFY_RECOVER, CKA_WRAP, CKA_WRAP_TEMPLATE, CKR_ATTRIBUTE_VALUE_INVALID,
    CKR_TEMPLATE_INCONSISTENT,
};
use keycore_wire::{
    GivenId, GivenLabel, KeyMetadata, MAX_GIVEN_NAME, MAX_OBJECT, MAX_OBJECT_ATTRIBUTES,
    ObjectAttribute,
};

use crate::fault::{Fault, Result};
use crate::objects::rules::{self, is_vendor_attribute};
use crate::objects::unique_id::KeyPart;
use crate::template::Template;

/// Whether a key keeps this attribute in its metadata. The others are names, attributes of the
/// engine, or parts of the key. Another user's metadata can't override those.
pub(crate) fn is_metadata(part: KeyPart, kind: CK_ATTRIBUTE_TYPE) -> bool {
    match kind {
        CKA_SUBJECT
        | CKA_START_DATE
        | CKA_END_DATE
        | CKA_ALLOWED_MECHANISMS
        | CKA_WRAP_TEMPLATE
        | CKA_UNWRAP_TEMPLATE
        | CKA_SIGN_RECOVER
        | CKA_DECAPSULATE
        | CKA_COPYABLE => true,
        CKA_PRIVATE | CKA_MODIFIABLE | CKA_DESTROYABLE | CKA_VERIFY | CKA_VERIFY_RECOVER
        | CKA_ENCRYPT | CKA_WRAP | CKA_DERIVE | CKA_ENCAPSULATE => part == KeyPart::Public,
        _ => is_vendor_attribute(kind),
    }
}

/// Returns the names and the metadata attributes in a checked template.
pub(crate) fn from_template(part: KeyPart, template: &Template) -> Result<KeyMetadata> {
    let mut metadata = KeyMetadata::default();
    for attribute in template.attributes() {
        let value = &attribute.value[..];
        match attribute.kind {
            CKA_ID => metadata.names.id = Some(given_id(value)?),
            CKA_LABEL => {
                let text = label_text(value);
                if text.as_str().as_bytes() != value {
                    metadata.set(code_of(CKA_LABEL), value);
                }
                metadata.names.label = Some(text);
            }
            kind if is_metadata(part, kind) => metadata.set(code_of(kind), value),
            _ => {}
        }
    }
    check_size(&metadata.attributes, 0)?;
    Ok(metadata)
}

/// Refuses attributes that the engines would not store beside a value of this length.
pub(crate) fn check_size(attributes: &[ObjectAttribute], value_len: usize) -> Result<()> {
    let length =
        value_len + attributes.iter().map(|attribute| attribute.value.len()).sum::<usize>();
    if length <= MAX_OBJECT && attributes.len() <= MAX_OBJECT_ATTRIBUTES {
        return Ok(());
    }
    let reason =
        format!("an object has at most {MAX_OBJECT} bytes and {MAX_OBJECT_ATTRIBUTES} attributes");
    Err(Fault::new(CKR_TEMPLATE_INCONSISTENT, reason))
}

/// Parses `CKA_ID`.
pub(crate) fn given_id(id: &[u8]) -> Result<GivenId> {
    let too_long = |_| rules::refusal(CKR_ATTRIBUTE_VALUE_INVALID, CKA_ID, "is too long");
    id.to_vec().try_into().map_err(too_long)
}

/// Returns the text under which the engines index a label. If the label is not UTF-8, the text has
/// replacement characters, and the bytes are stored as an attribute.
pub(crate) fn label_text(label: &[u8]) -> GivenLabel {
    let mut text = String::from_utf8_lossy(label).into_owned();
    text.truncate(text.floor_char_boundary(MAX_GIVEN_NAME));
    text.try_into().unwrap_or_default()
}

/// Reverses [`label_text`]. The `stored` bytes are outdated if the label was changed since.
pub(crate) fn label_bytes<'a>(text: &'a str, stored: Option<&'a [u8]>) -> &'a [u8] {
    stored.filter(|stored| label_text(stored).as_str() == text).unwrap_or(text.as_bytes())
}

/// Returns the code under which engines store an attribute.
#[allow(clippy::useless_conversion, reason = "it has 32 bits on Windows")]
pub(crate) fn code_of(kind: CK_ATTRIBUTE_TYPE) -> u64 {
    kind.into()
}
