//! Mistakes in the settings, with their lines.

use keycore_files::{correction, key_on_line, nearest, unknown_key};
use serde::de::DeserializeOwned;

/// In double quotes, TOML takes a backslash for the beginning of an escape.
pub(super) const BACKSLASHES: &str =
    r"put a path with backslashes in single quotes, like 'C:\hsm\ca.pem'";

/// Says what is wrong, where, and what to write instead.
pub(super) fn describe<T: DeserializeOwned>(text: &str, error: &toml::de::Error) -> String {
    let span = error.span().unwrap_or_default();
    let start = span.start.min(text.len());
    let line = 1 + text.as_bytes()[..start].iter().filter(|&&byte| byte == b'\n').count();
    let message = error.message().trim().replace('\n', ", ");
    let single = text.lines().position(|line| {
        let line = line.trim_start();
        line.starts_with("[slot]") || line.starts_with("[slot.")
    });
    if let Some(at) = single {
        return format!("line {}: a slot begins with [[slot]], and its label is a key", at + 1);
    }
    if text.as_bytes()[..start].ends_with(b"\\") || message.contains("unicode value") {
        return format!("line {line}: {BACKSLASHES}");
    }
    if let Some((key, valid)) = unknown_key(&message) {
        let advice = match nearest(key, valid.iter().copied()) {
            Some(meant) => format!("did you mean `{meant}`?"),
            None => format!("the keys are `{}`", valid.join("`, `")),
        };
        return format!("line {line}: unknown key `{key}`; {advice}");
    }
    let corrected = correction(text, span, &message, |changed| {
        toml::from_str::<T>(changed).map(drop).map_err(|error| {
            (error.span().map_or(0, |span| span.start), error.message().to_owned())
        })
    });
    let message = corrected.unwrap_or(message);
    match key_on_line(text, start) {
        Some(key) => format!("line {line}: {message} (key `{key}`)"),
        None => format!("line {line}: {message}"),
    }
}
