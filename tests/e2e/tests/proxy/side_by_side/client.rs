//! A client that sends raw bytes.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;

/// If a proxy is silent for this long, it is waiting for more of the request.
const SILENCE: Duration = Duration::from_millis(1500);

/// The limit for a proxy that is expected to answer, even on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Sends raw bytes over TLS. There is no ALPN, so this is HTTP/1.
pub(crate) struct Client {
    address: SocketAddr,
    config: Arc<rustls::ClientConfig>,
}

impl Client {
    pub(crate) fn new(address: SocketAddr, ca: &Path) -> Self {
        let mut roots = rustls::RootCertStore::empty();
        roots.add(CertificateDer::from_pem_file(ca).unwrap()).unwrap();
        let config = hsm_e2e::tls::client().with_root_certificates(roots).with_no_client_auth();
        Self { address, config: Arc::new(config) }
    }

    /// The status codes of all responses until the proxy closes the connection or is silent.
    pub(crate) fn send(&self, bytes: &[u8], may_wait: bool) -> Vec<String> {
        let socket = TcpStream::connect(self.address).unwrap();
        socket.set_read_timeout(Some(TIMEOUT)).unwrap();
        let name = "localhost".try_into().unwrap();
        let connection = rustls::ClientConnection::new(Arc::clone(&self.config), name).unwrap();
        let mut stream = rustls::StreamOwned::new(connection, socket);
        // A proxy that refuses a request may close the connection before it has read everything.
        let _closed = stream.write_all(bytes).and_then(|()| stream.flush());
        if may_wait {
            stream.sock.set_read_timeout(Some(SILENCE)).unwrap();
        }
        let mut response = Vec::new();
        let mut buffer = [0; 16 * 1024];
        let timed_out = loop {
            match stream.read(&mut buffer) {
                Ok(0) => break false,
                Ok(count) => response.extend_from_slice(&buffer[..count]),
                Err(error) => break error.kind() == std::io::ErrorKind::WouldBlock,
            }
        };
        let mut statuses = statuses(&response);
        if timed_out {
            statuses.push("waits".to_owned());
        }
        statuses
    }
}

/// Finds responses by their version at the beginning of a line. The bodies of the recorder don't
/// contain that.
fn statuses(response: &[u8]) -> Vec<String> {
    let text = String::from_utf8_lossy(response);
    let heads = text.split("HTTP/1.").skip(1).filter_map(|head| head.get(2..5));
    heads.map(str::to_owned).collect()
}
