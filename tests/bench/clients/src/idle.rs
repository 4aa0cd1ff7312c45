//! Keeps many idle connections open.

use std::io::{self, Read, Write};
use std::net::Ipv4Addr;

use crate::Error;
use crate::frames::{END_HEADERS, END_STREAM, GET, HEADERS, frame, head, preface};
use crate::tls::{Stream, Target};

const REQUEST: &[u8] = b"GET /small HTTP/1.1\r\nHost: localhost\r\n\r\n";

/// Connections per source address. This leaves enough ephemeral ports, even soon after a previous
/// run.
const CONNECTIONS_PER_ADDRESS: usize = 4000;

pub(crate) fn run(target: &Target, count: usize, http2: bool) -> Result<(), Error> {
    keycore_files::raise_open_files(u64::MAX);
    let mut sockets = Vec::with_capacity(count);
    for number in 0..count {
        let network =
            u8::try_from(number / CONNECTIONS_PER_ADDRESS).map_err(|_| "too many connections")?;
        let target = target.clone().with_source(Ipv4Addr::new(127, 0, network, 3));
        let mut stream =
            target.connect().map_err(|error| format!("connection {number}: {error}"))?;
        if http2 { request_http2(&mut stream) } else { request_http1(&mut stream) }
            .map_err(|error| format!("the request on connection {number}: {error}"))?;
        // Only the socket is kept: the client's own TLS state is not measured.
        sockets.push(stream.sock);
    }
    println!("ready");
    io::stdin().read_to_end(&mut Vec::new())?;
    Ok(())
}

fn request_http1(stream: &mut Stream) -> io::Result<()> {
    stream.write_all(REQUEST)?;
    read_response(stream).map(drop)
}

/// Reads a response with a `Content-Length`. Returns its status.
pub(crate) fn read_response(stream: &mut Stream) -> io::Result<u16> {
    let mut bytes = Vec::new();
    let mut buffer = [0; 4096];
    loop {
        if let Some(end) = bytes.windows(4).position(|window| window == b"\r\n\r\n") {
            let text = String::from_utf8_lossy(&bytes[..end]).to_ascii_lowercase();
            let length: Option<usize> = text
                .lines()
                .find_map(|line| line.strip_prefix("content-length: ")?.trim().parse().ok());
            if bytes.len() >= end + 4 + length.unwrap_or(0) {
                let status = text.get(9..12).and_then(|status| status.parse().ok());
                return status.ok_or_else(|| io::Error::other("not an HTTP/1.1 response"));
            }
        }
        match stream.read(&mut buffer)? {
            0 => return Err(io::ErrorKind::UnexpectedEof.into()),
            count => bytes.extend(&buffer[..count]),
        }
    }
}

fn request_http2(stream: &mut Stream) -> io::Result<()> {
    let mut bytes = preface();
    frame(&mut bytes, HEADERS, END_STREAM | END_HEADERS, 1, &head(GET));
    stream.write_all(&bytes)?;
    loop {
        let mut head = [0; 9];
        stream.read_exact(&mut head)?;
        let mut payload = vec![0; u32::from_be_bytes([0, head[0], head[1], head[2]]) as usize];
        stream.read_exact(&mut payload)?;
        let ends_stream = head[4] & END_STREAM != 0 && head[3] <= HEADERS;
        if ends_stream && head[8] == 1 {
            return Ok(());
        }
    }
}
