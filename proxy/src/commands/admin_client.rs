//! Requests to the admin listener of a running proxy.

use std::io::{self, Read, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream};
use std::time::Duration;

/// Timeout for requests to the admin listener.
const ADMIN_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum response size, far above that of any real report.
const MAX_RESPONSE_LEN: u64 = 16 * 1024 * 1024;

/// Returns the body of the response. Any status but 200 is an error.
pub(super) fn get(listener: SocketAddr, path: &str) -> io::Result<String> {
    let admin = reachable(listener);
    let mut stream = TcpStream::connect_timeout(&admin, ADMIN_TIMEOUT)?;
    stream.set_read_timeout(Some(ADMIN_TIMEOUT))?;
    stream.set_write_timeout(Some(ADMIN_TIMEOUT))?;
    // With HTTP/1.0, the response ends when the connection closes.
    write!(stream, "GET {path} HTTP/1.0\r\nHost: {admin}\r\n\r\n")?;
    let mut response = String::new();
    stream.take(MAX_RESPONSE_LEN).read_to_string(&mut response).map_err(|error| {
        let is_timeout = error.kind() == io::ErrorKind::WouldBlock;
        if is_timeout { io::ErrorKind::TimedOut.into() } else { error }
    })?;
    let (head, body) = response.split_once("\r\n\r\n").ok_or(io::ErrorKind::UnexpectedEof)?;
    match head.split(' ').nth(1).unwrap_or_default() {
        "200" => Ok(body.to_owned()),
        status => Err(io::Error::other(format!("status {status}: {}", body.trim_end()))),
    }
}

pub(super) fn reachable(address: SocketAddr) -> SocketAddr {
    let ip = match address.ip() {
        IpAddr::V4(ip) if ip.is_unspecified() => Ipv4Addr::LOCALHOST.into(),
        IpAddr::V6(ip) if ip.is_unspecified() => Ipv6Addr::LOCALHOST.into(),
        ip => ip,
    };
    SocketAddr::new(ip, address.port())
}
