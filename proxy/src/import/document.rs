//! The translated configuration, and its output as TOML or JSON.

use std::collections::BTreeSet;
use std::fmt;
use std::path::PathBuf;

use keycore_files::{is_unprintable, shell_path};
use serde_json::json;
use toml::Value;

use super::action::Keys;
use super::notes::{Note, Severity, printable};
use super::pcre::compiled_size;
use super::syntax::{Directive, Position};

pub(super) struct Document {
    pub(super) source: Position,
    /// The source and the files that it includes.
    pub(super) files: BTreeSet<PathBuf>,
    pub(super) tables: Vec<Table>,
    pub(super) key_files: Vec<KeyFile>,
    pub(super) notes: Vec<Note>,
}

/// A TOML table with the comments above it.
#[derive(Clone)]
pub(super) struct Table {
    pub(super) header: &'static str,
    pub(super) comments: Vec<String>,
    pub(super) keys: Keys,
}

/// A certificate file of a site, and its key unless that is not in a file.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(super) struct KeyFile {
    pub(super) certificate: PathBuf,
    pub(super) key: Option<PathBuf>,
}

impl Document {
    pub(super) fn to_toml(&self) -> String {
        self.format(&self.key_files)
    }

    /// Formats the configuration, with a comment on how to import `key_files`.
    fn format(&self, key_files: &[KeyFile]) -> String {
        let (unneeded, notes): (Vec<_>, Vec<_>) =
            self.notes.iter().partition(|note| note.severity == Severity::Unneeded);
        let keys = key_files.iter().filter_map(|files| files.key.as_deref());
        let keys = keys.map(|key| {
            format!("hsm key import --usage tls-server --label NAME --file {}", shell_path(key))
        });
        let mut text = comment(&format!("Imported from {}; see docs/from-nginx.md.", self.source));
        text += &section("Import the keys as the proxy's user:", keys);
        text += &section("Not translated exactly:", notes.iter().map(ToString::to_string));
        text.extend(self.tables.iter().map(|table| format!("\n{table}")));
        let unneeded = unneeded.iter().map(|note| format!("{}: {}", note.position, note.directive));
        text + &section("Not needed:", unneeded)
    }

    pub(super) fn to_json(&self) -> String {
        let keys = self.key_files.iter().map(|KeyFile { certificate, key }| {
            let key = key.as_ref().map(|key| key.to_string_lossy());
            json!({ "certificate": certificate.to_string_lossy(), "key": key })
        });
        let notes = self.notes.iter().map(|note| {
            json!({
                "file": note.position.file.to_string_lossy(),
                "line": note.position.line,
                "severity": note.severity.name(),
                "directive": note.directive,
                "reason": note.reason,
            })
        });
        // `json!` would copy the arrays.
        let json = serde_json::Value::from_iter([
            ("configuration", serde_json::Value::from(self.format(&[]))),
            ("files", self.files.iter().map(|file| file.to_string_lossy()).collect()),
            ("keys", keys.collect()),
            ("notes", notes.collect()),
        ]);
        let mut text = String::new();
        // Apart from line breaks, unprintable characters can occur only in strings.
        for c in format!("{json:#}\n").chars() {
            if is_unprintable(c) && c != '\n' {
                text.extend(
                    c.encode_utf16(&mut [0; 2]).iter().map(|unit| format!("\\u{unit:04x}")),
                );
            } else {
                text.push(c);
            }
        }
        text
    }
}

impl Table {
    /// Creates a table with the position of `source` as its comment.
    pub(super) fn new(header: &'static str, source: &Directive, keys: Keys) -> Self {
        Self { header, comments: vec![format!("{}: {}", source.position, source.name)], keys }
    }

    pub(super) fn without_source(header: &'static str, keys: Keys) -> Self {
        Self { header, comments: Vec::new(), keys }
    }

    /// Estimates the memory that formatting and parsing the table takes, in bytes.
    pub(super) fn size(&self) -> usize {
        let comments: usize = self.comments.iter().map(String::len).sum();
        let headers = self.keys.list("match-headers");
        let pattern = self.keys.get("pattern").and_then(Value::as_str);
        let patterns = headers.iter().map(String::as_str).chain(pattern);
        2048 + 4 * (comments + self.keys.size()) + patterns.map(compiled_size).sum::<usize>()
    }
}

impl fmt::Display for Table {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for line in &self.comments {
            f.write_str(&comment(line))?;
        }
        writeln!(f, "{}", self.header)?;
        for (key, value) in self.keys.iter() {
            let text = to_toml(value);
            let is_long = text.len() > 80;
            match value
                .as_array()
                .filter(|items| is_long && items.len() > 1 && self.header != "[proxy]")
            {
                Some(items) => {
                    writeln!(f, "{key} = [")?;
                    items.iter().try_for_each(|item| writeln!(f, "    {},", to_toml(item)))?;
                    writeln!(f, "]")?;
                }
                None => writeln!(f, "{key} = {text}")?,
            }
        }
        Ok(())
    }
}

/// Formats a value. The toml crate escapes only the unprintable characters of ASCII.
fn to_toml(value: &Value) -> String {
    let escape = |c: char| match c {
        '"' | '\\' => format!("\\{c}"),
        '\u{10000}'.. if is_unprintable(c) => format!("\\U{:08X}", u32::from(c)),
        _ if is_unprintable(c) => format!("\\u{:04X}", u32::from(c)),
        _ => c.to_string(),
    };
    match value {
        Value::Array(items) => {
            format!("[{}]", items.iter().map(to_toml).collect::<Vec<_>>().join(", "))
        }
        Value::String(text) if text.contains(|c: char| !c.is_ascii() && is_unprintable(c)) => {
            format!("\"{}\"", text.chars().map(escape).collect::<String>())
        }
        _ => value.to_string(),
    }
}

/// Formats a comment with a title and indented lines, or nothing if there are no lines.
fn section(title: &str, lines: impl Iterator<Item = String>) -> String {
    let lines: String = lines.map(|line| comment(&format!("  {line}"))).collect();
    if lines.is_empty() { lines } else { format!("\n{}{lines}", comment(title)) }
}

fn comment(line: &str) -> String {
    format!("# {}\n", printable(line))
}
