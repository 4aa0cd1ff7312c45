//! Timeouts and closes while responses or requests are still on their way.

use tokio::net::TcpSocket;
use tokio::time::sleep;

use super::*;
use crate::http::http2_frames::{
    ACK, DATA, END_HEADERS, END_STREAM, GOAWAY, HEADERS, PING, PREFACE, RST_STREAM, SETTINGS,
    WINDOW_UPDATE, write_frame,
};
use crate::log_capture::LogCapture;

/// Returns a proxy whose responses have `len` bytes.
fn proxy_for(len: usize, timeouts: &Timeouts) -> Proxy {
    let page = Handler::new(move |_, _| http::Response::new(vec![b'x'; len].into()));
    Proxy::build(ServerGroup::empty(), timeouts, &Limits::default(), |site| {
        site.upstream = Upstream::Handler(page);
    })
}

/// Connects with a small receive buffer, so that a response waits in the proxy's send queue.
async fn connect(proxy: &Proxy, protocol: Protocol) -> (TcpStream, JoinHandle<()>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let socket = TcpSocket::new_v4().unwrap();
    socket.set_recv_buffer_size(4096).unwrap();
    let client = socket.connect(listener.local_addr().unwrap()).await.unwrap();
    let (server, _) = listener.accept().await.unwrap();
    socket2::SockRef::from(&server).set_send_buffer_size(200_000).unwrap();
    (client, proxy.serve(server, Role::Forward, connection_from("192.0.2.7:1", protocol)))
}

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let mut frame = Vec::new();
    write_frame(kind, flags, stream, payload, &mut frame);
    frame
}

/// Returns the first bytes of a client that requests `/` on these streams. Those in `open` get an
/// unlimited window, and the others none.
fn http2_requests(streams: &[u32], open: &[u32]) -> Vec<u8> {
    let mut bytes =
        [PREFACE, &frame(SETTINGS, 0, 0, &[0, 4, 0, 0, 0, 0]), &frame(SETTINGS, ACK, 0, &[])]
            .concat();
    for &stream in streams {
        bytes.extend(frame(
            HEADERS,
            END_HEADERS | END_STREAM,
            stream,
            b"\x82\x87\x84\x01\x0bexample.org",
        ));
    }
    for &stream in open.iter().chain(&[0]) {
        bytes.extend(frame(WINDOW_UPDATE, 0, stream, &(1_u32 << 30).to_be_bytes()));
    }
    bytes
}

/// Reads frames until the proxy closes, and pauses after each one with data. Returns the length of
/// all data, and each stream that was reset with the length up to then.
async fn read_http2(
    client: &mut impl ClientStream,
    pause: Duration,
    on_data: impl Fn(),
) -> (usize, Vec<(u8, usize)>) {
    let mut received = 0;
    let mut resets = Vec::new();
    let mut head = [0; 9];
    while client.read_exact(&mut head).await.is_ok() {
        let len = u32::from_be_bytes([0, head[0], head[1], head[2]]);
        let mut payload = vec![0; len as usize];
        client.read_exact(&mut payload).await.unwrap();
        match head[3] {
            DATA if len > 0 => {
                received += payload.len();
                on_data();
                sleep(pause).await;
                client.write_all(&frame(WINDOW_UPDATE, 0, 0, &len.to_be_bytes())).await.unwrap();
            }
            PING => client.write_all(&frame(PING, ACK, 0, &payload)).await.unwrap(),
            RST_STREAM => resets.push((head[8], received)),
            _ => {}
        }
    }
    (received, resets)
}

#[test]
fn neither_a_drain_nor_the_idle_timeout_resets_an_http2_client_that_reads() {
    const LEN: usize = 1 << 20;
    on_worker(async {
        for (drains, idle) in [(true, 60_000), (false, 20)] {
            let timeouts = Timeouts { idle: Duration::from_millis(idle), ..Timeouts::default() };
            let proxy = proxy_for(LEN, &timeouts);
            let (mut client, task) = connect(&proxy, Protocol::Http2).await;
            client.write_all(&http2_requests(&[1], &[1])).await.unwrap();
            let drain = || {
                if drains {
                    proxy.shutdown_handle.request();
                }
            };
            let pause = Duration::from_millis(15);
            assert_eq!(read_http2(&mut client, pause, drain).await, (LEN, Vec::new()));
            drop(client);
            task.await.unwrap();
        }
    });
}

#[tokio::test(start_paused = true)]
async fn a_drain_does_not_wait_for_an_http2_client_that_has_read_everything() {
    let test = async {
        let proxy = proxy_for(1000, &Timeouts::default());
        let (mut client, task) = proxy.connect(Protocol::Http2);
        client.write_all(&http2_requests(&[1], &[1])).await.unwrap();
        let start = tokio::time::Instant::now();
        read_http2(&mut client, Duration::ZERO, || proxy.shutdown_handle.request()).await;
        task.await.unwrap();
        assert_eq!(start.elapsed().as_secs(), 1);
    };
    LocalSet::new().run_until(test).await;
}

/// The whole response fits into the pipe, and reading it takes longer than `timeouts.idle`.
#[tokio::test(start_paused = true)]
async fn a_closing_connection_stays_open_while_its_client_returns_credit() {
    let test = async {
        let proxy = proxy_for(60_000, &Timeouts::default());
        let (mut client, _) = proxy.connect(Protocol::Http2);
        let goaway = frame(GOAWAY, 0, 0, &[0; 8]);
        client.write_all(&[http2_requests(&[1], &[1]), goaway].concat()).await.unwrap();
        assert_eq!(read_http2(&mut client, Duration::from_secs(40), || {}).await.0, 60_000);
        for _ in 0..10 {
            if client.write_all(&frame(PING, 0, 0, &[0; 8])).await.is_err() {
                return;
            }
            sleep(Duration::from_secs(40)).await;
        }
        panic!("pings keep the connection open");
    };
    LocalSet::new().run_until(test).await;
}

#[test]
fn an_http1_connection_outlives_the_delivery_of_its_last_response() {
    const LEN: usize = 100_000;
    on_worker(async {
        for connection in ["close", "keep-alive"] {
            let timeouts = Timeouts { idle: Duration::from_millis(20), ..Timeouts::default() };
            let proxy = proxy_for(LEN, &timeouts);
            let (mut client, task) = connect(&proxy, Protocol::Http1).await;
            let request =
                format!("GET / HTTP/1.1\r\nHost: example.org\r\nConnection: {connection}\r\n\r\n");
            client.write_all(request.as_bytes()).await.unwrap();
            client.readable().await.unwrap();
            sleep(timeouts.idle * 5).await;
            assert!(!task.is_finished(), "{connection}");
            let mut response = Vec::new();
            client.read_to_end(&mut response).await.unwrap();
            assert!(response.ends_with(&vec![b'x'; LEN]));
            task.await.unwrap();
        }
    });
}

#[test]
fn a_client_that_acknowledges_nothing_is_cut_off_and_logged() {
    let log = LogCapture::start();
    on_worker(async {
        let stall = Duration::from_millis(1);
        let proxy = proxy_for(
            100_000,
            &Timeouts { stall, upstream_response: stall, ..Timeouts::default() },
        );
        let (mut http1, first) = connect(&proxy, Protocol::Http1).await;
        http1.write_all(b"GET / HTTP/1.1\r\nHost: example.org\r\n\r\n").await.unwrap();
        let (mut http2, second) = connect(&proxy, Protocol::Http2).await;
        http2.write_all(&http2_requests(&[1], &[1])).await.unwrap();
        // Pings are no progress.
        while http2.write_all(&frame(PING, 0, 0, &[0; 8])).await.is_ok() {
            sleep(Duration::from_millis(300)).await;
        }
        tokio::try_join!(first, second).unwrap();
        let metrics = proxy.recorder.rendered_metrics();
        assert!(
            metrics.contains("hsm_proxy_cut_transfers_total{reason=\"stall\"} 2\n"),
            "{metrics}"
        );
    });
    assert!(log.text().contains("transfer cut off client=192.0.2.7"), "{}", log.text());
}

/// Each stream's turn comes every 100 simulated seconds, and `stall` is 60.
#[tokio::test(start_paused = true)]
async fn only_a_stream_whose_own_window_is_closed_times_out() {
    const LEN: usize = 150_000;
    let root = tempfile::tempdir().unwrap();
    std::fs::write(root.path().join("index.html"), vec![b'x'; LEN]).unwrap();
    let test = async {
        let proxy = Proxy::from_config(&format!("to = 'files:{}'", root.path().display()));
        let (mut client, _) = proxy.connect(Protocol::Http2);
        let streams: Vec<u32> = (1..=41).step_by(2).collect();
        client.write_all(&http2_requests(&streams, &streams[1..])).await.unwrap();
        let (received, resets) = read_http2(&mut client, Duration::from_secs(5), || {}).await;
        assert_eq!(received, 20 * LEN);
        assert!(matches!(resets[..], [(1, before)] if before < received / 2), "{resets:?}");
    };
    LocalSet::new().run_until(test).await;
}

/// The proxy first runs when the pipe holds all requests and the end of the connection.
#[test]
fn only_complete_uploads_that_arrive_with_the_close_are_forwarded() {
    on_worker(async {
        let (upstream, seen) = mock_upstream("HTTP/1.1 204 No Content\r\n\r\n").await;
        let proxy = Proxy::to(upstream);
        let post = |id| frame(HEADERS, END_HEADERS, id, b"\x83\x87\x84\x01\x0bexample.org");
        let frames = [
            http2_requests(&[1], &[]),
            post(3),
            frame(DATA, 0, 3, b"incomplete"),
            post(5),
            frame(DATA, END_STREAM, 5, b"cancelled"),
            frame(RST_STREAM, 0, 5, &[0, 0, 0, 8]),
            post(7),
            frame(DATA, END_STREAM, 7, b"complete"),
        ];
        let http1 = b"POST / HTTP/1.1\r\nHost: example.org\r\nContent-Length: 8\r\n\r\ncomplete";
        for (protocol, bytes) in
            [(Protocol::Http2, frames.concat()), (Protocol::Http1, http1.to_vec())]
        {
            let (mut client, task) = proxy.connect(protocol);
            client.write_all(&bytes).await.unwrap();
            drop(client);
            task.await.unwrap();
            let requests = seen.0.take();
            assert!(matches!(&requests[..], [it] if it.contains("\ncomplete")), "{requests:?}");
        }
    });
}
