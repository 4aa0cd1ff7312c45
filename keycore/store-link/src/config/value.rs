//! Deserializers for values with bounds. Their errors point at the line of the value.

use std::path::PathBuf;

use serde::de::{Deserialize, Deserializer, Error};

/// A path that is not empty and has no zero byte.
pub(super) fn path<'de, D: Deserializer<'de>>(deserializer: D) -> Result<PathBuf, D::Error> {
    let text = String::deserialize(deserializer)?;
    if text.is_empty() {
        return Err(D::Error::custom("expected a path, got an empty string"));
    }
    if text.contains('\0') {
        return Err(D::Error::custom("expected a path, got a string with a NUL byte"));
    }
    Ok(text.into())
}

/// Like [`path`], for a key without a default.
pub(super) fn some_path<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<PathBuf>, D::Error> {
    path(deserializer).map(Some)
}

/// A list that is not empty.
pub(super) fn non_empty_list<'de, D: Deserializer<'de>, T: Deserialize<'de>>(
    deserializer: D,
) -> Result<Vec<T>, D::Error> {
    let list = Vec::deserialize(deserializer)?;
    if list.is_empty() {
        return Err(D::Error::custom("expected at least one address, got an empty list"));
    }
    Ok(list)
}

/// The name of a database or a role. PostgreSQL would truncate a longer one.
pub(super) fn sql_name<'de, D: Deserializer<'de>>(deserializer: D) -> Result<String, D::Error> {
    let name = String::deserialize(deserializer)?;
    if !(1..=63).contains(&name.len()) || name.contains(char::is_control) {
        return Err(D::Error::custom("expected a single-line name of 1 to 63 bytes"));
    }
    Ok(name)
}
