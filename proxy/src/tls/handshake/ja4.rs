//! The JA4 fingerprint of a ClientHello, for `$ssl_ja4`. It follows FoxIO's specification:
//! <https://github.com/FoxIO-LLC/ja4/blob/main/technical_details/JA4.md>

use std::sync::Arc;

use aws_lc_rs::digest::{SHA256, digest};
use data_encoding::HEXLOWER;

use super::client_hello::{Fields, defragment};
use crate::tls::TransportKind;
use crate::tls_codec::{take, vector};

const SERVER_NAME: u16 = 0;
const SIGNATURE_ALGORITHMS: u16 = 13;
const ALPN: u16 = 16;
const SUPPORTED_VERSIONS: u16 = 43;

/// A count has two digits.
const MAX_COUNT: usize = 99;

/// The bytes of a hash that the fingerprint shows.
const HASH_LEN: usize = 6;

/// Returns the fingerprint of the ClientHello in these TLS records, unless it is malformed.
pub(super) fn fingerprint(records: &[u8], transport: TransportKind) -> Option<Arc<str>> {
    let message = defragment(records);
    let hello = Fields::parse(&message)?;
    let mut versions = code_points(hello.legacy_version);
    let mut extensions = Vec::new();
    let mut signatures = Vec::new();
    let mut protocol: &[u8] = &[];
    let mut unread = hello.extensions;
    while !unread.is_empty() {
        let kind = code_points(take(&mut unread, 2)?).pop();
        let content = &mut vector::<2>(&mut unread)?;
        match kind {
            Some(SIGNATURE_ALGORITHMS) => signatures = code_points(vector::<2>(content)?),
            Some(ALPN) => protocol = vector::<1>(&mut vector::<2>(content)?).unwrap_or_default(),
            Some(SUPPORTED_VERSIONS) => versions = code_points(vector::<1>(content)?),
            _ => {}
        }
        extensions.extend(kind);
    }

    let transport = match transport {
        TransportKind::Tcp => 't',
        TransportKind::Quic => 'q',
    };
    let version = version_name(versions.into_iter().max().unwrap_or(0));
    let destination = if extensions.contains(&SERVER_NAME) { 'd' } else { 'i' };
    let mut suites = code_points(hello.cipher_suites);
    let suite_count = suites.len().min(MAX_COUNT);
    let extension_count = extensions.len().min(MAX_COUNT);
    let protocol = protocol_name(protocol);

    suites.sort_unstable();
    extensions.retain(|kind| ![SERVER_NAME, ALPN].contains(kind));
    extensions.sort_unstable();
    let mut extensions = hex_list(&extensions);
    if !extensions.is_empty() && !signatures.is_empty() {
        extensions = format!("{extensions}_{}", hex_list(&signatures));
    }
    let text = format!(
        "{transport}{version}{destination}{suite_count:02}{extension_count:02}{protocol}_{}_{}",
        short_hash(&hex_list(&suites)),
        short_hash(&extensions),
    );
    Some(text.into())
}

/// Returns a list's 16-bit values, without the random ones of GREASE (RFC 8701).
fn code_points(list: &[u8]) -> Vec<u16> {
    let is_grease = |[high, low]: [u8; 2]| high == low && low & 0x0f == 0x0a;
    let pairs = list.as_chunks().0.iter().copied();
    pairs.filter(|pair| !is_grease(*pair)).map(u16::from_be_bytes).collect()
}

fn version_name(version: u16) -> &'static str {
    match version {
        0x0304 => "13",
        0x0303 => "12",
        0x0302 => "11",
        0x0301 => "10",
        0x0300 => "s3",
        0x0002 => "s2",
        0xfeff => "d1",
        0xfefd => "d2",
        0xfefc => "d3",
        _ => "00",
    }
}

/// Returns the first and last character of an ALPN protocol, or else of its hexadecimal form.
fn protocol_name(protocol: &[u8]) -> String {
    let (Some(&first), Some(&last)) = (protocol.first(), protocol.last()) else {
        return "00".to_owned();
    };
    if first.is_ascii_alphanumeric() && last.is_ascii_alphanumeric() {
        format!("{}{}", char::from(first), char::from(last))
    } else {
        format!("{:x}{:x}", first >> 4, last & 0x0f)
    }
}

fn hex_list(values: &[u16]) -> String {
    values.iter().map(|value| format!("{value:04x}")).collect::<Vec<_>>().join(",")
}

fn short_hash(text: &str) -> String {
    if text.is_empty() {
        return HEXLOWER.encode(&[0; HASH_LEN]);
    }
    HEXLOWER.encode(&digest(&SHA256, text.as_bytes()).as_ref()[..HASH_LEN])
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The example of the specification, with GREASE in every list.
    const SUITES: &str = "2a2a130113021303c02bc02fc02cc030cca9cca8c013c014009c009d002f0035";
    const OTHER_EXTENSIONS: [u16; 13] =
        [0xdada, 0x1b, 0x33, 0x4469, 0x17, 0x2d, 5, 0x23, 0x12, 0xff01, 0xb, 0xa, 0x15];
    const SIGNATURES: &str = "00120a0a04030804040105030805050108060601";

    fn with_length(width: usize, content: &str) -> String {
        format!("{:0digits$x}{content}", content.len() / 2, digits = 2 * width)
    }

    fn ja4(suites: &str, extensions: &[(u16, &str)]) -> String {
        let encode =
            |(kind, content): &(u16, &str)| format!("{kind:04x}{}", with_length(2, content));
        let extensions =
            with_length(2, &extensions.iter().map(encode).collect::<Vec<_>>().concat());
        let hello = format!("0303{}00{}0100{extensions}", "00".repeat(32), with_length(2, suites));
        let record = format!("160301{}", with_length(2, &format!("01{}", with_length(3, &hello))));
        let record = HEXLOWER.decode(record.as_bytes()).unwrap();
        fingerprint(&record, TransportKind::Tcp).unwrap().to_string()
    }

    #[test]
    fn the_examples_of_the_specification_hold() {
        let example = |signatures| {
            let mut extensions = OTHER_EXTENSIONS.map(|kind| (kind, "")).to_vec();
            extensions.extend([
                (ALPN, "000c02683208687474702f312e31"),
                (SUPPORTED_VERSIONS, "06fafa03030304"),
                (SIGNATURE_ALGORITHMS, signatures),
                (SERVER_NAME, ""),
            ]);
            ja4(SUITES, &extensions)
        };
        assert_eq!(example(SIGNATURES), "t13d1516h2_8daaf6152771_e5627efa2ab1");
        assert_eq!(example("0000"), "t13d1516h2_8daaf6152771_6d807ffa2a79");
        for (protocol, name) in [
            (&b"http/1.1"[..], "h1"),
            (b"x", "xx"),
            (b"\xab", "ab"),
            (b"\x20a", "21"),
            (b"a\x20", "60"),
            (b"01\xab\xcd", "3d"),
            (b"0\xab\xcd1", "01"),
        ] {
            assert_eq!(protocol_name(protocol), name);
        }
    }

    #[test]
    fn empty_and_long_lists_keep_the_format() {
        assert_eq!(ja4("", &[]), "t12i000000_000000000000_000000000000");
        assert_eq!(ja4("0a0a", &[(ALPN, "0000")]), "t12i000100_000000000000_000000000000");
        assert!(ja4(&"0a1a".repeat(100), &[(99, ""); 100]).starts_with("t12i999900_"));
    }
}
