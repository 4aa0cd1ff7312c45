//! Parses the files of `allow-file` and `deny-file`.

use std::io;

use serde_json::Value;

use crate::config::{Network, NetworkSet};

/// The content of one file.
pub(super) struct NetworkList {
    pub(super) networks: NetworkSet,
    /// The first line whose entry is followed by a comment that starts with an address.
    pub(super) hidden_entry: Option<u32>,
    /// Whether it lacks even a comment, as after a failed download.
    pub(super) is_blank: bool,
}

impl NetworkList {
    /// Parses a network on each line. `verb` is nginx's directive for the entries.
    pub(super) fn parse(text: &str, verb: &str) -> io::Result<Self> {
        let mut networks = Vec::new();
        let mut hidden_entry = None;
        let mut has_ended = false;
        for (number, line) in (1u32..).zip(text.lines()) {
            // After a comment, a bare CR or the zeros of a crash would hide the rest of the file.
            if line.contains(['\r', '\0']) {
                return Err(io::Error::other(format!(
                    "line {number} has a bare CR or a null byte"
                )));
            }
            // The line is not quoted, because the wrong file may have secrets.
            let invalid = || {
                io::Error::other(format!(
                    "line {number} is neither an address nor a network like 10.0.0.0/8, without \
                     bits beyond its prefix, nor one directive like `{verb} 10.0.0.0/8;`"
                ))
            };
            if line.starts_with('{') {
                // Spamhaus DROP, whose last line describes the list.
                let object: Value = serde_json::from_str(line).map_err(|_| invalid())?;
                if object["type"] != "metadata" {
                    let network = object["cidr"].as_str().and_then(|it| it.parse().ok());
                    networks.push(network.ok_or_else(invalid)?);
                }
                continue;
            }
            let (entry, comment) = line.split_once(['#', ';']).unwrap_or((line, ""));
            let next = comment.trim_start().split([' ', '\t', ';', ',']).next().unwrap_or_default();
            let mut words = entry.split_whitespace();
            let network = match [words.next(), words.next(), words.next()] {
                [None, ..] | [Some("default"), Some("0"), None] => continue,
                _ if has_ended => {
                    return Err(io::Error::other(format!(
                        "line {number} follows the rule for `all`"
                    )));
                }
                [Some(network), None, _] => network,
                _ if matches!(next, "allow" | "deny") => return Err(invalid()),
                [Some(word), Some(network), None] if word == verb => network,
                // The opposite rule for all other clients is the default anyway.
                [Some("allow" | "deny"), Some("all"), None] => {
                    has_ended = true;
                    continue;
                }
                [Some(network), Some(count), None] if is_count(network, count) => network,
                _ => return Err(invalid()),
            };
            networks.push(network.parse().map_err(|_| invalid())?);
            hidden_entry = hidden_entry.or_else(|| next.parse::<Network>().ok().map(|_| number));
        }
        Ok(Self {
            networks: NetworkSet::new(&networks),
            hidden_entry,
            is_blank: text.trim().is_empty(),
        })
    }
}

/// Whether the word after a network is a count, or a value of nginx's `geo`. There, 0 makes an
/// exception. `198.51.100.0 24` probably has a prefix length.
fn is_count(network: &str, word: &str) -> bool {
    match word.parse::<u64>() {
        Ok(0) | Err(_) => false,
        Ok(8 | 12..=31) => network.rsplit('.').next() != Some("0"),
        Ok(_) => true,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn downloaded_lists_are_read_and_exceptions_are_never_taken_for_entries() {
        let parse = |text: &str| NetworkList::parse(&text.replace("NET", "192.0.2.0/24"), "deny");
        for text in [
            "NET ; SBL1",
            "  deny NET; # 1\nallow all;\n",
            "default 0;\nNET 1;",
            "# 10.0.0.1\nNET\t12",
            "{\"cidr\":\"NET\",\"sblid\":\"#1\"}\n{\"type\":\"metadata\"}",
        ] {
            let list = parse(text).unwrap();
            assert_eq!(list.networks.longest_match([192, 0, 2, 9].into()), Some(24), "{text}");
            assert_eq!(list.hidden_entry, None, "{text}");
        }
        for text in [
            "allow NET;",
            "NET 0;",
            "192.0.2.0 24",
            "default 1;",
            "NET NET",
            "deny NET; deny ::1;",
            "allow all;\ndeny NET;",
            "{\"error\":\"rate limit\"}",
            "{\"cidr\":\"NET\"",
        ] {
            assert!(parse(text).is_err(), "{text}");
        }
        assert_eq!(parse("::1\nNET; 198.51.100.7").unwrap().hidden_entry, Some(2));
    }
}
