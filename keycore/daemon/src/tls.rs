//! TLS for clients on other machines: TLS 1.3 with mutual authentication and without resumption.
//!
//! The engine presents the cluster's certificate, whose key signs inside the engine. It accepts
//! clients that have a certificate for client authentication from the same trust anchor (RFC 5280,
//! checked by webpki). While that anchor is replaced, both apply.

use std::fmt;
use std::io::{self, ErrorKind, Read, Write};
use std::net::IpAddr;
use std::sync::Arc;

use keycore_engine::ClusterIdentity;
use keycore_service::expiry::Expiry;
use keycore_wire::CertificateSha256;
use mio::net::TcpStream;
use rustls::pki_types::CertificateDer;
use rustls::server::{
    ClientHello, NoServerSessionStorage, ResolvesServerCert, VerifierBuilderError,
    WebPkiClientVerifier,
};
use rustls::sign::{CertifiedKey, Signer, SigningKey};
use rustls::{
    CertificateError, DistinguishedName, ExtendedKeyPurpose, RootCertStore, ServerConfig,
    ServerConnection, SignatureAlgorithm, SignatureScheme,
};
use x509_parser::prelude::{FromDer, X509Certificate};

use crate::client_certificates::ClientCertificates;

/// Returns whether the holder of a valid client certificate, in DER, may connect.
pub(crate) type ClientFilter = Arc<dyn Fn(&[u8]) -> bool + Send + Sync>;

/// The cluster's certificate, and access to its key.
pub(crate) trait NetworkIdentity: Send + Sync {
    /// Changes with each new certificate.
    fn revision(&self) -> u64;
    /// The certificate chain, leaf first, in DER.
    fn chain(&self) -> &[Vec<u8>];
    /// The CA's certificate, in DER.
    fn trust_anchor(&self) -> &[u8];
    /// The identity from the trust anchor that is being replaced.
    fn previous(&self) -> Option<Arc<dyn NetworkIdentity>>;
    /// The scheme of its signatures.
    fn scheme(&self) -> SignatureScheme;
    /// Returns a signature, or `None` if signing failed.
    fn sign(&self, message: &[u8]) -> Option<Vec<u8>>;
}

impl NetworkIdentity for ClusterIdentity {
    fn revision(&self) -> u64 {
        self.revision()
    }

    fn chain(&self) -> &[Vec<u8>] {
        self.certificate_chain()
    }

    fn trust_anchor(&self) -> &[u8] {
        self.trust_anchor()
    }

    fn previous(&self) -> Option<Arc<dyn NetworkIdentity>> {
        self.previous().map(|previous| Arc::clone(previous) as _)
    }

    fn scheme(&self) -> SignatureScheme {
        SignatureScheme::from(self.scheme() as u16)
    }

    fn sign(&self, message: &[u8]) -> Option<Vec<u8>> {
        self.sign(message).ok()
    }
}

/// Why the cluster's certificate can't be used for TLS.
#[derive(Debug, thiserror::Error)]
pub(crate) enum IdentityError {
    #[error(transparent)]
    Certificate(#[from] rustls::Error),
    #[error("the trust anchor: {0}")]
    Anchor(#[from] VerifierBuilderError),
}

/// Caches the TLS configuration for new connections until the cluster's certificate changes.
pub(crate) struct ServerConfigCache {
    allowed: ClientFilter,
    cached: Option<(u64, Arc<ServerConfig>)>,
}

impl ServerConfigCache {
    pub(crate) fn new(allowed: ClientFilter) -> Self {
        Self { allowed, cached: None }
    }

    /// Returns the configuration for a new connection, or `None` if the cluster has no certificate.
    pub(crate) fn current(
        &mut self,
        identity: Option<Arc<dyn NetworkIdentity>>,
    ) -> Result<Option<Arc<ServerConfig>>, IdentityError> {
        let Some(identity) = identity else {
            self.cached = None;
            return Ok(None);
        };
        let revision = identity.revision();
        if let Some((cached_revision, config)) = &self.cached
            && *cached_revision == revision
        {
            return Ok(Some(Arc::clone(config)));
        }
        let config = Arc::new(server_config(identity, Arc::clone(&self.allowed))?);
        self.cached = Some((revision, Arc::clone(&config)));
        tracing::info!(revision, "the cluster's certificate is used for new connections");
        Ok(Some(config))
    }
}

fn server_config(
    identity: Arc<dyn NetworkIdentity>,
    allowed: ClientFilter,
) -> Result<ServerConfig, IdentityError> {
    let mut provider = rustls::crypto::aws_lc_rs::default_provider();
    // Passwords and imported keys must stay secret even if the connection is recorded.
    provider.kx_groups = vec![rustls::crypto::aws_lc_rs::kx_group::X25519MLKEM768];
    let provider = Arc::new(provider);
    let mut anchors = RootCertStore::empty();
    anchors.add(CertificateDer::from(identity.trust_anchor().to_vec()))?;
    let current_anchor = anchors.subjects().remove(0);
    let previous = identity.previous();
    if let Some(previous) = &previous {
        anchors.add(CertificateDer::from(previous.trust_anchor().to_vec()))?;
    }
    let resolver = IdentityResolver {
        current_anchor,
        current: certified_key(identity),
        previous: previous.map(certified_key),
    };
    let verifier =
        WebPkiClientVerifier::builder_with_provider(Arc::new(anchors), Arc::clone(&provider))
            .build()?;
    let verifier =
        keycore_service::restrict_clients(verifier, move |it| check_client(it, &allowed));
    let mut config = ServerConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .with_client_cert_verifier(verifier)
        .with_cert_resolver(Arc::new(resolver));
    // No sessions are resumed, so every connection is verified against the current trust anchor.
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    Ok(config)
}

fn certified_key(identity: Arc<dyn NetworkIdentity>) -> Arc<CertifiedKey> {
    let chain = identity.chain().iter().cloned().map(CertificateDer::from).collect();
    Arc::new(CertifiedKey::new(chain, Arc::new(IdentityKey(identity))))
}

/// Presents the previous identity, if there is one, unless the client names the current trust
/// anchor in `certificate_authorities` (RFC 8446, 4.2.4).
#[derive(Debug)]
struct IdentityResolver {
    current_anchor: DistinguishedName,
    current: Arc<CertifiedKey>,
    previous: Option<Arc<CertifiedKey>>,
}

impl ResolvesServerCert for IdentityResolver {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let trusted = hello.certificate_authorities().unwrap_or_default();
        let trusts_current = trusted.iter().any(|it| it.as_ref() == self.current_anchor.as_ref());
        match &self.previous {
            Some(previous) if !trusts_current => Some(Arc::clone(previous)),
            _ => Some(Arc::clone(&self.current)),
        }
    }
}

/// Requires an allowed certificate with the `clientAuth` extended key usage. webpki accepts a
/// certificate without extended key usages for any purpose (RFC 5280, 4.2.1.12), and a CA may have
/// issued such a certificate to anybody.
fn check_client(der: &CertificateDer<'_>, allowed: &ClientFilter) -> Result<(), CertificateError> {
    if !allowed(der) {
        return Err(CertificateError::Revoked);
    }
    let (_, certificate) =
        X509Certificate::from_der(der).map_err(|_| CertificateError::BadEncoding)?;
    let usage = certificate.extended_key_usage().map_err(|_| CertificateError::BadEncoding)?;
    if usage.is_some_and(|usage| usage.value.client_auth) {
        return Ok(());
    }
    let required = ExtendedKeyPurpose::ClientAuth;
    Err(CertificateError::InvalidPurposeContext { required, presented: Vec::new() })
}

/// Returns the hash by which the engine knows a client certificate.
pub(crate) fn fingerprint(der: &[u8]) -> CertificateSha256 {
    let mut hash = [0; 32];
    hash.copy_from_slice(aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, der).as_ref());
    CertificateSha256(hash)
}

/// The key of the cluster's certificate, for rustls.
#[derive(Clone)]
struct IdentityKey(Arc<dyn NetworkIdentity>);

impl SigningKey for IdentityKey {
    fn choose_scheme(&self, offered: &[SignatureScheme]) -> Option<Box<dyn Signer>> {
        offered.contains(&self.0.scheme()).then(|| Box::new(self.clone()) as _)
    }

    fn algorithm(&self) -> SignatureAlgorithm {
        // Only TLS 1.2 selects by it.
        SignatureAlgorithm::Unknown(0)
    }
}

impl Signer for IdentityKey {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, rustls::Error> {
        self.0
            .sign(message)
            .ok_or_else(|| rustls::Error::General("the identity key can't sign".to_owned()))
    }

    fn scheme(&self) -> SignatureScheme {
        self.0.scheme()
    }
}

impl fmt::Debug for IdentityKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("IdentityKey(..)")
    }
}

/// A non-blocking TLS connection.
pub(crate) struct TlsStream {
    socket: TcpStream,
    tls: ServerConnection,
    /// Keeps the client's certificates tracked while the connection is open.
    tracked: Vec<Arc<()>>,
}

impl TlsStream {
    /// Maximum socket reads per call. Bounds the time spent on a peer that sends single bytes or
    /// empty records.
    const MAX_READS: usize = 8;

    pub(crate) fn new(socket: TcpStream, config: Arc<ServerConfig>) -> Result<Self, rustls::Error> {
        Ok(Self { socket, tls: ServerConnection::new(config)?, tracked: Vec::new() })
    }

    /// The socket, for registration with an event loop.
    pub(crate) fn source(&mut self) -> &mut TcpStream {
        &mut self.socket
    }

    /// Advances the handshake as far as possible without blocking, and returns whether it is
    /// complete. Fails with `Interrupted` if it should be called again immediately.
    pub(crate) fn handshake(&mut self) -> io::Result<bool> {
        for _ in 0..Self::MAX_READS {
            self.flush_tls()?;
            if !self.tls.is_handshaking() {
                return Ok(true);
            }
            match self.read_socket() {
                Ok(0) => return Err(ErrorKind::UnexpectedEof.into()),
                Ok(_) => {}
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(false),
                Err(error) => return Err(error),
            }
        }
        Err(ErrorKind::Interrupted.into())
    }

    /// Returns the hash of the client's certificate.
    pub(crate) fn certificate(&self) -> Option<CertificateSha256> {
        Some(fingerprint(self.tls.peer_certificates()?.first()?))
    }

    /// Tracks the expiry of the client's certificate and its issuer, after the handshake.
    pub(crate) fn track_expiry(&mut self, clients: &ClientCertificates, address: IpAddr) {
        let chain = self.tls.peer_certificates().unwrap_or_default().iter().take(2);
        let expiries =
            chain.filter_map(|der| Expiry::from_certificate("a client's certificate", der));
        self.tracked.extend(expiries.filter_map(|expiry| clients.track(expiry, address)));
    }

    /// Whether encrypted bytes are waiting for the socket to become writable.
    pub(crate) fn wants_write(&self) -> bool {
        self.tls.wants_write()
    }

    /// Returns the plaintext writer. It buffers up to 64 KiB until [`Self::flush_tls`] is called.
    pub(crate) fn writer(&mut self) -> impl Write {
        self.tls.writer()
    }

    /// Writes encrypted bytes until the socket would block. Returns whether any were written.
    pub(crate) fn flush_tls(&mut self) -> io::Result<bool> {
        let mut progress = false;
        while self.tls.wants_write() {
            match self.tls.write_tls(&mut self.socket) {
                Ok(0) => return Err(ErrorKind::WriteZero.into()),
                Ok(_) => progress = true,
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) if error.kind() == ErrorKind::WouldBlock => break,
                Err(error) => return Err(error),
            }
        }
        Ok(progress)
    }

    /// Sends `close_notify`, unless the socket would block.
    pub(crate) fn close(&mut self) {
        self.tls.send_close_notify();
        let _best_effort = self.flush_tls();
    }

    /// Reads once from the socket. A peer that breaks the protocol gets an alert.
    fn read_socket(&mut self) -> io::Result<usize> {
        let count = self.tls.read_tls(&mut self.socket)?;
        if let Err(error) = self.tls.process_new_packets() {
            let _best_effort = self.flush_tls();
            return Err(io::Error::new(ErrorKind::InvalidData, error));
        }
        Ok(count)
    }
}

impl Read for TlsStream {
    /// Reads plaintext. Returns 0 at EOF, even without `close_notify`: the length prefix of a frame
    /// reveals truncation.
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        for _ in 0..Self::MAX_READS {
            match self.tls.reader().read(buffer) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                Err(error) if error.kind() == ErrorKind::UnexpectedEof => return Ok(0),
                result => return result,
            }
            self.read_socket()?;
        }
        Err(ErrorKind::Interrupted.into())
    }
}
