//! Finds the TOML key that an error position belongs to.

/// Returns the bare key at the start of the TOML line that contains the byte offset `position`, if
/// there is one.
pub fn key_on_line(text: &str, position: usize) -> Option<&str> {
    let begin = text.get(..position)?.rfind('\n').map_or(0, |end| end + 1);
    let (key, _) = text[begin..].lines().next()?.split_once('=')?;
    let key = key.trim();
    let is_bare = |c: char| c.is_ascii_alphanumeric() || c == '-' || c == '_';
    (!key.is_empty() && key.chars().all(is_bare)).then_some(key)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_belongs_to_the_key_before_it() {
        let text = "[table]\nreplicas = 2\r\nuids = [1, 2]\n\"a b\" = 1\n";
        for (value, key) in [("2\r", Some("replicas")), ("2]", Some("uids")), ("1\n", None)] {
            assert_eq!(key_on_line(text, text.find(value).unwrap()), key, "{value}");
        }
        assert_eq!((key_on_line(text, 0), key_on_line(text, text.len())), (None, None));
        assert_eq!(key_on_line(text, 1000), None);
    }
}
