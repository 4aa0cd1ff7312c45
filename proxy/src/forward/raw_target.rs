//! Percent-encodes characters that are illegal in a request target (RFC 3986, appendix A) but that
//! common clients send, as in `?key="abc"`. hyper and h2 accept some of them and reject others. The
//! latter are encoded before parsing, as browsers do. Servers treat both forms alike.

/// Whether `target` may need encoding. This is a fast check, because nearly all targets don't.
pub(super) fn may_need_encoding(target: &[u8]) -> bool {
    // This has no branches, so that the compiler can check many bytes at once.
    target.iter().fold(false, |found, &byte| {
        found | (byte == b'"') | (byte == b'<') | (byte == b'>') | (byte == b'`') | (byte >= 0x80)
    })
}

/// Returns the positions of the bytes that must be encoded. `in_query` is whether the query started
/// before `target`. `is_whole` is whether the target is complete; only then can UTF-8, which needs
/// no change, be distinguished from other encodings.
pub(super) fn illegal_positions(
    target: &[u8],
    in_query: bool,
    is_whole: bool,
) -> impl Iterator<Item = usize> {
    let query_start =
        if in_query { 0 } else { memchr::memchr(b'?', target).unwrap_or(target.len()) };
    let is_utf8 = is_whole && std::str::from_utf8(target).is_ok();
    target.iter().enumerate().filter_map(move |(index, byte)| {
        let is_raw = match byte {
            b'"' => index >= query_start,
            b'`' => index < query_start,
            b'<' | b'>' => true,
            0x80.. => !is_utf8,
            _ => false,
        };
        is_raw.then_some(index)
    })
}

/// Percent-encodes the bytes at `positions`, which must be in ascending order.
pub(super) fn percent_encode(bytes: &[u8], positions: impl IntoIterator<Item = usize>) -> Vec<u8> {
    let mut encoded = Vec::with_capacity(bytes.len() + 16);
    let mut copied = 0;
    for index in positions {
        encoded.extend_from_slice(&bytes[copied..index]);
        let digits = |value: u8| {
            char::from_digit(value.into(), 16)
                .map_or(b'0', |digit| digit.to_ascii_uppercase() as u8)
        };
        encoded.extend([b'%', digits(bytes[index] >> 4), digits(bytes[index] & 15)]);
        copied = index + 1;
    }
    encoded.extend_from_slice(&bytes[copied..]);
    encoded
}
