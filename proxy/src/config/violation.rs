//! Violations of constraints between configuration keys.

use std::ops::Range;

use toml::Spanned;
use toml::de::{DeTable, DeValue};

use super::ConfigError;

/// A violated constraint between keys, and its location in the file.
#[derive(Debug)]
pub(super) struct Violation {
    table: &'static str,
    location: Location,
    message: String,
}

#[derive(Debug)]
enum Location {
    /// A key of the table.
    Key(&'static str),
    /// The index of a table in an array of tables.
    Table(usize),
}

impl Violation {
    /// Reports `key` in `[table]`. `message` must name both, since the key may be absent from the
    /// file.
    pub(super) fn at_key(
        table: &'static str,
        key: &'static str,
        message: impl Into<String>,
    ) -> Self {
        Self { table, location: Location::Key(key), message: message.into() }
    }

    /// Reports the `[[table]]` at `index`.
    pub(super) fn at_table(table: &'static str, index: usize, message: impl Into<String>) -> Self {
        Self { table, location: Location::Table(index), message: message.into() }
    }

    /// Converts to a [`ConfigError`], looking up the position in the configuration's source `text`.
    pub(super) fn into_error(self, text: &str) -> ConfigError {
        let span = self.span(text);
        ConfigError::at(text, span, self.message)
    }

    fn span(&self, text: &str) -> Option<Range<usize>> {
        let file = DeTable::parse(text).ok()?;
        let table = |name: &str| file.get_ref().get(name).map(Spanned::get_ref);
        let sites = table("site").and_then(DeValue::as_array).map_or(0, |sites| sites.len());
        match self.location {
            Location::Key(key @ "plain-listen") => {
                table(self.table).and_then(|proxy| proxy.get(key).or(proxy.get("redirect-listen")))
            }
            Location::Key(key) => table(self.table)?.get(key),
            // The streams follow the sites in `Config::sites`.
            Location::Table(index) if self.table == "site" && index >= sites => {
                table("stream")?.get(index - sites)
            }
            Location::Table(index) => table(self.table)?.get(index),
        }
        .map(Spanned::span)
    }
}
