//! Uploads whose clients close the connection without waiting, over every pair of protocols.

use std::time::Duration;

use bytes::Bytes;
use hsm_bench_clients::http3::raw;
use hsm_proxy::Config;
use http::{Request, Response};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::server::conn::{http1, http2};
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};
use tokio_rustls::client::TlsStream;

use crate::http2::{ACK, DATA, END_STREAM, RST_STREAM, SETTINGS, frame, post};
use crate::support::http::{Version, block_on};
use crate::support::{Client, Signing, TEST_TIMEOUT, TestProxy, config};

const HOST: &str = "a.example";

/// More than the upstream's windows, and less than the initial window of an HTTP/2 connection.
const LEN: usize = 60_000;

/// Longer than the proxy waits after a delivery. If this ends early, a test is only weaker.
const UPSTREAM_DELAY: Duration = Duration::from_millis(1500);

/// Clearly longer than a client stays if it needs no response.
const WAITING_TIME: Duration = Duration::from_millis(600);

/// A body for which an upstream that does not respond gets more than [`MAX_RELEASE_TIME`].
const LONG_LEN: usize = 1_000_000;
const MAX_RELEASE_TIME: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Sender {
    Http1Length,
    Http1Chunked,
    Http2,
    Http3,
}

const SENDERS: [Sender; 4] =
    [Sender::Http1Length, Sender::Http1Chunked, Sender::Http2, Sender::Http3];

#[derive(Clone, Copy, PartialEq, Eq)]
enum Ending {
    Complete,
    Missing,
}

/// A proxy, and an upstream that leaves its requests to the test.
struct Site {
    proxy: TestProxy,
    requests: mpsc::UnboundedReceiver<Exchange>,
    /// The upstream's first connection.
    connection: JoinHandle<hyper::Result<()>>,
}

/// A request at the upstream. Its sender is closed when the proxy cancels it.
type Exchange = (Incoming, oneshot::Sender<Response<Full<Bytes>>>);

/// A client that has sent its request.
enum Upload {
    Tcp(Box<TlsStream<TcpStream>>),
    /// Dropping the streams would cancel the request.
    Quic(quinn::Connection, Box<(quinn::SendStream, quinn::RecvStream)>),
}

impl Site {
    fn start(upstream: Version) -> Self {
        Self::start_with(upstream, |_| {})
    }

    fn start_with(upstream: Version, change: impl FnOnce(&mut Config)) -> Self {
        let socket = TcpSocket::new_v4().unwrap();
        socket.set_recv_buffer_size(4096).unwrap();
        socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let listener = socket.listen(16).unwrap();
        let scheme = if upstream == Version::Http2 { "h2c" } else { "http" };
        let mut config = config(&[&[HOST]]);
        config.proxy.http3 = true;
        config.proxy.workers = 1;
        // No timeout may end a request before the test's own does.
        config.timeouts.stall = Duration::from_secs(600);
        config.timeouts.upstream_response = Duration::from_secs(600);
        config.sites[0].to =
            format!("{scheme}://{}", listener.local_addr().unwrap()).parse().unwrap();
        change(&mut config);
        let (sender, requests) = mpsc::unbounded_channel();
        let connection = tokio::spawn(serve(listener, upstream, sender));
        Self { proxy: TestProxy::start(config, Signing::Immediate), requests, connection }
    }

    async fn upload(&self, sender: Sender, body: &[u8], ending: Ending) -> Upload {
        let client = Client::new(&self.proxy);
        let is_complete = ending == Ending::Complete;
        let announced = body.len() + usize::from(!is_complete);
        let http1 = |framing| format!("POST / HTTP/1.1\r\nHost: {HOST}\r\n{framing}\r\n");
        let bytes = match sender {
            Sender::Http1Length => {
                [http1(format!("Content-Length: {announced}\r\n")).as_bytes(), body].concat()
            }
            Sender::Http1Chunked => {
                let head = http1(format!("Transfer-Encoding: chunked\r\n\r\n{:x}", body.len()));
                let end = if is_complete { "\r\n0\r\n\r\n" } else { "\r\n" };
                [head.as_bytes(), body, end.as_bytes()].concat()
            }
            Sender::Http2 => {
                let mut bytes = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec();
                bytes.extend([frame(SETTINGS, 0, 0, &[]), frame(SETTINGS, ACK, 0, &[])].concat());
                bytes.extend(post(1));
                bytes.extend(body.chunks(10_000).flat_map(|chunk| frame(DATA, 0, 1, chunk)));
                if is_complete {
                    bytes.extend(frame(DATA, END_STREAM, 1, &[]));
                }
                bytes
            }
            Sender::Http3 => {
                let connection = client.over_quic().handshake(HOST).await.unwrap();
                let (mut send, recv) = connection.open_bi().await.unwrap();
                let head = raw::head(raw::POST, HOST, &[]);
                let data = raw::frame_header(raw::DATA, body.len() as u64);
                send.write_all(&[&head[..], &data, body].concat()).await.unwrap();
                if is_complete {
                    send.finish().unwrap();
                    // A close discards what the proxy has not acknowledged.
                    send.stopped().await.unwrap();
                } else {
                    wait_until_sent(&connection).await;
                }
                return Upload::Quic(connection, Box::new((send, recv)));
            }
        };
        let protocol = if sender == Sender::Http2 { "h2" } else { "http/1.1" };
        let mut stream = client.alpn(&[protocol]).connect_async(HOST).await;
        stream.write_all(&bytes).await.unwrap();
        stream.flush().await.unwrap();
        Upload::Tcp(Box::new(stream))
    }
}

impl Upload {
    /// Closes only the sending side of TCP, because unread bytes would turn a close into a reset.
    async fn close(&mut self) {
        match self {
            Self::Tcp(stream) => stream.shutdown().await.unwrap(),
            Self::Quic(connection, _streams) => connection.close(0x100_u32.into(), b""),
        }
    }

    /// Cancels the request like a client whose timeout has expired.
    async fn cancel(&mut self, sender: Sender) {
        match self {
            Self::Tcp(stream) if sender == Sender::Http2 => {
                stream.write_all(&frame(RST_STREAM, 0, 1, &[0, 0, 0, 8])).await.unwrap();
                stream.flush().await.unwrap();
            }
            Self::Tcp(_) => self.close().await,
            Self::Quic(_, streams) => streams.1.stop(0x10c_u32.into()).unwrap(),
        }
    }
}

/// Waits for the acknowledgement of a stream that is sent after all others. While data waits for
/// the congestion window, quinn would never send `CONNECTION_CLOSE`.
async fn wait_until_sent(connection: &quinn::Connection) {
    const RESERVED_STREAM_TYPE: u8 = 0x21;
    let mut last = connection.open_uni().await.unwrap();
    last.set_priority(-1).unwrap();
    last.write_all(&[RESERVED_STREAM_TYPE]).await.unwrap();
    last.finish().unwrap();
    last.stopped().await.unwrap();
}

async fn serve(
    listener: TcpListener,
    version: Version,
    requests: mpsc::UnboundedSender<Exchange>,
) -> hyper::Result<()> {
    let io = TokioIo::new(listener.accept().await.unwrap().0);
    let service = service_fn(move |request: Request<Incoming>| {
        let (sender, response) = oneshot::channel();
        requests.send((request.into_body(), sender)).unwrap();
        response
    });
    if version == Version::Http1 {
        return http1::Builder::new().serve_connection(io, service).await;
    }
    let mut builder = http2::Builder::new(TokioExecutor::new());
    builder.initial_stream_window_size(4096).serve_connection(io, service).await
}

fn content(len: usize) -> Vec<u8> {
    (0..len).map(|index| (index % 251) as u8).collect()
}

/// Runs the cases concurrently, because they mostly wait.
fn for_all_protocols<F: Future<Output = ()>>(test: impl Fn(Sender, Version) -> F + Sync) {
    std::thread::scope(|scope| {
        for sender in SENDERS {
            for upstream in [Version::Http1, Version::Http2] {
                let test = &test;
                let thread = std::thread::Builder::new().name(format!("{sender:?} {upstream:?}"));
                thread.spawn_scoped(scope, move || block_on(test(sender, upstream))).unwrap();
            }
        }
    });
}

#[test]
fn a_complete_upload_reaches_a_slow_upstream_even_during_a_drain() {
    for_all_protocols(|sender, upstream| async move {
        let mut site = Site::start(upstream);
        let mut upload = site.upload(sender, &content(LEN), Ending::Complete).await;
        upload.close().await;
        let (body, mut response) = site.requests.recv().await.unwrap();
        site.proxy.request_stop();
        sleep(UPSTREAM_DELAY).await;
        assert!(body.collect().await.unwrap().to_bytes() == content(LEN));
        response.closed().await;
        if upstream == Version::Http1 {
            let error = site.connection.await.unwrap().unwrap_err();
            assert!(error.is_incomplete_message(), "not an orderly close: {error:?}");
        }
    });
}

#[test]
fn an_early_response_does_not_end_an_abandoned_upload() {
    for_all_protocols(|sender, upstream| async move {
        let mut site = Site::start(upstream);
        let mut upload = site.upload(sender, &content(LEN), Ending::Complete).await;
        upload.close().await;
        let (mut body, response) = site.requests.recv().await.unwrap();
        sleep(UPSTREAM_DELAY / 3).await;
        response.send(Response::new("ok".into())).unwrap();
        sleep(UPSTREAM_DELAY / 3).await;
        // After its response, hyper's server may not report the end of a body of known length.
        let mut received = Vec::new();
        while received.len() < LEN {
            received.extend(body.frame().await.unwrap().unwrap().into_data().unwrap());
        }
        assert!(received == content(LEN));
    });
}

#[test]
fn only_the_end_of_a_streamed_response_ends_the_time_to_read_an_abandoned_upload() {
    block_on(async {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut config = config(&[&[HOST]]);
        config.sites[0].to = format!("http://{}", listener.local_addr().unwrap()).parse().unwrap();
        let site = Site {
            proxy: TestProxy::start(config, Signing::Immediate),
            requests: mpsc::unbounded_channel().1,
            connection: tokio::spawn(async { Ok(()) }),
        };
        // The upstream gets 16 seconds to read this much.
        let body = vec![b'a'; 1_000_000];
        let receive = async {
            let mut stream = listener.accept().await.unwrap().0;
            stream.read_exact(&mut body.clone()).await.unwrap();
            stream
        };
        let send = async {
            let mut upload = site.upload(Sender::Http1Length, &body, Ending::Complete).await;
            upload.close().await;
            upload
        };
        let (mut stream, mut upload) = tokio::join!(receive, send);
        sleep(WAITING_TIME).await;
        stream.write_all(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n").await.unwrap();
        let closed = timeout(WAITING_TIME, stream.read_to_end(&mut Vec::new())).await.is_ok();
        assert!(!closed);
        stream.write_all(b"2\r\nok\r\n0\r\n\r\n").await.unwrap();
        // The client's connection lasts as long as the exchange.
        let Upload::Tcp(client) = &mut upload else { panic!("HTTP/1 uses TCP") };
        let _ = timeout(MAX_RELEASE_TIME, client.read_to_end(&mut Vec::new())).await.unwrap();
    });
}

/// Like a webhook's sender with a short timeout, while the application's workers are busy.
#[test]
fn a_complete_upload_is_delivered_after_its_client_has_given_up() {
    for_all_protocols(|sender, upstream| async move {
        for (is_buffered, closes) in [(false, true), (false, false), (true, true), (true, false)] {
            // With HTTP/1, the upstream's socket would take a shorter buffered body at once.
            let is_http1 = matches!(sender, Sender::Http1Length | Sender::Http1Chunked);
            let len = if is_buffered && is_http1 { LONG_LEN } else { LEN };
            let mut site = Site::start_with(upstream, |config| {
                config.sites[0].buffer_requests = is_buffered;
            });
            let mut upload = site.upload(sender, &content(len), Ending::Complete).await;
            let (body, mut response) = site.requests.recv().await.unwrap();
            sleep(WAITING_TIME / 2).await;
            if closes {
                upload.close().await;
            } else {
                upload.cancel(sender).await;
            }
            sleep(WAITING_TIME / 2).await;
            // A cancellation discards what an HTTP/2 server has not read, but this one keeps up.
            let received = body.collect().await.unwrap().to_bytes();
            assert!(received == content(len), "buffered: {is_buffered}, closes: {closes}");
            timeout(MAX_RELEASE_TIME, response.closed()).await.unwrap();
        }
    });
}

/// Chromium resets both directions when it gives up, even if all of its body was acknowledged.
#[test]
fn a_complete_upload_survives_the_reset_of_its_quic_stream() {
    // Less than the smallest window.
    const UNREAD_LEN: usize = 40_000;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let test = async |len: usize| {
        let mut site = Site::start(Version::Http2);
        let connection = Client::new(&site.proxy).over_quic().handshake(HOST).await.unwrap();
        let (mut send, mut recv) = connection.open_bi().await.unwrap();
        let head = raw::head(raw::POST, HOST, &[("content-length", &len.to_string())]);
        let request = [head, raw::frame(raw::DATA, &content(len))].concat();
        let mut received = Vec::new();
        let read_start = async {
            let (mut body, response) = site.requests.recv().await.unwrap();
            while received.len() < len - UNREAD_LEN {
                received.extend(body.frame().await.unwrap().unwrap().into_data().unwrap());
            }
            (body, response)
        };
        let (written, (body, _response)) = tokio::join!(send.write_all(&request), read_start);
        written.unwrap();
        wait_until_sent(&connection).await;
        sleep(WAITING_TIME / 2).await;

        // quinn can't reset a stream once it has processed the last acknowledgement. So its task
        // only gets to send the end, and then the runtime stands still.
        send.finish().unwrap();
        tokio::task::yield_now().await;
        std::thread::sleep(UPSTREAM_DELAY);
        send.reset(0x10c_u32.into()).unwrap();
        recv.stop(0x10c_u32.into()).unwrap();
        sleep(WAITING_TIME / 2).await;
        received.extend(body.collect().await.unwrap().to_bytes());
        assert!(received == content(len), "{} of {len} bytes", received.len());
    };
    // The second is larger than the largest window.
    for len in [UNREAD_LEN, 2 * LONG_LEN] {
        runtime.block_on(async { timeout(TEST_TIMEOUT, test(len)).await }).unwrap();
    }
}

#[test]
fn a_delivery_for_a_client_that_has_given_up_ends_after_stall() {
    for_all_protocols(|sender, upstream| async move {
        let mut site = Site::start_with(upstream, |config| {
            config.timeouts.stall = Duration::from_secs(2);
        });
        // Over HTTP/1, the proxy sees a close only after it has read all that precedes it.
        let mut upload = site.upload(sender, &content(10_000), Ending::Complete).await;
        let _unread = site.requests.recv().await.unwrap();
        sleep(WAITING_TIME).await;
        upload.cancel(sender).await;
        upload.close().await;
        let deadline = Instant::now() + MAX_RELEASE_TIME;
        while !site.proxy.metrics().contains("hsm_proxy_connections 0\n") {
            assert!(Instant::now() < deadline, "the delivery continues");
            sleep(Duration::from_millis(100)).await;
        }
    });
}

#[test]
fn a_long_request_frees_its_upstream_when_it_is_answered_or_its_client_gives_up() {
    for stay in [Duration::ZERO, WAITING_TIME] {
        block_on(async {
            let mut site = Site::start(Version::Http1);
            let content = content(LONG_LEN);
            let send = async |site: &Site| {
                let mut upload =
                    site.upload(Sender::Http1Chunked, &content, Ending::Complete).await;
                if stay.is_zero() {
                    upload.close().await;
                }
                upload
            };
            let mut requests = std::mem::replace(&mut site.requests, mpsc::unbounded_channel().1);
            let receive = async {
                let (body, response) = requests.recv().await.unwrap();
                assert!(body.collect().await.unwrap().to_bytes() == content);
                response
            };
            let (mut upload, mut response) = tokio::join!(send(&site), receive);
            sleep(WAITING_TIME).await;
            if stay.is_zero() {
                response.send(Response::new("ok".into())).unwrap();
            } else {
                upload.close().await;
                timeout(MAX_RELEASE_TIME, response.closed()).await.unwrap();
            }
            // The client's connection lasts as long as the exchange.
            let Upload::Tcp(stream) = &mut upload else { panic!("HTTP/1 uses TCP") };
            let _ = timeout(MAX_RELEASE_TIME, stream.read_to_end(&mut Vec::new())).await.unwrap();
        });
    }
}

#[test]
fn an_incomplete_upload_is_aborted() {
    for_all_protocols(|sender, upstream| async move {
        let mut site = Site::start(upstream);
        // Over HTTP/1, the proxy sees a close only after it has read all that precedes it.
        let is_multiplexed = matches!(sender, Sender::Http2 | Sender::Http3);
        let len = if is_multiplexed { LEN } else { 1000 };
        let mut upload = site.upload(sender, &content(len), Ending::Missing).await;
        let (body, mut response) = site.requests.recv().await.unwrap();
        upload.close().await;
        if upstream == Version::Http2 {
            response.closed().await;
        }
        assert!(body.collect().await.is_err());
    });
}

#[test]
fn a_reset_cancels_an_incomplete_upload_at_once() {
    for sender in [Sender::Http2, Sender::Http3] {
        block_on(async {
            let mut site = Site::start(Version::Http2);
            let mut upload = site.upload(sender, &content(LEN), Ending::Missing).await;
            let (body, mut response) = site.requests.recv().await.unwrap();
            upload.cancel(sender).await;
            timeout(MAX_RELEASE_TIME, response.closed()).await.unwrap();
            assert!(body.collect().await.is_err());
        });
    }
}

/// Otherwise resets would give a client any number of concurrent requests.
#[test]
fn a_connection_has_no_more_cancelled_deliveries_than_streams() {
    block_on(async {
        let mut site = Site::start_with(Version::Http2, |config| {
            config.limits.http2_streams = 1;
            config.limits.upstream_connections = 1;
        });
        let mut upload = site.upload(Sender::Http2, &content(10_000), Ending::Complete).await;
        let (first, _first_response) = site.requests.recv().await.unwrap();
        upload.cancel(Sender::Http2).await;
        let Upload::Tcp(stream) = &mut upload else { panic!("HTTP/2 uses TCP") };
        stream
            .write_all(&[post(3), frame(DATA, END_STREAM, 3, &[0; 10_000])].concat())
            .await
            .unwrap();
        stream.flush().await.unwrap();
        let (_unread, mut response) = site.requests.recv().await.unwrap();
        stream.write_all(&frame(RST_STREAM, 0, 3, &[0, 0, 0, 8])).await.unwrap();
        stream.flush().await.unwrap();
        timeout(MAX_RELEASE_TIME, response.closed()).await.unwrap();
        assert!(first.collect().await.unwrap().to_bytes() == content(10_000));
    });
}
