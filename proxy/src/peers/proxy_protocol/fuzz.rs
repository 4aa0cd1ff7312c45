//! Fuzzes the reader of PROXY headers against a literal implementation of the specification.

use std::cell::Cell;
use std::io::Write;
use std::net::{IpAddr, Shutdown, SocketAddr};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;

use tokio::net::TcpStream;

use super::{Endpoints, encode_header, read};
use crate::fuzz_target::{Target, block_on};

/// The input is the start of a connection.
pub const PROXY_HEADER: Target = Target {
    check,
    seeds: &[
        b"PROXY TCP4 192.0.2.1 198.51.100.2 4660 443\r\n\x16\x03\x01",
        b"PROXY TCP6 2001:db8::1 ::ffff:192.0.2.1 0 65535\r\nGET / HTTP/1.1\r\n",
        b"PROXY UNKNOWN anything\r\n\r\n",
        b"\r\n\r\n\0\r\nQUIT\n\x21\x11\0\x11\xc0\0\x02\x01\xc6\x33\x64\x02\x12\x34\x01\xbb\
          \x01\0\x02h2\x16\x03\x01",
        b"\r\n\r\n\0\r\nQUIT\n\x21\x21\0\x24\x20\x01\x0d\xb8\0\0\0\0\0\0\0\0\0\0\0\x01\
          \0\0\0\0\0\0\0\0\0\0\xff\xff\xc0\0\x02\x01\0\x50\x01\xbb",
        b"\r\n\r\n\0\r\nQUIT\n\x20\0\0\0\x16",
    ],
};

/// The addresses in a header, and its length.
type Header = (Option<Endpoints>, usize);

fn check(bytes: &[u8], size: usize) -> bool {
    let header = block_on(read_from(bytes, size));
    assert_eq!(header, parse_v1(bytes).or_else(|| parse_v2(bytes)));
    if let Some((Some(endpoints), _)) = header {
        let encoded = encode_header(endpoints, None, None).expect("there is no name");
        assert_eq!(parse_v2(&encoded), Some((Some(endpoints), encoded.len())));
    }
    header.is_some()
}

async fn read_from(bytes: &[u8], size: usize) -> Option<Header> {
    // TCP connections would exhaust the local ports. The system calls for reading are the same.
    let (mut sender, receiver) = UnixStream::pair().expect("sockets are available");
    receiver.set_nonblocking(true).expect("the socket is open");
    let receiver = TcpStream::from_std(OwnedFd::from(receiver).into());
    let mut receiver = receiver.expect("the socket can be registered");
    let sent = Cell::new(0);
    let send = async {
        for piece in bytes.chunks(size) {
            sender.write_all(piece).expect("the socket is open");
            sent.update(|sent| sent + piece.len());
            tokio::task::yield_now().await;
        }
        sender.shutdown(Shutdown::Write).expect("the socket is open");
        std::future::pending().await
    };
    let endpoints = tokio::select! {
        biased;
        result = read(&mut receiver) => result.ok()?.map(|it| it.endpoints),
        never = send => never,
    };
    let unread = rustix::io::ioctl_fionread(&receiver).expect("the socket is open");
    Some((endpoints, sent.get() - unread as usize))
}

/// Parses a header of version 1 (section 2.1).
fn parse_v1(bytes: &[u8]) -> Option<Header> {
    let length = bytes.iter().take(107).position(|&byte| byte == b'\n')? + 1;
    let line = bytes[..length].strip_suffix(b"\r\n")?;
    if let Some([] | [b' ' | b'\r', ..]) = line.strip_prefix(b"PROXY UNKNOWN") {
        return Some((None, length));
    }
    let words: Vec<_> = str::from_utf8(line).ok()?.split(' ').collect();
    let ["PROXY", family @ ("TCP4" | "TCP6"), client, server, client_port, server_port] = words[..]
    else {
        return None;
    };
    let endpoint = |address: &str, port: &str| {
        let address = address.parse().ok().filter(|ip: &IpAddr| ip.is_ipv4() == (family == "TCP4"));
        let port = port.parse().ok().filter(|number: &u16| number.to_string() == port);
        Some(SocketAddr::new(address?, port?))
    };
    let endpoints = Endpoints::new(endpoint(client, client_port)?, endpoint(server, server_port)?);
    Some((Some(endpoints), length))
}

/// Parses a header of version 2 (section 2.2).
fn parse_v2(bytes: &[u8]) -> Option<Header> {
    let rest = bytes.strip_prefix(b"\r\n\r\n\0\r\nQUIT\n")?;
    let (&[command, family, high, low], rest) = rest.split_first_chunk::<4>()?;
    let payload = rest.get(..usize::from(u16::from_be_bytes([high, low])))?;
    let length = 16 + Some(payload.len()).filter(|&length| length <= 4096)?;
    let addresses_len = match (command, family >> 4, family & 15) {
        (0x20, ..) | (0x21, 0, 0..=2) => return Some((None, length)),
        (0x21, 1, 0..=2) => 12,
        (0x21, 2, 0..=2) => 36,
        (0x21, 3, 0..=2) => 216,
        _ => return None,
    };
    let (addresses, ports) = payload.get(..addresses_len)?.split_last_chunk::<4>()?;
    let (client, server) = addresses.split_at(addresses.len() / 2);
    let address = |bytes: &[u8]| match family {
        0x11 => <[u8; 4]>::try_from(bytes).ok().map(IpAddr::from),
        0x21 => <[u8; 16]>::try_from(bytes).ok().map(IpAddr::from),
        _ => None,
    };
    let endpoints = address(client).zip(address(server)).map(|(client, server)| {
        let port = |index: usize| u16::from_be_bytes([ports[index], ports[index + 1]]);
        Endpoints::new((client, port(0)).into(), (server, port(2)).into())
    });
    Some((endpoints, length))
}
