//! Strict JSON parsing for policies, so that no element is silently ignored.

use core::fmt;
use std::collections::BTreeSet;

use serde::de::{self, Deserialize, Deserializer, MapAccess, SeqAccess, Visitor};
use serde_json::{Map, Value};

use super::{MalformedPolicy, malformed};

/// Parses a document, and rejects duplicate names in an object.
pub(super) fn parse(text: &str) -> Result<Value, MalformedPolicy> {
    let text = text.trim_start_matches('\u{feff}');
    serde_json::from_str(text)
        .and_then(|UniqueNames| serde_json::from_str(text))
        .map_err(|error| malformed(format!("the policy is not valid JSON: {error}")))
}

pub(super) fn object(value: &Value) -> Result<&Map<String, Value>, MalformedPolicy> {
    value.as_object().ok_or_else(|| malformed(format!("expected an object instead of {value}")))
}

/// Returns the named elements of an object, and rejects all others.
pub(super) fn elements<'a, const N: usize>(
    value: &'a Value,
    names: [&str; N],
) -> Result<[Option<&'a Value>; N], MalformedPolicy> {
    let object = object(value)?;
    match object.keys().find(|name| !names.contains(&name.as_str())) {
        Some(other) => Err(malformed(format!(
            "the element {other:?} is not offered; use one of: {}",
            names.join(", ")
        ))),
        None => Ok(names.map(|name| object.get(name))),
    }
}

/// Returns the values of an element, which is either a single value or a non-empty list.
pub(super) fn one_or_many<'a>(
    name: &str,
    element: Option<&'a Value>,
) -> Result<&'a [Value], MalformedPolicy> {
    match element {
        None => Err(malformed(format!("{name} is missing"))),
        Some(Value::Array(list)) if list.is_empty() => Err(malformed(format!("{name} is empty"))),
        Some(Value::Array(list)) => Ok(list),
        Some(value) => Ok(core::slice::from_ref(value)),
    }
}

/// Like [`one_or_many`], but converts the values to strings. IAM accepts unquoted numbers and
/// booleans.
pub(super) fn strings(name: &str, element: Option<&Value>) -> Result<Vec<String>, MalformedPolicy> {
    let text = |value: &Value| match value {
        Value::String(text) if text.contains("${") => {
            Err(malformed(format!("policy variables are not offered: {text:?}")))
        }
        Value::String(text) => Ok(text.clone()),
        Value::Bool(_) | Value::Number(_) => Ok(value.to_string()),
        _ => Err(malformed(format!("{name} must be a string, or a list of strings"))),
    };
    one_or_many(name, element)?.iter().map(text).collect()
}

/// Deserializes any JSON without duplicate names. `Value` would silently keep only the last of two
/// conditions.
struct UniqueNames;

impl<'de> Deserialize<'de> for UniqueNames {
    fn deserialize<D: Deserializer<'de>>(source: D) -> Result<Self, D::Error> {
        source.deserialize_any(Self)
    }
}

macro_rules! accept {
    ($($visit:ident($type:ty))*) => {
        $(fn $visit<E: de::Error>(self, _: $type) -> Result<Self, E> { Ok(self) })*
    };
}

impl<'de> Visitor<'de> for UniqueNames {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a value other than null")
    }

    accept! { visit_bool(bool) visit_i64(i64) visit_u64(u64) visit_f64(f64) visit_str(&str) }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Self, A::Error> {
        while list.next_element::<Self>()?.is_some() {}
        Ok(self)
    }

    fn visit_map<A: MapAccess<'de>>(self, mut object: A) -> Result<Self, A::Error> {
        let mut names = BTreeSet::new();
        while let Some((name, Self)) = object.next_entry::<String, Self>()? {
            if let Some(name) = names.replace(name) {
                return Err(de::Error::custom(format!("{name:?} appears twice")));
            }
        }
        Ok(self)
    }
}
