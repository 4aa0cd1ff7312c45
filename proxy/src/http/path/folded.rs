//! Folds the spellings of a path that lenient servers treat as one.

/// A path in lower case, and without the dots and white space that Windows ignores at the end of a
/// segment. It stands for the path both with and without a trailing slash.
pub(crate) struct Folded {
    /// Always ends with a slash.
    path: Vec<u8>,
    is_slash_added: bool,
}

impl Folded {
    pub(crate) fn new(path: &[u8]) -> Self {
        let converted = (!path.is_ascii()).then(|| fold_non_ascii(path));
        let path = converted.as_deref().unwrap_or(path);
        let mut folded = Vec::with_capacity(path.len() + 1);
        for &byte in path {
            if byte == b'/' {
                trim_segment(&mut folded);
            }
            folded.push(byte.to_ascii_lowercase());
        }
        let is_slash_added = !folded.ends_with(b"/");
        if is_slash_added {
            trim_segment(&mut folded);
            folded.push(b'/');
        }
        Self { path: folded, is_slash_added }
    }

    pub(crate) fn with_slash(&self) -> &[u8] {
        &self.path
    }

    /// Returns the path without its trailing slash. It is empty for `/`.
    pub(crate) fn without_slash(&self) -> &[u8] {
        &self.path[..self.path.len() - 1]
    }

    /// Whether the original path had no trailing slash.
    pub(crate) fn is_slash_added(&self) -> bool {
        self.is_slash_added
    }
}

/// Converts the characters outside of ASCII to lower case, and such white space and control
/// characters to spaces. Invalid UTF-8 stays as it is.
pub(crate) fn fold_non_ascii(text: &[u8]) -> Vec<u8> {
    let mut folded = Vec::with_capacity(text.len());
    for chunk in text.utf8_chunks() {
        for c in chunk.valid().chars() {
            if c.is_ascii() {
                folded.push(c as u8);
            } else if c.is_whitespace() || c.is_control() {
                folded.push(b' ');
            } else {
                // Converting to upper case first maps characters such as U+017F to ASCII letters.
                for c in c.to_uppercase().flat_map(char::to_lowercase) {
                    folded.extend_from_slice(c.encode_utf8(&mut [0; 4]).as_bytes());
                }
            }
        }
        folded.extend_from_slice(chunk.invalid());
    }
    folded
}

/// Removes the ignored characters from the end of the last segment, unless it has no others.
#[inline]
fn trim_segment(path: &mut Vec<u8>) {
    let last = path.iter().rposition(|&byte| !matches!(byte, 0..=b' ' | b'.' | 0x7f));
    if let Some(last) = last.filter(|&last| path[last] != b'/') {
        path.truncate(last + 1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spellings_of_a_path_fold_to_one() {
        for (path, expected) in [
            ("/", ""),
            ("/A/b/", "/a/b"),
            ("/A. /b.\n", "/a/b"),
            ("/../.../.a", "/../.../.a"),
            ("/\u{17f}\u{212a}Ä\u{a0}", "/skä"),
        ] {
            assert_eq!(Folded::new(path.as_bytes()).without_slash(), expected.as_bytes(), "{path}");
        }
        assert_eq!(Folded::new(b"/\xc4A").with_slash(), b"/\xc4a/");
    }
}
