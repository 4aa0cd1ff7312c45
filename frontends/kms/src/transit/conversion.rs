//! Converts parameters to their JSON types as leniently as Vault does, so that handlers see only
//! one spelling. Vault's CLI sends every value as a string.

use serde_json::{Map, Value};

use crate::clock::DAY_SECS;
use crate::error::Result;
use crate::fields::{must_be, unsupported};

/// Parameters that ask for a protection that the gateway lacks, or give up one that it has. They
/// are refused unless they are off or have the listed value.
const REFUSED: [(&str, &str); 6] = [
    ("allow_plaintext_backup", ""),
    ("convergent_encryption", ""),
    ("exportable", ""),
    ("nonce", ""),
    ("padding_scheme", "oaep"),
    ("signature_context", ""),
];

/// The limit of ignored parameters that a warning names.
const MAX_REPORTED: usize = 16;

/// Converts a body, and adds the parameters of the URL. As in Vault, these override those of the
/// body, which must be valid nonetheless.
pub(super) fn convert_request(
    body: &mut Map<String, Value>,
    url_parameters: &[(&str, &str)],
    accepted: &[&str],
) -> Result<Option<String>> {
    let mut overrides =
        url_parameters.iter().map(|&(name, value)| (name.into(), value.into())).collect();
    let warning = convert(body, accepted)?.or(convert(&mut overrides, accepted)?);
    body.extend(overrides);
    Ok(warning)
}

/// Converts the `accepted` parameters. Removes the others, and returns the warning that names them.
fn convert(fields: &mut Map<String, Value>, accepted: &[&str]) -> Result<Option<String>> {
    let mut ignored = Vec::new();
    for (name, value) in fields.iter_mut().filter(|(_, value)| !value.is_null()) {
        if let ("batch_input", Value::Array(inputs)) = (name.as_str(), &mut *value) {
            // Vault reports no unknown parameters of an input. Clients send results back as inputs.
            for input in inputs.iter_mut().filter_map(Value::as_object_mut) {
                input.remove("batch_input");
                let reference = input.remove("reference").unwrap_or_default();
                convert(input, accepted)?;
                input.insert("reference".to_owned(), reference);
            }
        }
        if accepted.contains(&name.as_str()) {
            convert_value(name, value)?;
            continue;
        }
        match REFUSED.iter().find(|(refused, _)| refused == name) {
            Some((_, neutral)) if value == neutral || to_bool(value) == Some(false) => {}
            Some(_) => return Err(unsupported(format_args!("The parameter {name}"))),
            None if ignored.len() < MAX_REPORTED => ignored.push(name.as_str()),
            None => {}
        }
        *value = Value::Null;
    }
    Ok((!ignored.is_empty()).then(|| {
        format!("Endpoint ignored these unrecognized parameters: [{}]", ignored.join(" "))
    }))
}

fn convert_value(name: &str, value: &mut Value) -> Result<()> {
    let (converted, expected) = match name {
        "batch_input" | "config" | "options" | "path" | "paths" => return Ok(()),
        "deletion_allowed" | "derived" | "disable_upsert" | "local" | "prehashed" => {
            (to_bool(value).map(Value::from), "true or false")
        }
        "bits"
        | "bytes"
        | "key_size"
        | "key_version"
        | "limit"
        | "min_available_version"
        | "min_decryption_version"
        | "min_encryption_version"
        | "partial_failure_response_code"
        | "size" => (to_integer(value).map(Value::from), "a whole number"),
        "auto_rotate_period" | "increment" => {
            (to_seconds(value).map(Value::from), "seconds, or a duration such as 1h30m or 30d")
        }
        // For these, an empty string is data. For the others, it selects the default.
        "plaintext" | "ciphertext" | "input" if value.is_string() => return Ok(()),
        _ => match &*value {
            Value::String(text) if text.is_empty() => (Some(Value::Null), ""),
            Value::String(_) => return Ok(()),
            Value::Number(number) => (Some(number.to_string().into()), ""),
            Value::Bool(flag) => (Some(u8::from(*flag).to_string().into()), ""),
            _ => (None, "a string"),
        },
    };
    *value = converted.ok_or_else(|| must_be(name, expected))?;
    Ok(())
}

/// Parses the spellings of Go's `strconv.ParseBool`. An empty string is false.
pub(super) fn parse_bool(text: &str) -> Option<bool> {
    match text {
        "1" | "t" | "T" | "true" | "True" | "TRUE" => Some(true),
        "" | "0" | "f" | "F" | "false" | "False" | "FALSE" => Some(false),
        _ => None,
    }
}

fn to_bool(value: &Value) -> Option<bool> {
    match value {
        Value::String(text) => parse_bool(text),
        Value::Number(number) => parse_bool(&number.to_string()),
        other => other.as_bool(),
    }
}

fn to_integer(value: &Value) -> Option<i64> {
    let text = match value {
        Value::String(text) if text.is_empty() => return Some(0),
        Value::String(text) => text,
        Value::Bool(flag) => return Some((*flag).into()),
        other => return other.as_i64(),
    };
    // As in Go, a prefix selects the base.
    match text.as_bytes() {
        [b'0', b'x' | b'X', ..] => i64::from_str_radix(&text[2..], 16).ok(),
        [b'0', _, ..] => i64::from_str_radix(text, 8).ok(),
        _ => text.parse().ok(),
    }
}

/// Converts seconds, whole days, or a duration in the syntax of Go's `time.ParseDuration`.
fn to_seconds(value: &Value) -> Option<u64> {
    let Value::String(text) = value else { return value.as_u64() };
    if text.is_empty() {
        return Some(0);
    }
    if let Some(days) = text.strip_suffix('d') {
        return days.parse::<u64>().ok()?.checked_mul(DAY_SECS.into());
    }
    if let Ok(seconds) = text.parse() {
        return Some(seconds);
    }
    let is_numeric = |c: char| c.is_ascii_digit() || c == '.';
    let mut rest = text.strip_prefix('+').unwrap_or(text);
    let mut nanoseconds = 0.0;
    loop {
        let (number, tail) = rest.split_at(rest.find(|c| !is_numeric(c))?);
        let (unit, tail) = tail.split_at(tail.find(is_numeric).unwrap_or(tail.len()));
        let unit = match unit {
            "h" => 3600e9,
            "m" => 60e9,
            "s" => 1e9,
            "ms" => 1e6,
            "us" | "µs" | "μs" => 1e3,
            "ns" => 1.0,
            _ => return None,
        };
        nanoseconds += (number.parse::<f64>().ok()? * unit).round();
        if tail.is_empty() {
            return Some((nanoseconds / 1e9) as u64);
        }
        rest = tail;
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn durations_have_the_syntax_of_vault() {
        for (text, seconds) in [
            ("", Some(0)),
            ("7200", Some(7200)),
            ("30d", Some(2_592_000)),
            ("720h0m0s", Some(2_592_000)),
            ("1.5h", Some(5400)),
            ("+1h30m500ms", Some(5400)),
            ("1d12h", None),
            ("1h30", None),
            ("-1h", None),
            ("h", None),
            ("+", None),
            ("1 h", None),
            ("999999999999999999d", None),
        ] {
            assert_eq!(to_seconds(&json!(text)), seconds, "{text}");
        }
    }
}
