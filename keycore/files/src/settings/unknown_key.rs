//! Parses serde's error message about an unknown field.

/// Returns the unknown key and the known ones that serde's message names: ``unknown field `a`,
/// expected one of `b`, `c` ``. Returns `None` for messages about something else.
pub fn unknown_key(message: &str) -> Option<(&str, Vec<&str>)> {
    let mut quoted = message.strip_prefix("unknown field")?.split('`').skip(1).step_by(2);
    Some((quoted.next()?, quoted.collect()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_extracted_from_the_message() {
        for (message, found) in [
            ("unknown field `a`, expected one of `b`, `c`", Some(("a", vec!["b", "c"]))),
            ("unknown field `a`, expected `b`", Some(("a", vec!["b"]))),
            ("unknown field `a`, there are no fields", Some(("a", vec![]))),
            ("missing field `a`", None),
        ] {
            assert_eq!(unknown_key(message), found);
        }
    }
}
