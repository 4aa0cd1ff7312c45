//! Fuzzes the readers of a ClientHello, with rustls as the oracle.

use rustls::server::Acceptor;

use super::Fields;
use crate::fuzz_target::Target;
use crate::tls::TransportKind;
use crate::tls::handshake::ja4::fingerprint;
use crate::tls::handshake::offered_tickets::offered_tickets;

/// The input is a handshake message. The size of a read is that of its records.
pub const CLIENT_HELLO: Target = Target {
    check,
    seeds: &[
        b"\x01\0\0\x9c\x03\x03rrrrrrrrrrrrrrrrrrrrrrrrrrrrrrrr\0\0\x06\x0a\x0a\x13\x01\xc0\x2b\
          \x01\0\0m\0\0\0\x0e\0\x0c\0\0\x09a.example\x1a\x1a\0\0\0\x10\0\x05\0\x03\x02h\x32\0\
          \x0d\0\x06\0\x04\x04\x03\x08\x04\0\x2b\0\x05\x04\x03\x04\x03\x03\0\x2d\0\x02\x01\x01\
          \0\x29\0\x31\0\x0c\0\x06ticket\0\0\0\0\0\x21\x20bbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbb",
        b"\x01\0\0C\x03\x03rrrrrrrrrrrrrrrrrrrrrrrrrrrrrrrr\0\0\x06\x0a\x0a\x13\x01\xc0\x2b\
          \x01\0\0\x14\0\x0d\0\x06\0\x04\x04\x03\x08\x04\0\x23\0\x06ticket",
    ],
};

fn check(message: &[u8], size: usize) -> bool {
    let read = |records: &[u8]| {
        let message = super::defragment(records);
        let offer = Fields::parse(&message)
            .map(|it| (it.offers_tls13(), it.has_key_share(rustls::NamedGroup::X25519)));
        (fingerprint(records, TransportKind::Tcp), offered_tickets(records), offer)
    };
    let whole = records(message, message.len().max(1));
    let result = read(&whole);
    assert_eq!(read(&records(message, size)), result);

    if let Some(fields) = Fields::parse(message)
        && fields.requested_anchors().is_some()
    {
        assert!(
            result.2.is_some_and(|(offers_tls13, _)| offers_tls13),
            "trust anchors need TLS 1.3"
        );
    }

    let ja4 = result.0;
    if let Some(ja4) = &ja4 {
        assert!(ja4.split('_').map(str::len).eq([10, 12, 12]), "{ja4}");
        assert!(ja4.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_'), "{ja4}");
    }

    let mut acceptor = Acceptor::default();
    let mut unread = &whole[..];
    while acceptor.read_tls(&mut unread).is_ok_and(|len| len > 0) {}
    let Ok(Some(accepted)) = acceptor.accept() else { return false };
    let ja4 = ja4.expect("a client that rustls accepts has a fingerprint");
    let hello = accepted.client_hello();
    let grease: Vec<u16> = (0..16).map(|index| 0x0a0a + 0x1010 * index).collect();
    let suites = hello.cipher_suites().iter().filter(|it| !grease.contains(&u16::from(**it)));
    assert_eq!(ja4[4..6], format!("{:02}", suites.count().min(99)));
    assert!(hello.server_name().is_none() || &ja4[3..4] == "d", "{ja4}");
    true
}

fn records(message: &[u8], size: usize) -> Vec<u8> {
    let record = |part: &[u8]| [&[22, 3, 1], &(part.len() as u16).to_be_bytes()[..], part].concat();
    message.chunks(size).flat_map(record).collect()
}
