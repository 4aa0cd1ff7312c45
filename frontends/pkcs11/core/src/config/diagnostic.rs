//! Descriptions of configuration errors, with line numbers.

use keycore_files::TomlError;
use serde::de::DeserializeOwned;

/// Advice for Windows paths: in double quotes, a backslash starts a TOML escape.
pub(super) const BACKSLASH_ADVICE: &str =
    r"put a path with backslashes in single quotes, like 'C:\hsm\ca.pem'";

/// Describes a parse error: its line, the problem, and the fix.
pub(super) fn describe<T: DeserializeOwned>(text: &str, error: &toml::de::Error) -> String {
    let start = error.span().map_or(0, |span| span.start.min(text.len()));
    let single_table = text.lines().position(|line| {
        let line = line.trim_start();
        line.starts_with("[slot]") || line.starts_with("[slot.")
    });
    if let Some(index) = single_table {
        return format!("line {}: a slot begins with [[slot]], and its label is a key", index + 1);
    }
    let described = TomlError::new::<T>(text, error);
    // The error of a Unicode escape, as in "C:\Users", is at its first invalid digit.
    let before = text.get(..start).unwrap_or_default();
    let before_digits = before.trim_end_matches(|digit: char| digit.is_ascii_hexdigit());
    if before.ends_with('\\') || [r"\u", r"\U", r"\x"].iter().any(|it| before_digits.ends_with(it))
    {
        return format!("line {}: {BACKSLASH_ADVICE}", described.line());
    }
    described.to_string()
}
