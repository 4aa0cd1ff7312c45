//! Generated transfers whose readers pause, over every pair of protocols.

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::{Buf, Bytes};
use hsm_bench_clients::http3;
use http::{Request, Response};
use http_body_util::BodyExt;
use hyper::body::{Body, Frame, Incoming};
use hyper::service::service_fn;
use hyper::{client, server};
use hyper_util::rt::{TokioExecutor, TokioIo};
use proptest::prelude::*;
use proptest::strategy::ValueTree;
use proptest::test_runner::TestRunner;
use tokio::net::TcpListener;
use tokio::sync::{mpsc, watch};
use tokio::time::{sleep, timeout};

use crate::support::http::{VERSIONS, Version};
use crate::support::{Client, Signing, TEST_TIMEOUT, TestProxy, config};

const HOST: &str = "a.example";

/// The test's own peers must not run out of credit, or of h2's budget for small frames.
const MAX_WINDOW: u32 = i32::MAX as u32;

/// Bodies repeat after this many bytes. It is prime, so a lost or repeated chunk shows.
const PERIOD: usize = 251;

#[derive(Clone, Copy, Debug)]
struct Case {
    client: Version,
    has_http2_upstream: bool,
    is_upload: bool,
    message_len: usize,
    messages: usize,
    transfers: usize,
    /// The reader stops after this many bytes, until the small request is answered.
    stop_at: usize,
    /// The sender pauses after each batch of this many messages.
    batch: usize,
    buffers_responses: bool,
}

struct Transfer {
    case: Case,
    pattern: Bytes,
    sent: AtomicUsize,
    is_released: watch::Sender<bool>,
}

pub(crate) struct Messages(pub(crate) mpsc::Receiver<Frame<Bytes>>);

impl Body for Messages {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        self.0.poll_recv(cx).map(|frame| frame.map(Ok))
    }
}

enum Sender {
    Http1(client::conn::http1::SendRequest<Messages>),
    Http2(client::conn::http2::SendRequest<Messages>),
    Http3(http3::Connection),
}

impl Transfer {
    /// Returns the case's messages, or else one byte.
    fn body(self: &Arc<Self>, is_bulk: bool) -> Messages {
        let (sender, receiver) = mpsc::channel(16);
        let this = Arc::clone(self);
        let (count, len) =
            if is_bulk { (self.case.messages, self.case.message_len) } else { (1, 1) };
        tokio::spawn(async move {
            for index in 0..count {
                let start = index * len % PERIOD;
                sender.send(Frame::data(this.pattern.slice(start..start + len))).await.unwrap();
                this.sent.fetch_add(1, Relaxed);
                if (index + 1).is_multiple_of(this.case.batch) {
                    sleep(Duration::from_millis(2)).await;
                }
            }
        });
        Messages(receiver)
    }

    /// Checks the bytes at `offset` of a body.
    async fn check(&self, data: &[u8], offset: &mut usize) {
        assert!(*data == self.pattern[*offset % PERIOD..][..data.len()], "wrong bytes at {offset}");
        *offset += data.len();
        if *offset > self.case.stop_at {
            self.is_released.subscribe().wait_for(|&it| it).await.unwrap();
        }
    }

    async fn read(&self, mut body: Incoming) -> usize {
        let mut len = 0;
        while let Some(frame) = body.frame().await {
            self.check(frame.unwrap().data_ref().unwrap(), &mut len).await;
        }
        len
    }

    /// A window that few messages fill, so that the others wait in the proxy.
    fn window(&self) -> u32 {
        (self.case.message_len as u32 * 512).min(1 << 16)
    }

    async fn serve(self: Arc<Self>, listener: TcpListener) {
        loop {
            let stream = listener.accept().await.unwrap().0;
            stream.set_nodelay(true).unwrap();
            let this = Arc::clone(&self);
            let service = service_fn(move |request: Request<Incoming>| {
                let this = Arc::clone(&this);
                async move {
                    let is_download = request.uri().path() == "/download";
                    let len = this.read(request.into_body()).await;
                    Response::builder().header("x-received", len).body(this.body(is_download))
                }
            });
            let io = TokioIo::new(stream);
            if self.case.has_http2_upstream {
                let mut builder = server::conn::http2::Builder::new(TokioExecutor::new());
                builder.initial_connection_window_size(MAX_WINDOW);
                builder.initial_stream_window_size(self.window());
                tokio::spawn(builder.serve_connection(io, service));
            } else {
                tokio::spawn(server::conn::http1::Builder::new().serve_connection(io, service));
            }
        }
    }

    async fn connect(&self, proxy: &TestProxy) -> Sender {
        let client = Client::new(proxy);
        if self.case.client == Version::Http3 {
            return Sender::Http3(client.over_quic().connect(HOST).await.unwrap());
        }
        let is_http2 = self.case.client == Version::Http2;
        let stream =
            client.alpn(&[if is_http2 { "h2" } else { "http/1.1" }]).connect_async(HOST).await;
        stream.get_ref().0.set_nodelay(true).unwrap();
        let io = TokioIo::new(stream);
        if !is_http2 {
            let (sender, connection) = client::conn::http1::handshake(io).await.unwrap();
            tokio::spawn(connection);
            return Sender::Http1(sender);
        }
        let mut builder = client::conn::http2::Builder::new(TokioExecutor::new());
        builder
            .initial_connection_window_size(MAX_WINDOW)
            .initial_stream_window_size(self.window());
        let (sender, connection) = builder.handshake(io).await.unwrap();
        tokio::spawn(connection);
        Sender::Http2(sender)
    }

    /// Returns how many bytes have arrived at the upstream and at the client together.
    async fn exchange(self: Arc<Self>, sender: Sender, path: &str) -> usize {
        let head = Request::post(format!("https://{HOST}{path}")).header("host", HOST);
        let mut body = self.body(path == "/upload");
        // Requests without a body take another path to the upstream.
        let is_get = path == "/download" && self.case.stop_at.is_multiple_of(2);
        let head = if is_get { head.method("GET").header("content-length", 0) } else { head };
        if is_get {
            body.0.recv().await;
        }
        let uploaded = |headers: &http::HeaderMap| {
            usize::from(is_get) + headers["x-received"].to_str().unwrap().parse::<usize>().unwrap()
        };
        let response = match sender {
            Sender::Http1(mut sender) => sender.send_request(head.body(body).unwrap()).await,
            Sender::Http2(mut sender) => sender.send_request(head.body(body).unwrap()).await,
            Sender::Http3(connection) => {
                let mut stream = connection.begin(head).await.unwrap();
                while let Some(frame) = body.0.recv().await {
                    stream.send_data(frame.into_data().unwrap()).await.unwrap();
                }
                stream.finish().await.unwrap();
                let response = stream.recv_response().await.unwrap();
                let mut len = 0;
                while let Some(mut data) = stream.recv_data().await.unwrap() {
                    self.check(&data.copy_to_bytes(data.remaining()), &mut len).await;
                }
                return uploaded(response.headers()) + len;
            }
        };
        let (head, body) = response.unwrap().into_parts();
        uploaded(&head.headers) + self.read(body).await
    }
}

async fn run(case: Case, proxy: &TestProxy, listener: TcpListener) {
    let pattern = (0..PERIOD as u8).collect::<Vec<_>>().repeat(10_000).into();
    let transfer = Arc::new(Transfer {
        case,
        pattern,
        sent: 0.into(),
        is_released: watch::Sender::new(false),
    });
    tokio::spawn(Arc::clone(&transfer).serve(listener));
    let first = transfer.connect(proxy).await;
    let mut tasks = Vec::new();
    for _ in 0..case.transfers {
        let sender = match &first {
            Sender::Http1(_) => transfer.connect(proxy).await,
            Sender::Http2(sender) => Sender::Http2(sender.clone()),
            Sender::Http3(connection) => Sender::Http3(connection.clone()),
        };
        let path = if case.is_upload { "/upload" } else { "/download" };
        tasks.push(tokio::spawn(Arc::clone(&transfer).exchange(sender, path)));
    }
    // No event shows that all buffers are full. If this ends early, the test is only weaker.
    let mut sent = 0;
    while sent <= case.transfers || sent != transfer.sent.load(Relaxed) {
        sent = transfer.sent.load(Relaxed);
        sleep(Duration::from_millis(50)).await;
    }
    assert_eq!(Arc::clone(&transfer).exchange(first, "/small").await, 2);
    transfer.is_released.send_replace(true);
    for task in tasks {
        assert_eq!(task.await.unwrap(), case.messages * case.message_len + 1);
    }
}

#[test]
fn every_byte_arrives_and_paused_transfers_hold_up_no_request() {
    let mut runner = TestRunner::deterministic();
    let rounds = if std::env::var_os("HSM_TEST_FULL").is_some() { 10 } else { 1 };
    for index in 0..24 * rounds {
        let (sizes, transfers) =
            if index / 12 % 2 == 0 { (1..60_usize, 1..2_usize) } else { (5000..200_000, 3..5) };
        let values = (sizes, transfers, 1..500_usize, 1..8_usize, prop::bool::weighted(0.25));
        let (message_len, transfers, stop_at, batches, buffers_responses) =
            values.new_tree(&mut runner).unwrap().current();
        // More than h2 queues by default, or more than the windows allow.
        let messages = usize::min(8000, (3 << 20) / message_len);
        let case = Case {
            client: VERSIONS[index % 3],
            has_http2_upstream: index / 3 % 2 == 0,
            is_upload: index / 6 % 2 == 0,
            message_len,
            messages,
            transfers,
            stop_at,
            batch: messages / batches,
            buffers_responses,
        };
        println!("{case:?}");
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let listener = runtime.block_on(TcpListener::bind("127.0.0.1:0")).unwrap();
        let scheme = if case.has_http2_upstream { "h2c" } else { "http" };
        let mut config = config(&[&[HOST]]);
        config.proxy.http3 = true;
        config.timeouts.drain = Some(Duration::from_millis(10));
        config.sites[0].to =
            format!("{scheme}://{}", listener.local_addr().unwrap()).parse().unwrap();
        config.sites[0].buffer_responses = case.buffers_responses;
        let proxy = TestProxy::start(config, Signing::Immediate);
        runtime
            .block_on(async { timeout(2 * TEST_TIMEOUT, run(case, &proxy, listener)).await })
            .expect("a request is held up");
        drop(runtime);
    }
}
