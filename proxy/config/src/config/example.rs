//! Valid values for error messages.

use std::slice;

use keycore_files::{key_on_line, means_off};
use toml::de::DeTable;

use super::file_order;

/// A test checks that this file has every key.
const SAMPLE: &str = include_str!("../../../../docs/samples/hsm-proxy-complete.toml");

/// The lines to suggest for a value that [means off](means_off).
const OFF: [&str; 9] = [
    "access-log = \"off\"",
    "auth-exempt = []",
    "basic-auth = \"off\"",
    "compress = []",
    "cors = \"off\"",
    "forward-auth = \"off\"",
    "forward-auth-redirect = \"off\"",
    "host-header = \"off\"",
    "hsts = \"off\"",
];

/// Returns a valid line like `compress = ["br"]` for the key whose value is at `position`.
pub(super) fn for_key_at(text: &str, position: usize) -> Option<&'static str> {
    let Setting { header, key, is_off } = Setting::at(text, position)?;
    // The sample's value would turn the feature on.
    if is_off {
        return None;
    }
    first_valid(&header, &key)
}

/// Returns the line that turns a feature off, if the value at `position` means that.
pub(super) fn for_off_at(text: &str, position: usize) -> Option<&'static str> {
    let Setting { header, key, is_off } = Setting::at(text, position)?;
    // An upstream would take "off" for a host name.
    if !is_off || header == "[[upstream]]" {
        return None;
    }
    OFF.into_iter().find(|line| key_on_line(line, 0) == Some(&key))
}

/// Returns a valid line for a key that the table at `position` lacks.
pub(super) fn for_missing_key(text: &str, position: usize, key: &str) -> Option<&'static str> {
    let header = text.get(position..)?.lines().next().filter(|line| line.starts_with('['))?;
    first_valid(header, key)
}

/// A key of a top-level table.
struct Setting {
    /// The table's header, such as `[[site]]`, even if the file has an inline table.
    header: String,
    key: String,
    is_off: bool,
}

impl Setting {
    /// Returns the setting whose value includes `position`.
    fn at(text: &str, position: usize) -> Option<Self> {
        let file = DeTable::parse(text).ok()?;
        for (name, section) in file.get_ref() {
            let (header, tables) = match section.get_ref().as_array() {
                Some(tables) => (format!("[[{name}]]"), &tables[..]),
                None => (format!("[{name}]"), slice::from_ref(section)),
            };
            let tables = tables.iter().filter_map(|table| table.get_ref().as_table());
            for (key, value) in tables.flatten() {
                if value.span().contains(&position) {
                    let is_off = text.get(value.span()).is_some_and(means_off);
                    return Some(Self { header, key: key.to_string(), is_off });
                }
            }
        }
        None
    }
}

/// Returns the sample's line for `key`, preferably from a table with the same `header`.
fn first_valid(header: &str, key: &str) -> Option<&'static str> {
    let mut table = "";
    let mut from_other_table = None;
    for line in SAMPLE.lines().map(without_comment) {
        if line.starts_with('[') {
            table = line;
        }
        // A line that turns a feature off does not show how to use it.
        if key_on_line(line, 0) != Some(key) || OFF.contains(&line) {
            continue;
        }
        if table == header {
            return Some(line);
        }
        // Keys like `to` accept other values in each table.
        if from_other_table.is_none() && is_valid_below(header, line) {
            from_other_table = Some(line);
        }
    }
    from_other_table
}

/// Removes the comment after a setting, and the mark that disables an optional one.
fn without_comment(line: &str) -> &str {
    let line = line.trim_start_matches("# ");
    line.split_once(" # ").map_or(line, |(setting, _)| setting).trim_end()
}

fn is_valid_below(header: &str, line: &str) -> bool {
    match file_order::parse(&format!("{header}\n{line}")) {
        Ok(_) => true,
        // An error at the header is about the table's other keys, which are missing.
        Err(error) => error.span().is_some_and(|span| span.start < header.len()),
    }
}

#[cfg(test)]
mod tests {
    use crate::config::Config;

    #[test]
    fn false_gets_a_valid_line_that_turns_the_feature_off() {
        let site = "proxy.plain-listen = ['127.0.0.1:1']\n\
                    [[site]] # no upstream\nhost = 'a'\nplain = 'serve'\nto = 'http://b'\n";
        for line in super::OFF {
            let (key, _) = line.split_once(" = ").unwrap();
            for value in ["false", "0"] {
                let error = Config::parse(&format!("{site}{key} = {value}")).unwrap_err();
                assert!(error.message().contains(line), "{error}");
            }
            Config::parse(&format!("{site}{line}")).unwrap();
        }
    }

    #[test]
    fn false_within_a_value_does_not_turn_the_feature_off() {
        let error = Config::parse("[[site]]\ncors = { origins = false }").unwrap_err();
        assert!(!error.message().contains("turn this off"), "{error}");
    }

    #[test]
    fn no_example_contradicts_the_value_that_was_written() {
        for text in [
            "[[upstream]]\nhost-header = false",
            "upstream = [{\nname = 'a',\nhost-header = false,\n}]",
            "[[upstream]]\nsticky-cookie = false",
            "[[site]]\ncors = { origins = ['https://a'], credentials = 'no' }",
            "[[site]]\ncors = true",
            "[[site]]\nupgrades = false",
            "[[site]]\nupgrades = 'off'",
            "[[site]]\nupgrades = 0",
            "[[site]]\nupgrades = 'none'",
            "[[site]]\nupgrades = 'Off'",
            "[[upstream]]\nsticky-cookie = 0",
            "[[site]]\nrate-limits = 'off'",
            "[limits]\nconnections-per-ip = 'off'",
            "[[site]]\ndrop-underscore-headers = 'on'",
            "[limits]\nexempt = false",
            "[acme]\nterms-agreed = 'no'",
        ] {
            let error = Config::parse(text).unwrap_err();
            let message = error.message();
            assert!(
                message.starts_with("expected ") && !message.contains("for example"),
                "{error}"
            );
        }
    }

    #[test]
    fn a_value_of_the_wrong_type_gets_an_example_for_its_table() {
        for (table, line, example) in [
            ("[[site]]", "compress = true", "compress = [\"br\", "),
            ("[[route]]", "add-headers = { a = 'b' }", "add-headers = [\"Cache-"),
            ("[[site]]", "rate-limits = '5r/m'", "rate-limits = [{ rate = \""),
            ("[[site]]", "rate-limits = ['5r/m']", "rate-limits = [{ rate = \""),
            ("[[site]]", "basic-auth = { admin = 'a' }", ".htpasswd\""),
            ("[[site]]", "deny-file = 5", "deny-file = \"/"),
            ("[[passthrough]]", "to = { a = 1 }", "to = \"tcp://"),
            ("[[site]]", "rate-limits = [\n  '5r/m',\n]", "rate-limits = [{ rate = \""),
            ("[[site]]", "add-headers = [\n  { a = 'b' },\n]", "add-headers = [\""),
            ("[[site]]", "[site.add-headers]", "add-headers = [\""),
            ("[[site]]", "host = 'a.test'", "to = \"http"),
            ("[[site]]", "to = 'respond:200'", "host = "),
            ("[[site]]", "'compress' = true", "compress = [\"br\", "),
            ("[[site]]", "[site.add-headers] # a.to", "add-headers = [\""),
            ("[[site]]", "basic-auth = true", ".htpasswd\""),
            ("[[upstream]]", "host-header = true", "host-header = \"api.internal\""),
            ("[[upstream]]", "tls-name = true", "internal"),
            ("[[route]]", "match-cookies = { a = 'b' }", "match-cookies = [\"session"),
            ("[[site]]", "upgrades = 'On'", "upgrades = [\"tcp"),
            // The later mistake must not make `[true]` look like a correction.
            ("[[site]]", "compress = true\nallow = 5", "compress = [\"br\", "),
        ] {
            let error = Config::parse(&format!("{table}\n{line}")).unwrap_err();
            let (_, shown) = error.message().split_once("; for example: ").unwrap_or_default();
            assert!(shown.contains(example) && !shown.contains('#'), "{line}: {error}");
        }
    }
}
