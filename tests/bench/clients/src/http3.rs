//! An HTTP/3 client built on `quinn` and `h3`, which shares no HTTP/3 code with the proxy.

mod load;
pub mod raw;

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::path::Path;
use std::sync::Arc;

use bytes::{Buf, Bytes};
use http::{Request, Response};
use quinn::crypto::rustls::QuicClientConfig;
use rustls::crypto::aws_lc_rs::cipher_suite::TLS13_AES_128_GCM_SHA256;
use rustls::crypto::{CryptoProvider, aws_lc_rs};
use rustls::{ClientConfig, RootCertStore, Tls13CipherSuite};
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;

pub use load::{Load, Plan, Tally};

/// A connection or request error.
pub type Error = Box<dyn std::error::Error + Send + Sync>;

/// One request and its response.
pub type Stream = h3::client::RequestStream<h3_quinn::BidiStream<Bytes>, Bytes>;

/// Returns a TLS configuration that trusts the certificates in a PEM file and never resumes
/// sessions.
///
/// # Errors
///
/// Fails if the file can't be read or has an invalid certificate.
pub fn tls_config_with_ca(ca: &Path) -> Result<ClientConfig, Error> {
    let mut roots = RootCertStore::empty();
    for certificate in CertificateDer::pem_file_iter(ca)? {
        roots.add(certificate?)?;
    }
    let provider = CryptoProvider::get_default()
        .cloned()
        .unwrap_or_else(|| aws_lc_rs::default_provider().into());
    let mut tls = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .with_root_certificates(roots)
        .with_no_client_auth();
    tls.resumption = rustls::client::Resumption::disabled();
    Ok(tls)
}

/// A QUIC endpoint for one server.
#[derive(Debug, Clone)]
pub struct Client {
    endpoint: quinn::Endpoint,
    server: SocketAddr,
}

impl Client {
    /// Creates a client that offers `h3`, unless `tls` lists ALPN protocols. Must be called inside
    /// a runtime.
    ///
    /// # Errors
    ///
    /// Fails if no socket can be bound.
    pub fn new(server: SocketAddr, mut tls: ClientConfig) -> Result<Self, Error> {
        if tls.alpn_protocols.is_empty() {
            tls.alpn_protocols = vec![b"h3".to_vec()];
        }
        let mut endpoint = quinn::Endpoint::client(local(server))?;
        // Initial packets use this suite, even if `tls` does not offer it.
        let initial = TLS13_AES_128_GCM_SHA256.tls13().and_then(Tls13CipherSuite::quic_suite);
        let initial = initial.ok_or("AES-128-GCM does not support QUIC")?;
        let crypto = Arc::new(QuicClientConfig::with_initial(Arc::new(tls), initial)?);
        endpoint.set_default_client_config(quinn::ClientConfig::new(crypto));
        Ok(Self { endpoint, server })
    }

    /// Migrates to a new local port, like a phone that changes networks.
    ///
    /// # Errors
    ///
    /// Fails if no socket can be bound.
    pub fn migrate(&self) -> Result<(), Error> {
        Ok(self.endpoint.rebind(UdpSocket::bind(local(self.server))?)?)
    }

    /// Completes a QUIC handshake without starting HTTP/3.
    ///
    /// # Errors
    ///
    /// If the handshake fails.
    pub async fn handshake(&self, name: &str) -> Result<quinn::Connection, Error> {
        Ok(self.endpoint.connect(self.server, name)?.await?)
    }

    /// Opens an HTTP/3 connection.
    ///
    /// # Errors
    ///
    /// If the handshake fails.
    pub async fn connect(&self, name: &str) -> Result<Connection, Error> {
        Connection::new(self.handshake(name).await?, name).await
    }
}

fn local(server: SocketAddr) -> SocketAddr {
    let host: IpAddr =
        if server.is_ipv6() { Ipv6Addr::LOCALHOST.into() } else { Ipv4Addr::LOCALHOST.into() };
    (host, 0).into()
}

/// An HTTP/3 connection, closed when its last clone is dropped.
#[derive(Clone)]
pub struct Connection {
    /// The underlying QUIC connection.
    pub quic: quinn::Connection,
    sender: h3::client::SendRequest<h3_quinn::OpenStreams, Bytes>,
    name: String,
}

impl std::fmt::Debug for Connection {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.quic.fmt(formatter)
    }
}

impl Connection {
    /// Starts HTTP/3 on a QUIC connection to the host `name`.
    ///
    /// # Errors
    ///
    /// Fails if the connection is closed.
    pub async fn new(quic: quinn::Connection, name: &str) -> Result<Self, Error> {
        let (mut driver, sender) = h3::client::new(h3_quinn::Connection::new(quic.clone())).await?;
        tokio::spawn(async move { driver.wait_idle().await });
        Ok(Self { quic, sender, name: name.to_owned() })
    }

    /// Returns a request builder for the connection's host.
    pub fn request(&self, method: &str, path: &str) -> http::request::Builder {
        Request::builder().method(method).uri(format!("https://{}{path}", self.name))
    }

    /// Sends a request head.
    ///
    /// # Errors
    ///
    /// Fails if the connection accepts no more requests.
    pub async fn begin(&self, head: http::request::Builder) -> Result<Stream, Error> {
        Ok(self.sender.clone().send_request(head.body(())?).await?)
    }

    /// Sends a request without a body and reads the whole response.
    ///
    /// # Errors
    ///
    /// Fails if the response is missing or incomplete.
    pub async fn fetch(&self, head: http::request::Builder) -> Result<Response<Vec<u8>>, Error> {
        let mut stream = self.begin(head).await?;
        stream.finish().await?;
        let mut response = stream.recv_response().await?.map(|()| Vec::new());
        while let Some(part) = stream.recv_data().await? {
            response.body_mut().extend_from_slice(part.chunk());
        }
        Ok(response)
    }

    /// Returns the body of the response to `GET path`.
    ///
    /// # Errors
    ///
    /// Fails if the response is incomplete or its status is not 200.
    pub async fn get(&self, path: &str) -> Result<String, Error> {
        let response = self.fetch(self.request("GET", path)).await?;
        if response.status() != 200 {
            return Err(format!("status {}", response.status()).into());
        }
        Ok(String::from_utf8(response.into_body())?)
    }
}
