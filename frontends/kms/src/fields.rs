//! Typed access to the JSON fields of a request. Errors name the field but never its value, which
//! may be plaintext.

use core::ops::RangeInclusive;

use data_encoding::BASE64;
use serde_json::{Map, Value};

use crate::error::{Error, Kind, Result};

/// A JSON object. A field that is `null` counts as absent.
#[derive(Clone, Copy)]
pub(crate) struct Fields<'a>(pub(crate) &'a Map<String, Value>);

impl<'a> Fields<'a> {
    pub(crate) fn from_value(name: &str, value: &'a Value) -> Result<Self> {
        value.as_object().map(Self).ok_or_else(|| must_be(name, "an object"))
    }

    /// Rejects any field that is not in `names`, so that none is silently ignored.
    pub(crate) fn deny_unknown(self, names: &[&str]) -> Result<()> {
        match self.0.iter().find(|(name, value)| !value.is_null() && !names.contains(&&***name)) {
            Some((other, _)) => Err(unsupported(format_args!("The parameter {other}"))),
            None => Ok(()),
        }
    }

    pub(crate) fn value(self, name: &str) -> Option<&'a Value> {
        self.0.get(name).filter(|value| !value.is_null())
    }

    pub(crate) fn optional_string(self, name: &str) -> Result<Option<&'a str>> {
        self.read(name, "a string", Value::as_str)
    }

    pub(crate) fn string(self, name: &str) -> Result<&'a str> {
        self.optional_string(name)?.ok_or_else(|| missing(name))
    }

    /// Decodes a Base64 field. An absent field is empty. Line breaks, as written by `base64`, are
    /// ignored.
    pub(crate) fn bytes(self, name: &str, length: RangeInclusive<usize>) -> Result<Vec<u8>> {
        let text = self.optional_string(name)?.unwrap_or_default();
        let bytes = BASE64
            .decode(text.as_bytes())
            .or_else(|_| BASE64.decode(text.replace(['\r', '\n'], "").as_bytes()))
            .map_err(|_| must_be(name, "in Base64"))?;
        let (min, max) = length.into_inner();
        let len = bytes.len();
        let kind = match len {
            _ if len < min => Kind::Invalid,
            _ if len > max => Kind::TooLarge,
            _ => return Ok(bytes),
        };
        Err(kind.error(format!("{name} must have {min} to {max} bytes, and has {len}.")))
    }

    /// Decodes a Base64 field of any length.
    pub(crate) fn blob(self, name: &str) -> Result<Vec<u8>> {
        self.bytes(name, 0..=usize::MAX)
    }

    /// Returns an integer field whose range has been validated, or does not matter.
    pub(crate) fn integer(self, name: &str) -> Result<Option<u32>> {
        self.number(name, 0..=u32::MAX)
    }

    /// Returns an integer field. It may be quoted.
    pub(crate) fn number(self, name: &str, bounds: RangeInclusive<u32>) -> Result<Option<u32>> {
        let expected = format_args!("a number from {} to {}", bounds.start(), bounds.end());
        self.read(name, expected, |value| {
            let number = value.as_u64().or_else(|| value.as_str()?.parse().ok())?;
            u32::try_from(number).ok().filter(|number| bounds.contains(number))
        })
    }

    pub(crate) fn optional_flag(self, name: &str) -> Result<Option<bool>> {
        self.read(name, "true or false", |value| {
            value.as_bool().or_else(|| value.as_str()?.parse().ok())
        })
    }

    pub(crate) fn flag(self, name: &str) -> Result<bool> {
        Ok(self.optional_flag(name)? == Some(true))
    }

    pub(crate) fn list(self, name: &str) -> Result<&'a [Value]> {
        Ok(self.read(name, "a list", Value::as_array)?.map_or(&[], Vec::as_slice))
    }

    /// Looks up the field's string in `table`. An absent field selects the first row.
    pub(crate) fn choice<T: Copy>(self, name: &str, table: &[(&str, T)]) -> Result<T> {
        let text = self.optional_string(name)?;
        let row = table.iter().find(|(option, _)| text.is_none_or(|text| text == *option));
        row.map(|(_, value)| *value).ok_or_else(|| {
            let mut names: Vec<_> = table.iter().map(|(option, _)| *option).collect();
            names.dedup();
            let text = text.unwrap_or_default();
            let names = names.join(", ");
            Kind::Unsupported.error(format!("{name} {text} is not offered; use one of: {names}."))
        })
    }

    fn read<T>(
        self,
        name: &str,
        expected: impl core::fmt::Display,
        read: impl FnOnce(&'a Value) -> Option<T>,
    ) -> Result<Option<T>> {
        self.value(name).map(|value| read(value).ok_or_else(|| must_be(name, expected))).transpose()
    }
}

pub(crate) fn missing(name: &str) -> Error {
    Kind::Invalid.error(format!("{name} is missing."))
}

pub(crate) fn must_be(name: &str, expected: impl core::fmt::Display) -> Error {
    Kind::Invalid.error(format!("{name} must be {expected}."))
}

pub(crate) fn unsupported(feature: impl core::fmt::Display) -> Error {
    Kind::Unsupported.error(format!("{feature} is not offered by hsm-kms."))
}
