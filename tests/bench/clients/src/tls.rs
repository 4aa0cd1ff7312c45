//! TLS connections of the clients.

use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use rustix::net::{AddressFamily, SocketType, bind, connect, socket};
use rustls::crypto::aws_lc_rs;
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, ServerName};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use crate::Error;

/// Read and write timeout.
const TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) type Stream = StreamOwned<ClientConnection, TcpStream>;

/// A server address and the TLS configuration for it.
#[derive(Clone)]
pub(crate) struct Target {
    address: SocketAddr,
    config: Arc<ClientConfig>,
    /// The source address.
    from: Ipv4Addr,
}

impl Target {
    pub(crate) fn new(address: SocketAddr, ca: &Path, http2: bool) -> Result<Self, Error> {
        let mut roots = RootCertStore::empty();
        for certificate in CertificateDer::pem_file_iter(ca)? {
            roots.add(certificate?)?;
        }
        let mut config =
            ClientConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()))
                .with_protocol_versions(&[&rustls::version::TLS13])?
                .with_root_certificates(roots)
                .with_no_client_auth();
        // HTTP/1.1 needs no ALPN, and a stream would refuse a client that offers it.
        if http2 {
            config.alpn_protocols = vec![b"h2".to_vec()];
        }
        Ok(Self { address, config: Arc::new(config), from: Ipv4Addr::LOCALHOST })
    }

    /// Sets the source address, because servers apply limits per address.
    pub(crate) fn with_source(self, from: Ipv4Addr) -> Self {
        Self { from, ..self }
    }

    /// Connects with Ethernet's segment size. With loopback's, the server's kernel would buffer
    /// megabytes for a slow client.
    pub(crate) async fn connect_slow(&self) -> io::Result<TlsStream<tokio::net::TcpStream>> {
        let socket = tokio::net::TcpSocket::new_v4()?;
        socket2::SockRef::from(&socket).set_tcp_mss(1460)?;
        socket.set_recv_buffer_size(16 * 1024)?;
        socket.set_nodelay(true)?;
        socket.bind((self.from, 0).into())?;
        let name = "localhost".try_into().map_err(io::Error::other)?;
        TlsConnector::from(Arc::clone(&self.config))
            .connect(name, socket.connect(self.address).await?)
            .await
    }

    /// Connects and completes the TLS handshake.
    pub(crate) fn connect(&self) -> io::Result<Stream> {
        let name = ServerName::DnsName("localhost".try_into().map_err(io::Error::other)?);
        let mut tls =
            ClientConnection::new(Arc::clone(&self.config), name).map_err(io::Error::other)?;
        let unconnected = socket(AddressFamily::INET, SocketType::STREAM, None)?;
        bind(&unconnected, &SocketAddr::from((self.from, 0)))?;
        connect(&unconnected, &self.address)?;
        let mut tcp = TcpStream::from(unconnected);
        tcp.set_nodelay(true)?;
        tcp.set_read_timeout(Some(TIMEOUT))?;
        tcp.set_write_timeout(Some(TIMEOUT))?;
        while tls.is_handshaking() {
            tls.complete_io(&mut tcp)?;
        }
        Ok(StreamOwned::new(tls, tcp))
    }
}
