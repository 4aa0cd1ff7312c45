//! Mistakes in the settings, with their lines.

use keycore_files::TomlError;
use serde::de::DeserializeOwned;

/// In double quotes, TOML takes a backslash for the beginning of an escape.
pub(super) const BACKSLASHES: &str =
    r"put a path with backslashes in single quotes, like 'C:\hsm\ca.pem'";

/// Says what is wrong, where, and what to write instead.
pub(super) fn describe<T: DeserializeOwned>(text: &str, error: &toml::de::Error) -> String {
    let start = error.span().map_or(0, |span| span.start.min(text.len()));
    let single = text.lines().position(|line| {
        let line = line.trim_start();
        line.starts_with("[slot]") || line.starts_with("[slot.")
    });
    if let Some(at) = single {
        return format!("line {}: a slot begins with [[slot]], and its label is a key", at + 1);
    }
    let described = TomlError::new::<T>(text, error);
    if text.as_bytes()[..start].ends_with(b"\\") || error.message().contains("unicode value") {
        return format!("line {}: {BACKSLASHES}", described.line());
    }
    described.to_string()
}
