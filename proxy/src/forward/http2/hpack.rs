//! Just enough HPACK (RFC 7541) to find the `:path` in a header block without the dynamic table.
//! QPACK reuses the integer and string encodings.

mod table;

use std::borrow::Cow;

pub(super) use table::{TABLE_SIZE, Table};

/// A `:path` that is encoded as a literal.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Path {
    /// The range of the string literal in the block, including its length prefix.
    pub(crate) start: usize,
    pub(crate) end: usize,
    /// Whether the path is added to the dynamic table, so that later requests can refer to it.
    pub(crate) is_indexed: bool,
    /// The path as the client wrote it.
    pub(crate) text: Vec<u8>,
}

/// The result of the search for a path.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum PathSearch {
    /// A quick check found no bytes that h2 rejects, or the path is not a literal.
    Plain,
    /// The path may contain bytes that h2 rejects, or equal a placeholder.
    Suspicious(Path),
    /// The block ends before the path does.
    Truncated,
}

/// How many fields are searched. Pseudo-headers such as `:path` come first (RFC 9113, section
/// 8.3.1), preceded only by table size updates.
const MAX_FIELDS_SEARCHED: usize = 8;

/// How many bytes follow the prefix of a 62-bit integer at most.
pub(crate) const MAX_CONTINUATION_LEN: usize = 9;

/// Indexes of the static table: the entries for `:path`, the last pseudo-header of requests, and
/// the last entry.
const PATH_INDEXES: [usize; 2] = [4, 5];
const LAST_PSEUDO: usize = 7;
const LAST_STATIC: usize = 61;

/// Searches the first fields of a header block for `:path`.
pub(crate) fn find_path(block: &[u8]) -> PathSearch {
    let mut rest = Reader { bytes: block, offset: 0 };
    for _ in 0..MAX_FIELDS_SEARCHED {
        match rest.field() {
            Some(Field::Other) => {}
            Some(Field::Regular) => return PathSearch::Plain,
            Some(Field::Path { start, is_indexed, is_huffman, value }) => {
                let end = rest.offset;
                let suspicious = if is_huffman {
                    has_long_code(value)
                } else {
                    crate::forward::raw_target::may_need_encoding(value)
                        || super::raw_paths::may_be_short_placeholder(value)
                };
                if !suspicious {
                    return PathSearch::Plain;
                }
                let text = if is_huffman { huffman::decode(value) } else { Some(value.to_vec()) };
                return text.map_or(PathSearch::Plain, |text| {
                    PathSearch::Suspicious(Path { start, end, is_indexed, text })
                });
            }
            None => return PathSearch::Truncated,
        }
    }
    PathSearch::Plain
}

/// Whether a complete header block has exactly one field.
pub(crate) fn has_one_field(block: &[u8]) -> bool {
    let mut rest = Reader { bytes: block, offset: 0 };
    !block.is_empty() && rest.field().is_some() && rest.offset == block.len()
}

/// Writes a string without compression (section 5.2).
pub(crate) fn write_string(text: &[u8], out: &mut Vec<u8>) {
    write_integer(0, 7, text.len(), out);
    out.extend_from_slice(text);
}

/// Writes an integer whose prefix is the low `prefix` bits of the byte `first` (section 5.1).
pub(crate) fn write_integer(first: u8, prefix: u32, value: usize, out: &mut Vec<u8>) {
    let max = (1 << prefix) - 1;
    out.push(first | value.min(max) as u8);
    if let Some(mut rest) = value.checked_sub(max) {
        while rest >= 128 {
            out.push(rest as u8 | 0x80);
            rest >>= 7;
        }
        out.push(rest as u8);
    }
}

enum Field<'a> {
    Path {
        start: usize,
        is_indexed: bool,
        is_huffman: bool,
        value: &'a [u8],
    },
    /// Another pseudo-header, or a table size update.
    Other,
    /// A regular header, which ends the pseudo-headers, or a path from the static table.
    Regular,
}

/// Reads integers and strings. Each method returns `None` if the input is truncated.
pub(crate) struct Reader<'a> {
    bytes: &'a [u8],
    offset: usize,
}

impl<'a> Reader<'a> {
    pub(crate) fn new(bytes: &'a [u8]) -> Self {
        Self { bytes, offset: 0 }
    }

    pub(crate) fn peek(&self) -> Option<u8> {
        self.bytes.get(self.offset).copied()
    }

    /// Reads and decodes a string whose length has a `prefix`-bit prefix.
    pub(crate) fn text(&mut self, prefix: u32) -> Option<Cow<'a, [u8]>> {
        match self.string_with(prefix)? {
            (true, code) => huffman::decode(code).map(Cow::Owned),
            (false, text) => Some(Cow::Borrowed(text)),
        }
    }

    /// Reads the next field. `None` if the block ends before the field does.
    fn field(&mut self) -> Option<Field<'a>> {
        let first = *self.bytes.get(self.offset)?;
        let (prefix, has_value) = match first {
            0x80.. => (7, false),
            0x40.. => (6, true),
            // Dynamic table size update.
            0x20.. => {
                self.integer(5)?;
                return Some(Field::Other);
            }
            _ => (4, true),
        };
        let index = self.integer(prefix)?;
        if !has_value {
            let is_regular =
                PATH_INDEXES.contains(&index) || (index > LAST_PSEUDO && index <= LAST_STATIC);
            return Some(if is_regular { Field::Regular } else { Field::Other });
        }
        let is_path = if index == 0 {
            let (is_huffman, name) = self.string()?;
            let is_path_name = |name: &[u8]| name == b":path";
            if is_huffman {
                name.len() <= 8 && huffman::decode(name).is_some_and(|name| is_path_name(&name))
            } else {
                is_path_name(name)
            }
        } else {
            PATH_INDEXES.contains(&index)
        };
        let start = self.offset;
        let (is_huffman, value) = self.string()?;
        Some(match is_path {
            true => Field::Path { start, is_indexed: first & 0xc0 == 0x40, is_huffman, value },
            false if index > LAST_PSEUDO && index <= LAST_STATIC => Field::Regular,
            false => Field::Other,
        })
    }

    fn string(&mut self) -> Option<(bool, &'a [u8])> {
        self.string_with(7)
    }

    fn string_with(&mut self, prefix: u32) -> Option<(bool, &'a [u8])> {
        let is_huffman = self.peek()? >> prefix & 1 != 0;
        let length = self.integer(prefix)?;
        let value = self.bytes.get(self.offset..self.offset.checked_add(length)?)?;
        self.offset += length;
        Some((is_huffman, value))
    }

    /// Skips an integer of up to 62 bits, as QPACK allows (RFC 9204, section 4.1.1). Also returns
    /// `None` if it is longer.
    pub(crate) fn skip_integer(&mut self, prefix: u32) -> Option<()> {
        let max = u8::MAX >> (8 - prefix);
        let (first, rest) = self.bytes.get(self.offset..)?.split_first()?;
        if first & max == max {
            let last = rest.iter().take(MAX_CONTINUATION_LEN).position(|byte| byte & 0x80 == 0)?;
            self.offset += last + 1;
        }
        self.offset += 1;
        Some(())
    }

    /// Reads an integer (section 5.1). Valid ones need at most three bytes after the first.
    pub(crate) fn integer(&mut self, prefix: u32) -> Option<usize> {
        let max = (1_usize << prefix) - 1;
        let mut value = usize::from(*self.bytes.get(self.offset)?) & max;
        self.offset += 1;
        if value < max {
            return Some(value);
        }
        for shift in [0, 7, 14, 21] {
            let byte = *self.bytes.get(self.offset)?;
            self.offset += 1;
            value += usize::from(byte & 0x7f) << shift;
            if byte & 0x80 == 0 {
                return Some(value);
            }
        }
        // Either h2 rejects this integer, or the field is longer than any block.
        Some(usize::MAX / 2)
    }
}

/// Whether `value` contains seven consecutive one bits. The Huffman codes of all characters that
/// are illegal in a request target start that way. Apart from the final padding, few other
/// character sequences contain that pattern.
fn has_long_code(value: &[u8]) -> bool {
    let mut bits = 0_u32;
    value.iter().any(|&byte| {
        bits = (bits << 8 | u32::from(byte)) & 0xffff;
        let two = bits & bits >> 1;
        let four = two & two >> 2;
        four & four >> 3 != 0
    })
}

/// The Huffman code of appendix B. It is canonical: the lengths determine the codes.
mod huffman {
    /// The length of each byte's code. The end-of-string symbol is missing; its code is the last
    /// one.
    const LENGTHS: [u8; 256] = [
        13, 23, 28, 28, 28, 28, 28, 28, 28, 24, 30, 28, 28, 30, 28, 28, 28, 28, 28, 28, 28, 28, 30,
        28, 28, 28, 28, 28, 28, 28, 28, 28, 6, 10, 10, 12, 13, 6, 8, 11, 10, 10, 8, 11, 8, 6, 6, 6,
        5, 5, 5, 6, 6, 6, 6, 6, 6, 6, 7, 8, 15, 6, 12, 10, 13, 6, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7,
        7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 8, 7, 8, 13, 19, 13, 14, 6, 15, 5, 6, 5, 6, 5, 6, 6, 6, 5,
        7, 7, 6, 6, 6, 5, 6, 7, 6, 5, 5, 6, 7, 7, 7, 7, 7, 15, 11, 14, 13, 28, 20, 22, 20, 20, 22,
        22, 22, 23, 22, 23, 23, 23, 23, 23, 24, 23, 24, 24, 22, 23, 24, 23, 23, 23, 23, 21, 22, 23,
        22, 23, 23, 24, 22, 21, 20, 22, 22, 23, 23, 21, 23, 22, 22, 24, 21, 22, 23, 23, 21, 21, 22,
        21, 23, 22, 23, 23, 20, 22, 22, 22, 23, 22, 22, 23, 26, 26, 20, 19, 22, 23, 22, 25, 26, 26,
        26, 27, 27, 26, 24, 25, 19, 21, 26, 27, 27, 26, 27, 24, 21, 21, 26, 26, 28, 27, 27, 27, 20,
        24, 20, 21, 22, 21, 21, 23, 22, 22, 25, 25, 24, 24, 26, 23, 26, 27, 26, 26, 27, 27, 27, 27,
        27, 28, 27, 27, 27, 27, 27, 26,
    ];

    const MAX_CODE_LEN: usize = 30;

    /// The symbols in the order of their codes, and the number of codes of each length.
    const TABLE: ([u8; 256], [u16; MAX_CODE_LEN + 1]) = {
        let mut symbols = [0; 256];
        let mut counts = [0; MAX_CODE_LEN + 1];
        let mut length = 0;
        let mut next_slot = 0;
        while length <= MAX_CODE_LEN {
            let mut symbol = 0;
            while symbol < 256 {
                if LENGTHS[symbol] as usize == length {
                    symbols[next_slot] = symbol as u8;
                    counts[length] += 1;
                    next_slot += 1;
                }
                symbol += 1;
            }
            length += 1;
        }
        (symbols, counts)
    };

    /// Decodes a string. `None` if it is invalid.
    pub(super) fn decode(bytes: &[u8]) -> Option<Vec<u8>> {
        let (symbols, counts) = &TABLE;
        let mut text = Vec::with_capacity(bytes.len() * 8 / 5);
        // `code` holds the `length` bits read so far. `first` is the first code of that length, and
        // `index` the position of its symbol.
        let mut code = 0_u32;
        let mut length = 0;
        let mut first = 0;
        let mut index = 0;
        for bit in bytes.iter().flat_map(|byte| (0..8).rev().map(move |shift| byte >> shift & 1)) {
            code = code << 1 | u32::from(bit);
            first <<= 1;
            length += 1;
            let count = u32::from(*counts.get(length)?);
            if code - first < count {
                text.push(symbols[index + (code - first) as usize]);
                (code, length, first, index) = (0, 0, 0, 0);
            } else {
                first += count;
                index += count as usize;
            }
        }
        // The padding consists of the first bits of the longest code.
        let is_padding = length < 8 && code == (1 << length) - 1;
        is_padding.then_some(text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Uses blocks of RFC 7541, appendix C, and others.
    #[test]
    fn literal_paths_are_found() {
        let path = |start, end, is_indexed| {
            PathSearch::Suspicious(Path { start, end, is_indexed, text: b"/?\"a\"".to_vec() })
        };
        // C.4.1, with `/` from the static table and a compressed host name.
        let indexed = b"\x82\x86\x84\x41\x8c\xf1\xe3\xc2\xe5\xf2\x3a\x6b\xa0\xab\x90\xf4\xff";
        assert_eq!(find_path(indexed), PathSearch::Plain);
        // C.2.2, and then the same with a suspicious path.
        assert_eq!(find_path(b"\x04\x0c/sample/path"), PathSearch::Plain);
        for (first, name) in [
            (0x04, &b""[..]),
            (0x44, b""),
            (0x14, b""),
            (0x00, b"\x05:path"),
            (0x40, b"\x84\xb9\x58\xd3\x3f"),
        ] {
            let block = [b"\x82\x87", &[first][..], name, b"\x05/?\"a\"", b"\x50\x01x"].concat();
            let start = 3 + name.len();
            assert_eq!(
                find_path(&block),
                path(start, start + 6, first & 0x40 != 0),
                "{first} {name:?}"
            );
            for end in 0..start + 6 {
                assert_eq!(find_path(&block[..end]), PathSearch::Truncated, "{first} {end}");
            }
        }
        // A path after the first ordinary field is not searched.
        assert_eq!(find_path(b"\x82\x87\x50\x01x\x04\x02/\""), PathSearch::Plain);
    }

    #[test]
    fn a_status_alone_is_one_field() {
        for (block, is_one) in [
            (&b"\x88"[..], true),
            (b"\x48\x83\x68\x64\xff", true),
            (b"\x88\xbe", false),
            (b"\x48\x83\x68", false),
            (b"", false),
        ] {
            assert_eq!(has_one_field(block), is_one, "{block:?}");
        }
    }

    #[test]
    fn huffman_strings_are_decoded() {
        // Appendix C.4 and C.6.
        for (bytes, text) in [
            (&b"\xf1\xe3\xc2\xe5\xf2\x3a\x6b\xa0\xab\x90\xf4\xff"[..], "www.example.com"),
            (b"\xa8\xeb\x10\x64\x9c\xbf", "no-cache"),
            (
                b"\xd0\x7a\xbe\x94\x10\x54\xd4\x44\xa8\x20\x05\x95\
                  \x04\x0b\x81\x66\xe0\x82\xa6\x2d\x1b\xff",
                "Mon, 21 Oct 2013 20:13:21 GMT",
            ),
        ] {
            assert_eq!(huffman::decode(bytes).as_deref(), Some(text.as_bytes()));
            assert!(!has_long_code(&bytes[..bytes.len() - 1]), "{text}");
        }
        // `"` has 10 bits, `>` has 12, and there are two bits of padding.
        let quoted = [0b1111_1110, 0b0111_1111, 0b1110_1111];
        assert_eq!(huffman::decode(&quoted).as_deref(), Some(&b"\">"[..]));
        assert!(has_long_code(&quoted));
        assert_eq!(huffman::decode(&[0xff; 4]), None, "the end of the string may not be in it");
    }

    #[test]
    fn string_lengths_may_span_several_bytes() {
        for length in [0, 126, 127, 128, 254, 255, 5000, 16_000] {
            let mut block = vec![0x04];
            write_string(&vec![b'<'; length], &mut block);
            let end = block.len();
            let expected = PathSearch::Suspicious(Path {
                start: 1,
                end,
                is_indexed: false,
                text: vec![b'<'; length],
            });
            assert_eq!(find_path(&block), if length == 0 { PathSearch::Plain } else { expected });
        }
    }
}
