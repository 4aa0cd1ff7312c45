//! Tests of the TLS listener.

use std::io::{Read, Write};
use std::net::TcpStream as Socket;

use keycore_wire::CertificateSha256;
use mio::{Events, Poll};
use rcgen::{
    BasicConstraints, CertificateParams, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, SigningKey,
};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{
    ClientConfig, ClientConnection, RootCertStore, StreamOwned, SupportedProtocolVersion,
};

use super::*;

/// Timeout for any step of a test. Only a bug can exceed it.
const TIMEOUT: Duration = Duration::from_secs(20);

/// A certification authority and its certificates.
struct Authority {
    issuer: Issuer<'static, KeyPair>,
    anchor: Vec<u8>,
}

impl Authority {
    fn new() -> Self {
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let mut params = CertificateParams::new(Vec::new()).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let anchor = params.self_signed(&key).unwrap().der().to_vec();
        Self { issuer: Issuer::new(params, key), anchor }
    }

    fn leaf(&self, usages: Vec<ExtendedKeyUsagePurpose>) -> (KeyPair, Vec<u8>) {
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let mut params = CertificateParams::new(vec!["localhost".to_owned()]).unwrap();
        params.extended_key_usages = usages;
        let certificate = params.signed_by(&key, &self.issuer).unwrap().der().to_vec();
        (key, certificate)
    }

    fn identity(&self, revision: u64) -> Arc<dyn NetworkIdentity> {
        let (key, certificate) = self.leaf(vec![ExtendedKeyUsagePurpose::ServerAuth]);
        Arc::new(TestIdentity {
            revision,
            key,
            chain: vec![certificate],
            anchor: self.anchor.clone(),
        })
    }

    /// Returns a client's configuration, and its certificate. The client trusts this CA, and has a
    /// certificate for `usages` unless that is `None`.
    fn client(
        &self,
        usages: Option<Vec<ExtendedKeyUsagePurpose>>,
        version: &'static SupportedProtocolVersion,
    ) -> (Arc<ClientConfig>, Vec<u8>) {
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from(self.anchor.clone())).unwrap();
        let config = ClientConfig::builder_with_provider(Arc::new(
            rustls::crypto::aws_lc_rs::default_provider(),
        ))
        .with_protocol_versions(&[version])
        .unwrap()
        .with_root_certificates(roots);
        let Some(usages) = usages else {
            return (Arc::new(config.with_no_client_auth()), Vec::new());
        };
        let (key, certificate) = self.leaf(usages);
        let chain = vec![CertificateDer::from(certificate.clone())];
        let key = PrivateKeyDer::Pkcs8(key.serialize_der().into());
        (Arc::new(config.with_client_auth_cert(chain, key).unwrap()), certificate)
    }

    fn valid_client(&self) -> (Arc<ClientConfig>, Vec<u8>) {
        self.client(Some(vec![ExtendedKeyUsagePurpose::ClientAuth]), &rustls::version::TLS13)
    }
}

struct TestIdentity {
    revision: u64,
    key: KeyPair,
    chain: Vec<Vec<u8>>,
    anchor: Vec<u8>,
}

impl NetworkIdentity for TestIdentity {
    fn revision(&self) -> u64 {
        self.revision
    }

    fn chain(&self) -> &[Vec<u8>] {
        &self.chain
    }

    fn trust_anchor(&self) -> &[u8] {
        &self.anchor
    }

    fn previous(&self) -> Option<Arc<dyn NetworkIdentity>> {
        None
    }

    fn scheme(&self) -> rustls::SignatureScheme {
        rustls::SignatureScheme::ECDSA_NISTP256_SHA256
    }

    fn sign(&self, message: &[u8]) -> Option<Vec<u8>> {
        self.key.sign(message).ok()
    }
}

/// A listening port with an event loop of its own and a clock that the test controls.
struct TestListener {
    poll: Poll,
    handshakes: Handshakes,
    log_throttle: LogThrottle,
    address: SocketAddr,
    identity: Option<Arc<dyn NetworkIdentity>>,
    now: Duration,
    established: Vec<(Box<TlsStream>, Peer)>,
}

impl TestListener {
    fn open(identity: Option<Arc<dyn NetworkIdentity>>) -> Self {
        let poll = Poll::new().unwrap();
        let listener = TcpListener::bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let address = listener.local_addr().unwrap();
        let handshakes = Handshakes::new(listener, Arc::new(|_| true), poll.registry()).unwrap();
        let log_throttle = LogThrottle::default();
        let now = Duration::from_secs(1);
        let established = Vec::new();
        Self { poll, handshakes, log_throttle, address, identity, now, established }
    }

    /// Runs one round of the event loop; returns whether there is more to do.
    fn run_round(&mut self, wait: Duration) -> bool {
        let mut events = Events::with_capacity(64);
        self.poll.poll(&mut events, Some(wait)).unwrap();
        for event in &events {
            assert!(self.handshakes.on_event(event));
        }
        let identity = self.identity.clone();
        let registry = self.poll.registry();
        self.handshakes.accept(
            registry,
            || identity.clone(),
            1000,
            self.now,
            &mut self.log_throttle,
        );
        self.established.extend(self.handshakes.advance(
            registry,
            self.now,
            &mut self.log_throttle,
        ));
        !events.is_empty() || self.handshakes.is_ready()
    }

    /// Runs the event loop until `client` has finished and its last events are handled.
    fn serve<T: Send + 'static>(
        &mut self,
        client: impl FnOnce(SocketAddr) -> T + Send + 'static,
    ) -> T {
        let address = self.address;
        let client = std::thread::spawn(move || client(address));
        while !client.is_finished() {
            self.run_round(Duration::from_millis(5));
        }
        while self.run_round(Duration::ZERO) {}
        client.join().unwrap()
    }

    fn serve_handshake(
        &mut self,
        config: &Arc<ClientConfig>,
    ) -> io::Result<StreamOwned<ClientConnection, Socket>> {
        let config = Arc::clone(config);
        self.serve(move |address| handshake(connect(address), config))
    }

    /// Returns the single connection that has finished its handshake since the last call.
    fn take_established(&mut self) -> (Box<TlsStream>, Peer) {
        assert_eq!(self.established.len(), 1);
        self.established.pop().unwrap()
    }
}

fn connect(address: SocketAddr) -> Socket {
    let socket = Socket::connect(address).unwrap();
    socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    socket
}

fn handshake(
    mut socket: Socket,
    config: Arc<ClientConfig>,
) -> io::Result<StreamOwned<ClientConnection, Socket>> {
    let mut tls = ClientConnection::new(config, "localhost".try_into().unwrap()).unwrap();
    while tls.is_handshaking() || tls.wants_write() {
        tls.complete_io(&mut socket)?;
    }
    Ok(StreamOwned::new(tls, socket))
}

fn sha256(der: &[u8]) -> CertificateSha256 {
    let digest = aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, der);
    CertificateSha256(digest.as_ref().try_into().unwrap())
}

#[test]
fn a_trusted_client_is_identified_by_its_certificate() {
    let authority = Authority::new();
    let mut listener = TestListener::open(Some(authority.identity(1)));
    let (config, certificate) = authority.valid_client();
    let mut client = listener.serve_handshake(&config).unwrap();
    let (mut stream, peer) = listener.take_established();
    let address = client.sock.local_addr().unwrap();
    assert_eq!(peer, Peer::Remote { address, certificate: sha256(&certificate) });
    assert_eq!((listener.handshakes.len(), listener.handshakes.networks.len()), (0, 0));

    client.write_all(b"hello").unwrap();
    let mut received = [0; 16];
    let deadline = std::time::Instant::now() + TIMEOUT;
    let count = loop {
        match stream.read(&mut received) {
            Err(error) if error.kind() == ErrorKind::WouldBlock => {
                assert!(std::time::Instant::now() < deadline);
            }
            read => break read.unwrap(),
        }
    };
    assert_eq!(&received[..count], b"hello");
    stream.writer().write_all(b"welcome").unwrap();
    stream.flush_tls().unwrap();
    let count = client.read(&mut received).unwrap();
    assert_eq!(&received[..count], b"welcome");
    stream.close();
    assert_eq!(client.read(&mut received).unwrap(), 0);
}

#[test]
fn clients_without_a_valid_certificate_are_refused() {
    let authority = Authority::new();
    let other_ca = Authority::new();
    let mut listener = TestListener::open(Some(authority.identity(1)));
    let tls13 = &rustls::version::TLS13;
    let foreign = {
        // This client trusts the engine, but its certificate is from another CA.
        let mut config = (*authority.client(None, tls13).0).clone();
        config.client_auth_cert_resolver =
            Arc::clone(&other_ca.valid_client().0.client_auth_cert_resolver);
        Arc::new(config)
    };
    let server_auth = authority.client(Some(vec![ExtendedKeyUsagePurpose::ServerAuth]), tls13).0;
    let no_usage = authority.client(Some(Vec::new()), tls13).0;
    let no_certificate = authority.client(None, tls13).0;
    for (name, config) in [
        ("another CA", foreign),
        ("serverAuth only", server_auth),
        ("no extended key usage", no_usage),
        ("no certificate", no_certificate),
    ] {
        // In TLS 1.3 the client finishes its handshake before the engine checks the certificate.
        // The client learns of the refusal when it first reads.
        let refused = listener.serve(move |address| {
            handshake(connect(address), config).and_then(|mut client| client.read(&mut [0; 1]))
        });
        assert!(refused.is_err(), "{name}: {refused:?}");
        assert!(listener.established.is_empty(), "{name}");
    }
    let (tls12, _) =
        authority.client(Some(vec![ExtendedKeyUsagePurpose::ClientAuth]), &rustls::version::TLS12);
    assert!(listener.serve_handshake(&tls12).is_err());
    let garbage = listener.serve(|address| {
        let mut socket = connect(address);
        socket.write_all(b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n").unwrap();
        let mut answer = Vec::new();
        // The engine sends a TLS alert or just closes the connection.
        let _ended = socket.read_to_end(&mut answer);
        answer.len()
    });
    assert!(garbage < 16, "{garbage} bytes for an HTTP request");
    assert!(listener.established.is_empty());
    assert_eq!(listener.handshakes.len(), 0);
    let _client = listener.serve_handshake(&authority.valid_client().0).unwrap();
    listener.take_established();
}

#[test]
fn an_idle_handshake_times_out_and_a_slow_one_completes() {
    let authority = Authority::new();
    let mut listener = TestListener::open(Some(authority.identity(1)));
    let mut silent = listener.serve(connect);
    assert_eq!(listener.handshakes.len(), 1);
    listener.now += Handshakes::TIMEOUT;
    listener.handshakes.sweep(listener.now, &mut listener.log_throttle);
    assert_eq!(listener.handshakes.len(), 1);
    listener.now += Duration::from_millis(1);
    listener.handshakes.sweep(listener.now, &mut listener.log_throttle);
    assert_eq!(listener.handshakes.len(), 0);
    assert_eq!(silent.read(&mut [0; 1]).unwrap(), 0);

    let (config, _) = authority.valid_client();
    let trickled = listener.serve(move |address| {
        let mut socket = connect(address);
        socket.set_nodelay(true).unwrap();
        let mut tls =
            ClientConnection::new(Arc::clone(&config), "localhost".try_into().unwrap()).unwrap();
        let mut hello = Vec::new();
        tls.write_tls(&mut hello).unwrap();
        for byte in hello {
            socket.write_all(&[byte]).unwrap();
        }
        while tls.is_handshaking() || tls.wants_write() {
            tls.complete_io(&mut socket).unwrap();
        }
        socket
    });
    listener.take_established();
    drop(trickled);
}

#[test]
fn handshakes_per_network_are_limited_and_released() {
    let authority = Authority::new();
    let mut listener = TestListener::open(Some(authority.identity(1)));
    let waiting: Vec<_> =
        (0..Handshakes::MAX_PER_NETWORK).map(|_| listener.serve(connect)).collect();
    assert_eq!(listener.handshakes.len(), Handshakes::MAX_PER_NETWORK);
    let mut refused = listener.serve(connect);
    // The engine closes the connection, perhaps with a reset.
    assert!(refused.read(&mut [0; 1]).unwrap_or(0) == 0);
    assert_eq!(listener.handshakes.len(), Handshakes::MAX_PER_NETWORK);
    drop(waiting);
    while listener.handshakes.len() > 0 {
        // A round handles only some of the closed connections. No further event announces the
        // others.
        let wait = if listener.handshakes.is_ready() { Duration::ZERO } else { TIMEOUT };
        listener.run_round(wait);
    }
    assert!(listener.handshakes.networks.is_empty());
    let _client = listener.serve_handshake(&authority.valid_client().0).unwrap();
    listener.take_established();
}

#[test]
fn the_64_workers_of_a_host_connect_all_at_once() {
    let authority = Authority::new();
    let mut listener = TestListener::open(Some(authority.identity(1)));
    let config = authority.valid_client().0;
    let connected = listener.serve(move |address| {
        // All of them are connected before the first one begins its handshake.
        let sockets: Vec<_> = (0..64).map(|_| connect(address)).collect();
        let workers = sockets.into_iter().map(|socket| {
            let config = Arc::clone(&config);
            std::thread::spawn(move || handshake(socket, config))
        });
        let workers: Vec<_> = workers.collect();
        workers.into_iter().map(|worker| worker.join().unwrap().is_ok()).collect::<Vec<_>>()
    });
    assert_eq!(connected, [true; 64]);
    assert_eq!(listener.established.len(), 64);
}

#[test]
fn handshakes_need_a_cluster_certificate_and_use_the_newest() {
    let before = Authority::new();
    let after = Authority::new();
    let mut listener = TestListener::open(None);
    assert!(listener.serve_handshake(&before.valid_client().0).is_err());
    listener.identity = Some(before.identity(1));
    let _first = listener.serve_handshake(&before.valid_client().0).unwrap();
    listener.take_established();
    listener.identity = Some(after.identity(2));
    assert!(listener.serve_handshake(&before.valid_client().0).is_err(), "the old anchor's client");
    assert!(listener.established.is_empty());
    let _second = listener.serve_handshake(&after.valid_client().0).unwrap();
    listener.take_established();
}
