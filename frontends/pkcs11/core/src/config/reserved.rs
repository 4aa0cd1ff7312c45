//! The text that some programs pass to `C_Initialize` in `pReserved`.

/// Returns the file named by `config=FILE`. The text consists of `name=value` pairs, and values
/// with spaces are quoted. Other pairs, such as those that NSS passes, are ignored.
pub(super) fn config_file(reserved: &str) -> Option<&str> {
    let mut rest = reserved.trim_start();
    while !rest.is_empty() {
        let name_len = rest.find(|c: char| c == '=' || c.is_whitespace()).unwrap_or(rest.len());
        let (name, value) = rest.split_at(name_len);
        let Some(value) = value.strip_prefix('=') else {
            rest = value.trim_start();
            continue;
        };
        let quoted = value.chars().next().filter(|first| matches!(first, '"' | '\''));
        let (value, remainder) = match quoted {
            Some(quote) => value[1..].split_once(quote).unwrap_or((&value[1..], "")),
            None => value.split_at(value.find(char::is_whitespace).unwrap_or(value.len())),
        };
        if name == "config" && !value.is_empty() {
            return Some(value);
        }
        rest = remainder.trim_start();
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn config_file_is_found_among_other_parameters() {
        for (reserved, file) in [
            ("config=/etc/a.toml", Some("/etc/a.toml")),
            (" flags=x config='/with blank/a' b", Some("/with blank/a")),
            ("configdir='sql:/etc/pki config=/no' certPrefix='' config=\"/b\"", Some("/b")),
            ("configdir=/etc/pki", None),
            ("config=", None),
            ("config='/open", Some("/open")),
            ("config", None),
            ("é=ü = =", None),
            ("", None),
        ] {
            assert_eq!(config_file(reserved), file, "{reserved}");
        }
    }
}
