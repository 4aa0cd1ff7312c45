//! Templates: attributes that the caller gives, or wants to know.

use cryptoki_sys::{
    CK_ATTRIBUTE, CK_ATTRIBUTE_TYPE, CK_RV, CK_ULONG, CK_UNAVAILABLE_INFORMATION,
    CKR_ATTRIBUTE_SENSITIVE, CKR_ATTRIBUTE_TYPE_INVALID, CKR_ATTRIBUTE_VALUE_INVALID,
    CKR_BUFFER_TOO_SMALL,
};
use hsm_pkcs11_core::{Attribute, AttributeAnswer, Fault, Result, Template};
use zeroize::Zeroizing;

use super::{Argument, copy, null};

/// More attributes than PKCS#11 has are a length that was never set.
const MOST: usize = 1024;

/// Longest value that is read. The engines store up to 16 KiB.
const LONGEST_VALUE: usize = 1 << 20;

/// The attributes of a caller.
pub(crate) struct Attributes(*mut CK_ATTRIBUTE, CK_ULONG);

impl Argument for Attributes {
    type First = *mut CK_ATTRIBUTE;
    type Second = CK_ULONG;

    unsafe fn received(first: *mut CK_ATTRIBUTE, second: CK_ULONG) -> Self {
        Self(first, second)
    }
}

impl Attributes {
    /// The attributes that the caller gives.
    pub(crate) fn template(&self) -> Result<Template> {
        self.read(given)
    }

    fn read(&self, each: impl Fn(&CK_ATTRIBUTE) -> Result<Attribute>) -> Result<Template> {
        self.structures()?.iter().map(each).collect::<Result<_>>().map(Template::new)
    }

    /// Which attributes the caller wants to know.
    pub(crate) fn kinds(&self) -> Result<Vec<CK_ATTRIBUTE_TYPE>> {
        Ok(self.structures()?.iter().map(|attribute| attribute.type_).collect())
    }

    /// Tells the caller the answers, which are in the order of [`Attributes::kinds`].
    ///
    /// One that can't be given does not keep the others back: the caller finds
    /// `CK_UNAVAILABLE_INFORMATION` as its length, and the code names the first reason.
    pub(crate) fn answer(&self, answers: &[AttributeAnswer]) -> Result<()> {
        let mut faults = Vec::new();
        for (at, (attribute, answer)) in self.structures()?.iter().zip(answers).enumerate() {
            // SAFETY: `structures` has read the structure there.
            let code = unsafe { tell(self.0.wrapping_add(at), answer) };
            faults.extend(code.map(|code| (attribute.type_, code)));
        }
        // In this order, because a caller may take the last code for "ask again with more room".
        [CKR_ATTRIBUTE_SENSITIVE, CKR_ATTRIBUTE_TYPE_INVALID, CKR_BUFFER_TOO_SMALL]
            .into_iter()
            .find_map(|code| faults.iter().find(|fault| fault.1 == code))
            .map_or(Ok(()), |&(kind, code)| Err(refused(kind, code)))
    }

    /// Copies of the caller's structures, whose pointers still lead to the caller's memory.
    fn structures(&self) -> Result<Vec<CK_ATTRIBUTE>> {
        let count = usize::try_from(self.1).ok().filter(|count| *count <= MOST);
        let count = count.ok_or_else(|| Fault::arguments("the template is too long"))?;
        if self.0.is_null() && count > 0 {
            return Err(null());
        }
        // SAFETY: as `Argument::received`; the structures need not be aligned.
        Ok((0..count).map(|at| unsafe { self.0.wrapping_add(at).read_unaligned() }).collect())
    }
}

/// Copies an attribute from the caller's memory.
fn given(attribute: &CK_ATTRIBUTE) -> Result<Attribute> {
    if !Template::is_nested(attribute.type_) {
        return plain(attribute);
    }
    let kind = attribute.type_;
    let size = size_of::<CK_ATTRIBUTE>() as CK_ULONG;
    if !attribute.ulValueLen.is_multiple_of(size) {
        return Err(refused(kind, CKR_ATTRIBUTE_VALUE_INVALID));
    }
    // A template in a template in a template is read as bytes: it could contain itself.
    let nested = Attributes(attribute.pValue.cast(), attribute.ulValueLen / size).read(plain)?;
    Ok(Attribute { kind, value: Zeroizing::new(nested.to_bytes()) })
}

fn plain(attribute: &CK_ATTRIBUTE) -> Result<Attribute> {
    let kind = attribute.type_;
    let value = match usize::try_from(attribute.ulValueLen) {
        Ok(0) => &[],
        Ok(length) if length <= LONGEST_VALUE && !attribute.pValue.is_null() => {
            // SAFETY: the caller has said that the value is as long.
            unsafe { core::slice::from_raw_parts(attribute.pValue.cast::<u8>(), length) }
        }
        _ => return Err(refused(kind, CKR_ATTRIBUTE_VALUE_INVALID)),
    };
    Ok(Attribute { kind, value: Zeroizing::new(value.to_vec()) })
}

/// Tells the caller one answer. Returns a code if the caller has not got the value.
///
/// # Safety
///
/// `place` leads to a structure of the caller, which need not be aligned.
unsafe fn tell(place: *mut CK_ATTRIBUTE, answer: &AttributeAnswer) -> Option<CK_RV> {
    // SAFETY: as this function's.
    let attribute = unsafe { place.read_unaligned() };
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
    let room = if attribute.pValue.is_null() { CK_ULONG::MAX } else { attribute.ulValueLen };
    let length = length.filter(|length| *length as CK_ULONG <= room);
    // SAFETY: as this function's. The caller has said that there is room for `ulValueLen` bytes,
    // which for a template are structures.
    unsafe {
        let told = length.map_or(CK_UNAVAILABLE_INFORMATION, |length| length as CK_ULONG);
        (&raw mut (*place).ulValueLen).write_unaligned(told);
        match (answer, nested) {
            _ if length.is_none() => Some(code_for(answer)),
            _ if attribute.pValue.is_null() => None,
            (_, Some(nested)) => {
                let first = attribute.pValue.cast::<CK_ATTRIBUTE>();
                let each = nested.attributes().iter().enumerate().map(|(at, inner)| {
                    let place = first.wrapping_add(at);
                    (&raw mut (*place).type_).write_unaligned(inner.kind);
                    tell(place, &AttributeAnswer::Value(inner.value.to_vec()))
                });
                each.fold(None, Option::or)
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
    let why = match code {
        CKR_ATTRIBUTE_SENSITIVE => "may not be read",
        CKR_ATTRIBUTE_TYPE_INVALID => "does not exist on this object",
        CKR_BUFFER_TOO_SMALL => "is longer than the caller's buffer",
        _ => "has no value, or its value is too long",
    };
    Fault::new(code, format!("the attribute {kind:#x} {why}"))
}

#[cfg(test)]
mod tests;
