//! Deserializers for values with bounds. Their errors point at the line of the value.

use std::time::Duration;

use keycore_client::{AddressError, EngineAddress, TlsName};
use serde::de::{Deserialize, Deserializer, Error};

/// Longest label of a token, in bytes (`CK_TOKEN_INFO.label`).
const LONGEST_LABEL: usize = 32;

/// Addresses of engines.
pub(super) fn engines<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Vec<EngineAddress>, D::Error> {
    let texts = Vec::<String>::deserialize(deserializer)?;
    let parsed: Result<_, AddressError> = texts.iter().map(|text| text.parse()).collect();
    parsed.map_err(D::Error::custom)
}

/// The name that a certificate is for.
pub(super) fn tls_name<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<TlsName>, D::Error> {
    String::deserialize(deserializer)?.parse().map(Some).map_err(D::Error::custom)
}

/// How long a call may take.
pub(super) fn timeout<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Duration, D::Error> {
    let bounds = Duration::from_millis(100)..=Duration::from_mins(10);
    keycore_files::duration(&String::deserialize(deserializer)?, bounds).map_err(D::Error::custom)
}

/// The label of a token.
pub(super) fn label<'de, D: Deserializer<'de>>(deserializer: D) -> Result<String, D::Error> {
    let label = String::deserialize(deserializer)?;
    // Programs don't see blanks at its end: the field is filled up with them.
    let is_label = !label.is_empty()
        && label.len() <= LONGEST_LABEL
        && label.trim_end() == label
        && !label.contains(char::is_control);
    if is_label {
        Ok(label)
    } else {
        Err(D::Error::custom("a label must have 1 to 32 bytes and no trailing space"))
    }
}
