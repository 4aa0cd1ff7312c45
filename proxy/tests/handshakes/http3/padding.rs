//! The proxy removes the padding of packets as it decrypts them.

use std::net::UdpSocket;
use std::sync::Arc;
use std::time::Instant;

use quinn_proto::crypto::rustls::QuicClientConfig;
use quinn_proto::{ClientConfig, Endpoint};
use rustls::RootCertStore;
use rustls::crypto::aws_lc_rs::kx_group::{X25519, X25519MLKEM768};
use rustls::crypto::{CryptoProvider, SupportedKxGroup, aws_lc_rs};

use super::{A, config};
use crate::support::{Signing, TEST_TIMEOUT, TestProxy};

/// A server may send three times as much as it has received from an unvalidated address (RFC 9000,
/// section 8.1). If padding did not count, long chains would need another round trip.
#[test]
fn removed_padding_counts_toward_the_amplification_limit() {
    /// quinn does not count the authentication tag of the first packet.
    const TAG_LEN: usize = 16;
    // These names make the certificate longer than the limit.
    let names: Vec<_> = (0..200).map(|number| format!("{number:050}.example")).collect();
    let names: Vec<_> = [A].into_iter().chain(names.iter().map(String::as_str)).collect();
    let proxy = TestProxy::start(config(&[&names]), Signing::Immediate);
    // The padding is in the first datagram, or in the second.
    for (group, count) in [(X25519, 1), (X25519MLKEM768, 2)] {
        let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
        socket.connect(proxy.address()).unwrap();
        socket.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
        let flight = first_flight(&proxy, group);
        assert_eq!(flight.len(), count);
        let sent: usize = flight.iter().map(|datagram| socket.send(datagram).unwrap()).sum();
        let mut received = 0;
        while received < 3 * (sent - TAG_LEN) {
            match socket.recv(&mut [0; 1500]) {
                Ok(length) => received += length,
                Err(error) => panic!("{received} bytes in response to {sent}: {error}"),
            }
        }
    }
}

/// Returns the datagrams of a ClientHello with a key share for `group`.
fn first_flight(proxy: &TestProxy, group: &'static dyn SupportedKxGroup) -> Vec<Vec<u8>> {
    let provider = CryptoProvider { kx_groups: vec![group], ..aws_lc_rs::default_provider() };
    let mut tls = rustls::ClientConfig::builder_with_provider(Arc::new(provider))
        .with_protocol_versions(&[&rustls::version::TLS13])
        .unwrap()
        .with_root_certificates(RootCertStore::empty())
        .with_no_client_auth();
    tls.alpn_protocols = vec![b"h3".to_vec()];
    tls.cert_decompressors.clear();
    let config = ClientConfig::new(Arc::new(QuicClientConfig::try_from(tls).unwrap()));
    let now = Instant::now();
    let mut endpoint = Endpoint::new(Arc::default(), None, false, None);
    let (_, mut connection) = endpoint.connect(now, config, proxy.address(), A).unwrap();
    let next_datagram = || {
        let mut datagram = Vec::new();
        connection.poll_transmit(now, 1, &mut datagram).map(|_| datagram)
    };
    std::iter::from_fn(next_datagram).collect()
}
