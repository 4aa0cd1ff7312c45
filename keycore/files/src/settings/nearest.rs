//! Finds the closest known word, for "did you mean" suggestions.

/// The maximum length of a word that is compared, in bytes. The comparison takes quadratic time,
/// and the word may come from an untrusted client.
const MAX_WORD_LEN: usize = 64;

/// Returns the known word closest to `word`, if the edit distance is at most a third of its length.
/// Case, `-` and `_` are ignored.
pub fn nearest<'a>(word: &str, known: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    if word.len() > MAX_WORD_LEN {
        return None;
    }
    let word = normalize(word);
    known
        .into_iter()
        .map(|known| (strsim::osa_distance(&word, &normalize(known)), known))
        .filter(|(distance, known)| distance * 3 <= known.len())
        .min_by_key(|(distance, _)| *distance)
        .map(|(_, known)| known)
}

fn normalize(word: &str) -> String {
    word.chars().filter(|c| !matches!(c, '-' | '_')).flat_map(char::to_lowercase).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn typos_find_the_intended_word() {
        let known = ["host", "cert", "to", "max-requests", "min-tls"];
        for (word, expected) in [
            ("hots", Some("host")),
            ("crt", Some("cert")),
            ("max_requests", Some("max-requests")),
            ("MaxRequests", Some("max-requests")),
            ("min-tsl", Some("min-tls")),
            ("key", None),
            ("", None),
        ] {
            assert_eq!(nearest(word, known), expected, "{word}");
        }
        assert_eq!(nearest(&"host".repeat(1 << 20), known), None);
    }
}
