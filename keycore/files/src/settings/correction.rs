//! Suggests how to correct a TOML value that has the wrong type.

use core::ops::Range;

use super::typography::pasted_character_advice;

/// The maximum length of a value that is quoted in a message or tried in another form.
const MAX_VALUE_LEN: usize = 200;

/// Returns advice for a value that has the wrong type. It suggests removing quotes, or adding
/// quotes or brackets, if the program accepts the result; otherwise it describes what the key
/// accepts. It also reports typographic and invisible characters.
///
/// `text` is the whole TOML file, `value` the position of the value, and `message` serde's error.
/// `parse` reads a changed text and returns the position and the message of its first error.
/// Returns `None` if the message is about something else.
pub fn correction(
    text: &str,
    value: Range<usize>,
    message: &str,
    parse: impl Fn(&str) -> Result<(), (usize, String)>,
) -> Option<String> {
    if let Some(advice) = pasted_character_advice(text, value.start) {
        return Some(advice);
    }
    let literal = text.get(value.clone()).filter(|literal| literal.len() <= MAX_VALUE_LEN)?;
    let expected = Expected::from_message(message)?;
    if let Some((form, change)) = expected.alternative_form(literal) {
        let changed = [&text[..value.start], &form, &text[value.end..]].concat();
        match parse(&changed) {
            Err((position, reason))
                if (value.start..value.start + form.len()).contains(&position) =>
            {
                // An error at the value itself describes what the key accepts.
                if Expected::from_message(&reason).is_none() {
                    return Some(reason);
                }
            }
            // In quotes or brackets, such a value would be taken for a name.
            _ if matches!(expected, Expected::Text | Expected::List)
                && (is_any_of(literal, &["on", "true", "yes"]) || means_off(literal)) => {}
            // An error elsewhere in the file is reported once this one is fixed.
            Ok(()) | Err(_) => return Some(format!("write it {change}: {form}")),
        }
    }
    Some(format!("expected {}, not {literal}", expected.description()))
}

/// Whether a TOML value is one with which other programs turn a feature off.
pub fn means_off(literal: &str) -> bool {
    is_any_of(literal, &["0", "false", "no", "none", "off"])
}

/// Whether a TOML value is one of `words`, ignoring quotes and case.
fn is_any_of(literal: &str, words: &[&str]) -> bool {
    let value = literal.trim_matches(['"', '\'']);
    words.iter().any(|word| value.eq_ignore_ascii_case(word))
}

/// The type that the deserializer expected.
enum Expected<'a> {
    Number(&'a str),
    Boolean,
    Text,
    List,
    Table,
    /// A description from the key's `Deserialize` implementation.
    Described(&'a str),
}

impl<'a> Expected<'a> {
    fn from_message(message: &'a str) -> Option<Self> {
        // The `toml` crate reports this where an enum is expected.
        if message.starts_with("wanted string") {
            return Some(Self::Text);
        }
        let details = message
            .strip_prefix("invalid type: ")
            .or_else(|| message.strip_prefix("invalid value: "))?;
        let (_, expected) = details.rsplit_once(", expected ")?;
        Some(match expected {
            "u8" => Self::Number("a whole number from 0 to 255"),
            "u16" => Self::Number("a whole number from 0 to 65535"),
            "u32" => Self::Number("a whole number from 0 to 4294967295"),
            "u64" | "usize" => Self::Number("a whole number from 0"),
            "i8" | "i16" | "i32" | "i64" | "isize" => Self::Number("a whole number"),
            "f32" | "f64" => Self::Number("a number"),
            "a boolean" => Self::Boolean,
            "a string" | "a borrowed string" => Self::Text,
            "a sequence" => Self::List,
            "a map" => Self::Table,
            number if number.starts_with("a whole number") => Self::Number(number),
            structure if structure.starts_with("struct ") => Self::Table,
            described => Self::Described(described),
        })
    }

    /// Returns the form of the value that was probably intended, and a description of the change.
    fn alternative_form(&self, literal: &str) -> Option<(String, &'static str)> {
        let quoted = |quote: char| literal.strip_prefix(quote)?.strip_suffix(quote).map(str::trim);
        let inner = quoted('"').or_else(|| quoted('\''));
        let is_plain = inner.is_none() && !literal.starts_with(['[', '{', '"', '\'']);
        match self {
            Self::Number(_) => inner.filter(|inner| inner.parse::<f64>().is_ok()),
            Self::Boolean => inner.filter(|inner| matches!(*inner, "true" | "false")),
            Self::Text if is_plain => return Some((format!("\"{literal}\""), "in quotes")),
            Self::List if !literal.starts_with('[') => {
                return Some((format!("[{literal}]"), "in brackets"));
            }
            Self::Text | Self::List | Self::Table | Self::Described(_) => None,
        }
        .map(|inner| (inner.to_owned(), "without quotes"))
    }

    fn description(&self) -> &str {
        match self {
            Self::Number(description) => description,
            Self::Described(description) => description,
            Self::Boolean => "true or false",
            Self::Text => "text in quotes",
            Self::List => "a list in brackets",
            Self::Table => "a table, in braces or below its name in brackets",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Corrects `key = {literal}` for a program that validates the value with `validate`.
    fn corrected(
        literal: &str,
        message: &str,
        validate: fn(&str) -> Result<(), String>,
    ) -> Option<String> {
        let text = format!("key = {literal}\nother = 1\n");
        let value = 6..6 + literal.len();
        correction(&text, value, message, |changed| {
            let value = changed.lines().next().unwrap().strip_prefix("key = ").unwrap();
            validate(value).map_err(|reason| (6, reason))
        })
    }

    #[test]
    fn suggests_the_accepted_form() {
        let number = "invalid type: string \"2\", expected usize";
        assert_eq!(corrected("\"2\"", number, |_| Ok(())).unwrap(), "write it without quotes: 2");
        assert_eq!(corrected("' 2 '", number, |_| Ok(())).unwrap(), "write it without quotes: 2");
        let version = "wanted string or table";
        assert_eq!(corrected("1.3", version, |_| Ok(())).unwrap(), "write it in quotes: \"1.3\"");
        let list = "invalid type: string \"a\", expected a sequence";
        assert_eq!(corrected("\"a\"", list, |_| Ok(())).unwrap(), "write it in brackets: [\"a\"]");
        let boolean = "invalid type: string \"true\", expected a boolean";
        assert_eq!(
            corrected("\"true\"", boolean, |_| Ok(())).unwrap(),
            "write it without quotes: true"
        );
    }

    #[test]
    fn otherwise_describes_the_accepted_values() {
        let text = "invalid type: integer `5`, expected a string";
        let refused = |value: &str| Err(format!("{value} has no unit"));
        assert_eq!(corrected("5", text, refused).unwrap(), "\"5\" has no unit");
        let number = "invalid type: string \"two\", expected u16";
        let whole = "expected a whole number from 0 to 65535, not \"two\"";
        assert_eq!(corrected("\"two\"", number, |_| Ok(())).unwrap(), whole);
        let below = "invalid value: integer `-1`, expected usize";
        assert_eq!(
            corrected("-1", below, |_| Ok(())).unwrap(),
            "expected a whole number from 0, not -1"
        );
        let boolean = "invalid type: boolean `true`, expected a string";
        assert_eq!(
            corrected("true", boolean, |_| Ok(())).unwrap(),
            "expected text in quotes, not true"
        );
        let custom = "invalid type: integer `5`, expected a server, as in \"http://a\"";
        let described = "expected a server, as in \"http://a\", not 5";
        assert_eq!(corrected("5", custom, |_| Ok(())).unwrap(), described);
    }

    #[test]
    fn curly_quotes_are_reported() {
        let corrected = |literal: &str| corrected(literal, "what toml says", |_| Ok(()));
        for (literal, mark) in [
            ("\u{201c}a\u{201d}", '\u{201c}'),
            ("[\u{201e}a\u{201c}]", '\u{201e}'),
            ("\"a\u{201d}", '\u{201d}'),
        ] {
            let advice = format!("{mark} is a typographic quotation mark: write \" in its place");
            assert_eq!(corrected(literal), Some(advice));
        }
        for text in ["a", "\"\\\"\u{201c}a\u{201d}\"", "5 # \u{201c}five\u{201d}", "'it\u{2019}s'"]
        {
            assert_eq!(corrected(text), None, "{text}");
        }
    }

    #[test]
    fn pasted_characters_are_reported() {
        for (text, advice) in [
            ("key\u{a0}= 1", "there is a non-breaking space (U+00A0): write an ordinary one"),
            ("key = 1\u{200b}", "there is an invisible character (U+200B): retype this line"),
            ("max\u{2013}keys = 1", "\u{2013} is a typographic dash: write - in its place"),
            ("```toml", "``` marks code in Markdown and is not part of it: delete this line"),
        ] {
            let text = format!("first = 1\n{text}\n");
            assert_eq!(correction(&text, 12..13, "what toml says", |_| Ok(())).unwrap(), advice);
        }
    }

    #[test]
    fn other_errors_and_long_values_get_no_advice() {
        assert_eq!(corrected("5", "unknown variant `5`", |_| Ok(())), None);
        let number = "invalid type: string, expected usize";
        assert_eq!(corrected(&"\"2\"".repeat(100), number, |_| Ok(())), None);
    }
}
