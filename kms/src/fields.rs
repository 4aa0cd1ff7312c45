//! The fields of a request. Errors name the field and never its value, which may be plaintext.

use core::ops::RangeInclusive;

use data_encoding::BASE64;
use serde_json::{Map, Value};

use crate::error::{Error, Kind, Result};

/// A JSON object. A field that is `null` counts as absent.
#[derive(Clone, Copy)]
pub(crate) struct Fields<'a>(pub(crate) &'a Map<String, Value>);

impl<'a> Fields<'a> {
    pub(crate) fn of(name: &str, value: &'a Value) -> Result<Self> {
        value.as_object().map(Self).ok_or_else(|| must_be(name, "an object"))
    }

    /// Refuses all fields but these, so that none is ignored.
    pub(crate) fn only(self, names: &[&str]) -> Result<()> {
        match self.0.iter().find(|(name, value)| !value.is_null() && !names.contains(&&***name)) {
            Some((other, _)) => Err(not_offered(format_args!("The parameter {other}"))),
            None => Ok(()),
        }
    }

    pub(crate) fn value(self, name: &str) -> Option<&'a Value> {
        self.0.get(name).filter(|value| !value.is_null())
    }

    pub(crate) fn optional_text(self, name: &str) -> Result<Option<&'a str>> {
        self.read(name, "a string", Value::as_str)
    }

    pub(crate) fn text(self, name: &str) -> Result<&'a str> {
        self.optional_text(name)?.ok_or_else(|| missing(name))
    }

    /// Bytes in Base64. An absent field has none. Line breaks are skipped, as `base64` makes them.
    pub(crate) fn bytes(self, name: &str, length: RangeInclusive<usize>) -> Result<Vec<u8>> {
        let text = self.optional_text(name)?.unwrap_or_default();
        let bytes = BASE64
            .decode(text.as_bytes())
            .or_else(|_| BASE64.decode(text.replace(['\r', '\n'], "").as_bytes()))
            .map_err(|_| must_be(name, "in Base64"))?;
        let ((least, most), has) = (length.into_inner(), bytes.len());
        let kind = match has {
            _ if has < least => Kind::Invalid,
            _ if has > most => Kind::TooLarge,
            _ => return Ok(bytes),
        };
        Err(kind.because(format!("{name} must have {least} to {most} bytes, and has {has}.")))
    }

    /// A whole number, also in quotes, as Vault's command line sends it.
    pub(crate) fn number(self, name: &str, bounds: RangeInclusive<u32>) -> Result<Option<u32>> {
        let expected = format_args!("a number from {} to {}", bounds.start(), bounds.end());
        self.read(name, expected, |value| {
            let number = value.as_u64().or_else(|| value.as_str()?.parse().ok())?;
            u32::try_from(number).ok().filter(|number| bounds.contains(number))
        })
    }

    pub(crate) fn optional_flag(self, name: &str) -> Result<Option<bool>> {
        self.read(name, "true or false", |it| it.as_bool().or_else(|| it.as_str()?.parse().ok()))
    }

    pub(crate) fn flag(self, name: &str) -> Result<bool> {
        Ok(self.optional_flag(name)? == Some(true))
    }

    pub(crate) fn list(self, name: &str) -> Result<&'a [Value]> {
        Ok(self.read(name, "a list", Value::as_array)?.map_or(&[], Vec::as_slice))
    }

    /// What a table has for the field's text. An absent field has the first row.
    pub(crate) fn choice<T: Copy>(self, name: &str, table: &[(&str, T)]) -> Result<T> {
        let text = self.optional_text(name)?;
        let row = table.iter().find(|(word, _)| text.is_none_or(|text| text == *word));
        row.map(|(_, meaning)| *meaning).ok_or_else(|| {
            let mut words: Vec<_> = table.iter().map(|(word, _)| *word).collect();
            words.dedup();
            let (text, words) = (text.unwrap_or_default(), words.join(", "));
            Kind::NotOffered.because(format!("{name} {text} is not offered; these are: {words}."))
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
    Kind::Invalid.because(format!("{name} is missing."))
}

pub(crate) fn must_be(name: &str, expected: impl core::fmt::Display) -> Error {
    Kind::Invalid.because(format!("{name} must be {expected}."))
}

pub(crate) fn not_offered(what: impl core::fmt::Display) -> Error {
    Kind::NotOffered.because(format!("{what} is not offered by hsm-kms."))
}
