//! Upstreams that ask for a client certificate, whose key is in an engine.

use std::path::Path;
use std::sync::Mutex;

use rustls::pki_types::{CertificateDer, PrivateKeyDer, SubjectPublicKeyInfoDer};
use rustls::server::WebPkiClientVerifier;
use rustls::sign::{CertifiedKey, Signer, SigningKey};
use rustls::{
    RootCertStore, ServerConfig, SignatureAlgorithm, SignatureScheme, SupportedProtocolVersion,
};
use tokio_rustls::TlsAcceptor;

use super::*;
use crate::certs::chain::Chain;
use crate::config::Config;
use crate::file_loader::FileLoader;
use crate::signing::keys::{KeyError, KeySource};
use crate::signing::upstream_handshake::current_server;

/// A key that suspends the fiber while it signs, like a key in an engine. It can be made to fail.
#[derive(Debug, Clone)]
struct RemoteKey {
    key: Arc<dyn SigningKey>,
    works: bool,
    /// The names of the servers for which a signature was requested.
    signed_for: Arc<Mutex<Vec<String>>>,
}

impl KeySource for RemoteKey {
    fn signing_key(
        &self,
        spki: &SubjectPublicKeyInfoDer<'_>,
    ) -> Result<Arc<dyn SigningKey>, KeyError> {
        assert_eq!(Some(spki), self.key.public_key().as_ref());
        Ok(Arc::new(self.clone()))
    }
}

impl SigningKey for RemoteKey {
    fn choose_scheme(&self, offered: &[SignatureScheme]) -> Option<Box<dyn Signer>> {
        Some(Box::new(RemoteSigner { signer: self.key.choose_scheme(offered)?, key: self.clone() }))
    }

    fn algorithm(&self) -> SignatureAlgorithm {
        self.key.algorithm()
    }
}

#[derive(Debug)]
struct RemoteSigner {
    signer: Box<dyn Signer>,
    key: RemoteKey,
}

impl Signer for RemoteSigner {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, rustls::Error> {
        // Simulates the latency of an engine.
        handshake_fiber::wait(tokio::time::sleep(Duration::from_millis(1)))
            .map_err(|_| rustls::Error::General("this would block the worker".to_owned()))?;
        self.key.signed_for.lock().unwrap().push(current_server().unwrap().to_string());
        if self.key.works {
            self.signer.sign(message)
        } else {
            Err(rustls::Error::General("no engine".to_owned()))
        }
    }

    fn scheme(&self) -> SignatureScheme {
        self.signer.scheme()
    }
}

/// An upstream that accepts only clients with the right certificate, and the configuration keys for
/// it.
struct TestUpstream {
    settings: String,
    keys: RemoteKey,
    _directory: tempfile::TempDir,
}

async fn upstream(version: &'static SupportedProtocolVersion, works: bool) -> TestUpstream {
    let directory = tempfile::tempdir().unwrap();
    let server = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
    let client = rcgen::generate_simple_self_signed(["proxy.test".to_owned()]).unwrap();
    let [ca, client_cert] = ["ca.pem", "shown.pem"].map(|name| directory.path().join(name));
    std::fs::write(&ca, server.cert.pem()).unwrap();
    std::fs::write(&client_cert, client.cert.pem()).unwrap();
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let mut roots = RootCertStore::empty();
    roots.add(client.cert.der().clone()).unwrap();
    let verifier =
        WebPkiClientVerifier::builder_with_provider(Arc::new(roots), Arc::clone(&provider))
            .build()
            .unwrap();
    let key = PrivateKeyDer::try_from(server.signing_key.serialize_der()).unwrap();
    let chain: Vec<CertificateDer<'static>> = vec![server.cert.der().clone()];
    let config = ServerConfig::builder_with_provider(provider)
        .with_protocol_versions(&[version])
        .unwrap()
        .with_client_cert_verifier(verifier)
        .with_single_cert(chain, key)
        .unwrap();
    let acceptor = TlsAcceptor::from(Arc::new(config));
    let expected = client.cert.der().clone();
    let address = upstream_with(move |stream| {
        let acceptor = acceptor.clone();
        let expected = expected.clone();
        async move {
            let Ok(mut tls) = acceptor.accept(stream).await else { return };
            assert_eq!(tls.get_ref().1.peer_certificates().unwrap(), [expected]);
            let mut head = Vec::new();
            while !head.ends_with(b"\r\n\r\n") {
                let Ok(byte) = tls.read_u8().await else { return };
                head.push(byte);
            }
            tls.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 3\r\n\r\none").await.unwrap();
        }
    })
    .await;
    let settings = format!(
        "[[upstream]]\nname = \"a\"\nservers = [\"https://localhost:{}\"]\ntls-ca = {ca:?}\n\
         client-cert = {client_cert:?}\n",
        address.port()
    );
    let key = PrivateKeyDer::try_from(client.signing_key.serialize_der()).unwrap();
    let key = rustls::crypto::aws_lc_rs::sign::any_supported_type(&key).unwrap();
    TestUpstream {
        settings,
        keys: RemoteKey { key, works, signed_for: Arc::default() },
        _directory: directory,
    }
}

async fn send_request(fixture: &TestUpstream) -> String {
    let settings = Config::parse(&fixture.settings).unwrap().upstreams.remove(0);
    let mut client_cert = |_: &str, path: &Path| {
        let chain = Chain::load(path)?;
        let key = fixture.keys.signing_key(chain.spki())?;
        Ok(Arc::new(CertifiedKey::new(chain.certificates().to_vec(), key)))
    };
    let files = FileLoader::default();
    let group = ServerGroup::with_client_cert(&settings, &[], Some(&mut client_cert), &files, None)
        .unwrap();
    let proxy = Proxy::to_group(group, &Timeouts::default(), &Limits::default());
    proxy.raw("GET / HTTP/1.1\r\nHost: example.org\r\nConnection: close\r\n\r\n".to_owned()).await
}

#[test]
fn signing_with_the_client_key_does_not_block_the_worker() {
    on_worker(async {
        let fixture = upstream(&rustls::version::TLS13, true).await;
        let answer = send_request(&fixture).await;
        assert!(answer.starts_with("HTTP/1.1 200 OK\r\n") && answer.ends_with("one"), "{answer}");
        assert_eq!(*fixture.keys.signed_for.lock().unwrap(), ["localhost"]);
    });
}

#[test]
fn without_a_signature_or_tls13_the_upstream_is_not_reached() {
    on_worker(async {
        let fixture = upstream(&rustls::version::TLS13, false).await;
        let refused = send_request(&fixture).await;
        assert!(refused.starts_with("HTTP/1.1 502 "), "{refused}");
        let fixture = upstream(&rustls::version::TLS12, true).await;
        let refused = send_request(&fixture).await;
        assert!(refused.starts_with("HTTP/1.1 502 "), "{refused}");
        assert!(
            fixture.keys.signed_for.lock().unwrap().is_empty(),
            "nothing is signed for TLS 1.2"
        );
    });
}

#[test]
fn a_client_certificate_requires_a_key_source() {
    on_worker(async {
        let fixture = upstream(&rustls::version::TLS13, true).await;
        let settings = Config::parse(&fixture.settings).unwrap().upstreams.remove(0);
        let error = ServerGroup::from_settings(&settings, None).err().unwrap().to_string();
        assert!(error.contains("client-cert"), "{error}");
    });
}
