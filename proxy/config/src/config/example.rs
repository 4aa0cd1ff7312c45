//! Valid values for error messages.

use keycore_files::key_on_line;

use super::file_order;

/// A test checks that this file has every key.
const SAMPLE: &str = include_str!("../../../../docs/samples/hsm-proxy-complete.toml");

/// Returns a valid line like `compress = ["br"]` for the key whose value is at `position`.
pub(super) fn for_key_at(text: &str, position: usize) -> Option<&'static str> {
    let key = key_on_line(text, position)?;
    let mut earlier_lines = text.get(..position)?.lines().map(str::trim);
    let header = earlier_lines.rfind(|line| line.starts_with('[')).unwrap_or_default();
    let lines = SAMPLE.lines().map(without_comment);
    let mut of_key = lines.filter(|line| key_on_line(line, 0) == Some(key));
    // Keys like `to` accept other values in each table.
    of_key.find(|line| is_valid_below(header, line))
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
    fn a_value_of_the_wrong_type_gets_an_example_for_its_table() {
        for (table, line, example) in [
            ("[[site]]", "compress = true", "compress = [\"br\", "),
            ("[[route]]", "add-headers = { a = 'b' }", "add-headers = [\"X-"),
            ("[[site]]", "rate-limits = '5r/m'", "rate-limits = [{ rate = \""),
            ("[[site]]", "rate-limits = ['5r/m']", "rate-limits = [{ rate = \""),
            ("[[site]]", "basic-auth = { admin = 'a' }", ".htpasswd\""),
            ("[[site]]", "deny-file = 5", "deny-file = \"/"),
            ("[[passthrough]]", "to = { a = 1 }", "to = \"tcp://"),
            // The later mistake must not make `[true]` look like a correction.
            ("[[site]]", "compress = true\nallow = 5", "compress = [\"br\", "),
        ] {
            let error = Config::parse(&format!("{table}\n{line}")).unwrap_err();
            let (_, shown) = error.message().split_once("; for example: ").unwrap_or_default();
            assert!(shown.contains(example) && !shown.contains('#'), "{line}: {error}");
        }
    }
}
