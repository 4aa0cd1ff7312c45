//! Tests of the undocumented behaviour of quinn-proto that the proxy relies on.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use quinn_proto::{
    ClientConfig, Connection, ConnectionHandle, DatagramEvent, Dir, Endpoint, EndpointConfig,
    Event, ServerConfig, StreamEvent, TransportConfig, VarInt,
};
use rustls::RootCertStore;
use rustls::pki_types::PrivatePkcs8KeyDer;

use super::ids::{IdGenerator, is_retired};
use super::unread::Unread;

/// The address of both peers. No socket is bound to it.
const ADDRESS: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 443);

const MAX_STREAMS: u32 = 32;

/// A client and a server that are connected in memory, with a simulated clock.
struct Pair {
    client: Peer,
    server: Peer,
    server_ids: IdGenerator,
    now: Instant,
}

impl Pair {
    fn connect() -> Self {
        let identity = rcgen::generate_simple_self_signed(["a.example".to_owned()]).unwrap();
        let key = PrivatePkcs8KeyDer::from(identity.signing_key.serialize_der());
        let chain = vec![identity.cert.der().clone()];
        let mut transport = TransportConfig::default();
        transport.max_concurrent_bidi_streams(MAX_STREAMS.into());
        let mut server = ServerConfig::with_single_cert(chain, key.into()).unwrap();
        server.transport_config(Arc::new(transport));
        let server_ids = IdGenerator::new(0);
        let generator = server_ids.clone();
        let mut config = EndpointConfig::default();
        config.cid_generator(move || Box::new(generator.clone()));
        let endpoint = Endpoint::new(Arc::new(config), Some(Arc::new(server)), false, None);
        let server = Peer { endpoint, connection: None };

        let now = Instant::now();
        let mut roots = RootCertStore::empty();
        roots.add(identity.cert.der().clone()).unwrap();
        let config = ClientConfig::with_root_certificates(Arc::new(roots)).unwrap();
        let mut endpoint = Endpoint::new(Arc::default(), None, false, None);
        let connection = Some(endpoint.connect(now, config, ADDRESS, "a.example").unwrap());

        let mut pair = Self { client: Peer { endpoint, connection }, server, server_ids, now };
        pair.exchange();
        assert!(!pair.server.connection().is_handshaking());
        pair
    }

    /// Runs enough round trips for a handshake, and for delayed acknowledgements.
    fn exchange(&mut self) {
        for _ in 0..20 {
            self.now += Duration::from_millis(10);
            self.client.send_to(&mut self.server, self.now);
            self.server.send_to(&mut self.client, self.now);
        }
    }
}

struct Peer {
    endpoint: Endpoint,
    connection: Option<(ConnectionHandle, Connection)>,
}

impl Peer {
    fn connection(&mut self) -> &mut Connection {
        &mut self.connection.as_mut().unwrap().1
    }

    fn send_to(&mut self, other: &mut Self, now: Instant) {
        let (handle, connection) = self.connection.as_mut().unwrap();
        connection.handle_timeout(now);
        while let Some(event) = connection.poll_endpoint_events() {
            if let Some(answer) = self.endpoint.handle_event(*handle, event) {
                connection.handle_event(answer);
            }
        }
        let mut datagram = Vec::new();
        while connection.poll_transmit(now, 1, &mut datagram).is_some() {
            other.receive(&datagram, now);
            datagram.clear();
        }
    }

    fn receive(&mut self, datagram: &[u8], now: Instant) {
        let reply = &mut Vec::new();
        match self.endpoint.handle(now, ADDRESS, None, None, datagram.into(), reply) {
            Some(DatagramEvent::NewConnection(incoming)) => {
                self.connection = Some(self.endpoint.accept(incoming, now, reply, None).unwrap());
            }
            Some(DatagramEvent::ConnectionEvent(_, event)) => self.connection().handle_event(event),
            Some(DatagramEvent::Response(_)) | None => panic!("a datagram was not routed"),
        }
    }
}

#[test]
fn the_probe_finds_exactly_the_retired_connection_ids() {
    let mut pair = Pair::connect();
    let mut ids = Vec::new();
    for count in 1..=10 {
        // The client retires the oldest id.
        pair.client.connection().local_address_changed();
        pair.exchange();
        ids.extend(pair.server_ids.take());
        let retired = pair.server.connection().stats().frame_rx.retire_connection_id as usize;
        assert!((count..ids.len()).contains(&retired), "{retired} of {}", ids.len());
        for (index, id) in ids.iter().enumerate() {
            let probed = is_retired(&mut pair.server.endpoint, ADDRESS, id);
            assert_eq!(probed, index < retired, "id {index}, with {retired} retired");
        }
    }
}

/// quinn reports each frame but a stream's first, and returns one chunk for each.
#[test]
fn data_behind_a_missing_byte_counts_until_it_is_read() {
    let mut pair = Pair::connect();
    let id = pair.client.connection().streams().open(Dir::Bi).unwrap();
    let mut datagrams = Vec::new();
    for len in [1, 1, 1, 1000, 1000, 1000, 1000] {
        let client = pair.client.connection();
        client.send_stream(id).write(&vec![0; len]).unwrap();
        pair.now += Duration::from_millis(1);
        let mut datagram = Vec::new();
        assert!(client.poll_transmit(pair.now, 1, &mut datagram).is_some());
        datagrams.push(datagram);
    }
    let mut unread = Unread::default();
    for (arrivals, is_held) in [(&[3, 4, 5, 6][..], true), (&[0, 1], true), (&[2], false)] {
        for &index in arrivals {
            pair.server.receive(&datagrams[index], pair.now);
        }
        let server = pair.server.connection();
        while let Some(event) = server.poll() {
            if let Event::Stream(StreamEvent::Opened { .. } | StreamEvent::Readable { .. }) = event
            {
                unread.stream(id).record_frame();
            }
        }
        let mut stream = server.recv_stream(id);
        let mut chunks = stream.read(true).unwrap();
        while let Ok(Some(chunk)) = chunks.next(usize::MAX) {
            unread.stream(id).record_read(chunk.bytes.len());
        }
        let _ = chunks.finalize();
        let expected = if is_held { 4000..6000 } else { 0..1 };
        assert!(expected.contains(&unread.uncovered_bytes()), "{arrivals:?}");
    }
}

/// `Transport::is_near_stream_limit` has the same threshold. If quinn withheld more streams, a
/// client with many long requests would wait for the others indefinitely.
#[test]
fn quinn_announces_free_streams_above_an_eighth_of_the_limit() {
    let mut pair = Pair::connect();
    for free in 1..=MAX_STREAMS / 8 + 1 {
        let client = pair.client.connection();
        let id = client.streams().open(Dir::Bi).unwrap();
        client.send_stream(id).finish().unwrap();
        pair.exchange();
        let server = pair.server.connection();
        assert_eq!(server.streams().accept(Dir::Bi), Some(id));
        server.recv_stream(id).stop(VarInt::from_u32(0)).unwrap();
        server.send_stream(id).finish().unwrap();
        pair.exchange();
        assert_eq!(pair.server.connection().streams().remote_open_streams(Dir::Bi), 0);
        let is_announced = pair.client.connection().stats().frame_rx.max_streams_bidi > 0;
        assert_eq!(is_announced, free > MAX_STREAMS / 8, "{free} free streams");
    }
}
