//! Writes the PROXY header of connections to upstream servers.

use std::io;
use std::net::{IpAddr, SocketAddr};

use ppp::v2::{Addresses, Builder, Command, Protocol, Type, Version};

use super::{Endpoints, TlsDetails};

/// Encodes the version 2 header for a connection that is relayed for a client. If known, it
/// includes the name that the client sent in SNI, and its protocol (ALPN).
///
/// # Errors
///
/// If the name is too long for the header. Every name that fits into SNI also fits here.
pub(crate) fn encode_header(
    endpoints: Endpoints,
    name: Option<&str>,
    alpn: Option<&[u8]>,
) -> io::Result<Vec<u8>> {
    builder(endpoints, name, alpn)?.build()
}

/// Like [`encode_header`], for a connection whose TLS the proxy has terminated.
pub(crate) fn encode_tls_header(
    endpoints: Endpoints,
    name: Option<&str>,
    alpn: Option<&[u8]>,
    tls: &TlsDetails<'_>,
) -> io::Result<Vec<u8>> {
    builder(endpoints, name, alpn)?.write_tlv(Type::SSL, &tls.encode()?)?.build()
}

fn builder(endpoints: Endpoints, name: Option<&str>, alpn: Option<&[u8]>) -> io::Result<Builder> {
    let mut header = Builder::with_addresses(
        Version::Two | Command::Proxy,
        Protocol::Stream,
        addresses(endpoints),
    );
    if let Some(alpn) = alpn {
        header = header.write_tlv(Type::ALPN, alpn)?;
    }
    if let Some(name) = name {
        header = header.write_tlv(Type::Authority, name.as_bytes())?;
    }
    Ok(header)
}

/// Returns the header of a connection that the proxy opens for itself, for a health check.
pub(crate) fn local_header() -> io::Result<Vec<u8>> {
    Builder::with_addresses(
        Version::Two | Command::Local,
        Protocol::Unspecified,
        Addresses::Unspecified,
    )
    .build()
}

/// Returns both addresses in the same family: IPv4 if both are, otherwise IPv6.
fn addresses(endpoints: Endpoints) -> Addresses {
    let Endpoints { client, server } = Endpoints::new(endpoints.client, endpoints.server);
    if client.is_ipv4() == server.is_ipv4() {
        return (client, server).into();
    }
    let mapped = |endpoint: SocketAddr| match endpoint.ip() {
        IpAddr::V4(address) => SocketAddr::new(address.to_ipv6_mapped().into(), endpoint.port()),
        IpAddr::V6(_) => endpoint,
    };
    (mapped(client), mapped(server)).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn endpoints(client: &str, server: &str) -> Endpoints {
        Endpoints { client: client.parse().unwrap(), server: server.parse().unwrap() }
    }

    #[test]
    fn headers_match_the_specification() {
        const PREFIX: &[u8] = b"\r\n\r\n\0\r\nQUIT\n";
        let header =
            encode_header(endpoints("192.0.2.1:4660", "198.51.100.2:443"), None, None).unwrap();
        let expected =
            [PREFIX, &[0x21, 0x11, 0, 12, 192, 0, 2, 1, 198, 51, 100, 2, 0x12, 0x34, 1, 0xbb]];
        assert_eq!(header, expected.concat());

        let mapped = endpoints("[::ffff:192.0.2.1]:4660", "[::ffff:198.51.100.2]:443");
        let header = encode_header(mapped, Some("a.b"), Some(b"h2")).unwrap();
        let expected = [
            PREFIX,
            &[0x21, 0x11, 0, 23, 192, 0, 2, 1, 198, 51, 100, 2, 0x12, 0x34, 1, 0xbb],
            &[1, 0, 2, b'h', b'2', 2, 0, 3, b'a', b'.', b'b'],
        ];
        assert_eq!(header, expected.concat());

        let header =
            encode_header(endpoints("192.0.2.1:80", "[2001:db8::1]:443"), None, None).unwrap();
        assert_eq!(header[12..16], [0x21, 0x21, 0, 36]);
        assert_eq!(header[26..32], [0xff, 0xff, 192, 0, 2, 1]);
        assert_eq!(local_header().unwrap(), [PREFIX, &[0x20, 0, 0, 0]].concat());
    }
}
