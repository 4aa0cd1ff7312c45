//! Visitors that arrive at a fixed rate, in every combination of protocol and behaviour.

use std::error::Error;
use std::fmt;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use hsm_e2e::wait;
use hsm_e2e::writers::Rng;
use rustls::client::Resumption;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use rustls::{ClientConfig, HandshakeKind, RootCertStore};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::runtime::{Builder, Runtime};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use super::servers::SITES;

const INTERVAL: Duration = Duration::from_millis(25);
const VISIT_TIMEOUT: Duration = Duration::from_secs(20);
const REQUESTS_PER_VISIT: usize = 3;
const BODY_SIZES: [usize; 4] = [0, 0, 1_000, 40_000];

type Outcome = Result<(), Box<dyn Error + Send + Sync>>;

pub(super) struct Traffic {
    arrivals: JoinHandle<()>,
    tally: Arc<Tally>,
    _runtime: Runtime,
}

#[derive(Default)]
struct Tally {
    full: AtomicU64,
    resumed: AtomicU64,
    requests: AtomicU64,
    aborted: AtomicU64,
    losses: Mutex<Vec<String>>,
}

impl Traffic {
    pub(super) fn start(addresses: &[SocketAddr; 2], ca: &Path) -> Self {
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let tally = Arc::<Tally>::default();
        let arrivals = runtime.spawn(arrive(*addresses, connectors(ca), Arc::clone(&tally)));
        Self { arrivals, tally, _runtime: runtime }
    }

    /// Fails if a handshake or request was lost.
    pub(super) fn check(&self) {
        let losses = self.tally.losses.lock().unwrap().clone();
        assert!(losses.is_empty(), "{:#?}", &losses[..losses.len().min(20)]);
    }

    pub(super) fn finish(self) {
        assert!(!self.arrivals.is_finished());
        self.arrivals.abort();
        wait::eventually("the visitors have left", || Arc::strong_count(&self.tally) == 1);
        self.check();
        let Tally { full, resumed, requests, aborted, .. } = &*self.tally;
        assert!([full, resumed, requests, aborted].iter().all(|count| count.load(Relaxed) > 0));
    }
}

impl Drop for Traffic {
    fn drop(&mut self) {
        println!("{self}");
    }
}

impl fmt::Display for Traffic {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Tally { full, resumed, requests, aborted, losses } = &*self.tally;
        write!(
            f,
            "{full:?} full and {resumed:?} resumed handshakes, {requests:?} requests, {aborted:?} \
             aborted visits, {} lost",
            losses.lock().unwrap().len()
        )
    }
}

fn connectors(ca: &Path) -> Vec<TlsConnector> {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(ca).unwrap()).unwrap();
    let mut connectors = Vec::new();
    for &version in rustls::ALL_VERSIONS {
        for protocol in ["h2", "http/1.1"] {
            for resumption in [Resumption::disabled(), Resumption::default()] {
                let mut config = ClientConfig::builder_with_provider(hsm_e2e::tls::provider())
                    .with_protocol_versions(&[version])
                    .unwrap()
                    .with_root_certificates(roots.clone())
                    .with_no_client_auth();
                config.alpn_protocols = vec![protocol.into()];
                config.resumption = resumption;
                connectors.push(Arc::new(config).into());
            }
        }
    }
    connectors
}

async fn arrive(addresses: [SocketAddr; 2], connectors: Vec<TlsConnector>, tally: Arc<Tally>) {
    let mut random = Rng::seeded(1);
    let mut below = |bound: usize| random.below(bound as u64) as usize;
    loop {
        sleep(INTERVAL).await;
        let proxy = below(addresses.len());
        let visit = Visit {
            address: addresses[proxy],
            connector: connectors[below(connectors.len())].clone(),
            site: SITES[below(SITES.len())].0,
            body: vec![below(256) as u8; BODY_SIZES[below(BODY_SIZES.len())]].into(),
            tally: Arc::clone(&tally),
        };
        // One in five leaves after some of its wake-ups: in the handshake, or in a request.
        let mut polls = if below(5) == 0 { 2 + below(6) } else { usize::MAX };
        tokio::spawn(async move {
            let leave = std::future::poll_fn(|_| {
                polls -= 1;
                if polls == 0 { std::task::Poll::Ready(()) } else { std::task::Poll::Pending }
            });
            let outcome = tokio::select! {
                biased;
                outcome = timeout(VISIT_TIMEOUT, visit.run()) => outcome,
                () = leave => {
                    visit.tally.aborted.fetch_add(1, Relaxed);
                    return;
                }
            };
            if let Err(error) = outcome.unwrap_or_else(|elapsed| Err(elapsed.into())) {
                let loss = format!("proxy {proxy}, {}: {error:?}", visit.site);
                visit.tally.losses.lock().unwrap().push(loss);
            }
        });
    }
}

/// One connection. The upstream echoes the body of each request.
struct Visit {
    address: SocketAddr,
    connector: TlsConnector,
    site: &'static str,
    body: Bytes,
    tally: Arc<Tally>,
}

impl Visit {
    async fn run(&self) -> Outcome {
        let socket = TcpStream::connect(self.address).await?;
        socket.set_nodelay(true)?;
        let stream = self.connector.connect(self.site.try_into()?, socket).await?;
        let tls = stream.get_ref().1;
        let is_resumed = tls.handshake_kind() == Some(HandshakeKind::Resumed);
        let count = if is_resumed { &self.tally.resumed } else { &self.tally.full };
        count.fetch_add(1, Relaxed);
        match tls.alpn_protocol() {
            Some(b"h2") => self.http2(stream).await,
            _ => self.http1(stream).await,
        }
    }

    async fn http1(&self, stream: TlsStream<TcpStream>) -> Outcome {
        let mut stream = BufReader::new(stream);
        let (method, path) = self.target();
        let request = format!(
            "{method} {path} HTTP/1.1\r\nhost: {}\r\ncontent-length: {}\r\n\r\n",
            self.site,
            self.body.len()
        );
        for number in 0..REQUESTS_PER_VISIT {
            stream.write_all(&[request.as_bytes(), &self.body].concat()).await?;
            stream.flush().await?;
            let mut head = String::new();
            while !head.ends_with("\r\n\r\n") && stream.read_line(&mut head).await? > 0 {}
            if !head.starts_with("HTTP/1.1 200") {
                return Err(format!("response {number}: {head}").into());
            }
            let mut body = vec![0; self.expected().len()];
            stream.read_exact(&mut body).await?;
            self.count(&body)?;
            if head.contains("connection: close") {
                break;
            }
        }
        Ok(())
    }

    async fn http2(&self, stream: TlsStream<TcpStream>) -> Outcome {
        let (mut client, connection) = h2::client::handshake(stream).await?;
        let (method, path) = self.target();
        let mut responses = Vec::new();
        for _ in 0..REQUESTS_PER_VISIT {
            let request = http::Request::builder()
                .method(method)
                .uri(format!("https://{}{path}", self.site))
                .header("content-length", self.body.len());
            let (response, mut body) =
                client.send_request(request.body(())?, self.body.is_empty())?;
            if !self.body.is_empty() {
                body.send_data(self.body.clone(), true)?;
            }
            responses.push(response);
        }
        tokio::spawn(async {
            let mut connection = connection;
            // The responses are read in turn, so all must fit.
            connection.set_target_window_size(1 << 20);
            connection.await
        });
        for response in responses {
            let mut stream = response.await?.into_body();
            let mut body = Vec::new();
            while let Some(chunk) = stream.data().await {
                body.extend_from_slice(&chunk?);
            }
            self.count(&body)?;
        }
        Ok(())
    }

    fn target(&self) -> (&'static str, &'static str) {
        if self.body.is_empty() { ("GET", "/bytes/10000") } else { ("POST", "/echo") }
    }

    fn expected(&self) -> &[u8] {
        if self.body.is_empty() { &[b'x'; 10_000] } else { &self.body }
    }

    fn count(&self, body: &[u8]) -> Outcome {
        if body != self.expected() {
            return Err(format!("wrong body: {:.200}", String::from_utf8_lossy(body)).into());
        }
        self.tally.requests.fetch_add(1, Relaxed);
        Ok(())
    }
}
