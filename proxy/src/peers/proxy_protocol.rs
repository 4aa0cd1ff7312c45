//! The PROXY protocol (HAProxy's `doc/proxy-protocol.txt`), in which a load balancer or proxy
//! prefixes a relayed connection with a header that carries the client's address.

#[cfg(any(test, feature = "fuzzing"))]
pub(crate) mod fuzz;
mod read;
mod tls;
mod write;

use std::io;
use std::net::SocketAddr;

pub(crate) use read::read;
pub(crate) use tls::TlsDetails;
pub(crate) use write::{encode_header, encode_tls_header, local_header};

/// The original source and destination addresses of a client connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Endpoints {
    pub(crate) client: SocketAddr,
    pub(crate) server: SocketAddr,
}

impl Endpoints {
    /// Converts IPv4-mapped addresses such as `::ffff:192.0.2.1`, which dual-stack sockets and some
    /// load balancers report, to IPv4. Logs, limits and upstreams then all see the same client.
    pub(crate) fn new(client: SocketAddr, server: SocketAddr) -> Self {
        let canonical = |endpoint: SocketAddr| match endpoint.ip().to_canonical() {
            address if address == endpoint.ip() => endpoint,
            address => SocketAddr::new(address, endpoint.port()),
        };
        Self { client: canonical(client), server: canonical(server) }
    }
}

/// Why a connection's PROXY header could not be read.
#[derive(Debug, thiserror::Error)]
pub(crate) enum HeaderError {
    /// The connection ended or failed.
    #[error(transparent)]
    Disconnected(#[from] io::Error),
    /// The connection begins with something else.
    #[error("the connection does not begin with a PROXY header: does the load balancer send one?")]
    Missing,
    /// The header is longer than any valid one.
    #[error("the PROXY header is longer than {0} bytes")]
    TooLong(usize),
    /// The header violates the protocol in a way that ppp does not detect.
    #[error("bad PROXY header: {0}")]
    Invalid(&'static str),
    /// The header violates version 1 of the protocol.
    #[error("bad PROXY header: {0}")]
    InvalidV1(#[from] ppp::v1::BinaryParseError),
    /// The header violates version 2 of the protocol.
    #[error("bad PROXY header: {0}")]
    InvalidV2(#[from] ppp::v2::ParseError),
}
