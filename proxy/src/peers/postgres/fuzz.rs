//! Fuzzes the reader of a PostgreSQL client's first packets against a literal model of them.

use std::cell::Cell;
use std::io::{Read, Write};
use std::net::Shutdown;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;

use rustix::io::ioctl_fionread;
use tokio::net::TcpStream;

use super::{Preamble, PreambleError, read_preamble};
use crate::fuzz_target::{Target, block_on};

/// The input is the start of a connection.
pub const POSTGRES: Target = Target {
    check,
    seeds: &[
        b"\x16\x03\x01\x02\0\x01",
        SSL_REQUEST,
        b"\0\0\0\x08\x04\xd2\x16\x30\0\0\0\x08\x04\xd2\x16\x2f",
        b"\0\0\0\x10\x04\xd2\x16\x2e\0\0\x30\x39key!",
        b"\0\0\0\x2c\x04\xd2\x16\x2e\0\0\x30\x39a key of the protocol 3.2: 32 B.",
        b"\0\0\0\x12\0\x03\0\0user\0ann\0\0",
        b"\0\0\0\x08\x04\xd2\x16\x30\0\0\0\x12\0\x03\0\x02user\0ann\0\0",
    ],
};

const SSL_REQUEST: &[u8] = b"\0\0\0\x08\x04\xd2\x16\x2f";
const GSSENC_REQUEST: &[u8] = b"\0\0\0\x08\x04\xd2\x16\x30";

/// The result of reading an input.
struct Outcome {
    result: Result<Preamble, PreambleError>,
    consumed: usize,
    /// The number of bytes that had arrived and were not consumed.
    unread: usize,
    replies: Vec<u8>,
}

fn check(bytes: &[u8], size: usize) -> bool {
    let Outcome { result, consumed, unread, replies } = block_on(read_from(bytes, size));
    if bytes.first() != Some(&0) {
        assert!(matches!(result, Ok(Preamble::Absent)) && consumed == 0 && replies.is_empty());
        return true;
    }
    let (packet, replies) = match bytes.strip_prefix(GSSENC_REQUEST) {
        Some(rest) => (rest, replies.strip_prefix(b"N").expect("GSSAPI is declined")),
        None => (bytes, &replies[..]),
    };
    let consumed = consumed - (bytes.len() - packet.len());
    let length = packet.first_chunk().map_or(0, |length| u32::from_be_bytes(*length) as usize);
    match (length, packet.get(4..8)) {
        _ if packet.starts_with(SSL_REQUEST) && unread == 0 => {
            assert!(matches!(result, Ok(Preamble::SslRequest)) && consumed == 8 && replies == b"S");
        }
        (16..=268, Some(b"\x04\xd2\x16\x2e")) if length <= packet.len() => {
            assert!(result.ok() == Some(Preamble::Cancel(packet[..length].to_vec())));
            assert!(consumed == length && replies.is_empty());
        }
        (8..=10_004, Some([0, 3, ..])) => {
            assert!(matches!(result, Err(PreambleError::NoTls)));
            assert_eq!(consumed, length.min(packet.len()));
            assert_eq!(replies[0], b'E');
            assert_eq!(replies[1..5], (replies.len() as u32 - 1).to_be_bytes());
        }
        _ => {
            assert!(result.is_err() && replies.is_empty());
            return false;
        }
    }
    true
}

async fn read_from(bytes: &[u8], size: usize) -> Outcome {
    // TCP connections would exhaust the local ports. The system calls are the same.
    let (mut client, server) = UnixStream::pair().expect("sockets are available");
    server.set_nonblocking(true).expect("the socket is open");
    let server = TcpStream::from_std(OwnedFd::from(server).into());
    let mut server = server.expect("the socket can be registered");
    let sent = Cell::new(0);
    let send = async {
        for piece in bytes.chunks(size) {
            client.write_all(piece).expect("the socket is open");
            sent.update(|sent| sent + piece.len());
            tokio::task::yield_now().await;
        }
        client.shutdown(Shutdown::Write).expect("the socket is open");
        std::future::pending().await
    };
    let result = tokio::select! {
        biased;
        result = read_preamble(&mut server, || true) => result,
        never = send => never,
    };
    let unread = ioctl_fionread(&server).expect("the socket is open") as usize;
    let mut replies = vec![0; ioctl_fionread(&client).expect("the socket is open") as usize];
    client.read_exact(&mut replies).expect("the socket is open");
    Outcome { result, consumed: sent.get() - unread, unread, replies }
}
