//! QPACK (RFC 9204) without a dynamic table, which is the default. Every field is a literal or
//! refers to the static table.

mod table;

use std::borrow::Cow;

use http::{HeaderMap, StatusCode};

use super::error::{Code, Error};
use crate::forward::http2::hpack::{Reader, write_integer, write_string};
use table::FIELDS;

/// The size of a field in addition to its name and value (RFC 9114, section 4.2.2).
const OVERHEAD: usize = 32;

const DECOMPRESSION_FAILED: Error =
    Error::Connection(Code::Decompression, "header fields can't be decoded");

/// Calls `visit` with the name and value of each field. Their total size is limited to `max`.
pub(super) fn decode(
    section: &[u8],
    max: usize,
    mut visit: impl FnMut(&[u8], &[u8]) -> Result<(), Error>,
) -> Result<(), Error> {
    let mut rest = Reader::new(section);
    // The Required Insert Count must be 0. The Base is then irrelevant, but the sign bit would make
    // it negative (section 4.5.1.2).
    if rest.integer(8) != Some(0)
        || rest.peek().is_some_and(|first| first & 0x80 != 0)
        || rest.skip_integer(7).is_none()
    {
        return Err(DECOMPRESSION_FAILED);
    }
    let mut size = 0;
    while let Some(first) = rest.peek() {
        let (name, value) = field(first, &mut rest).ok_or(DECOMPRESSION_FAILED)?;
        size += OVERHEAD + name.len() + value.len();
        if size > max {
            return Err(Error::TooLarge);
        }
        visit(&name, &value)?;
    }
    Ok(())
}

type Text<'a> = Cow<'a, [u8]>;

/// Reads a field (sections 4.5.2, 4.5.4 and 4.5.6). `None` also if it refers to a dynamic table.
fn field<'a>(first: u8, rest: &mut Reader<'a>) -> Option<(Text<'a>, Text<'a>)> {
    let borrowed = |text: &'static str| Cow::Borrowed(text.as_bytes());
    match first >> 4 {
        0b1100.. => {
            let (name, value) = FIELDS.get(rest.integer(6)?)?;
            Some((borrowed(name), borrowed(value)))
        }
        0b0101 | 0b0111 => Some((borrowed(FIELDS.get(rest.integer(4)?)?.0), rest.text(7)?)),
        0b0010 | 0b0011 => Some((rest.text(3)?, rest.text(7)?)),
        _ => None,
    }
}

/// Writes the fields of a response, or trailers if there is no status.
pub(super) fn encode(status: Option<StatusCode>, fields: &HeaderMap) -> Vec<u8> {
    let mut section = Vec::with_capacity(256);
    section.extend([0, 0]);
    if let Some(status) = status {
        write_field(":status", status.as_str().as_bytes(), &mut section);
    }
    for (name, value) in fields {
        write_field(name.as_str(), value.as_bytes(), &mut section);
    }
    section
}

fn write_field(name: &str, value: &[u8], out: &mut Vec<u8>) {
    let mut name_index = None;
    for (index, field) in FIELDS.iter().enumerate().filter(|(_, field)| field.0 == name) {
        if field.1.as_bytes() == value {
            return write_integer(0b1100_0000, 6, index, out);
        }
        name_index = name_index.or(Some(index));
    }
    if let Some(index) = name_index {
        write_integer(0b0101_0000, 4, index, out);
    } else {
        write_integer(0b0010_0000, 3, name.len(), out);
        out.extend_from_slice(name.as_bytes());
    }
    write_string(value, out);
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn decoded(section: &[u8], max: usize) -> Result<Vec<String>, Error> {
        let mut lines = Vec::new();
        decode(section, max, |name, value| {
            lines.push(format!("{}: {}", name.escape_ascii(), value.escape_ascii()));
            Ok(())
        })?;
        Ok(lines)
    }

    #[test]
    fn each_field_representation_is_decoded() {
        // Appendix B.1; an entry; a compressed value and a compressed name from RFC 7541, C.4.
        let section =
            b"\0\0\x51\x0b/index.html\xd1\x50\x8c\xf1\xe3\xc2\xe5\xf2\x3a\x6b\xa0\xab\x90\
                        \xf4\xff\x2e\xa8\xeb\x10\x64\x9c\xbf\x01x";
        let fields = [":path: /index.html", ":method: GET", ":authority: www.example.com"];
        assert_eq!(decoded(section, 200).unwrap(), [&fields[..], &["no-cache: x"]].concat());
        assert!(matches!(decoded(section, 150), Err(Error::TooLarge)));
    }

    #[test]
    fn any_positive_delta_base_is_skipped() {
        for base in [1, 126, 127, 1 << 40, (1 << 62) - 1] {
            let mut section = vec![0];
            write_integer(0, 7, base, &mut section);
            section.push(0xd1);
            assert_eq!(decoded(&section, 999).unwrap(), [":method: GET"], "{base}");
        }
    }

    #[test]
    fn dynamic_references_and_truncated_input_are_rejected() {
        let sections: [&[u8]; 11] = [
            b"\0\x80",
            b"\0\x7f\x80",
            b"\0\x7f\x80\x80\x80\x80\x80\x80\x80\x80\x80\x01",
            b"",
            b"\0",
            b"\x02\0",
            b"\0\0\x80",
            b"\0\0\x10",
            b"\0\0\x41\0",
            b"\0\0\xff\x24",
            b"\0\0\x51\x02a",
        ];
        for section in sections {
            assert!(matches!(decoded(section, 999), Err(Error::Connection(..))), "{section:?}");
        }
    }

    proptest! {
        #[test]
        fn encoding_round_trips(
            status in 100_u16..600,
            fields in prop::collection::vec(
                ("age|vary|[a-z-]{1,20}", "0|origin|[a-z ]{0,300}"),
                0..9,
            ),
        ) {
            let map: HeaderMap =
                fields.iter().map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap()))
                    .collect();
            let lines =
                map.iter().map(|(name, value)| format!("{name}: {}", value.to_str().unwrap()));
            let expected: Vec<_> =
                [format!(":status: {status}")].into_iter().chain(lines).collect();
            let section = encode(StatusCode::from_u16(status).ok(), &map);
            prop_assert_eq!(decoded(&section, 9999).unwrap(), expected);
        }

        #[test]
        fn decoded_size_is_limited(bytes in prop::collection::vec(any::<u8>(), 0..60)) {
            let lines = decoded(&[&[0, 0], &bytes[..]].concat(), 100);
            prop_assert!(lines.unwrap_or_default().len() <= 100 / OVERHEAD);
        }
    }
}
