//! Writes the keys of a TOML table.

use aws_lc_rs::digest::{SHA256, digest};
use data_encoding::HEXLOWER;

/// Keys with their values, one on each line.
#[derive(Clone, Default)]
pub(super) struct Keys {
    text: String,
    /// The estimated size of the regular expressions among the values, once compiled.
    compiled_bytes: usize,
    /// The number of regular expressions that a tenant wrote.
    pub(super) regexes: usize,
}

impl Keys {
    pub(super) fn string(&mut self, key: &'static str, value: &str) {
        self.text.extend([key, " = "]);
        self.quote(value);
        self.text.push('\n');
    }

    /// Writes an array of strings, unless it is empty.
    pub(super) fn list(&mut self, key: &'static str, values: &[String]) {
        let Some((first, rest)) = values.split_first() else { return };
        self.text.extend([key, " = ["]);
        self.quote(first);
        for value in rest {
            self.text.push_str(", ");
            self.quote(value);
        }
        self.text.push_str("]\n");
    }

    pub(super) fn float(&mut self, key: &'static str, value: f64) {
        self.text.push_str(&format!("{key} = {value:?}\n"));
    }

    pub(super) fn append(&mut self, other: &Self) {
        self.text.push_str(&other.text);
        self.compiled_bytes += other.compiled_bytes;
        self.regexes += other.regexes;
    }

    pub(super) fn add_compiled_bytes(&mut self, bytes: usize) {
        self.compiled_bytes += bytes;
    }

    /// Returns the number of bytes that count toward the limits of routes and Gateways.
    pub(super) fn size(&self) -> usize {
        self.text.len() + self.compiled_bytes
    }

    pub(super) fn as_str(&self) -> &str {
        &self.text
    }

    fn quote(&mut self, value: &str) {
        self.text.push('"');
        for c in value.chars() {
            match c {
                '"' | '\\' => self.text.extend(['\\', c]),
                _ if c.is_control() => self.text.push_str(&format!("\\u{:04X}", u32::from(c))),
                _ => self.text.push(c),
            }
        }
        self.text.push('"');
    }
}

/// Returns a name for `text`, for which no tenant can find another text.
pub(super) fn hash(text: &str) -> String {
    HEXLOWER.encode(&digest(&SHA256, text.as_bytes()).as_ref()[..16])
}
