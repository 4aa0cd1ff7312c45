//! Valid values for error messages.

use keycore_files::key_on_line;

use super::file_order;

/// A test checks that this file has every key.
const SAMPLE: &str = include_str!("../../../../docs/samples/hsm-proxy-complete.toml");

/// The lines to suggest for `false`. The sample's values would turn these features on.
const OFF: [&str; 8] = [
    "access-log = \"off\"",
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
    let value = text.get(position..)?.lines().next()?;
    let mut lines = text[..position + value.len()].lines().rev().map(str::trim);
    let is_start = |line: &&str| line.starts_with('[') || key_on_line(line, 0).is_some();
    let mut line = lines.next()?;
    if !is_start(&line) {
        // A list may continue over several lines.
        line = lines.find(is_start).filter(|line| line.ends_with('['))?;
    }
    let key = match key_on_line(line, 0) {
        Some(key) => key,
        // A header like `[site.add-headers]`.
        None => line.trim_end_matches(']').rsplit_once('.')?.1,
    };
    // The header of a table, or of the parent of one whose header has the key.
    let is_key_in_header = line.starts_with('[');
    let header = lines.find(|it| it.starts_with('[') && !(is_key_in_header && it.contains('.')));
    first_valid(header.unwrap_or_default(), key)
}

/// Returns the line that turns a feature off, if the value at `position` is `false`.
pub(super) fn for_false_at(text: &str, position: usize) -> Option<&'static str> {
    let key = key_on_line(text, position)?;
    let (before, value) = text.split_at(position);
    let is_nested = before.lines().next_back()?.contains(['[', '{']);
    // An upstream would take "off" for a host name.
    let header = before.lines().map(str::trim).rfind(|line| line.starts_with('['));
    if !value.starts_with("false") || is_nested || header.is_some_and(|it| it.contains("upstream"))
    {
        return None;
    }
    OFF.into_iter().find(|line| key_on_line(line, 0) == Some(key))
}

/// Returns a valid line for a key that the table at `position` lacks.
pub(super) fn for_missing_key(text: &str, position: usize, key: &str) -> Option<&'static str> {
    let header = text.get(position..)?.lines().next().filter(|line| line.starts_with('['))?;
    first_valid(header, key)
}

fn first_valid(header: &str, key: &str) -> Option<&'static str> {
    let mut lines = SAMPLE.lines().map(without_comment);
    // Keys like `to` accept other values in each table.
    lines.find(|line| key_on_line(line, 0) == Some(key) && is_valid_below(header, line))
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
                    [[site]]\nhost = 'a'\nplain = 'serve'\nto = 'http://b'\n";
        for line in super::OFF {
            let (key, _) = line.split_once(" = ").unwrap();
            let error = Config::parse(&format!("{site}{key} = false")).unwrap_err();
            assert!(error.message().contains(line), "{error}");
            Config::parse(&format!("{site}{line}")).unwrap();
        }
    }

    #[test]
    fn no_line_is_suggested_for_another_key_or_table() {
        for text in [
            "[[upstream]]\nhost-header = false",
            "[[site]]\ncors = { origins = ['https://a'], max-age = false }",
            "[[site]]\nto = 'http://b'\n'compress' = true",
        ] {
            let error = Config::parse(text).unwrap_err().to_string();
            assert!(!error.contains("turn this off") && !error.contains("to = "), "{error}");
        }
    }

    #[test]
    fn a_value_of_the_wrong_type_gets_an_example_for_its_table() {
        for (table, line, example) in [
            ("[[site]]", "compress = true", "compress = [\"br\", "),
            ("[[route]]", "add-headers = { a = 'b' }", "add-headers = [\"X-"),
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
            // The later mistake must not make `[true]` look like a correction.
            ("[[site]]", "compress = true\nallow = 5", "compress = [\"br\", "),
        ] {
            let error = Config::parse(&format!("{table}\n{line}")).unwrap_err();
            let (_, shown) = error.message().split_once("; for example: ").unwrap_or_default();
            assert!(shown.contains(example) && !shown.contains('#'), "{line}: {error}");
        }
    }
}
