//! A TLS server for tests, which may misbehave.

use std::net::SocketAddr;
use std::num::NonZeroU32;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair};
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{HandshakeKind, ServerConfig};
use rustls_pki_types::PrivateKeyDer;
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsAcceptor;

use crate::target::TargetOptions;
use crate::{Load, LoadLimit, Target};

/// How the server treats connections.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Behaviour {
    /// Completes the handshake, answers a request with this status, and closes after the client.
    Normal(u16),
    /// Like `Normal`, but with a self-signed CA certificate, as `openssl req -x509` creates.
    SelfSigned,
    /// Like `Normal`, but sends no tickets and stores no sessions.
    NoResumption,
    /// Signs with a key that does not belong to its certificate.
    WrongKey,
    /// Has no certificate, so it sends a fatal alert.
    FatalAlert,
    /// Accepts connections and sends nothing.
    Silent,
    /// Accepts connections and closes them.
    CloseImmediately,
}

/// Listens on a port of its own until dropped.
pub(crate) struct TestServer {
    pub(crate) address: SocketAddr,
    directory: TempDir,
    handshake_counts: Arc<HandshakeCounts>,
    stop: Option<tokio::sync::oneshot::Sender<()>>,
    thread: Option<std::thread::JoinHandle<()>>,
}

impl Drop for TestServer {
    fn drop(&mut self) {
        drop(self.stop.take());
        self.thread.take().unwrap().join().unwrap();
    }
}

#[derive(Default)]
struct HandshakeCounts {
    full: AtomicU64,
    resumed: AtomicU64,
}

#[derive(Debug)]
struct NoCertificate;

impl ResolvesServerCert for NoCertificate {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        None
    }
}

impl TestServer {
    pub(crate) fn start(behaviour: Behaviour) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let config = server_config(&directory, behaviour);
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        listener.set_nonblocking(true).unwrap();
        let address = listener.local_addr().unwrap();
        let handshake_counts = Arc::new(HandshakeCounts::default());
        let (stop, stopped) = tokio::sync::oneshot::channel::<()>();
        let acceptor = TlsAcceptor::from(Arc::new(config));
        let counts = Arc::clone(&handshake_counts);
        let thread = std::thread::spawn(move || {
            let runtime =
                tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
            runtime.block_on(async {
                let listener = TcpListener::from_std(listener).unwrap();
                tokio::select! {
                    () = listen(listener, acceptor, behaviour, counts) => {}
                    _ = stopped => {}
                }
            });
        });
        Self { address, directory, handshake_counts, stop: Some(stop), thread: Some(thread) }
    }

    pub(crate) fn ca(&self) -> PathBuf {
        self.directory.path().join("ca.pem")
    }

    /// Numbers of full and of resumed handshakes that the server has completed.
    pub(crate) fn handshake_counts(&self) -> (u64, u64) {
        (
            self.handshake_counts.full.load(Ordering::SeqCst),
            self.handshake_counts.resumed.load(Ordering::SeqCst),
        )
    }

    pub(crate) fn options(&self) -> TargetOptions {
        TargetOptions {
            connect: self.address.to_string(),
            ca: self.ca(),
            server_name: "localhost".to_owned(),
            numbers: None,
            skip: 0,
            version: None,
            key_exchange: Vec::new(),
            resume: false,
            request: None,
            verify_one_in: NonZeroU32::MIN,
        }
    }

    pub(crate) fn load(&self, limit: LoadLimit) -> Load {
        load(&self.options(), limit)
    }
}

pub(crate) fn load(options: &TargetOptions, limit: LoadLimit) -> Load {
    Load {
        target: Target::with_other_cas(options, &[]).unwrap(),
        extent: limit,
        rate: None,
        concurrency: 8,
        threads: 1,
        timeout: Duration::from_secs(10),
    }
}

fn server_config(directory: &TempDir, behaviour: Behaviour) -> ServerConfig {
    let mut ca = CertificateParams::new(["localhost".to_owned()]).unwrap();
    ca.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let ca = CertifiedIssuer::self_signed(
        ca,
        KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap(),
    )
    .unwrap();
    std::fs::write(directory.path().join("ca.pem"), ca.pem()).unwrap();
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let leaf =
        CertificateParams::new(["localhost".to_owned()]).unwrap().signed_by(&key, &ca).unwrap();
    let builder =
        ServerConfig::builder_with_provider(rustls::crypto::aws_lc_rs::default_provider().into())
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth();
    if behaviour == Behaviour::FatalAlert {
        return builder.with_cert_resolver(Arc::new(NoCertificate));
    }
    if behaviour == Behaviour::SelfSigned {
        let key = PrivateKeyDer::try_from(ca.key().serialize_der()).unwrap();
        return builder.with_single_cert(vec![ca.der().clone()], key).unwrap();
    }
    if behaviour == Behaviour::WrongKey {
        let other = PrivateKeyDer::try_from(
            KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap().serialize_der(),
        )
        .unwrap();
        let other = builder.crypto_provider().key_provider.load_private_key(other).unwrap();
        // rustls doesn't check that the key belongs to the certificate.
        let mismatched = CertifiedKey::new(vec![leaf.der().clone()], other);
        return builder.with_cert_resolver(Arc::new(SingleCertAndKey::from(mismatched)));
    }
    let key = PrivateKeyDer::try_from(key.serialize_der()).unwrap();
    let mut config = builder.with_single_cert(vec![leaf.der().clone()], key).unwrap();
    if behaviour == Behaviour::NoResumption {
        config.send_tls13_tickets = 0;
        config.session_storage = Arc::new(rustls::server::NoServerSessionStorage {});
    }
    config
}

async fn listen(
    listener: TcpListener,
    acceptor: TlsAcceptor,
    behaviour: Behaviour,
    handshake_counts: Arc<HandshakeCounts>,
) {
    let mut silent = Vec::new();
    loop {
        let (tcp, _) = listener.accept().await.unwrap();
        match behaviour {
            Behaviour::Silent => silent.push(tcp),
            Behaviour::CloseImmediately => drop(tcp),
            Behaviour::FatalAlert => {
                drop(tokio::spawn(serve(tcp, acceptor.clone(), 0, Arc::clone(&handshake_counts))));
            }
            Behaviour::SelfSigned | Behaviour::NoResumption | Behaviour::WrongKey => {
                drop(tokio::spawn(serve(
                    tcp,
                    acceptor.clone(),
                    200,
                    Arc::clone(&handshake_counts),
                )));
            }
            Behaviour::Normal(status) => {
                drop(tokio::spawn(serve(
                    tcp,
                    acceptor.clone(),
                    status,
                    Arc::clone(&handshake_counts),
                )));
            }
        }
    }
}

async fn serve(
    tcp: TcpStream,
    acceptor: TlsAcceptor,
    status: u16,
    handshake_counts: Arc<HandshakeCounts>,
) {
    let Ok(mut tls) = acceptor.accept(tcp).await else { return };
    let count = match tls.get_ref().1.handshake_kind() {
        Some(HandshakeKind::Resumed) => &handshake_counts.resumed,
        _ => &handshake_counts.full,
    };
    count.fetch_add(1, Ordering::SeqCst);
    let mut request = [0; 4096];
    if matches!(tls.read(&mut request).await, Ok(read) if read > 0) {
        let answer =
            format!("HTTP/1.1 {status} X\r\ncontent-length: 2\r\nconnection: close\r\n\r\nok");
        let _client_left = tls.write_all(answer.as_bytes()).await;
    }
    let _client_left = tls.shutdown().await;
}
