//! Reads the TLS presentation language (RFC 8446, section 3).

pub(crate) fn take<'a>(bytes: &mut &'a [u8], length: usize) -> Option<&'a [u8]> {
    let (taken, rest) = bytes.split_at_checked(length)?;
    *bytes = rest;
    Some(taken)
}

/// Reads a TLS vector with a length prefix of `LENGTH` bytes.
pub(crate) fn vector<'a, const LENGTH: usize>(bytes: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length =
        take(bytes, LENGTH)?.iter().fold(0, |length, &byte| length << 8 | usize::from(byte));
    take(bytes, length)
}
