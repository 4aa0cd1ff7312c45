//! A site with scripted responses, and one client connection that checks them.
//!
//! The upstream runs on the client's thread, so a busy machine can't delay only one of them.

use std::future::Future;
use std::io::Read;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, LazyLock, Mutex};
use std::time::Duration;

use bytes::{Buf, Bytes};
use hsm_bench_clients::http3;
use hsm_proxy::Config;
use http::{HeaderMap, Request, Response};
use hyper::body::{Frame, Incoming};
use hyper::server::conn::{http1, http2};
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use sha2::{Digest, Sha256};
use socket2::SockRef;
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

use crate::flow_control::Messages;
use crate::support::http::Version;
use crate::support::{Client, Signing, TEST_TIMEOUT, TestProxy};

const HOST: &str = "a.example";

/// A window that no test fills.
pub(super) const LARGE_WINDOW: u32 = 1 << 30;

pub(super) const MAX_LEN: usize = 16 << 20;

/// Every body is a prefix of this. Its period is prime, and too long for gzip to shrink it.
static CONTENT: LazyLock<Bytes> = LazyLock::new(|| {
    let period: Vec<u8> =
        (0_u32..).flat_map(|it| Sha256::digest(it.to_be_bytes())).take(65_537).collect();
    period.repeat(MAX_LEN >> 16).into()
});

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Source {
    Http1,
    Http2,
    Buffered,
    File,
}

/// The end of an upstream's response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum End {
    ContentLength,
    LastChunk,
    Trailers,
    Stall,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Resource {
    pub(super) source: Source,
    pub(super) priority: Option<&'static str>,
    pub(super) len: usize,
    pub(super) content_type: &'static str,
    pub(super) accepts_gzip: bool,
    /// The upstream sends this many chunks, and pauses between them.
    pub(super) chunks: usize,
    pub(super) end: End,
}

impl Resource {
    pub(super) fn new(source: Source, priority: &'static str, len: usize) -> Self {
        Self {
            source,
            priority: Some(priority),
            len,
            content_type: "text/plain",
            accepts_gzip: false,
            chunks: 1,
            end: End::ContentLength,
        }
    }

    fn response(self) -> http::Result<Response<Messages>> {
        let (sender, receiver) = mpsc::channel(2);
        tokio::spawn(async move {
            for index in 0..self.chunks {
                let range = self.len * index / self.chunks..self.len * (index + 1) / self.chunks;
                sender.send(Frame::data(CONTENT.slice(range))).await.ok()?;
                if self.chunks > 1 {
                    sleep(Duration::from_millis(1)).await;
                }
            }
            match self.end {
                End::Trailers => sender.send(Frame::trailers(trailers())).await.ok()?,
                End::Stall => sender.closed().await,
                End::ContentLength | End::LastChunk => {}
            }
            Some(())
        });
        let head = Response::builder().header("content-type", self.content_type);
        let head = match self.end {
            End::ContentLength => head.header("content-length", self.len),
            End::Trailers => head.header("trailer", "x-result"),
            End::LastChunk | End::Stall => head,
        };
        head.body(Messages(receiver))
    }
}

/// The requested resources. The query of a request is an index.
type Resources = Arc<Mutex<Vec<Resource>>>;

#[derive(Clone)]
pub(super) struct Visitor {
    sender: Sender,
    resources: Resources,
    root: Arc<tempfile::TempDir>,
    received: Arc<AtomicUsize>,
}

#[derive(Clone)]
enum Sender {
    Http2(h2::client::SendRequest<Bytes>),
    Http3(http3::Connection),
}

impl Visitor {
    /// Runs `test` over HTTP/2 and over HTTP/3, with this `window` for each stream.
    pub(super) fn run<F: Future<Output = ()>>(window: u32, test: impl Fn(Self) -> F) {
        for version in [Version::Http2, Version::Http3] {
            println!("{version:?} with a window of {window}");
            let runtime =
                tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
            let resources = Resources::default();
            // On some other file systems, each read waits for a thread, and so gives up a turn.
            let root = Arc::new(tempfile::tempdir_in("/dev/shm").unwrap());
            let [http1, http2] = [Version::Http1, Version::Http2].map(|version| {
                let listener = runtime.block_on(TcpListener::bind("127.0.0.1:0")).unwrap();
                let address = listener.local_addr().unwrap();
                runtime.spawn(serve(listener, version, Arc::clone(&resources)));
                address
            });
            let route = format!("[[route]] | site = '{HOST}' | strip-prefix = true");
            let text = format!(
                "[proxy] | listen = ['127.0.0.1:0'] | admin-listen = '127.0.0.1:0' | \
                 http3 = true | workers = 1 | [timeouts] | drain = '10ms' | [[site]] | \
                 host = '{HOST}' | cert = 'p256' | to = 'http://{http1}' | compress = ['gzip'] | \
                 {route} | path = '/Http2' | to = 'h2c://{http2}' | \
                 {route} | path = '/Buffered' | to = 'http://{http1}' | buffer-responses = true | \
                 {route} | path = '/File' | to = 'files:{}'",
                root.path().display()
            );
            let config = Config::parse(&text.replace(" | ", "\n")).unwrap();
            let proxy = TestProxy::start(config, Signing::Immediate);
            runtime.block_on(async {
                let sender = connect(&proxy, version, window).await;
                let visitor = Self { sender, resources, root, received: Arc::default() };
                timeout(2 * TEST_TIMEOUT, test(visitor)).await.expect("a response is held up");
            });
            drop(runtime);
        }
    }

    /// The bytes that were read of all bodies together.
    pub(super) fn received(&self) -> usize {
        self.received.load(Relaxed)
    }

    /// Sends a request, and waits for the head of its response.
    pub(super) async fn get(&self, resource: Resource) -> Download {
        let Resource { source, len, .. } = resource;
        let file = self.root.path().join(format!("{len}.txt"));
        if source == Source::File && !file.exists() {
            std::fs::write(file, &CONTENT[..len]).unwrap();
        }
        let index = self.resources.lock().unwrap().len();
        self.resources.lock().unwrap().push(resource);
        let mut head = Request::get(format!("https://{HOST}/{source:?}/{len}.txt?{index}"))
            .header("te", "trailers")
            .header("accept-encoding", if resource.accepts_gzip { "gzip" } else { "identity" });
        if let Some(priority) = resource.priority {
            head = head.header("priority", priority);
        }
        let response = match &self.sender {
            Sender::Http2(sender) => {
                let mut sender = sender.clone().ready().await.unwrap();
                let (response, _) = sender.send_request(head.body(()).unwrap(), true).unwrap();
                response.await.unwrap().map(Stream::Http2)
            }
            Sender::Http3(connection) => {
                let mut stream = connection.begin(head).await.unwrap();
                stream.finish().await.unwrap();
                stream.recv_response().await.unwrap().map(|()| Stream::Http3(Box::new(stream)))
            }
        };
        assert_eq!(response.status(), 200, "{resource:?}");
        Download { resource, response, body: Vec::new(), received: Arc::clone(&self.received) }
    }
}

/// A response. Dropping it cancels the stream.
pub(super) struct Download {
    resource: Resource,
    response: Response<Stream>,
    body: Vec<u8>,
    received: Arc<AtomicUsize>,
}

enum Stream {
    Http2(h2::RecvStream),
    Http3(Box<http3::Stream>),
}

impl Download {
    /// Reads until the body has `len` bytes, or ends.
    pub(super) async fn read_to(&mut self, len: usize) {
        while self.body.len() < len {
            let data = match self.response.body_mut() {
                Stream::Http2(stream) => {
                    let Some(data) = stream.data().await.transpose().unwrap() else { return };
                    stream.flow_control().release_capacity(data.len()).unwrap();
                    data
                }
                Stream::Http3(stream) => {
                    let Some(mut data) = stream.recv_data().await.unwrap() else { return };
                    data.copy_to_bytes(data.remaining())
                }
            };
            self.received.fetch_add(data.len(), Relaxed);
            self.body.extend_from_slice(&data);
        }
    }

    /// Reads the rest, and checks the body and its trailers.
    pub(super) async fn finish(mut self) {
        self.read_to(usize::MAX).await;
        let Self { resource, mut response, mut body, .. } = self;
        if response.headers().contains_key("content-encoding") {
            let compressed = std::mem::take(&mut body);
            flate2::read::GzDecoder::new(&compressed[..]).read_to_end(&mut body).unwrap();
        }
        assert!(body == CONTENT[..resource.len], "{} wrong bytes of {resource:?}", body.len());
        let received = match response.body_mut() {
            Stream::Http2(stream) => stream.trailers().await.unwrap(),
            Stream::Http3(stream) => stream.recv_trailers().await.unwrap(),
        };
        let has_trailers = resource.end == End::Trailers && resource.source != Source::File;
        assert_eq!(received, has_trailers.then(trailers), "{resource:?}");
    }
}

fn trailers() -> HeaderMap {
    HeaderMap::from_iter([("x-result".parse().unwrap(), "ok".parse().unwrap())])
}

async fn connect(proxy: &TestProxy, version: Version, window: u32) -> Sender {
    if version == Version::Http3 {
        let mut transport = quinn::TransportConfig::default();
        transport.stream_receive_window(window.into());
        let quic = Client::new(proxy).quic_handshake(HOST, transport).await;
        return Sender::Http3(http3::Connection::new(quic, HOST).await.unwrap());
    }
    let stream = Client::new(proxy).alpn(&["h2"]).connect_async(HOST).await;
    // This limits what the proxy can send while the thread of the upstream does not run.
    SockRef::from(stream.get_ref().0).set_recv_buffer_size(128 * 1024).unwrap();
    let mut builder = h2::client::Builder::new();
    builder.initial_connection_window_size(LARGE_WINDOW).initial_window_size(window);
    let (sender, connection) = builder.handshake(stream).await.unwrap();
    tokio::spawn(connection);
    Sender::Http2(sender)
}

async fn serve(listener: TcpListener, version: Version, resources: Resources) {
    loop {
        let stream = listener.accept().await.unwrap().0;
        stream.set_nodelay(true).unwrap();
        let resources = Arc::clone(&resources);
        let service = service_fn(move |request: Request<Incoming>| {
            let index: usize = request.uri().query().unwrap().parse().unwrap();
            std::future::ready(resources.lock().unwrap()[index].response())
        });
        let io = TokioIo::new(stream);
        if version == Version::Http2 {
            tokio::spawn(http2::Builder::new(TokioExecutor::new()).serve_connection(io, service));
        } else {
            tokio::spawn(http1::Builder::new().serve_connection(io, service));
        }
    }
}
