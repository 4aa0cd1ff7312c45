//! The translated configuration, and its output as TOML or JSON.

use std::collections::BTreeSet;
use std::fmt;
use std::path::PathBuf;

use keycore_files::shell_path;
use serde_json::json;

use super::action::Keys;
use super::notes::{Note, Severity, printable};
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
#[derive(Clone, PartialEq)]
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

    pub(super) fn to_json(&self) -> serde_json::Value {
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
        json!({
            "configuration": self.format(&[]),
            "files": self.files.iter().map(|file| file.to_string_lossy()).collect::<Vec<_>>(),
            "keys": keys.collect::<Vec<_>>(),
            "notes": notes.collect::<Vec<_>>(),
        })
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
}

impl fmt::Display for Table {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for line in &self.comments {
            f.write_str(&comment(line))?;
        }
        writeln!(f, "{}", self.header)?;
        for (key, value) in self.keys.iter() {
            let is_long = value.to_string().len() > 80;
            match value
                .as_array()
                .filter(|items| is_long && items.len() > 1 && self.header != "[proxy]")
            {
                Some(items) => {
                    writeln!(f, "{key} = [")?;
                    items.iter().try_for_each(|item| writeln!(f, "    {item},"))?;
                    writeln!(f, "]")?;
                }
                None => writeln!(f, "{key} = {value}")?,
            }
        }
        Ok(())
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
