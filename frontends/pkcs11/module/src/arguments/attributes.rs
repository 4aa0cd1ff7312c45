//! Reads and fills in the caller's `CK_ATTRIBUTE` arrays.

use cryptoki_sys::{
    CK_ATTRIBUTE, CK_ATTRIBUTE_TYPE, CK_RV, CK_ULONG, CK_UNAVAILABLE_INFORMATION,
    CKR_ATTRIBUTE_SENSITIVE, CKR_ATTRIBUTE_TYPE_INVALID, CKR_ATTRIBUTE_VALUE_INVALID,
    CKR_BUFFER_TOO_SMALL,
};
use hsm_pkcs11_core::{Attribute, AttributeAnswer, Fault, Result, Template};
use zeroize::Zeroizing;

use super::{Argument, copy, null};

/// Maximum template length. It exceeds the number of attributes that PKCS#11 defines.
const MAX_ATTRIBUTES: usize = 1024;

/// Maximum length of a value, in bytes. The engines store up to 16 KiB.
const MAX_VALUE_LEN: usize = 1 << 20;

/// The caller's `CK_ATTRIBUTE` array.
pub(crate) struct Attributes(*mut CK_ATTRIBUTE, CK_ULONG);

impl Argument for Attributes {
    type Raw = *mut CK_ATTRIBUTE;
    type RawLength = CK_ULONG;

    unsafe fn from_raw(first: *mut CK_ATTRIBUTE, second: CK_ULONG) -> Self {
        Self(first, second)
    }
}

impl Attributes {
    /// Copies the attributes into a template.
    pub(crate) fn template(&self) -> Result<Template> {
        self.read(read_attribute)
    }

    fn read(&self, read_one: impl Fn(&CK_ATTRIBUTE) -> Result<Attribute>) -> Result<Template> {
        self.structures()?.iter().map(read_one).collect::<Result<_>>().map(Template::new)
    }

    /// Returns the types of the requested attributes.
    pub(crate) fn kinds(&self) -> Result<Vec<CK_ATTRIBUTE_TYPE>> {
        Ok(self.structures()?.iter().map(|attribute| attribute.type_).collect())
    }

    /// Writes the results, which are in the order of [`Attributes::kinds`].
    ///
    /// An unavailable attribute does not affect the others. Its length is set to
    /// `CK_UNAVAILABLE_INFORMATION`, and the return code reports one of the reasons.
    pub(crate) fn write_answers(&self, answers: &[AttributeAnswer]) -> Result<()> {
        let mut faults = Vec::new();
        for (index, (attribute, answer)) in self.structures()?.iter().zip(answers).enumerate() {
            // SAFETY: `structures` has read a structure at this address.
            let code = unsafe { write_attribute(self.0.wrapping_add(index), answer) };
            faults.extend(code.map(|code| (attribute.type_, code)));
        }
        // CKR_BUFFER_TOO_SMALL has the lowest priority, because callers retry after it.
        [CKR_ATTRIBUTE_SENSITIVE, CKR_ATTRIBUTE_TYPE_INVALID, CKR_BUFFER_TOO_SMALL]
            .into_iter()
            .find_map(|code| faults.iter().find(|fault| fault.1 == code))
            .map_or(Ok(()), |&(kind, code)| Err(refused(kind, code)))
    }

    /// Copies the caller's structures. Their pointers still refer to the caller's memory.
    fn structures(&self) -> Result<Vec<CK_ATTRIBUTE>> {
        let count = usize::try_from(self.1).ok().filter(|count| *count <= MAX_ATTRIBUTES);
        let count = count.ok_or_else(|| Fault::arguments("the template is too long"))?;
        if self.0.is_null() && count > 0 {
            return Err(null());
        }
        // SAFETY: guaranteed by the caller of `from_raw`. The reads are unaligned.
        Ok((0..count).map(|index| unsafe { self.0.wrapping_add(index).read_unaligned() }).collect())
    }
}

/// Copies an attribute from the caller's memory.
fn read_attribute(attribute: &CK_ATTRIBUTE) -> Result<Attribute> {
    if !Template::is_nested(attribute.type_) {
        return read_plain_attribute(attribute);
    }
    let kind = attribute.type_;
    let size = size_of::<CK_ATTRIBUTE>() as CK_ULONG;
    if !attribute.ulValueLen.is_multiple_of(size) {
        return Err(refused(kind, CKR_ATTRIBUTE_VALUE_INVALID));
    }
    // Read deeper levels as plain bytes, because a template could contain itself.
    let nested = Attributes(attribute.pValue.cast(), attribute.ulValueLen / size)
        .read(read_plain_attribute)?;
    Ok(Attribute { kind, value: Zeroizing::new(nested.to_bytes()) })
}

fn read_plain_attribute(attribute: &CK_ATTRIBUTE) -> Result<Attribute> {
    let kind = attribute.type_;
    let value = match usize::try_from(attribute.ulValueLen) {
        Ok(0) => &[],
        Ok(length) if length <= MAX_VALUE_LEN && !attribute.pValue.is_null() => {
            // SAFETY: the caller guarantees the length of the value.
            unsafe { core::slice::from_raw_parts(attribute.pValue.cast::<u8>(), length) }
        }
        _ => return Err(refused(kind, CKR_ATTRIBUTE_VALUE_INVALID)),
    };
    Ok(Attribute { kind, value: Zeroizing::new(value.to_vec()) })
}

/// Writes one result. Returns an error code if the value is unavailable or does not fit.
///
/// # Safety
///
/// `pointer` points to a structure of the caller, which need not be aligned.
unsafe fn write_attribute(pointer: *mut CK_ATTRIBUTE, answer: &AttributeAnswer) -> Option<CK_RV> {
    // SAFETY: guaranteed by this function's contract.
    let attribute = unsafe { pointer.read_unaligned() };
    let nested = match answer {
        AttributeAnswer::Value(value) if Template::is_nested(attribute.type_) => {
            Template::from_bytes(value).ok()
        }
        _ => None,
    };
    let length = match (answer, &nested) {
        (_, Some(nested)) => Some(nested.attributes().len() * size_of::<CK_ATTRIBUTE>()),
        (AttributeAnswer::Value(value), None) => Some(value.len()),
        (AttributeAnswer::Sensitive | AttributeAnswer::Unknown, _) => None,
    };
    let buffer_len = if attribute.pValue.is_null() { CK_ULONG::MAX } else { attribute.ulValueLen };
    let length = length.filter(|length| *length as CK_ULONG <= buffer_len);
    // SAFETY: guaranteed by this function's contract. `pValue` has `ulValueLen` writable bytes,
    // which for a nested template are structures.
    unsafe {
        let reported = length.map_or(CK_UNAVAILABLE_INFORMATION, |length| length as CK_ULONG);
        (&raw mut (*pointer).ulValueLen).write_unaligned(reported);
        match (answer, nested) {
            _ if length.is_none() => Some(code_for(answer)),
            _ if attribute.pValue.is_null() => None,
            (_, Some(nested)) => {
                let first = attribute.pValue.cast::<CK_ATTRIBUTE>();
                let codes = nested.attributes().iter().enumerate().map(|(index, inner)| {
                    let pointer = first.wrapping_add(index);
                    (&raw mut (*pointer).type_).write_unaligned(inner.kind);
                    write_attribute(pointer, &AttributeAnswer::Value(inner.value.to_vec()))
                });
                codes.fold(None, Option::or)
            }
            (AttributeAnswer::Value(value), None) => {
                copy(value, attribute.pValue.cast());
                None
            }
            _ => None,
        }
    }
}

fn code_for(answer: &AttributeAnswer) -> CK_RV {
    match answer {
        AttributeAnswer::Value(_) => CKR_BUFFER_TOO_SMALL,
        AttributeAnswer::Sensitive => CKR_ATTRIBUTE_SENSITIVE,
        AttributeAnswer::Unknown => CKR_ATTRIBUTE_TYPE_INVALID,
    }
}

fn refused(kind: CK_ATTRIBUTE_TYPE, code: CK_RV) -> Fault {
    let reason = match code {
        CKR_ATTRIBUTE_SENSITIVE => "may not be read",
        CKR_ATTRIBUTE_TYPE_INVALID => "does not exist on this object",
        CKR_BUFFER_TOO_SMALL => "is longer than the caller's buffer",
        _ => "has no value, or its value is too long",
    };
    Fault::new(code, format!("the attribute {kind:#x} {reason}"))
}

#[cfg(test)]
mod tests;
