//! Normalizes paths, and determines how other servers could read them.

use std::borrow::Cow;

/// Normalizes a path (RFC 3986, section 6.2.2). Percent-encoded letters, digits and `-._~` are
/// decoded, and dot segments are resolved. Repeated slashes become one, as in most web servers.
pub(super) fn normalize(path: &str) -> Cow<'_, str> {
    let decoded = if path.contains('%') {
        Cow::Owned(decode(path, is_unreserved))
    } else {
        Cow::Borrowed(path)
    };
    let has_dots = decoded.split('/').any(|segment| segment == "." || segment == "..");
    if !has_dots && !decoded.contains("//") {
        return decoded;
    }
    Cow::Owned(without_dots(&decoded))
}

/// Returns the path as seen by a server that decodes `%2F`, treats backslashes like slashes, and
/// cuts segments at `;` or a null byte. `None` if it has no such characters.
pub(super) fn decoded(normalized: &str) -> Option<String> {
    if !normalized.bytes().any(|byte| matches!(byte, b'%' | b'\\' | b';')) {
        return None;
    }
    let decoded = decode(normalized, |_| true).replace('\\', "/");
    let cut = |segment: &str| segment.split([';', '\0']).next().unwrap_or_default().to_owned();
    let cut: Vec<String> = decoded.split('/').map(cut).collect();
    Some(without_dots(&cut.join("/")))
}

/// Whether the path has encoded slashes (or backslashes) as well as characters that may end a
/// segment. Servers handle them in different order, or only some of them, and get different paths.
pub(super) fn depends_on_order(normalized: &str) -> bool {
    let has = |plain: &[u8], encoded: &[&[u8]]| {
        normalized.bytes().any(|byte| plain.contains(&byte))
            || normalized
                .as_bytes()
                .windows(3)
                .any(|window| encoded.iter().any(|code| window.eq_ignore_ascii_case(code)))
    };
    has(b"\\", &[b"%2f", b"%5c"]) && has(b";", &[b"%3b", b"%00"])
}

fn is_unreserved(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || b"-._~".contains(&byte)
}

/// Decodes the bytes for which `should_decode` returns true. Invalid encodings stay as they are,
/// and invalid UTF-8 becomes U+FFFD.
fn decode(path: &str, should_decode: impl Fn(u8) -> bool) -> String {
    let bytes = path.as_bytes();
    let mut decoded = Vec::with_capacity(bytes.len());
    let mut index = 0;
    while index < bytes.len() {
        let encoded = match bytes[index..] {
            [b'%', high, low, ..] => byte_of(high, low).filter(|&byte| should_decode(byte)),
            _ => None,
        };
        decoded.push(encoded.unwrap_or(bytes[index]));
        index += if encoded.is_some() { 3 } else { 1 };
    }
    String::from_utf8(decoded)
        .unwrap_or_else(|error| String::from_utf8_lossy(error.as_bytes()).into_owned())
}

fn byte_of(high: u8, low: u8) -> Option<u8> {
    let digit =
        |digit: u8| char::from(digit).to_digit(16).and_then(|digit| u8::try_from(digit).ok());
    Some(digit(high)? << 4 | digit(low)?)
}

/// Resolves dot segments (RFC 3986, section 5.2.4), and replaces repeated slashes by one.
fn without_dots(path: &str) -> String {
    let mut kept: Vec<&str> = Vec::new();
    let mut ends_with_slash = false;
    for segment in path.split('/') {
        ends_with_slash = matches!(segment, "" | "." | "..");
        match segment {
            "" | "." => {}
            ".." => drop(kept.pop()),
            segment => kept.push(segment),
        }
    }
    let mut path = String::with_capacity(path.len());
    for segment in &kept {
        path.push('/');
        path.push_str(segment);
    }
    if ends_with_slash || kept.is_empty() {
        path.push('/');
    }
    path
}

#[cfg(test)]
mod tests {
    use proptest::prelude::{prop_assert, prop_assert_eq, proptest};

    use super::*;

    #[test]
    fn paths_are_normalized() {
        for (path, expected) in [
            ("/", "/"),
            ("/a/b/", "/a/b/"),
            ("//", "/"),
            ("/a//", "/a/"),
            ("/a/./b/../c/..", "/a/"),
            ("/%41%2f%2F", "/A%2f%2F"),
            ("/..", "/"),
            ("/.a/..b", "/.a/..b"),
        ] {
            assert_eq!(normalize(path), expected, "{path}");
        }
        assert_eq!(decoded("/a/b"), None);
        assert_eq!(decoded("/a%2f..\\b;c/d").as_deref(), Some("/b/d"));
    }

    proptest! {
        #[test]
        fn normalization_is_complete_and_idempotent(path in "/[a./%2eEfF;\\\\]{0,20}") {
            let once = normalize(&path).into_owned();
            prop_assert!(once.starts_with('/'));
            prop_assert!(
                !once.contains("//")
                    && !once.split('/').any(|segment| segment == "." || segment == ".."),
                "{once}"
            );
            if !once.contains('%') {
                prop_assert_eq!(normalize(&once).into_owned(), once.clone());
            }
        }
    }
}
