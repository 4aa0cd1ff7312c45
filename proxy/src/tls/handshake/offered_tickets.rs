//! Extracts the tickets (RFC 8446, section 4.2.11; RFC 5077) from a ClientHello.
//! Also reads the sessions in tickets. rustls exposes none of these.

use rustls::pki_types::CertificateDer;

use super::client_hello::{Fields, defragment};
use crate::tls_codec::{take, vector};

/// Maximum number of tickets to examine. Browsers offer one.
const MAX_TICKETS: usize = 8;

/// Returns the first few tickets that the ClientHello in these TLS records offers. Empty if the
/// bytes are malformed: then rustls refuses the client.
pub(super) fn offered_tickets(records: &[u8]) -> Vec<Vec<u8>> {
    parse_tickets(&defragment(records)).unwrap_or_default()
}

/// Whether a decrypted session belongs to this server name; rustls resumes no other. This relies on
/// rustls encoding the name first. If that changes, resumptions merely queue like full handshakes.
pub(super) fn session_matches_name(mut session: &[u8], name: Option<&str>) -> bool {
    match take(&mut session, 1) {
        Some([0]) => name.is_none(),
        Some([1]) => {
            vector::<1>(&mut session).is_some_and(|known| Some(known) == name.map(str::as_bytes))
        }
        _ => false,
    }
}

/// Returns the client's certificates in a decrypted session, leaf first. This relies on rustls's
/// encoding. If that changes, sites with client certificates merely stop resuming sessions.
pub(super) fn session_chain(mut session: &[u8]) -> Option<Vec<CertificateDer<'static>>> {
    const VERSION_AND_SUITE: usize = 2 + 2;

    let session = &mut session;
    if take(session, 1)? == [1] {
        let _name = vector::<1>(session)?;
    }
    take(session, VERSION_AND_SUITE)?;
    let _secret = vector::<1>(session)?;
    let _is_extended = take(session, 1)?;
    let mut chain = Vec::new();
    if take(session, 1)? == [1] {
        let mut list = vector::<3>(session)?;
        while !list.is_empty() {
            chain.push(vector::<3>(&mut list)?.to_vec().into());
        }
    }
    Some(chain)
}

fn parse_tickets(message: &[u8]) -> Option<Vec<Vec<u8>>> {
    const SESSION_TICKET: [u8; 2] = [0, 35];
    const PRE_SHARED_KEY: [u8; 2] = [0, 41];

    let mut extensions = Fields::parse(message)?.extensions;
    let mut tickets = Vec::new();
    while !extensions.is_empty() {
        let kind = take(&mut extensions, 2)?;
        let mut content = vector::<2>(&mut extensions)?;
        if kind == SESSION_TICKET && !content.is_empty() {
            tickets.push(content.to_vec());
        } else if kind == PRE_SHARED_KEY {
            let mut identities = vector::<2>(&mut content)?;
            while !identities.is_empty() && tickets.len() < MAX_TICKETS {
                tickets.push(vector::<2>(&mut identities)?.to_vec());
                let _age = take(&mut identities, 4)?;
            }
        }
    }
    Some(tickets)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with_length(width: usize, content: &[u8]) -> Vec<u8> {
        let length = u32::try_from(content.len()).unwrap().to_be_bytes();
        [&length[4 - width..], content].concat()
    }

    fn extension(kind: u8, content: &[u8]) -> Vec<u8> {
        [&[0, kind][..], &with_length(2, content)].concat()
    }

    fn hello(extensions: &[Vec<u8>]) -> Vec<u8> {
        let body = [
            &[3; 34][..],
            &with_length(1, &[7; 32]),
            &with_length(2, &[0x13, 1]),
            &with_length(1, &[0]),
            &with_length(2, &extensions.concat()),
        ]
        .concat();
        [&[1][..], &with_length(3, &body)].concat()
    }

    fn records(message: &[u8], max_len: usize) -> Vec<u8> {
        let record = |fragment: &[u8]| [&[22, 3, 1][..], &with_length(2, fragment)].concat();
        message.chunks(max_len).flat_map(record).collect()
    }

    #[test]
    fn tickets_of_both_versions_are_found_in_records_of_any_size() {
        let identity = |ticket: &[u8]| [with_length(2, ticket), vec![0; 4]].concat();
        let identities = with_length(2, &[identity(b"first"), identity(b"second")].concat());
        let hello = hello(&[
            extension(0, b"a name"),
            extension(35, b"old"),
            extension(41, &[identities, with_length(2, &[9; 33])].concat()),
        ]);
        for max_len in [1, 7, 100, 16384] {
            let tickets = offered_tickets(&records(&hello, max_len));
            assert_eq!(tickets, [&b"old"[..], b"first", b"second"], "{max_len}");
        }
    }

    #[test]
    fn truncated_or_corrupted_hello_is_handled_safely() {
        let whole = records(&hello(&[extension(35, b"old")]), 100);
        for end in 0..whole.len() {
            assert!(offered_tickets(&whole[..end]).is_empty(), "{end}");
        }
        for index in 0..whole.len() {
            for byte in [0, 1, 41, 127, 255] {
                let mut corrupted = whole.clone();
                corrupted[index] = byte;
                assert!(offered_tickets(&corrupted).len() <= MAX_TICKETS);
            }
        }
        assert!(offered_tickets(&records(&hello(&[extension(35, b"")]), 100)).is_empty());
        let identities = with_length(2, &[0, 1, b'x', 0, 0, 0, 0].repeat(500));
        assert_eq!(
            offered_tickets(&records(&hello(&[extension(41, &identities)]), 16384)).len(),
            MAX_TICKETS
        );
    }
}
