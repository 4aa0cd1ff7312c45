//! Converts `CKA_WRAP_TEMPLATE` and `CKA_UNWRAP_TEMPLATE` to rules that the engines enforce.

use cryptoki_sys::{
    CK_ATTRIBUTE_TYPE, CKA_CLASS, CKA_KEY_TYPE, CKA_UNWRAP_TEMPLATE, CKK_GENERIC_SECRET,
    CKO_PRIVATE_KEY, CKO_SECRET_KEY, CKR_ATTRIBUTE_VALUE_INVALID, CKR_TEMPLATE_INCONSISTENT,
};
use keycore_wire::{Attribute, AttributeTemplate, KeyAlgorithm, KeyClass, KeyType};

use crate::fault::Result;
use crate::objects::attributes::TEMPLATE_ATTRIBUTES;
use crate::objects::private_key::is_generic;
use crate::objects::{Object, algorithm, rules};
use crate::template::Template;

/// The conditions on wrapped or unwrapped keys.
#[derive(Default)]
pub(crate) struct WrapTemplate {
    pub(crate) flags: Option<AttributeTemplate>,
    /// Empty if all types are allowed.
    pub(crate) types: Vec<KeyType>,
}

impl WrapTemplate {
    /// Parses the attribute `kind` of a template. Refuses conditions that engines can't check.
    pub(crate) fn parse(template: &Template, kind: CK_ATTRIBUTE_TYPE) -> Result<Self> {
        let nested = Template::from_bytes(template.bytes(kind).unwrap_or_default())?;
        let invalid = |reason: &str| rules::refusal(CKR_ATTRIBUTE_VALUE_INVALID, kind, reason);
        let mut flags = AttributeTemplate::default();
        for attribute in nested.attributes() {
            let inner = attribute.kind;
            if nested.bytes(inner) != Some(&attribute.value) {
                return Err(invalid(&format!("has two values for {}", rules::name(inner))));
            }
            match TEMPLATE_ATTRIBUTES.iter().find(|(known, _)| *known == inner) {
                _ if matches!(inner, CKA_CLASS | CKA_KEY_TYPE) => {}
                // All secret and private keys are private.
                Some((_, Attribute::Private)) if nested.flag(inner)? == Some(true) => {}
                Some((_, flag)) => {
                    let set = if nested.flag(inner)? == Some(true) {
                        &mut flags.on
                    } else {
                        &mut flags.off
                    };
                    *set = set.set(*flag, true);
                }
                None => return Err(invalid(&format!("can't contain {}", rules::name(inner)))),
            }
        }
        let flags = Some(flags).filter(|flags| *flags != AttributeTemplate::default());
        let class = nested.number(CKA_CLASS)?;
        let key_type = nested.number(CKA_KEY_TYPE)?;
        if class.is_none() && key_type.is_none() {
            return Ok(Self { flags, types: Vec::new() });
        }
        if key_type.is_some_and(|key_type| is_generic(key_type) && key_type != CKK_GENERIC_SECRET) {
            return Err(invalid("can't contain an HMAC key type: use CKK_GENERIC_SECRET"));
        }
        let key_type = key_type.map(algorithm::representative).transpose()?.map(KeyType::from);
        let has_class = |algorithm: &KeyAlgorithm| match algorithm.class() {
            KeyClass::KeyPair => class.is_none_or(|class| class == CKO_PRIVATE_KEY),
            KeyClass::SecretKey => class.is_none_or(|class| class == CKO_SECRET_KEY),
        };
        let mut types = Vec::new();
        for candidate in KeyAlgorithm::all().filter(has_class).map(KeyType::from) {
            let is_match = match key_type {
                Some(key_type) => key_type == candidate,
                // docs/pkcs11-attributes.md promises that a template must name this type.
                None => candidate != KeyType::MlKem,
            };
            if is_match && !types.contains(&candidate) {
                types.push(candidate);
            }
        }
        if types.is_empty() {
            return Err(invalid("matches no key that can be wrapped"));
        }
        Ok(Self { flags, types })
    }
}

/// Adds the attributes of a key's `CKA_UNWRAP_TEMPLATE` to the template of a key that it unwraps.
///
/// # Errors
///
/// `CKR_TEMPLATE_INCONSISTENT` if the two disagree.
pub(crate) fn with_unwrap_template(
    mut template: Template,
    unwrapping: &Object,
) -> Result<Template> {
    let nested = Template::from_bytes(&unwrapping.value(CKA_UNWRAP_TEMPLATE).unwrap_or_default())?;
    let class = template.number(CKA_CLASS)?.or(nested.number(CKA_CLASS)?).unwrap_or_default();
    for required in nested.attributes() {
        let is_same = |requested: &[u8]| match (requested, &required.value[..]) {
            ([requested], [required]) => (*requested != 0) == (*required != 0),
            (requested, required) => requested == required,
        };
        match template.bytes(required.kind) {
            Some(requested) if is_same(requested) => {}
            Some(_) => {
                let reason = "conflicts with the unwrapping key's CKA_UNWRAP_TEMPLATE";
                return Err(rules::refusal(CKR_TEMPLATE_INCONSISTENT, required.kind, reason));
            }
            None if rules::attributes_of(class).any(|kind| kind == required.kind) => {
                template = template.with(required.kind, required.value.to_vec());
            }
            None => {}
        }
    }
    Ok(template)
}
