//! The translated configuration, and its output as TOML or JSON.

use std::collections::{BTreeSet, HashMap};
use std::fmt;
use std::path::PathBuf;

use keycore_files::is_unprintable;
use serde_json::json;
use toml::Value;

use super::action::Keys;
use super::certificate::KeyFile;
use super::notes::{Note, Severity, printable};
use super::pcre::compiled_size;
use super::summary::Summary;
use super::syntax::{Directive, Position};

pub struct Document {
    pub(super) source: Position,
    /// The source and the files that it includes.
    pub(super) files: BTreeSet<PathBuf>,
    pub(super) tables: Vec<Table>,
    pub(super) key_files: Vec<KeyFile>,
    pub(super) sites: Vec<Summary>,
    pub notes: Vec<Note>,
    pub(super) lists_unneeded: bool,
}

/// A TOML table with the comments above it.
#[derive(Clone)]
pub(super) struct Table {
    pub(super) header: &'static str,
    pub(super) comments: Vec<String>,
    pub(super) keys: Keys,
}

impl Document {
    /// Returns a line for each site, and then one for each difference.
    pub(super) fn report(&self) -> impl Iterator<Item = String> {
        self.sites.iter().map(|site| site.line.clone()).chain(self.differences())
    }

    fn differences(&self) -> impl Iterator<Item = String> {
        let notes = self.notes.iter().filter(|note| note.severity != Severity::Unneeded);
        notes.map(ToString::to_string)
    }

    pub fn to_toml(&self) -> String {
        self.format(&self.key_files)
    }

    /// Formats the configuration, with the commands that install `key_files`.
    fn format(&self, key_files: &[KeyFile]) -> String {
        let configured = || key_files.iter().filter(|files| files.interim_for.is_none());
        let copies = configured().filter_map(|files| {
            Some((files.certificate.to_str()?, files.copy.as_ref()?.to_str()?))
        });
        let copies: HashMap<_, _> = copies.collect();
        let mut seen = BTreeSet::new();
        let mut text = comment(&format!("Imported from {}; see docs/from-nginx.md.", self.source));
        text += &section("Sites:", self.sites.iter().map(|site| site.line.clone()));
        text += &section("Not translated exactly:", self.differences());
        text += &section(
            "Run as root; for other logins of the proxy, see docs/operations.md:",
            key_files.iter().flat_map(KeyFile::commands).filter(|it| seen.insert(it.clone())),
        );
        if configured().any(|files| files.lineage().is_some()) {
            text += &comment("Renewals need certbot's hook in docs/tls.md, or cert = \"acme\".");
        }
        for table in &self.tables {
            text += &match table.keys.get("cert").filter(|_| !copies.is_empty()) {
                Some(cert) => {
                    let mut table = table.clone();
                    table.keys.set("cert", with_copies(cert, &copies));
                    format!("\n{table}")
                }
                None => format!("\n{table}"),
            };
        }
        let notes = self.notes.iter().filter(|_| self.lists_unneeded);
        let unneeded = notes.filter(|note| note.severity == Severity::Unneeded);
        let unneeded = unneeded.map(|Note { position, directive, reason, .. }| match &**reason {
            "" => format!("{position}: {directive}"),
            _ => format!("{position}: {directive}: {reason}"),
        });
        text + &section("Not needed:", unneeded)
    }

    pub(super) fn to_json(&self) -> String {
        let keys =
            self.key_files.iter().map(|KeyFile { certificate, key, interim_for, .. }| {
                let key = key.as_ref().map(|key| key.to_string_lossy());
                let mut files = json!({ "certificate": certificate.to_string_lossy(), "key": key });
                if let Some(hosts) = interim_for {
                    files["interim_for"] = json!(hosts);
                }
                files
            });
        let notes = self.notes.iter().map(|note| {
            json!({
                "file": note.position.file.to_string_lossy(),
                "line": note.position.line,
                "severity": note.severity.name(),
                "needs_work": note.severity >= Severity::Needed,
                "directive": note.directive,
                "reason": note.reason,
            })
        });
        let sites = self.sites.iter().map(|site| {
            json!({
                "hosts": site.hosts,
                "file": site.position.file.to_string_lossy(),
                "line": site.position.line,
                "status": site.status.name(),
                "summary": site.line,
                "notes": site.notes,
            })
        });
        // `json!` would copy the arrays.
        let json = serde_json::Value::from_iter([
            ("configuration", serde_json::Value::from(self.format(&[]))),
            ("files", self.files.iter().map(|file| file.to_string_lossy()).collect()),
            ("keys", keys.collect()),
            ("notes", notes.collect()),
            ("sites", sites.collect()),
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
            // `hsm setup` replaces the lines with addresses.
            let may_wrap = self.header != "[proxy]" && *key != "listen";
            match value.as_array().filter(|items| is_long && items.len() > 1 && may_wrap) {
                Some(items) => {
                    writeln!(f, "{key} = [")?;
                    lines(items, *key == "media-types")
                        .iter()
                        .try_for_each(|line| writeln!(f, "   {line}"))?;
                    writeln!(f, "]")?;
                }
                None => writeln!(f, "{key} = {text}")?,
            }
        }
        Ok(())
    }
}

/// Formats the items of a long array. Single words like hosts and networks share their lines, and
/// with `is_packed` all items do.
fn lines(items: &[Value], is_packed: bool) -> Vec<String> {
    let mut lines: Vec<String> = Vec::new();
    let mut follows_word = false;
    for item in items.iter().map(to_toml) {
        let is_word = is_packed || !item.contains(' ');
        match lines
            .last_mut()
            .filter(|line| is_word && follows_word && line.len() + item.len() < 96)
        {
            Some(line) => *line += &format!(" {item},"),
            None => lines.push(format!(" {item},")),
        }
        follows_word = is_word;
    }
    lines
}

/// Replaces the paths in a value of `cert` that have a copy.
fn with_copies(cert: &Value, copies: &HashMap<&str, &str>) -> Value {
    match cert {
        Value::Array(all) => Value::Array(all.iter().map(|it| with_copies(it, copies)).collect()),
        _ => cert.as_str().and_then(|it| copies.get(it)).map_or(cert.clone(), |it| (*it).into()),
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
        Value::Table(table) => {
            let keys = table.iter().map(|(key, value)| format!("{key} = {}", to_toml(value)));
            format!("{{ {} }}", keys.collect::<Vec<_>>().join(", "))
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
