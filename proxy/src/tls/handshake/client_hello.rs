//! Splits a ClientHello into its fields (RFC 8446, section 4.1.2). rustls hides most of them.

#[cfg(any(test, feature = "fuzzing"))]
pub(super) mod fuzz;

/// The fields of a ClientHello, each without its length.
pub(super) struct Fields<'a> {
    pub(super) legacy_version: &'a [u8],
    pub(super) cipher_suites: &'a [u8],
    pub(super) extensions: &'a [u8],
}

impl<'a> Fields<'a> {
    pub(super) fn parse(mut message: &'a [u8]) -> Option<Self> {
        const CLIENT_HELLO: u8 = 1;

        if take(&mut message, 1)? != [CLIENT_HELLO] {
            return None;
        }
        let mut hello = vector::<3>(&mut message)?;
        let legacy_version = take(&mut hello, 2)?;
        let _random = take(&mut hello, 32)?;
        let _session_id = vector::<1>(&mut hello)?;
        let cipher_suites = vector::<2>(&mut hello)?;
        let _compression = vector::<1>(&mut hello)?;
        let extensions = vector::<2>(&mut hello)?;
        Some(Self { legacy_version, cipher_suites, extensions })
    }
}

/// Joins the contents of the leading handshake records.
pub(super) fn defragment(mut records: &[u8]) -> Vec<u8> {
    let mut message = Vec::with_capacity(records.len());
    while let Some(fragment) = record(&mut records) {
        message.extend_from_slice(fragment);
    }
    message
}

/// Returns the next record's content, if it belongs to a handshake.
fn record<'a>(bytes: &mut &'a [u8]) -> Option<&'a [u8]> {
    const HANDSHAKE: u8 = 22;
    let (head, rest) = bytes.split_at_checked(3)?;
    *bytes = rest;
    (head[0] == HANDSHAKE).then(|| vector::<2>(bytes))?
}

pub(super) fn take<'a>(bytes: &mut &'a [u8], length: usize) -> Option<&'a [u8]> {
    let (taken, rest) = bytes.split_at_checked(length)?;
    *bytes = rest;
    Some(taken)
}

/// Reads a TLS vector with a length prefix of `LENGTH` bytes.
pub(super) fn vector<'a, const LENGTH: usize>(bytes: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length =
        take(bytes, LENGTH)?.iter().fold(0, |length, &byte| length << 8 | usize::from(byte));
    take(bytes, length)
}
