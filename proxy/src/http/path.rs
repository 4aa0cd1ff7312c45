//! Normalizes paths, and determines how upstreams could read them.
//!
//! Servers disagree about `%2F`, backslashes, `;` parameters, null bytes, dot segments and repeated
//! slashes. An *interpretation* is the decoded path that one combination of those choices leads to.

use std::borrow::Cow;

use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};

/// The maximum number of interpretations of one path. Real paths have a handful.
const MAX_INTERPRETATIONS: usize = 256;

/// The limit for all interpretations of one path together, in bytes.
const MAX_INTERPRETATIONS_SIZE: usize = 512 * 1024;

/// The characters that can't appear in a path without percent-encoding (RFC 3986, section 3.3).
const NOT_IN_PATH: &AsciiSet = &CONTROLS
    .add(b' ')
    .add(b'"')
    .add(b'<')
    .add(b'>')
    .add(b'[')
    .add(b']')
    .add(b'^')
    .add(b'`')
    .add(b'{')
    .add(b'|')
    .add(b'}');

/// The distinct interpretations of a path. The first one makes none of the optional changes.
pub(crate) struct Interpretations(Vec<Vec<u8>>);

/// A path has too many interpretations to compare them all.
#[derive(Debug)]
pub(crate) struct TooManyInterpretations;

impl Interpretations {
    /// Returns the interpretations of servers that resolve dot segments and merge slashes after
    /// decoding.
    pub(crate) fn normalized(path: &str) -> Result<Self, TooManyInterpretations> {
        let mut interpretations = Self(vec![decode(path.as_bytes(), |byte| !is_special(byte))]);
        interpretations.add_separators()?;
        interpretations.map(|path| remove_dots(&merge_slashes(path)));
        Ok(interpretations)
    }

    /// Returns the interpretations of servers that normalize a path partly, or not at all.
    pub(crate) fn unnormalized(path: &str) -> Result<Self, TooManyInterpretations> {
        let mut interpretations = Self(vec![path.into()]);
        if is_plain(path) {
            return Ok(interpretations);
        }
        interpretations.branch(remove_dots)?;
        interpretations.map(|path| decode(path, |byte| !is_special(byte)));
        interpretations.branch(remove_dots)?;
        interpretations.add_separators()?;
        interpretations.branch(remove_authority)?;
        interpretations.branch(merge_slashes)?;
        interpretations.branch(remove_dots)?;
        Ok(interpretations)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &[u8]> {
        self.0.iter().map(Vec::as_slice)
    }

    /// Adds interpretations that were derived elsewhere.
    pub(crate) fn extend(&mut self, interpretations: impl Iterator<Item = Vec<u8>>) {
        interpretations.for_each(|interpretation| self.insert(interpretation));
    }

    /// Adds the interpretations that differ in which characters end a segment, and completes the
    /// decoding.
    fn add_separators(&mut self) -> Result<(), TooManyInterpretations> {
        self.branch(remove_parameters)?;
        self.branch(|path| decode(path, |byte| byte == b'/'))?;
        self.branch(replace_backslashes)?;
        self.branch(|path| replace_backslashes(&decode(path, |byte| byte == b'\\')))?;
        self.map(|path| decode(path, |byte| byte != b'/' && is_special(byte)));
        self.branch(remove_parameters)?;
        self.branch(|path| path.split(|&byte| byte == 0).next().unwrap_or_default().to_vec())
    }

    /// Applies a step that every server takes.
    fn map(&mut self, step: impl Fn(&[u8]) -> Vec<u8>) {
        for path in std::mem::take(&mut self.0) {
            self.insert(step(&path));
        }
    }

    /// Applies a step that only some servers take.
    fn branch(&mut self, step: impl Fn(&[u8]) -> Vec<u8>) -> Result<(), TooManyInterpretations> {
        for index in 0..self.0.len() {
            self.insert(step(&self.0[index]));
        }
        let size: usize = self.0.iter().map(Vec::len).sum();
        if self.0.len() > MAX_INTERPRETATIONS || size > MAX_INTERPRETATIONS_SIZE {
            return Err(TooManyInterpretations);
        }
        Ok(())
    }

    fn insert(&mut self, path: Vec<u8>) {
        if !self.0.contains(&path) {
            self.0.push(path);
        }
    }
}

/// Whether all servers read the path exactly as it is written, which is true of most paths.
pub(crate) fn is_plain(path: &str) -> bool {
    let mut previous = 0;
    path.bytes().all(|byte| {
        let starts_segment = std::mem::replace(&mut previous, byte) == b'/';
        !(matches!(byte, b'%' | b'\\' | b';') || (starts_segment && matches!(byte, b'/' | b'.')))
    })
}

/// Decodes the characters whose encoding makes no difference (RFC 3986, section 6.2.2.2). Returns
/// `None` if a `%` starts no valid escape, because decoding could complete one.
pub(crate) fn decode_unreserved(path: &str) -> Option<String> {
    let starts_with_hex = |rest: &str| {
        rest.as_bytes().get(..2).is_some_and(|digits| digits.iter().all(u8::is_ascii_hexdigit))
    };
    let is_unreserved = |byte: u8| byte.is_ascii_alphanumeric() || b"-._~".contains(&byte);
    let is_valid = path.split('%').skip(1).all(starts_with_hex);
    String::from_utf8(decode(path.as_bytes(), is_unreserved)).ok().filter(|_| is_valid)
}

/// Whether some server could find a `.` or `..` segment in the path.
pub(crate) fn may_have_dot_segments(path: &str) -> bool {
    let has_dots = |path: &[u8]| {
        path.split(|&byte| byte == b'/').any(|segment| matches!(segment, b"." | b".."))
    };
    !is_plain(path)
        && !Interpretations::unnormalized(path)
            .is_ok_and(|interpretations| !interpretations.iter().any(has_dots))
}

/// Resolves dot segments, encoded or not, and merges slashes. The other segments keep their
/// percent-encoding.
pub(crate) fn normalize(path: &str) -> Cow<'_, str> {
    if is_plain(path) {
        return Cow::Borrowed(path);
    }
    let segments: Vec<&str> = path
        .split('/')
        .map(|segment| match &*decode(segment.as_bytes(), |byte| byte == b'.') {
            b"." => ".",
            b".." => "..",
            _ => segment,
        })
        .collect();
    let normalized = remove_dots(&merge_slashes(segments.join("/").as_bytes()));
    // Only whole segments were removed, so it is still UTF-8.
    Cow::Owned(String::from_utf8_lossy(&normalized).into_owned())
}

/// Folds an interpretation as Windows does: converts it to lower case, and removes the dots and
/// white space at the end of each segment.
pub(crate) fn fold(path: &[u8]) -> Cow<'_, [u8]> {
    let is_folded = path.iter().all(|byte| byte.is_ascii_graphic() && !byte.is_ascii_uppercase())
        && !path.split(|&byte| byte == b'/').any(|segment| segment.ends_with(b"."));
    if is_folded {
        return Cow::Borrowed(path);
    }
    // Converting to upper case first maps characters such as U+017F to ASCII letters.
    let text = String::from_utf8_lossy(path).to_uppercase().to_lowercase();
    let is_ignored = |c: char| c == '.' || c.is_whitespace() || c.is_control();
    let segments: Vec<&str> = text
        .split('/')
        .map(|segment| match segment.trim_end_matches(is_ignored) {
            "" => segment,
            trimmed => trimmed,
        })
        .collect();
    Cow::Owned(segments.join("/").into_bytes())
}

/// Percent-encodes a configured path.
pub(crate) fn encode(path: &str) -> Cow<'_, str> {
    utf8_percent_encode(path, NOT_IN_PATH).into()
}

/// Removes `prefix`, which is not encoded, from a path that may be.
pub(crate) fn strip_prefix<'a>(path: &'a str, prefix: &str) -> Option<&'a str> {
    let mut rest = path.as_bytes();
    for expected in prefix.bytes() {
        let (byte, len) = match escape_at(rest).filter(|&byte| byte != b'/') {
            Some(byte) => (byte, 3),
            None => (*rest.first()?, 1),
        };
        rest = rest.get(len..).filter(|_| byte == expected)?;
    }
    path.get(path.len() - rest.len()..)
}

/// Whether decoding this byte can change the structure of a path.
fn is_special(byte: u8) -> bool {
    matches!(byte, b'/' | b'\\' | b';' | b'%' | 0)
}

/// Decodes the bytes for which `should_decode` returns true. Invalid encodings stay as they are.
fn decode(mut path: &[u8], should_decode: impl Fn(u8) -> bool) -> Vec<u8> {
    let mut decoded = Vec::with_capacity(path.len());
    while let Some(&first) = path.first() {
        let escaped = escape_at(path).filter(|&byte| should_decode(byte));
        decoded.push(escaped.unwrap_or(first));
        path = &path[if escaped.is_some() { 3 } else { 1 }..];
    }
    decoded
}

/// Returns the byte that is percent-encoded at the start of `text`.
fn escape_at(text: &[u8]) -> Option<u8> {
    let &[b'%', high, low, ..] = text else { return None };
    let digit = |digit: u8| char::from(digit).to_digit(16);
    u8::try_from(digit(high)? << 4 | digit(low)?).ok()
}

fn replace_backslashes(path: &[u8]) -> Vec<u8> {
    path.iter().map(|&byte| if byte == b'\\' { b'/' } else { byte }).collect()
}

/// Cuts each segment at `;`, as servlet containers do.
fn remove_parameters(path: &[u8]) -> Vec<u8> {
    let mut in_parameters = false;
    let is_kept = |byte: &u8| {
        in_parameters = *byte == b';' || (in_parameters && *byte != b'/');
        !in_parameters
    };
    path.iter().copied().filter(is_kept).collect()
}

/// Removes `//host`, as a server does that parses the target as a URL reference.
fn remove_authority(path: &[u8]) -> Vec<u8> {
    if !path.starts_with(b"//") {
        return path.to_vec();
    }
    let rest = path.iter().skip_while(|&&byte| byte == b'/').skip_while(|&&byte| byte != b'/');
    std::iter::once(b'/').chain(rest.skip(1).copied()).collect()
}

fn merge_slashes(path: &[u8]) -> Vec<u8> {
    let mut merged = path.to_vec();
    merged.dedup_by(|byte, previous| *byte == b'/' && *previous == b'/');
    merged
}

/// Resolves dot segments (RFC 3986, section 5.2.4).
fn remove_dots(path: &[u8]) -> Vec<u8> {
    let mut resolved = Vec::with_capacity(path.len());
    let mut ends_with_dots = false;
    for segment in path.split(|&byte| byte == b'/').skip(1) {
        ends_with_dots = matches!(segment, b"." | b"..");
        if segment == b".." {
            resolved.truncate(resolved.iter().rposition(|&byte| byte == b'/').unwrap_or(0));
        } else if !ends_with_dots {
            resolved.push(b'/');
            resolved.extend_from_slice(segment);
        }
    }
    if ends_with_dots || resolved.is_empty() {
        resolved.push(b'/');
    }
    resolved
}

#[cfg(test)]
mod tests {
    use proptest::prelude::{prop_assert, prop_assert_eq, proptest};

    use super::*;

    fn texts(interpretations: &Interpretations) -> Vec<String> {
        interpretations.iter().map(|path| String::from_utf8_lossy(path).into_owned()).collect()
    }

    #[test]
    fn paths_are_normalized() {
        for (path, expected) in [
            ("/", "/"),
            ("/a/b/", "/a/b/"),
            ("//", "/"),
            ("/a//", "/a/"),
            ("/a/./b/../c/..", "/a/"),
            ("/a/%2e%2E/%41%2f%2F", "/%41%2f%2F"),
            ("/..", "/"),
            ("/.a/..b", "/.a/..b"),
        ] {
            assert_eq!(normalize(path), expected, "{path}");
        }
    }

    #[test]
    fn each_choice_of_a_server_gives_a_reading() {
        let normalized = |path| texts(&Interpretations::normalized(path).unwrap());
        assert_eq!(normalized("/a%20b/%252F"), ["/a b/%2F"]);
        assert_eq!(normalized("/a%2Fb;c"), ["/a%2Fb;c", "/a%2Fb", "/a/b;c", "/a/b"]);
        assert!(normalized("/a%2f..\\b;c/d").contains(&"/b/d".to_owned()));
        let unnormalized = texts(&Interpretations::unnormalized("//h/a//../b").unwrap());
        for interpretation in ["//h/a//../b", "//h/a/b", "/h/b", "/a/b", "/b"] {
            assert!(
                unnormalized.contains(&interpretation.to_owned()),
                "{interpretation} in {unnormalized:?}"
            );
        }
    }

    #[test]
    fn the_work_for_one_path_is_limited() {
        assert!(Interpretations::unnormalized(&"/a%20b%2Fc".repeat(6000)).is_ok());
        assert!(Interpretations::normalized(&"/a%2Fb\\c%5Cd%3Be;f".repeat(3000)).is_err());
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
            prop_assert_eq!(normalize(&once).into_owned(), once.clone());
        }

        #[test]
        fn a_plain_path_is_its_only_normalized_reading(path in "/[ab./%;\\\\]{0,6}") {
            if is_plain(&path) {
                prop_assert_eq!(texts(&Interpretations::normalized(&path).unwrap()), [path]);
            }
        }
    }
}
