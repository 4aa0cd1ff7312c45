//! Generates other spellings of paths and header names.

use crate::testbed::Random;

const PREFIXES: &[&str] = &[
    "/",
    "/.",
    "/..",
    "//host",
    "/public/..",
    "/public/%2e%2E",
    "/public%2F..",
    "/public/..;",
    "/public\\..",
    "/health/..",
    "/a.css/..",
];

const SEPARATORS: &[&str] = &["//", "/./", "%2F", "\\", "%5c", ";a/", "./", "/x/../", "/%2e/"];

const SUFFIXES: &[&str] =
    &["/", "/", "/.", "/x", "/x/..", "//", ".", ";a", "%00", "%20", "%2F", "?a.css", "#", "/../"];

/// The characters of a header name besides letters and digits (RFC 9110, section 5.6.2). Those
/// that PHP confuses are repeated.
const PUNCTUATION: &[u8] = b"------____....................!#$%&'*+^`|~";

/// Returns `path` with one to three changes.
pub(super) fn path(random: &mut Random, path: &str) -> String {
    let mut path = path.to_owned();
    for _ in 0..*random.pick(&[1, 1, 1, 2, 2, 3]) {
        let index = 1 + random.below(path.len() - 1);
        let is_escaped = path[index.saturating_sub(2)..=index].contains('%');
        match random.below(9) {
            0 => path.insert_str(0, random.pick::<&str>(PREFIXES)),
            1 => {
                let slash = path[..=index].rfind('/').unwrap();
                let separator = if slash == 0 { "//" } else { random.pick::<&str>(SEPARATORS) };
                path.replace_range(slash..=slash, separator);
            }
            2 if !is_escaped => {
                path.replace_range(index..=index, &format!("%{:02x}", path.as_bytes()[index]));
            }
            3 => path[index..].make_ascii_uppercase(),
            4 => path.make_ascii_lowercase(),
            5 if path.ends_with(".php") => path.push_str("/a.css"),
            5 if path.len() > 2 && path.ends_with('/') => _ = path.pop(),
            _ => path.push_str(random.pick::<&str>(SUFFIXES)),
        }
    }
    path
}

/// Returns `name` with other punctuation and case.
pub(super) fn header_name(random: &mut Random, name: &str) -> String {
    let change = |byte: u8| match byte {
        b'-' => *random.pick(PUNCTUATION),
        _ if random.one_in(2) => byte.to_ascii_uppercase(),
        _ => byte,
    };
    name.bytes().map(change).map(char::from).collect()
}
