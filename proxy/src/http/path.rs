//! Normalizes paths, and determines how upstreams could read them.
//!
//! Servers disagree about `%2F`, backslashes, `;` parameters, null bytes, dot segments and repeated
//! slashes. An *interpretation* is the decoded path that one combination of those choices leads to.

mod budget;
mod folded;

use std::borrow::Cow;

use crate::script_name::is_script_extension;

pub(crate) use budget::{Budget, TooManyInterpretations};
pub(crate) use folded::{Folded, fold_non_ascii};
pub(crate) use hsm_proxy_config::url_path::encode;

/// The distinct interpretations of a path. The first one makes none of the optional changes.
pub(crate) struct Interpretations<'a>(Vec<Cow<'a, [u8]>>);

/// A change that servers make to a path.
#[derive(Clone, Copy)]
struct Step {
    /// A quick test that is true of every path that `apply` would change.
    applies: fn(&[u8]) -> bool,
    apply: fn(&[u8]) -> Vec<u8>,
}

const DECODE_ORDINARY: Step = Step {
    applies: |path| path.contains(&b'%'),
    apply: |path| decode(path, |byte| !is_special(byte)),
};
const REMOVE_AUTHORITY: Step =
    Step { applies: |path| path.starts_with(b"//"), apply: remove_authority };
const MERGE_SLASHES: Step =
    Step { applies: |path| follows_slash(path, b'/'), apply: merge_slashes };
const REMOVE_DOTS: Step = Step { applies: |path| follows_slash(path, b'.'), apply: remove_dots };
const REMOVE_PARAMETERS: Step =
    Step { applies: |path| path.contains(&b';'), apply: remove_parameters };
const REPLACE_BACKSLASHES: Step =
    Step { applies: |path| path.contains(&b'\\'), apply: replace_backslashes };
const DECODE_SLASHES: Step =
    Step { applies: |path| path.contains(&b'%'), apply: |path| decode(path, |byte| byte == b'/') };
const DECODE_BACKSLASHES: Step = Step {
    applies: |_| true,
    apply: |path| replace_backslashes(&decode(path, |byte| byte == b'\\')),
};
const DECODE_REST: Step = Step {
    applies: |path| path.contains(&b'%'),
    apply: |path| decode(path, |byte| byte != b'/' && is_special(byte)),
};
const CUT_AT_NULL: Step = Step {
    applies: |path| path.contains(&0),
    apply: |path| path.split(|&byte| byte == 0).next().unwrap_or_default().to_vec(),
};

impl<'a> Interpretations<'a> {
    /// Returns the interpretations of servers that resolve dot segments and merge slashes after
    /// decoding.
    pub(crate) fn normalized(
        path: &'a str,
        budget: &Budget,
    ) -> Result<Self, TooManyInterpretations> {
        let mut interpretations = Self(vec![path.as_bytes().into()]);
        interpretations.map(DECODE_ORDINARY, budget)?;
        interpretations.add_separators(budget)?;
        interpretations.map(MERGE_SLASHES, budget)?;
        interpretations.map(REMOVE_DOTS, budget)?;
        Ok(interpretations)
    }

    /// Returns the interpretations of servers that normalize a path partly, or not at all.
    pub(crate) fn unnormalized(
        path: &'a str,
        budget: &Budget,
    ) -> Result<Self, TooManyInterpretations> {
        let mut interpretations = Self(vec![path.as_bytes().into()]);
        if is_plain(path) {
            return Ok(interpretations);
        }
        interpretations.branch(REMOVE_DOTS, budget)?;
        interpretations.map(DECODE_ORDINARY, budget)?;
        interpretations.branch(REMOVE_DOTS, budget)?;
        interpretations.add_separators(budget)?;
        interpretations.branch(REMOVE_AUTHORITY, budget)?;
        interpretations.branch(MERGE_SLASHES, budget)?;
        // A URL parser resolves dot segments, and a router may merge slashes after it.
        let first_resolved = interpretations.0.len();
        interpretations.branch(REMOVE_DOTS, budget)?;
        interpretations.branch_from(first_resolved, MERGE_SLASHES, budget)?;
        Ok(interpretations)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &[u8]> {
        self.0.iter().map(|path| &**path)
    }

    /// Adds interpretations that were derived elsewhere.
    pub(crate) fn extend(&mut self, interpretations: impl Iterator<Item = Vec<u8>>) {
        interpretations.for_each(|interpretation| self.insert(interpretation.into()));
    }

    /// Adds the interpretations that differ in which characters end a segment, and completes the
    /// decoding.
    fn add_separators(&mut self, budget: &Budget) -> Result<(), TooManyInterpretations> {
        // The other interpretations have only lost segments of the first.
        let escaped = escaped_bytes(&self.0[0]);
        let is_escaped = |byte: u8| escaped >> byte & 1 == 1;
        self.branch(REMOVE_PARAMETERS, budget)?;
        if is_escaped(b'/') {
            self.branch(DECODE_SLASHES, budget)?;
        }
        self.branch(REPLACE_BACKSLASHES, budget)?;
        if is_escaped(b'\\') {
            self.branch(DECODE_BACKSLASHES, budget)?;
        }
        if [b'\\', b';', b'%', 0].into_iter().any(is_escaped) {
            self.map(DECODE_REST, budget)?;
        }
        self.branch(REMOVE_PARAMETERS, budget)?;
        self.branch(CUT_AT_NULL, budget)
    }

    /// Applies a step that every server takes.
    fn map(&mut self, step: Step, budget: &Budget) -> Result<(), TooManyInterpretations> {
        if self.iter().any(step.applies) {
            for path in std::mem::take(&mut self.0) {
                self.insert(step.run(&path, budget)?.map_or(path, Cow::Owned));
            }
        }
        Ok(())
    }

    /// Applies a step that only some servers take.
    fn branch(&mut self, step: Step, budget: &Budget) -> Result<(), TooManyInterpretations> {
        self.branch_from(0, step, budget)
    }

    /// Like [`Self::branch`], for the interpretations from index `start` on.
    fn branch_from(
        &mut self,
        start: usize,
        step: Step,
        budget: &Budget,
    ) -> Result<(), TooManyInterpretations> {
        for index in start..self.0.len() {
            if let Some(changed) = step.run(&self.0[index], budget)? {
                self.insert(changed.into());
            }
        }
        Ok(())
    }

    fn insert(&mut self, path: Cow<'a, [u8]>) {
        if !self.0.contains(&path) {
            self.0.push(path);
        }
    }
}

impl Step {
    /// Returns the changed path, or `None` if the step does not apply.
    fn run(self, path: &[u8], budget: &Budget) -> Result<Option<Vec<u8>>, TooManyInterpretations> {
        if !(self.applies)(path) {
            return Ok(None);
        }
        budget.charge_pass(path)?;
        Ok(Some((self.apply)(path)))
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
    let is_valid = path.split('%').skip(1).all(starts_with_hex);
    String::from_utf8(with_unreserved_decoded(path)).ok().filter(|_| is_valid)
}

/// Like [`decode_unreserved`], but invalid escapes stay as they are.
pub(crate) fn with_unreserved_decoded(text: &str) -> Vec<u8> {
    decode(text.as_bytes(), |byte| byte.is_ascii_alphanumeric() || b"-._~".contains(&byte))
}

/// Whether the path stays below the root once it is decoded, and has neither `%00` nor an invalid
/// escape.
pub(crate) fn is_valid(path: &str) -> bool {
    if is_plain(path) {
        return true;
    }
    let path = path.as_bytes();
    let descend = |depth: usize, segment: &[u8]| match segment {
        b"" | b"." => Some(depth),
        b".." => depth.checked_sub(1),
        _ => Some(depth + 1),
    };
    memchr::memchr_iter(b'%', path).all(|at| escape_at(&path[at..]).is_some_and(|byte| byte != 0))
        && decode(path, |_| true).split(|&byte| byte == b'/').try_fold(0, descend).is_some()
}

/// Whether some server could find a `.` or `..` segment in the path.
pub(crate) fn may_have_dot_segments(path: &str) -> bool {
    let has_dots = |path: &[u8]| {
        path.split(|&byte| byte == b'/').any(|segment| matches!(segment, b"." | b".."))
    };
    !is_plain(path)
        && !Interpretations::unnormalized(path, &Budget::new(path))
            .is_ok_and(|interpretations| !interpretations.iter().any(has_dots))
}

/// Whether [`normalize`] would merge slashes, and no server could find a dot segment.
pub(crate) fn has_only_extra_slashes(path: &str) -> bool {
    path.contains("//") && !may_have_dot_segments(path)
}

/// Returns a percent-encoded path with only its unreserved characters decoded. `None` if it has no
/// escapes, or if some server could drop a part of it, as after `..` or `;`.
pub(crate) fn encoded_form(path: &str) -> Option<String> {
    let decoded = path.contains('%').then(|| decode(path.as_bytes(), |_| true))?;
    let may_shrink = decoded.starts_with(b"//")
        || decoded.iter().any(|byte| matches!(byte, b';' | b'\\' | 0))
        || decoded.split(|&byte| byte == b'/').any(|segment| matches!(segment, b"." | b".."));
    decode_unreserved(path).filter(|_| !may_shrink)
}

/// Resolves dot segments, encoded or not, and merges slashes. The other segments keep their
/// percent-encoding.
pub(crate) fn normalize(path: &str) -> Cow<'_, str> {
    if is_plain(path) {
        return Cow::Borrowed(path);
    }
    let segments: Vec<&str> = path
        .split('/')
        .map(|segment| match segment.as_bytes() {
            [b'%', b'2', b'e' | b'E'] => ".",
            [b'.', b'%', b'2', b'e' | b'E']
            | [b'%', b'2', b'e' | b'E', b'.']
            | [b'%', b'2', b'e' | b'E', b'%', b'2', b'e' | b'E'] => "..",
            _ => segment,
        })
        .collect();
    let normalized = remove_dots(&merge_slashes(segments.join("/").as_bytes()));
    // Only whole segments were removed, so it is still UTF-8.
    Cow::Owned(String::from_utf8_lossy(&normalized).into_owned())
}

/// Returns the prefixes of an interpretation that a server could run as a script, with the rest in
/// `PATH_INFO` (RFC 3875, section 4.1.5): `/a.php` for `/a.php/b`.
pub(crate) fn scripts(path: &[u8]) -> impl Iterator<Item = &[u8]> {
    // Most paths have no dot before their last slash.
    let end = memchr::memrchr(b'/', path).filter(|&slash| path[..slash].contains(&b'.'));
    let mut has_extension = false;
    path[..end.map_or(0, |slash| slash + 1)].iter().enumerate().filter_map(move |(index, &byte)| {
        has_extension |= byte == b'.' && is_script_extension(&path[index + 1..]);
        (byte == b'/' && std::mem::take(&mut has_extension)).then(|| &path[..index])
    })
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
    let mut decoded = path.to_vec();
    let buffer = decoded.as_mut_slice();
    let mut len = 0;
    while let [first, rest @ ..] = path {
        (buffer[len], path) = match escape_at(path) {
            Some(byte) if should_decode(byte) => (byte, &rest[2..]),
            _ => (*first, rest),
        };
        len += 1;
    }
    decoded.truncate(len);
    decoded
}

/// Returns the byte that is percent-encoded at the start of `text`.
#[inline]
pub(crate) fn escape_at(text: &[u8]) -> Option<u8> {
    let &[b'%', high, low, ..] = text else { return None };
    if !high.is_ascii_hexdigit() || !low.is_ascii_hexdigit() {
        return None;
    }
    // Letters have bit 6 set, and count from 1 in their low bits.
    let value = |digit: u8| (digit & 0xf) + 9 * (digit >> 6);
    Some(value(high) << 4 | value(low))
}

/// Returns the ASCII characters that are percent-encoded in a path, as a bit set.
fn escaped_bytes(path: &[u8]) -> u128 {
    let escaped = memchr::memchr_iter(b'%', path).filter_map(|index| escape_at(&path[index..]));
    escaped.filter(u8::is_ascii).fold(0, |set, byte| set | 1 << byte)
}

/// Whether a segment starts with `byte`.
fn follows_slash(path: &[u8], byte: u8) -> bool {
    memchr::memmem::find(path, &[b'/', byte]).is_some()
}

fn replace_backslashes(path: &[u8]) -> Vec<u8> {
    let mut replaced = path.to_vec();
    let mut rest = replaced.as_mut_slice();
    while let [byte, tail @ ..] = rest {
        *byte = if *byte == b'\\' { b'/' } else { *byte };
        rest = tail;
    }
    replaced
}

/// Cuts each segment at `;`, as servlet containers do.
fn remove_parameters(path: &[u8]) -> Vec<u8> {
    let mut in_parameters = false;
    filter(path, |byte| {
        in_parameters = (byte == b';') | (in_parameters & (byte != b'/'));
        !in_parameters
    })
}

/// Removes `//host`, as a server does that parses the target as a URL reference.
fn remove_authority(path: &[u8]) -> Vec<u8> {
    let host = &path[path.iter().position(|&byte| byte != b'/').unwrap_or(path.len())..];
    memchr::memchr(b'/', host).map_or(&b"/"[..], |end| &host[end..]).to_vec()
}

pub(super) fn merge_slashes(path: &[u8]) -> Vec<u8> {
    let mut follows_slash = false;
    filter(path, |byte| {
        let is_repeated = follows_slash & (byte == b'/');
        follows_slash = byte == b'/';
        !is_repeated
    })
}

/// Resolves dot segments (RFC 3986, section 5.2.4).
fn remove_dots(path: &[u8]) -> Vec<u8> {
    let mut rest = &path[memchr::memchr(b'/', path).unwrap_or(path.len())..];
    let mut resolved = rest.to_vec();
    let buffer = resolved.as_mut_slice();
    let mut len = 0;
    loop {
        rest = match rest {
            [] => break,
            [b'/', b'.'] => b"/",
            [b'/', b'.', b'/', ..] => &rest[2..],
            [b'/', b'.', b'.', tail @ ..] if matches!(tail, [] | [b'/', ..]) => {
                len = memchr::memrchr(b'/', &buffer[..len]).unwrap_or(0);
                if tail.is_empty() { b"/" } else { tail }
            }
            [byte, tail @ ..] => {
                buffer[len] = *byte;
                len += 1;
                tail
            }
        };
    }
    resolved.truncate(len);
    if resolved.is_empty() {
        resolved.push(b'/');
    }
    resolved
}

/// Returns the bytes for which `is_kept` returns true. The loop has no branch that depends on them,
/// so that a pass costs the same for any path, as the [`Budget`] assumes.
#[inline]
fn filter(mut path: &[u8], mut is_kept: impl FnMut(u8) -> bool) -> Vec<u8> {
    let mut kept = path.to_vec();
    let buffer = kept.as_mut_slice();
    let mut len = 0;
    while let [byte, rest @ ..] = path {
        buffer[len] = *byte;
        len += usize::from(is_kept(*byte));
        path = rest;
    }
    kept.truncate(len);
    kept
}

#[cfg(test)]
mod tests {
    use proptest::prelude::{prop_assert, prop_assert_eq, proptest};

    use super::*;

    fn texts<'a>(paths: impl Iterator<Item = &'a [u8]>) -> Vec<String> {
        paths.map(|path| String::from_utf8_lossy(path).into_owned()).collect()
    }

    fn normalized(path: &str) -> Vec<String> {
        texts(Interpretations::normalized(path, &Budget::new(path)).unwrap().iter())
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
        assert_eq!(normalized("/a%20b/%252F"), ["/a b/%2F"]);
        assert_eq!(normalized("/a%2Fb;c"), ["/a%2Fb;c", "/a%2Fb", "/a/b;c", "/a/b"]);
        assert!(normalized("/a%2f..\\b;c/d").contains(&"/b/d".to_owned()));
        let path = "//h/a//../b";
        let unnormalized =
            texts(Interpretations::unnormalized(path, &Budget::new(path)).unwrap().iter());
        for interpretation in ["//h/a//../b", "//h/a/b", "/h/b", "/a/b", "/b"] {
            assert!(
                unnormalized.contains(&interpretation.to_owned()),
                "{interpretation} in {unnormalized:?}"
            );
        }
    }

    #[test]
    fn the_work_for_one_path_is_limited() {
        let is_read = |path: &str| Interpretations::unnormalized(path, &Budget::new(path)).is_ok();
        assert!(is_read(&"/a%20b%2Fc".repeat(6000)));
        assert!(!is_read(&("/a".repeat(9000) + "/x%2Fb\\c%5Cd%3Be;f/g/../h/%2e%2e//i%00")));
    }

    #[test]
    fn a_script_ends_at_the_next_slash() {
        let scripts = |path: &str| texts(scripts(path.as_bytes()));
        assert_eq!(scripts("/a.PHP5/b.c/d.aspx./e.php"), ["/a.PHP5", "/a.PHP5/b.c/d.aspx."]);
        assert_eq!(scripts("/v1.0/php/a.php"), [""; 0]);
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
        fn dots_are_removed_by_segment(path in "/[a./]{0,12}") {
            let mut segments = Vec::new();
            for segment in path.split('/').skip(1) {
                match segment {
                    "." => {}
                    ".." => drop(segments.pop()),
                    _ => segments.push(segment),
                }
            }
            segments.extend((path.ends_with("/.") || path.ends_with("/..")).then_some(""));
            let expected = format!("/{}", segments.join("/"));
            prop_assert_eq!(remove_dots(path.as_bytes()), expected.into_bytes());
        }

        #[test]
        fn decoding_agrees_with_percent_encoding(path in "[%09afAFgG/]{0,12}") {
            let expected: Vec<_> = percent_encoding::percent_decode_str(&path).collect();
            prop_assert_eq!(decode(path.as_bytes(), |_| true), expected);
        }

        #[test]
        fn a_plain_path_is_its_only_normalized_reading(path in "/[ab./%;\\\\]{0,6}") {
            if is_plain(&path) {
                prop_assert_eq!(normalized(&path), [path]);
            }
        }
    }
}
