//! Clients that behave like a browser: visits on new connections, and server-sent events.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, Bytes};
use clap::{Args, ValueEnum};
use hsm_bench_clients::http3::{self, Error};
use http::{Request, StatusCode, request};
use http_body_util::{BodyExt, Empty};
use hyper::client::conn::{http1, http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use rustls::ClientConfig;
use rustls::crypto::CryptoProvider;
use rustls::crypto::aws_lc_rs::{self, cipher_suite, kx_group};
use serde_json::json;
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until, timeout};
use tokio_rustls::TlsConnector;

use crate::Server;

/// The limit for a group of visits, and for the next event.
const TIMEOUT: Duration = Duration::from_secs(60);

/// The request that each connection makes.
#[derive(Debug, Args)]
pub(crate) struct Visit {
    #[command(flatten)]
    server: Server,
    #[arg(long)]
    protocol: Protocol,
    /// Use X25519MLKEM768 instead of X25519.
    #[arg(long)]
    hybrid: bool,
    #[arg(long)]
    host: String,
    #[arg(long)]
    path: String,
    /// A request header, as `NAME: VALUE`.
    #[arg(short = 'H')]
    headers: Vec<String>,
    /// The number of visits that start together.
    #[arg(long)]
    at_once: u64,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Protocol {
    Http1,
    Http2,
    Http3,
}

/// When groups of visits start.
#[derive(Debug, Args)]
pub(crate) struct Schedule {
    /// The minimum time from one group to the next. Each also waits for the previous one.
    #[arg(long, default_value_t = 0)]
    interval_ms: u64,
    /// Stop after this time.
    #[arg(long, required_unless_present = "count")]
    seconds: Option<f64>,
    /// Stop after this many visits.
    #[arg(long)]
    count: Option<u64>,
}

struct Browser {
    address: SocketAddr,
    transport: Transport,
    host: String,
    path: String,
    headers: Vec<(String, String)>,
}

enum Transport {
    Http1(TlsConnector),
    Http2(TlsConnector),
    Http3(Box<ClientConfig>),
}

impl Visit {
    /// Makes visits, and prints their number and the bytes of their bodies.
    #[tokio::main(flavor = "current_thread")]
    pub(crate) async fn repeat(&self, schedule: &Schedule) -> Result<(), Error> {
        let browser = Browser::new(self)?;
        let start = Instant::now();
        let mut next = start;
        let mut visits = 0;
        let mut bytes = 0;
        while visits < schedule.count.unwrap_or(u64::MAX)
            && start.elapsed().as_secs_f64() < schedule.seconds.unwrap_or(f64::INFINITY)
        {
            if schedule.interval_ms > 0 {
                next += Duration::from_millis(schedule.interval_ms);
                sleep_until(next).await;
            }
            let mut group = JoinSet::new();
            for _ in 0..self.at_once {
                group.spawn(Arc::clone(&browser).visit(|_| ()));
            }
            for len in timeout(TIMEOUT, group.join_all()).await? {
                visits += 1;
                bytes += len?;
            }
        }
        let seconds = start.elapsed().as_secs_f64();
        println!("{}", json!({ "visits": visits, "bytes": bytes, "seconds": seconds }));
        Ok(())
    }

    /// Prints `ready` when all responses have begun. After `bytes` more of them, prints in how many
    /// parts they came, and continues to read until stdin is closed.
    #[tokio::main(flavor = "current_thread")]
    pub(crate) async fn receive_events(&self, bytes: usize) -> Result<(), Error> {
        let browser = Browser::new(self)?;
        let (sender, mut parts) = mpsc::unbounded_channel();
        let mut streams = JoinSet::new();
        for number in 0..self.at_once {
            let sender = sender.clone();
            // The receiver is dropped only when the program exits.
            let report = move |len| sender.send((number, len)).unwrap_or_default();
            streams.spawn(Arc::clone(&browser).visit(report));
        }
        let mut next_part = async || -> Result<(u64, usize), Error> {
            tokio::select! {
                Some(ended) = streams.join_next() => Err(format!("{ended:?} ended a stream").into()),
                part = timeout(TIMEOUT, parts.recv()) => Ok(part?.ok_or("no stream is left")?),
            }
        };
        let mut started = std::collections::HashSet::new();
        while (started.len() as u64) < self.at_once {
            started.insert(next_part().await?.0);
        }
        println!("ready");
        let start = Instant::now();
        let mut received = 0;
        let mut count = 0;
        while received < bytes {
            received += next_part().await?.1;
            count += 1;
        }
        let seconds = start.elapsed().as_secs_f64();
        println!("{}", json!({ "parts": count, "seconds": seconds }));
        tokio::task::spawn_blocking(|| std::io::read_to_string(std::io::stdin())).await??;
        Ok(())
    }
}

impl Browser {
    fn new(visit: &Visit) -> Result<Arc<Self>, Error> {
        let provider = CryptoProvider {
            kx_groups: vec![if visit.hybrid { kx_group::X25519MLKEM768 } else { kx_group::X25519 }],
            cipher_suites: vec![cipher_suite::TLS13_AES_128_GCM_SHA256],
            ..aws_lc_rs::default_provider()
        };
        provider.install_default().map_err(|_| "a crypto provider is already installed")?;
        let tls = http3::tls_config_with_ca(&visit.server.ca)?;
        let address = visit.server.connect;
        let connector = |mut tls: ClientConfig, alpn: &[u8]| {
            tls.alpn_protocols = vec![alpn.to_vec()];
            TlsConnector::from(Arc::new(tls))
        };
        let transport = match visit.protocol {
            Protocol::Http1 => Transport::Http1(connector(tls, b"http/1.1")),
            Protocol::Http2 => Transport::Http2(connector(tls, b"h2")),
            Protocol::Http3 => Transport::Http3(Box::new(tls)),
        };
        let mut headers = Vec::new();
        for header in &visit.headers {
            let (name, value) = header.split_once(": ").ok_or("a header needs a colon")?;
            headers.push((name.to_owned(), value.to_owned()));
        }
        Ok(Arc::new(Self {
            address,
            transport,
            host: visit.host.clone(),
            path: visit.path.clone(),
            headers,
        }))
    }

    /// Connects, makes the request and closes the connection. Reports the length of each part of
    /// the body, and returns their sum.
    async fn visit(self: Arc<Self>, on_part: impl Fn(usize)) -> Result<usize, Error> {
        let mut total = 0;
        let mut on_part = |len| {
            total += len;
            on_part(len);
        };
        let url = format!("https://{}{}", self.host, self.path);
        let mut response = match &self.transport {
            Transport::Http1(tls) => {
                let (mut sender, connection) = http1::handshake(self.connect(tls).await?).await?;
                tokio::spawn(connection);
                let request = self.request(&self.path).header("host", &self.host);
                sender.send_request(request.body(Empty::<Bytes>::new())?).await?
            }
            Transport::Http2(tls) => {
                let io = self.connect(tls).await?;
                let (mut sender, connection) = http2::handshake(TokioExecutor::new(), io).await?;
                tokio::spawn(connection);
                sender.send_request(self.request(&url).body(Empty::<Bytes>::new())?).await?
            }
            Transport::Http3(tls) => {
                // HAProxy ignores a port for a while after its connection has closed.
                let client = http3::Client::new(self.address, ClientConfig::clone(tls))?;
                let quic = h3_quinn::Connection::new(client.handshake(&self.host).await?);
                // nginx refuses a request that ends with a reserved frame.
                let (mut driver, mut sender) =
                    h3::client::builder().send_grease(false).build::<_, _, Bytes>(quic).await?;
                tokio::spawn(async move { driver.wait_idle().await });
                let mut stream = sender.send_request(self.request(&url).body(())?).await?;
                stream.finish().await?;
                check_status(stream.recv_response().await?.status())?;
                while let Some(part) = stream.recv_data().await? {
                    on_part(part.remaining());
                }
                return Ok(total);
            }
        };
        check_status(response.status())?;
        while let Some(frame) = response.frame().await {
            on_part(frame?.data_ref().map_or(0, Bytes::len));
        }
        Ok(total)
    }

    async fn connect(
        &self,
        tls: &TlsConnector,
    ) -> Result<TokioIo<tokio_rustls::client::TlsStream<TcpStream>>, Error> {
        let tcp = TcpStream::connect(self.address).await?;
        tcp.set_nodelay(true)?;
        Ok(TokioIo::new(tls.connect(self.host.clone().try_into()?, tcp).await?))
    }

    fn request(&self, uri: &str) -> request::Builder {
        let mut request = Request::get(uri);
        for (name, value) in &self.headers {
            request = request.header(name, value);
        }
        request
    }
}

fn check_status(status: StatusCode) -> Result<(), Error> {
    if status == StatusCode::OK { Ok(()) } else { Err(format!("status {status}").into()) }
}
