//! A configurable TLS client, which can also misbehave.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::{Arc, OnceLock};

use hsm_bench_clients::http3;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{ClientSessionStore, Tls12ClientSessionValue, Tls13ClientSessionValue};
use rustls::compress::CertDecompressor;
use rustls::crypto::{CryptoProvider, SupportedKxGroup, WebPkiSupportedAlgorithms, aws_lc_rs};
use rustls::crypto::{verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, PrivatePkcs8KeyDer, ServerName, UnixTime};
use rustls::{
    ClientConfig, ClientConnection, DigitallySignedStruct, NamedGroup, RootCertStore,
    SignatureScheme, StreamOwned, SupportedCipherSuite, SupportedProtocolVersion,
};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use super::{ClientCertificate, TEST_TIMEOUT, TestProxy};

/// A client that trusts the proxy's certificates, and resumes its sessions.
pub(crate) struct Client {
    address: SocketAddr,
    roots: Arc<RootCertStore>,
    versions: Vec<&'static SupportedProtocolVersion>,
    alpn: Vec<Vec<u8>>,
    suites: Vec<SupportedCipherSuite>,
    scheme_filter: &'static str,
    skips_verification: bool,
    groups: Vec<&'static dyn SupportedKxGroup>,
    client_certificate: Option<ClientCertificate>,
    early_data: bool,
    shares_tickets: bool,
    small_records: bool,
    decompressors: Vec<&'static dyn CertDecompressor>,
    /// Created for the first connection, because sessions can be resumed only with the same
    /// configuration.
    config: OnceLock<Arc<ClientConfig>>,
}

impl Client {
    pub(crate) fn new(proxy: &TestProxy) -> Self {
        let mut roots = RootCertStore::empty();
        for certificate in proxy.certificates.values() {
            roots.add(certificate.clone()).unwrap();
        }
        Self::with_roots(proxy.address, roots)
    }

    /// Returns a client that accepts any certificate from the server at `address`.
    pub(crate) fn for_any(address: SocketAddr) -> Self {
        Self::with_roots(address, RootCertStore::empty()).without_verification()
    }

    fn with_roots(address: SocketAddr, roots: RootCertStore) -> Self {
        Self {
            address,
            roots: Arc::new(roots),
            versions: rustls::ALL_VERSIONS.to_vec(),
            alpn: Vec::new(),
            suites: aws_lc_rs::ALL_CIPHER_SUITES.to_vec(),
            scheme_filter: "",
            skips_verification: false,
            groups: aws_lc_rs::DEFAULT_KX_GROUPS.to_vec(),
            client_certificate: None,
            early_data: false,
            shares_tickets: false,
            small_records: false,
            decompressors: Vec::new(),
            config: OnceLock::new(),
        }
    }

    pub(crate) fn versions(self, versions: &[&'static SupportedProtocolVersion]) -> Self {
        Self { versions: versions.to_vec(), ..self }
    }

    /// Offers certificate compression.
    pub(crate) fn decompressing(self, decompressor: &'static dyn CertDecompressor) -> Self {
        Self { decompressors: vec![decompressor], ..self }
    }

    pub(crate) fn alpn(self, protocols: &[&str]) -> Self {
        Self {
            alpn: protocols.iter().map(|protocol| protocol.as_bytes().to_vec()).collect(),
            ..self
        }
    }

    /// Sends this certificate if the server asks for one.
    pub(crate) fn with_certificate(self, certificate: &ClientCertificate) -> Self {
        Self { client_certificate: Some(certificate.clone()), ..self }
    }

    /// Sends handshake messages in records of 64 bytes.
    pub(crate) fn in_small_records(self) -> Self {
        Self { small_records: true, ..self }
    }

    /// Offers its last ticket to every server, whatever its name is.
    pub(crate) fn sharing_tickets_between_names(self) -> Self {
        Self { shares_tickets: true, ..self }
    }

    /// Sends its request before the end of the handshake if the server allows it.
    pub(crate) fn with_early_data(self) -> Self {
        Self { early_data: true, ..self }
    }

    /// Whether the last ticket of the server allows early data.
    pub(crate) fn may_send_early_data(&self, name: &str) -> bool {
        self.tls(name).early_data().is_some()
    }

    /// Begins with a key share for a group that the proxy does not support.
    pub(crate) fn with_unsupported_key_share(mut self) -> Self {
        self.groups.insert(0, aws_lc_rs::kx_group::MLKEM768);
        self
    }

    /// Offers only these groups.
    pub(crate) fn groups(self, groups: &[&'static dyn SupportedKxGroup]) -> Self {
        Self { groups: groups.to_vec(), ..self }
    }

    /// Accepts every certificate.
    pub(crate) fn without_verification(self) -> Self {
        Self { skips_verification: true, ..self }
    }

    /// Rejects every certificate.
    pub(crate) fn with_untrusted_roots(mut self) -> Self {
        let mut roots = RootCertStore::empty();
        let other = rcgen::generate_simple_self_signed(vec!["other".to_owned()]).unwrap();
        roots.add(other.cert.der().clone()).unwrap();
        self.roots = Arc::new(roots);
        self
    }

    /// Accepts only signature schemes whose names contain `word`.
    pub(crate) fn scheme_filter(self, word: &'static str) -> Self {
        Self { scheme_filter: word, ..self }
    }

    /// Offers only cipher suites whose names contain `word`.
    pub(crate) fn suites(mut self, word: &str) -> Self {
        self.suites.retain(|suite| format!("{:?}", suite.suite()).contains(word));
        self
    }

    /// Prefers cipher suites whose names contain `word`.
    pub(crate) fn preferring(mut self, word: &str) -> Self {
        self.suites.sort_by_key(|suite| !format!("{:?}", suite.suite()).contains(word));
        self
    }

    /// The same client for HTTP/3. To be called inside a runtime.
    pub(crate) fn over_quic(&self) -> http3::Client {
        http3::Client::new(self.address, ClientConfig::clone(self.config())).unwrap()
    }

    /// Completes a QUIC handshake for HTTP/3 with these transport settings.
    pub(crate) async fn quic_handshake(
        &self,
        name: &str,
        transport: quinn::TransportConfig,
    ) -> quinn::Connection {
        let mut tls = ClientConfig::clone(self.config());
        tls.alpn_protocols = vec![b"h3".to_vec()];
        let crypto = quinn::crypto::rustls::QuicClientConfig::try_from(tls).unwrap();
        let mut config = quinn::ClientConfig::new(Arc::new(crypto));
        config.transport_config(Arc::new(transport));
        let endpoint = quinn::Endpoint::client(([127, 0, 0, 1], 0).into()).unwrap();
        endpoint.connect_with(config, self.address, name).unwrap().await.unwrap()
    }

    fn config(&self) -> &Arc<ClientConfig> {
        self.config.get_or_init(|| {
            let mut provider = CryptoProvider {
                cipher_suites: self.suites.clone(),
                kx_groups: self.groups.clone(),
                ..aws_lc_rs::default_provider()
            };
            let verifies =
                |scheme: &SignatureScheme| format!("{scheme:?}").contains(self.scheme_filter);
            let all = provider.signature_verification_algorithms;
            let mapping: Vec<_> =
                all.mapping.iter().copied().filter(|(scheme, _)| verifies(scheme)).collect();
            provider.signature_verification_algorithms =
                WebPkiSupportedAlgorithms { all: all.all, mapping: Vec::leak(mapping) };
            let provider = Arc::new(provider);
            let config = ClientConfig::builder_with_provider(Arc::clone(&provider))
                .with_protocol_versions(&self.versions)
                .unwrap()
                .with_root_certificates(Arc::clone(&self.roots));
            let mut config = match &self.client_certificate {
                Some((certificate, key)) => {
                    let key = PrivatePkcs8KeyDer::from(key.serialize_der()).into();
                    config.with_client_auth_cert(vec![certificate.clone()], key).unwrap()
                }
                None => config.with_no_client_auth(),
            };
            config.alpn_protocols.clone_from(&self.alpn);
            config.cert_decompressors.clone_from(&self.decompressors);
            config.enable_early_data = self.early_data;
            config.max_fragment_size = self.small_records.then_some(64);
            if self.shares_tickets {
                config.resumption =
                    rustls::client::Resumption::store(Arc::new(SingleNameStore::default()));
            }
            if self.skips_verification {
                config.dangerous().set_certificate_verifier(Arc::new(NoVerifier(provider)));
            }
            Arc::new(config)
        })
    }

    fn tls(&self, name: &str) -> ClientConnection {
        let name = ServerName::try_from(name.to_owned()).unwrap();
        ClientConnection::new(Arc::clone(self.config()), name).unwrap()
    }

    /// Returns the same client for another address.
    pub(crate) fn at(self, address: SocketAddr) -> Self {
        Self { address, ..self }
    }

    /// Connects, and completes the handshake.
    pub(crate) fn connect(&self, name: &str) -> io::Result<Connection> {
        self.connect_over(TcpStream::connect(self.address)?, name)
    }

    /// Like [`Self::connect`], for use inside a runtime.
    pub(crate) async fn connect_async(&self, name: &str) -> TlsStream<tokio::net::TcpStream> {
        let stream = tokio::net::TcpStream::connect(self.address).await.unwrap();
        stream.set_nodelay(true).unwrap();
        let name = ServerName::try_from(name.to_owned()).unwrap();
        TlsConnector::from(Arc::clone(self.config())).connect(name, stream).await.unwrap()
    }

    /// Returns the first message for `name`.
    pub(crate) fn hello_bytes(&self, name: &str) -> Vec<u8> {
        let mut bytes = Vec::new();
        self.tls(name).write_tls(&mut bytes).unwrap();
        bytes
    }

    /// Makes the handshake over an existing connection.
    pub(crate) fn connect_over(&self, mut stream: TcpStream, name: &str) -> io::Result<Connection> {
        let mut tls = self.tls(name);
        stream.set_read_timeout(Some(TEST_TIMEOUT))?;
        while tls.is_handshaking() {
            let (read, written) = tls.complete_io(&mut stream)?;
            if tls.is_handshaking() && read + written == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
        Ok(Connection { stream: StreamOwned::new(tls, stream) })
    }

    /// Sends the first message, and returns everything that the proxy sends until it closes.
    pub(crate) fn hello_and_read(&self, name: &str) -> Vec<u8> {
        let mut answer = Vec::new();
        self.hello(name).read_to_end(&mut answer).unwrap();
        answer
    }

    /// Makes a handshake up to the server's first response, which may request another key share.
    /// The client does not answer it.
    pub(crate) fn until_second_flight(&self, name: &str) -> (ClientConnection, TcpStream) {
        let mut tls = self.tls(name);
        let mut stream = TcpStream::connect(self.address).unwrap();
        stream.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
        while tls.wants_write() {
            tls.write_tls(&mut stream).unwrap();
        }
        while !tls.wants_write() {
            assert_ne!(tls.read_tls(&mut stream).unwrap(), 0);
            tls.process_new_packets().unwrap();
        }
        (tls, stream)
    }

    pub(crate) fn hello(&self, name: &str) -> TcpStream {
        let mut tls = self.tls(name);
        let mut stream = TcpStream::connect(self.address).unwrap();
        stream.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
        while tls.wants_write() {
            tls.write_tls(&mut stream).unwrap();
        }
        stream
    }
}

#[derive(Debug)]
struct NoVerifier(Arc<CryptoProvider>);

impl ServerCertVerifier for NoVerifier {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls12_signature(
            message,
            certificate,
            signature,
            &self.0.signature_verification_algorithms,
        )
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(
            message,
            certificate,
            signature,
            &self.0.signature_verification_algorithms,
        )
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.signature_verification_algorithms.supported_schemes()
    }
}

/// A client's connection after its handshake.
pub(crate) struct Connection {
    stream: StreamOwned<ClientConnection, TcpStream>,
}

impl Connection {
    pub(crate) fn stream(&mut self) -> &mut StreamOwned<ClientConnection, TcpStream> {
        &mut self.stream
    }

    pub(crate) fn tls(&self) -> &ClientConnection {
        &self.stream.conn
    }

    /// Sends a request and reads one byte, which also processes any ticket or alert.
    pub(crate) fn probe(&mut self) -> io::Result<()> {
        self.stream.write_all(b"GET / HTTP/1.1\r\nHost: a.example\r\n\r\n")?;
        self.stream.read(&mut [0; 1]).map(drop)
    }

    /// Returns the server's certificate.
    pub(crate) fn certificate(&self) -> &CertificateDer<'static> {
        &self.stream.conn.peer_certificates().unwrap()[0]
    }
}

/// Sends a GET request, and returns the complete response until the proxy closes.
pub(crate) fn get(connection: &mut Connection, host: &str) -> String {
    request(connection, &format!("GET / HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n"))
}

/// Sends these bytes, and returns everything that arrives until the proxy closes.
pub(crate) fn request(connection: &mut Connection, request: &str) -> String {
    connection.stream.write_all(request.as_bytes()).unwrap();
    let mut response = String::new();
    connection.stream.read_to_string(&mut response).unwrap();
    response
}

/// Stores the sessions of all servers under one name.
#[derive(Debug)]
struct SingleNameStore(rustls::client::ClientSessionMemoryCache, ServerName<'static>);

impl Default for SingleNameStore {
    fn default() -> Self {
        Self(
            rustls::client::ClientSessionMemoryCache::new(8),
            ServerName::try_from("any.example").unwrap(),
        )
    }
}

impl ClientSessionStore for SingleNameStore {
    fn set_kx_hint(&self, _: ServerName<'static>, group: NamedGroup) {
        self.0.set_kx_hint(self.1.clone(), group);
    }

    fn kx_hint(&self, _: &ServerName<'_>) -> Option<NamedGroup> {
        self.0.kx_hint(&self.1)
    }

    fn set_tls12_session(&self, _: ServerName<'static>, session: Tls12ClientSessionValue) {
        self.0.set_tls12_session(self.1.clone(), session);
    }

    fn tls12_session(&self, _: &ServerName<'_>) -> Option<Tls12ClientSessionValue> {
        self.0.tls12_session(&self.1)
    }

    fn remove_tls12_session(&self, _: &ServerName<'static>) {
        self.0.remove_tls12_session(&self.1);
    }

    fn insert_tls13_ticket(&self, _: ServerName<'static>, ticket: Tls13ClientSessionValue) {
        self.0.insert_tls13_ticket(self.1.clone(), ticket);
    }

    fn take_tls13_ticket(&self, _: &ServerName<'static>) -> Option<Tls13ClientSessionValue> {
        self.0.take_tls13_ticket(&self.1)
    }
}
