//! Background clients that connect continuously. Any failed request fails the test.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::thread::JoinHandle;
use std::time::Duration;

use rustls::client::Resumption;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};

use crate::wait;

const TIMEOUT: Duration = Duration::from_secs(60);

/// Four clients, with a new connection for each request.
#[derive(Debug)]
pub struct Load {
    stopped: Arc<AtomicBool>,
    served: Arc<AtomicUsize>,
    clients: Vec<JoinHandle<()>>,
}

impl Load {
    /// Starts clients of `localhost` that resume their sessions where they can.
    pub fn start(address: SocketAddr, ca: &Path) -> Self {
        Self::with_resumption(address, "localhost", ca, Resumption::default(), Duration::ZERO)
    }

    /// Starts clients that never resume, so each connection needs a signature.
    pub fn with_full_handshakes(address: SocketAddr, host: &'static str, ca: &Path) -> Self {
        Self::with_resumption(address, host, ca, Resumption::disabled(), Duration::ZERO)
    }

    /// Like [`Self::with_full_handshakes`], with up to a hundred a second. A test that waits for a
    /// timer would otherwise occupy all cores meanwhile.
    pub fn paced(address: SocketAddr, host: &'static str, ca: &Path) -> Self {
        Self::with_resumption(address, host, ca, Resumption::disabled(), Duration::from_millis(40))
    }

    fn with_resumption(
        address: SocketAddr,
        host: &'static str,
        ca: &Path,
        resumption: Resumption,
        pause: Duration,
    ) -> Self {
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from_pem_file(ca).expect("a certificate")).expect("a CA");
        let mut config = crate::tls::client().with_root_certificates(roots).with_no_client_auth();
        config.resumption = resumption;
        let config = Arc::new(config);
        let stopped = Arc::new(AtomicBool::new(false));
        let served = Arc::new(AtomicUsize::new(0));
        let clients = (0..4).map(|_| {
            let config = Arc::clone(&config);
            let stopped = Arc::clone(&stopped);
            let served = Arc::clone(&served);
            std::thread::spawn(move || {
                while !stopped.load(Relaxed) {
                    get(address, host, &config).expect("a response");
                    served.fetch_add(1, Relaxed);
                    std::thread::sleep(pause);
                }
            })
        });
        let clients = clients.collect();
        Self { stopped, served, clients }
    }

    /// Waits until 40 more requests have been served.
    pub fn await_progress(&self) {
        self.await_requests(40);
    }

    /// Waits until `requests` more requests have been served. Returns the total so far.
    ///
    /// # Panics
    ///
    /// If a request has failed.
    pub fn await_requests(&self, requests: usize) -> usize {
        let target = self.served.load(Relaxed) + requests;
        wait::until("clients are served", TIMEOUT, || {
            assert!(!self.clients.iter().any(JoinHandle::is_finished), "a client has failed");
            Some(self.served.load(Relaxed)).filter(|served| *served >= target)
        })
    }

    /// Stops the clients.
    ///
    /// # Panics
    ///
    /// If a request has failed.
    pub fn end(self) {
        self.stopped.store(true, Relaxed);
        for client in self.clients {
            assert!(client.join().is_ok(), "a client has failed");
        }
    }
}

fn get(address: SocketAddr, host: &'static str, config: &Arc<ClientConfig>) -> io::Result<()> {
    let name = host.try_into().map_err(io::Error::other)?;
    let tls = ClientConnection::new(Arc::clone(config), name).map_err(io::Error::other)?;
    let socket = TcpStream::connect(address)?;
    socket.set_read_timeout(Some(TIMEOUT))?;
    let mut stream = StreamOwned::new(tls, socket);
    let request = format!("GET / HTTP/1.1\r\nhost: {host}\r\nconnection: close\r\n\r\n");
    stream.write_all(request.as_bytes())?;
    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    if response.starts_with("HTTP/1.1 200") { Ok(()) } else { Err(io::Error::other(response)) }
}
