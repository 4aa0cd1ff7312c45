//! Templates: the attributes that a caller passes to create, find or change an object.

use cryptoki_sys::{
    CK_ATTRIBUTE_TYPE, CK_ULONG, CKA_DECAPSULATE_TEMPLATE, CKA_DERIVE_TEMPLATE,
    CKA_ENCAPSULATE_TEMPLATE, CKA_UNWRAP_TEMPLATE, CKA_WRAP_TEMPLATE, CKR_ATTRIBUTE_VALUE_INVALID,
    CKR_TEMPLATE_INCOMPLETE,
};
use zeroize::Zeroizing;

use crate::fault::{Fault, Result};

/// One attribute.
#[derive(Clone, PartialEq, Eq)]
pub struct Attribute {
    /// One of `CKA_…`.
    pub kind: CK_ATTRIBUTE_TYPE,
    /// The value, which may be a secret.
    pub value: Zeroizing<Vec<u8>>,
}

/// Attributes in the order in which they were given.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Template(Vec<Attribute>);

impl Template {
    /// Creates a template.
    pub fn new(attributes: Vec<Attribute>) -> Self {
        Self(attributes)
    }

    /// Adds an attribute.
    #[must_use]
    pub fn with(mut self, kind: CK_ATTRIBUTE_TYPE, value: Vec<u8>) -> Self {
        self.0.push(Attribute { kind, value: Zeroizing::new(value) });
        self
    }

    /// Adds an attribute that is `CK_TRUE` or `CK_FALSE`.
    #[must_use]
    pub fn with_flag(self, kind: CK_ATTRIBUTE_TYPE, on: bool) -> Self {
        self.with(kind, vec![on.into()])
    }

    /// Adds an attribute that is a number.
    #[must_use]
    pub fn with_number(self, kind: CK_ATTRIBUTE_TYPE, number: CK_ULONG) -> Self {
        self.with(kind, number.to_ne_bytes().to_vec())
    }

    /// Adds an attribute, replacing any of the same type.
    #[must_use]
    pub fn replacing(self, kind: CK_ATTRIBUTE_TYPE, value: Vec<u8>) -> Self {
        self.without(kind).with(kind, value)
    }

    /// Removes an attribute.
    #[must_use]
    pub fn without(mut self, kind: CK_ATTRIBUTE_TYPE) -> Self {
        self.0.retain(|attribute| attribute.kind != kind);
        self
    }

    /// Returns all attributes.
    pub fn attributes(&self) -> &[Attribute] {
        &self.0
    }

    /// Returns the value of an attribute, if it is present.
    pub fn bytes(&self, kind: CK_ATTRIBUTE_TYPE) -> Option<&[u8]> {
        self.0.iter().find(|attribute| attribute.kind == kind).map(|found| &found.value[..])
    }

    /// Returns the value of a required attribute.
    ///
    /// # Errors
    ///
    /// `CKR_TEMPLATE_INCOMPLETE`.
    pub fn required(&self, kind: CK_ATTRIBUTE_TYPE) -> Result<&[u8]> {
        self.bytes(kind).ok_or_else(|| {
            let reason = format!("the template lacks the attribute {kind:#x}");
            Fault::new(CKR_TEMPLATE_INCOMPLETE, reason)
        })
    }

    /// Returns the value of a boolean attribute.
    ///
    /// # Errors
    ///
    /// `CKR_ATTRIBUTE_VALUE_INVALID` if it has another length.
    pub fn flag(&self, kind: CK_ATTRIBUTE_TYPE) -> Result<Option<bool>> {
        match self.bytes(kind) {
            None => Ok(None),
            Some([value]) => Ok(Some(*value != 0)),
            Some(_) => Err(invalid(kind)),
        }
    }

    /// Returns the value of a numeric attribute.
    ///
    /// # Errors
    ///
    /// `CKR_ATTRIBUTE_VALUE_INVALID` if it has another length.
    pub fn number(&self, kind: CK_ATTRIBUTE_TYPE) -> Result<Option<CK_ULONG>> {
        let Some(bytes) = self.bytes(kind) else { return Ok(None) };
        let bytes = bytes.try_into().map_err(|_| invalid(kind))?;
        Ok(Some(CK_ULONG::from_ne_bytes(bytes)))
    }

    /// Returns the value of a required numeric attribute.
    ///
    /// # Errors
    ///
    /// `CKR_TEMPLATE_INCOMPLETE`, `CKR_ATTRIBUTE_VALUE_INVALID`.
    pub fn required_number(&self, kind: CK_ATTRIBUTE_TYPE) -> Result<CK_ULONG> {
        self.required(kind)?;
        self.number(kind)?.ok_or_else(|| invalid(kind))
    }

    /// Whether the value of an attribute is a template itself. Such a value has the form of
    /// [`to_bytes`](Self::to_bytes).
    pub fn is_nested(kind: CK_ATTRIBUTE_TYPE) -> bool {
        matches!(
            kind,
            CKA_WRAP_TEMPLATE
                | CKA_UNWRAP_TEMPLATE
                | CKA_DERIVE_TEMPLATE
                | CKA_ENCAPSULATE_TEMPLATE
                | CKA_DECAPSULATE_TEMPLATE
        )
    }

    /// Serializes the attributes, each as type, length and value.
    pub fn to_bytes(&self) -> Vec<u8> {
        let encoded = self.0.iter().flat_map(|Attribute { kind, value }| {
            let length = value.len() as CK_ULONG;
            [&kind.to_ne_bytes()[..], &length.to_ne_bytes(), value].concat()
        });
        encoded.collect()
    }

    /// Parses the output of [`to_bytes`](Self::to_bytes).
    ///
    /// # Errors
    ///
    /// `CKR_ATTRIBUTE_VALUE_INVALID`.
    pub fn from_bytes(mut bytes: &[u8]) -> Result<Self> {
        let mut template = Self::default();
        while !bytes.is_empty() {
            let (kind, value, rest) = next(bytes).ok_or_else(|| invalid(CKA_WRAP_TEMPLATE))?;
            template = template.with(kind, value.to_vec());
            bytes = rest;
        }
        Ok(template)
    }
}

/// Splits off the first attribute.
fn next(bytes: &[u8]) -> Option<(CK_ATTRIBUTE_TYPE, &[u8], &[u8])> {
    let (kind, bytes) = bytes.split_first_chunk()?;
    let (length, bytes) = bytes.split_first_chunk()?;
    let length = usize::try_from(CK_ULONG::from_ne_bytes(*length)).ok()?;
    let (value, rest) = bytes.split_at_checked(length)?;
    Some((CK_ATTRIBUTE_TYPE::from_ne_bytes(*kind), value, rest))
}

fn invalid(kind: CK_ATTRIBUTE_TYPE) -> Fault {
    let reason = format!("the attribute {kind:#x} has a value of the wrong length");
    Fault::new(CKR_ATTRIBUTE_VALUE_INVALID, reason)
}

#[cfg(test)]
mod tests {
    use cryptoki_sys::{CKA_LABEL, CKA_SIGN, CKA_VALUE_LEN};

    use super::*;

    #[test]
    fn values_of_the_wrong_type_are_refused() {
        let template = Template::default().with_flag(CKA_SIGN, true).with_number(CKA_VALUE_LEN, 32);
        assert_eq!(template.flag(CKA_SIGN), Ok(Some(true)));
        assert_eq!(template.number(CKA_VALUE_LEN), Ok(Some(32)));
        assert_eq!(template.flag(CKA_WRAP_TEMPLATE), Ok(None));
        let codes = [
            template.flag(CKA_VALUE_LEN).unwrap_err().code,
            template.number(CKA_SIGN).unwrap_err().code,
        ];
        assert_eq!(codes, [CKR_ATTRIBUTE_VALUE_INVALID; 2]);
        let missing = template.required_number(CKA_WRAP_TEMPLATE);
        assert_eq!(missing.unwrap_err().code, CKR_TEMPLATE_INCOMPLETE);
    }

    #[test]
    fn a_nested_template_round_trips() {
        let inner = Template::default().with_flag(CKA_SIGN, true).with(CKA_LABEL, b"key".to_vec());
        let bytes = inner.to_bytes();
        assert!(Template::from_bytes(&bytes).unwrap() == inner);
        assert!(Template::from_bytes(&[]).unwrap() == Template::default());
        assert!(Template::from_bytes(&bytes[..bytes.len() - 1]).is_err());
    }
}
