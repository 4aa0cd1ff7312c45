use unicode_normalization::UnicodeNormalization;
use zeroize::Zeroizing;

use crate::text::utf8;

/// Returns the normal form of a password, however it was typed or saved. Removes a byte order mark
/// and the end of the line, converts UTF-16 to UTF-8, and composes letters (Unicode's NFC), because
/// macOS types `ä` as two characters. Bytes that are no text stay as they are.
///
/// To check a password, try the original bytes first: a password that was set with such bytes in it
/// must still work.
pub fn password(given: &[u8]) -> Zeroizing<Vec<u8>> {
    let mut plain = utf8(given);
    while let Some(b'\n' | b'\r') = plain.last() {
        plain.pop();
    }
    let Ok(text) = core::str::from_utf8(&plain) else { return plain };
    if text.is_ascii() {
        return plain;
    }
    // NFC is at most three times as long (UAX #15, "Maximum expansion"). So the vector never grows,
    // which would leave a copy of the password in memory.
    let mut composed = Zeroizing::new(Vec::with_capacity(plain.len() * 3));
    for character in text.nfc() {
        composed.extend_from_slice(character.encode_utf8(&mut [0; 4]).as_bytes());
    }
    composed
}

/// Returns a hint at what may be wrong with a refused password, for the person who saved it. It
/// describes the form of the file, and reveals nothing of the password itself.
pub fn password_doubt(given: &[u8]) -> Option<&'static str> {
    let password = password(given);
    let Ok(text) = core::str::from_utf8(&password) else {
        return Some(
            "it is not in UTF-8, but perhaps in a code page of Windows: save its file in UTF-8",
        );
    };
    let quoted = |mark: char| text.len() > 1 && text.starts_with(mark) && text.ends_with(mark);
    let invisible =
        |c: char| c.is_control() || matches!(c, '\u{a0}' | '\u{200b}'..='\u{200f}' | '\u{feff}');
    if text.is_empty() {
        Some("it is empty")
    } else if text.contains(['\n', '\r']) {
        Some("it has several lines, all of which are part of it")
    } else if text.trim() != text {
        Some("it has a leading or trailing space, which is part of it")
    } else if quoted('"') || quoted('\'') || text.starts_with(['\u{201c}', '\u{201e}']) {
        Some("it is in quotation marks, which are part of it")
    } else if text.contains(invisible) {
        Some("it contains a non-breaking space or another invisible character")
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_password_is_one_however_it_was_saved() {
        for saved in [
            &b"Abcdefgh-1234567"[..],
            b"Abcdefgh-1234567\n",
            b"Abcdefgh-1234567\r\n",
            b"\xef\xbb\xbfAbcdefgh-1234567\r\n",
        ] {
            assert_eq!(*password(saved), *b"Abcdefgh-1234567");
        }
        let utf16: Vec<u8> =
            "\u{feff}Schlüssel\r\n".encode_utf16().flat_map(u16::to_le_bytes).collect();
        assert_eq!(*password(&utf16), *"Schlüssel".as_bytes());
    }

    #[test]
    fn a_letter_in_two_pieces_is_the_letter() {
        assert_eq!(*password("Schlu\u{308}ssel".as_bytes()), *"Schl\u{fc}ssel".as_bytes());
    }

    #[test]
    fn what_may_not_belong_to_it_is_said() {
        for (given, doubt) in [
            (&b"M\xfcller 1234\n"[..], "UTF-8"),
            (b"\xef\xbb\xbf\r\n", "empty"),
            (b"# of web\nAbcdefgh\n", "lines"),
            (b"Abcdefgh \n", "trailing space"),
            (b"'Abcdefgh'\n", "quotation marks"),
            ("\u{201c}Abcdefgh\u{201d}".as_bytes(), "quotation marks"),
            ("Abcd\u{a0}efgh".as_bytes(), "non-breaking"),
            (b"Abcdefgh\0", "invisible"),
        ] {
            assert!(password_doubt(given).unwrap().contains(doubt), "{doubt}");
        }
        for good in [&b"Abcdefgh\r\n"[..], b"two words", b"it's", "Schl\u{fc}ssel".as_bytes()] {
            assert_eq!(password_doubt(good), None);
        }
    }

    #[test]
    fn blanks_and_other_bytes_belong_to_it() {
        assert_eq!(*password(b" two words "), *b" two words ");
        assert_eq!(*password(b"M\xfcller"), *b"M\xfcller");
    }
}
