//! Reads the PROXY header at the beginning of a connection.

use std::net::SocketAddr;

use ppp::{v1, v2};
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;

use super::tls::CLIENT_SSL;
use super::{Endpoints, HeaderError};

/// The maximum length of a header of version 1, including the end of the line.
const MAX_V1_LEN: usize = 107;

/// The number of bytes that are read first. This is less than the shortest header of either
/// version, and enough to distinguish the versions.
const PREFIX_LEN: usize = v2::PROTOCOL_PREFIX.len();

/// The length of the fixed part of version 2, which ends with the length of the rest.
const V2_FIXED_LEN: usize = 16;

/// Version 2 and the command `LOCAL`, as the first byte after the prefix.
const LOCAL: u8 = 0x20;

/// The maximum accepted length of the rest: the addresses, and fields that the load balancer adds.
/// The protocol allows 64 KiB.
const MAX_V2_PAYLOAD: usize = 4096;

/// The connection that a PROXY header describes.
pub(crate) struct Original {
    pub(crate) endpoints: Endpoints,
    /// Whether the load balancer has terminated the client's TLS.
    pub(crate) has_tls: bool,
}

/// Reads exactly the header at the beginning of a connection. The caller must apply a timeout.
///
/// Returns `None` if the socket's own peer address applies: the sender opened the connection for
/// itself (`LOCAL`, as for a health check), or the header has no TCP addresses (`UNKNOWN`,
/// `UNSPEC`, Unix sockets, UDP).
///
/// # Errors
///
/// [`HeaderError`]; the connection can't be used after it.
pub(crate) async fn read(stream: &mut TcpStream) -> Result<Option<Original>, HeaderError> {
    let mut header = vec![0; PREFIX_LEN];
    stream.read_exact(&mut header).await?;
    if header == v2::PROTOCOL_PREFIX {
        header.resize(V2_FIXED_LEN, 0);
        stream.read_exact(&mut header[PREFIX_LEN..]).await?;
        let length =
            usize::from(u16::from_be_bytes([header[V2_FIXED_LEN - 2], header[V2_FIXED_LEN - 1]]));
        if length > MAX_V2_PAYLOAD {
            return Err(HeaderError::TooLong(V2_FIXED_LEN + MAX_V2_PAYLOAD));
        }
        header.resize(V2_FIXED_LEN + length, 0);
        stream.read_exact(&mut header[V2_FIXED_LEN..]).await?;
        let has_tls = has_tls(&header);
        return Ok(parse_v2(&header)?.map(|endpoints| Original { endpoints, has_tls }));
    }
    if !header.starts_with(b"PROXY ") {
        return Err(HeaderError::Missing);
    }
    while !header.ends_with(b"\r\n") {
        let before = header.len();
        if before >= MAX_V1_LEN {
            return Err(HeaderError::TooLong(MAX_V1_LEN));
        }
        // The data after the line is TLS or HTTP and must stay in the socket. So this only peeks at
        // it.
        header.resize(MAX_V1_LEN, 0);
        let peeked = stream.peek(&mut header[before..]).await?;
        let line = header[before..before + peeked].iter().position(|&byte| byte == b'\n');
        header.truncate(before + line.map_or(peeked.max(1), |index| index + 1));
        stream.read_exact(&mut header[before..]).await?;
        if line.is_some() {
            break;
        }
    }
    Ok(parse_v1(&header)?.map(|endpoints| Original { endpoints, has_tls: false }))
}

fn parse_v1(header: &[u8]) -> Result<Option<Endpoints>, HeaderError> {
    // ppp accepts a space instead of the CR.
    let line =
        header.strip_suffix(b"\r\n").ok_or(HeaderError::Invalid("it must end with CR LF"))?;
    // The rest of such a line must be ignored (section 2.1).
    if let Some([] | [b' ' | b'\r', ..]) = line.strip_prefix(b"PROXY UNKNOWN") {
        return Ok(None);
    }
    // ppp accepts a port with a sign.
    if line.contains(&b'+') {
        return Err(HeaderError::Invalid("it contains a plus sign"));
    }
    let parsed = v1::Header::try_from(header)?;
    Ok(match parsed.addresses {
        v1::Addresses::Unknown => None,
        v1::Addresses::Tcp4(addresses) => Some(endpoints(
            (addresses.source_address, addresses.source_port),
            (addresses.destination_address, addresses.destination_port),
        )),
        v1::Addresses::Tcp6(addresses) => Some(endpoints(
            (addresses.source_address, addresses.source_port),
            (addresses.destination_address, addresses.destination_port),
        )),
    })
}

fn parse_v2(header: &[u8]) -> Result<Option<Endpoints>, HeaderError> {
    // With `LOCAL`, the address family and the rest must be ignored (section 2.2).
    if header[PREFIX_LEN] == LOCAL {
        return Ok(None);
    }
    let parsed = v2::Header::try_from(header)?;
    if parsed.protocol != v2::Protocol::Stream {
        return Ok(None);
    }
    Ok(match parsed.addresses {
        v2::Addresses::Unspecified | v2::Addresses::Unix(_) => None,
        v2::Addresses::IPv4(addresses) => Some(endpoints(
            (addresses.source_address, addresses.source_port),
            (addresses.destination_address, addresses.destination_port),
        )),
        v2::Addresses::IPv6(addresses) => Some(endpoints(
            (addresses.source_address, addresses.source_port),
            (addresses.destination_address, addresses.destination_port),
        )),
    })
}

fn has_tls(header: &[u8]) -> bool {
    let Ok(parsed) = v2::Header::try_from(header) else { return false };
    let tls = parsed.tlvs().map_while(Result::ok).find(|it| it.kind == u8::from(v2::Type::SSL));
    tls.is_some_and(|tls| tls.value.first().is_some_and(|flags| flags & CLIENT_SSL != 0))
}

fn endpoints(client: impl Into<SocketAddr>, server: impl Into<SocketAddr>) -> Endpoints {
    Endpoints::new(client.into(), server.into())
}

#[cfg(test)]
mod tests;
