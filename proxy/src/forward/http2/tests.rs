//! Tests that hibernation is invisible to the client.

use std::cell::RefCell;
use std::future::poll_fn;

use h2::client::SendRequest;
use http::{Request, Response};
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
use tokio::task::{spawn_local, yield_now};

use super::frames::{self, ACK, END_HEADERS, END_STREAM, write_frame};
use super::tracker::INITIAL_WINDOW;
use super::*;
use crate::forward::tests::{Proxy, on_worker, read_request, upstream_with};
use crate::peers::connection::Protocol;

/// A proxy-side connection that the test can hibernate.
struct Served(Rc<RefCell<Http2>>, Rc<RefCell<Option<std::task::Waker>>>);

impl Served {
    /// Its upstream answers with the request that it got.
    async fn new() -> (Self, DuplexStream) {
        let upstream = upstream_with(|mut stream| async move {
            while let Some(request) = read_request(&mut stream).await {
                let length = request.len();
                let path = request.split(' ').nth(1).unwrap();
                let head = format!("HTTP/1.1 200 OK\r\nx-path: {path}\r\ncontent-length: {length}");
                stream.write_all(format!("{head}\r\n\r\n{request}").as_bytes()).await.unwrap();
            }
        })
        .await;
        let proxy = Proxy::to(upstream);
        let (client_io, server_io) = tokio::io::duplex(1 << 18);
        let client = proxy.new_connection(Protocol::Http2).into_client();
        let io = client.metered(Box::new(server_io));
        let served = Self(Rc::new(RefCell::new(Http2::new(client, io))), Rc::default());
        let connection = Rc::clone(&served.0);
        let waker = Rc::clone(&served.1);
        spawn_local(poll_fn(move |cx| {
            waker.replace(Some(cx.waker().clone()));
            Pin::new(&mut *connection.borrow_mut()).poll(cx)
        }));
        (served, client_io)
    }

    /// Lets all tasks run, tries to hibernate the connection, and returns whether it did.
    async fn hibernate(&self) -> bool {
        for _ in 0..20 {
            yield_now().await;
        }
        let mut connection = self.0.borrow_mut();
        let waker = self.1.borrow().clone().unwrap();
        assert!(Pin::new(&mut *connection).poll(&mut Context::from_waker(&waker)).is_pending());
        Pin::new(&mut *connection).hibernate();
        waker.wake();
        matches!(connection.state, State::Hibernating)
    }
}

async fn exchange(
    sender: &mut SendRequest<Bytes>,
    request: Request<()>,
    body: Bytes,
) -> Response<String> {
    poll_fn(|cx| sender.poll_ready(cx)).await.unwrap();
    let (response, mut send_stream) = sender.send_request(request, body.is_empty()).unwrap();
    if !body.is_empty() {
        send_stream.send_data(body, true).unwrap();
    }
    let (head, mut body) = response.await.unwrap().into_parts();
    let mut text = Vec::new();
    while let Some(data) = body.data().await {
        let data = data.unwrap();
        body.flow_control().release_capacity(data.len()).unwrap();
        text.extend(data);
    }
    Response::from_parts(head, String::from_utf8(text).unwrap())
}

/// The h2 client checks windows and HPACK tables, and would close the connection on a mismatch.
#[test]
fn repeated_hibernation_is_invisible_to_the_client() {
    for (window, table) in [(65_535, 4096), (15 << 20, 65_536), (65_535, 0), (100_000, 100)] {
        on_worker(async {
            let (served, io) = Served::new().await;
            let mut builder = h2::client::Builder::new();
            builder.initial_connection_window_size(window).header_table_size(table);
            let (mut sender, connection) = builder.handshake::<_, Bytes>(io).await.unwrap();
            spawn_local(connection);
            for round in 0..120_usize {
                // Headers recur while they are in the table, and after they were dropped from it.
                let fields = [
                    ("x-same".to_owned(), "same".to_owned()),
                    ("x-same-name".to_owned(), format!("{}", round % 7)),
                    (format!("x-name-{}", round % 45), "v".repeat(1 + round % 45 * 3)),
                    ("x-long".to_owned(), "<{".repeat(if round % 31 == 30 { 9000 } else { 9 })),
                ];
                let path = format!("/{}", round % 5);
                let body = "b".repeat(if round % 10 == 3 { 3000 } else { 0 });
                let mut request = Request::put(format!("https://example.org{path}"))
                    .header("content-length", body.len());
                for (name, value) in &fields {
                    request = request.header(name, value);
                }
                let response = exchange(&mut sender, request.body(()).unwrap(), body.into()).await;
                assert_eq!(response.headers()["x-path"], path);
                for (name, value) in fields {
                    assert!(response.body().contains(&format!("{name}: {value}\r\n")), "{round}");
                }
                if round % 4 != 1 {
                    assert!(served.hibernate().await, "{window} {table} {round}");
                }
            }
        });
    }
}

#[test]
fn the_stream_window_is_constant_and_survives_hibernation() {
    on_worker(async {
        let (served, io) = Served::new().await;
        let mut builder = h2::client::Builder::new();
        let (mut sender, connection) =
            builder.max_send_buffer_size(8 << 20).handshake(io).await.unwrap();
        spawn_local(connection);
        for _ in 0..3 {
            let request = Request::put("https://page.example.org/").body(()).unwrap();
            let (response, mut upload) = sender.send_request(request, false).unwrap();
            drop(response.await.unwrap());
            upload.reserve_capacity(4 << 20);
            assert_eq!(upload.capacity(), stream_window() as usize);
            upload.send_data(Bytes::from(vec![0; 4 << 20]), true).unwrap();
            drop(upload);
            while !served.hibernate().await {}
        }
    });
}

#[test]
fn the_receive_window_survives_hibernation() {
    on_worker(async {
        let (served, io) = Served::new().await;
        let (mut sender, connection) = h2::client::handshake(io).await.unwrap();
        spawn_local(connection);
        for len in (0..80).map(|round| 1000 + 750 * round) {
            let request = Request::put("https://page.example.org/").body(()).unwrap();
            let (response, mut send_stream) = sender.send_request(request, false).unwrap();
            send_stream.reserve_capacity(len / 2);
            while send_stream.capacity() < len / 2 {
                poll_fn(|cx| send_stream.poll_capacity(cx)).await.unwrap().unwrap();
            }
            send_stream.send_data(vec![0; len].into(), true).unwrap();
            drop((response.await.unwrap(), send_stream));
            let mut has_hibernated = false;
            for _ in 0..50 {
                has_hibernated = has_hibernated || served.hibernate().await;
            }
            assert!(has_hibernated);
        }
    });
}

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let mut frame = Vec::new();
    write_frame(kind, flags, stream, payload, &mut frame);
    frame
}

/// Reads frames until `is_last` matches. Returns their types and the last frame's payload.
async fn read_frames_until(
    io: &mut DuplexStream,
    is_last: impl Fn(u8, u8) -> bool,
) -> (Vec<u8>, Vec<u8>) {
    let mut kinds = Vec::new();
    loop {
        let mut head = [0; 9];
        io.read_exact(&mut head).await.unwrap();
        let mut payload = vec![0; usize::from(u16::from_be_bytes([head[1], head[2]]))];
        io.read_exact(&mut payload).await.unwrap();
        kinds.push(head[3]);
        if is_last(head[3], head[4]) {
            return (kinds, payload);
        }
    }
}

/// `replay::resume` requests at least twice the initial window, so that h2 announces it.
#[tokio::test]
async fn h2_announces_a_doubled_connection_window_but_no_small_increase() {
    for (window, is_announced) in [(INITIAL_WINDOW + 1000, false), (2 * INITIAL_WINDOW, true)] {
        let (mut io, server_io) = tokio::io::duplex(4096);
        let opening = [frames::PREFACE, &frame(frames::SETTINGS, 0, 0, &[])].concat();
        io.write_all(&opening).await.unwrap();
        let mut builder = builder(&Limits::default());
        builder.initial_connection_window_size(window);
        let mut connection = builder.handshake::<_, Bytes>(server_io).await.unwrap();
        let cx = &mut Context::from_waker(std::task::Waker::noop());
        assert!(connection.poll_closed(cx).is_pending());
        // The answer to this ping follows everything that the first poll has written.
        io.write_all(&frame(frames::PING, 0, 0, &[0; 8])).await.unwrap();
        assert!(connection.poll_closed(cx).is_pending());
        let (kinds, _) = read_frames_until(&mut io, |kind, _| kind == frames::PING).await;
        assert_eq!(kinds.contains(&frames::WINDOW_UPDATE), is_announced, "{window}");
    }
}

#[test]
fn settings_are_sent_once_and_apply_before_their_acknowledgement() {
    const POST: &[u8] = b"\x83\x87\x84\x01\x10page.example.org\x0f\x0d\x079000000";
    on_worker(async {
        let (_served, mut io) = Served::new().await;
        let data = frame(frames::DATA, 0, 1, &[0; 1 << 14]).repeat(32);
        io.write_all(&[frames::PREFACE, &frame(frames::SETTINGS, 0, 0, &[])].concat())
            .await
            .unwrap();
        io.write_all(&frame(frames::HEADERS, END_HEADERS, 1, POST)).await.unwrap();
        let (mut kinds, _) =
            read_frames_until(&mut io, |kind, _| kind == frames::WINDOW_UPDATE).await;
        let input = [
            &data[..],
            &frame(frames::SETTINGS, ACK, 0, &[]),
            &data,
            &frame(frames::PING, 0, 0, &[0; 8]),
        ];
        io.write_all(&input.concat()).await.unwrap();
        kinds.extend(read_frames_until(&mut io, |kind, _| kind == frames::PING).await.0);
        assert!(!kinds.contains(&frames::RST_STREAM), "{kinds:?}");
        // The second one acknowledges the client's.
        assert_eq!(kinds.iter().filter(|&&kind| kind == frames::SETTINGS).count(), 2);
    });
}

#[test]
fn partial_state_prevents_hibernation_and_late_frames_are_accepted() {
    const GET: &[u8] = b"\x82\x87\x84\x41\x0bexample.org";
    const WHOLE: u8 = END_HEADERS | END_STREAM;
    let ends = |kind, flags| kind == frames::DATA && flags & END_STREAM != 0;
    on_worker(async {
        let (served, mut io) = Served::new().await;
        let opening = [frames::PREFACE, &frame(frames::SETTINGS, 0, 0, &[])].concat();
        io.write_all(&[opening, frame(frames::HEADERS, WHOLE, 1, GET)].concat()).await.unwrap();
        read_frames_until(&mut io, ends).await;
        assert!(!served.hibernate().await, "the proxy's settings are not acknowledged");
        io.write_all(&frame(frames::SETTINGS, ACK, 0, &[])).await.unwrap();
        assert!(served.hibernate().await);

        // The host is the first entry of the table. The block is padded, and comes in two frames.
        let request = [
            frame(frames::HEADERS, END_STREAM | 8, 5, b"\x02\x82\x87\0\0"),
            frame(frames::CONTINUATION, END_HEADERS, 5, b"\x84\xbe"),
        ]
        .concat();
        let (last, others) = request.split_last().unwrap();
        for (count, byte) in (1..).zip(others) {
            io.write_u8(*byte).await.unwrap();
            // The first frame is held back until it is complete, because it is searched for the
            // path.
            assert_eq!(served.hibernate().await, count < frames::FRAME_HEADER_LEN + 5, "{count}");
        }
        io.write_u8(*last).await.unwrap();
        let (kinds, body) = read_frames_until(&mut io, ends).await;
        assert_eq!(kinds, [frames::HEADERS, frames::DATA]);
        assert!(String::from_utf8(body).unwrap().contains("host: example.org"));
        assert!(served.hibernate().await);

        let late = [
            frame(frames::WINDOW_UPDATE, 0, 1, &[0, 0, 0, 9]),
            frame(frames::RST_STREAM, 0, 5, &[0, 0, 0, 8]),
            frame(frames::PING, 0, 0, b"12345678"),
        ];
        io.write_all(&late.concat()).await.unwrap();
        let answer = read_frames_until(&mut io, |kind, _| kind == frames::PING).await;
        assert_eq!(answer, (vec![frames::PING], b"12345678".to_vec()));
        assert!(served.hibernate().await);

        // Stream ids can't be reused.
        io.write_all(&frame(frames::HEADERS, WHOLE, 3, GET)).await.unwrap();
        let (_, goaway) = read_frames_until(&mut io, |kind, _| kind == frames::GOAWAY).await;
        assert_eq!(goaway[..8], [0, 0, 0, 5, 0, 0, 0, 1]);
    });
}

/// Browsers set the table size, and on a real network a quick response overtakes their
/// acknowledgement of the proxy's settings.
#[test]
fn a_response_before_the_settings_acknowledgement_confirms_the_table_size() {
    const WHOLE: u8 = END_HEADERS | END_STREAM;
    let get = |stream| frame(frames::HEADERS, WHOLE, stream, b"\x82\x87\x84\x01\x0bexample.org");
    let table_size =
        |size: u32| frame(frames::SETTINGS, 0, 0, &[&[0, 1][..], &size.to_be_bytes()].concat());
    let ends = |kind, flags| kind == frames::DATA && flags & END_STREAM != 0;
    on_worker(async {
        let (served, mut io) = Served::new().await;
        io.write_all(&[frames::PREFACE, &table_size(65_536), &get(1)].concat()).await.unwrap();
        read_frames_until(&mut io, ends).await;
        io.write_all(&frame(frames::SETTINGS, ACK, 0, &[])).await.unwrap();
        assert!(served.hibernate().await);

        io.write_all(&table_size(100)).await.unwrap();
        read_frames_until(&mut io, |kind, flags| kind == frames::SETTINGS && flags == ACK).await;
        assert!(!served.hibernate().await, "no response has confirmed the new size");
        io.write_all(&get(3)).await.unwrap();
        read_frames_until(&mut io, ends).await;
        assert!(served.hibernate().await);
    });
}

#[test]
fn a_hibernating_connection_closes_gracefully() {
    on_worker(async {
        let (served, io) = Served::new().await;
        let (mut sender, connection) = h2::client::handshake(io).await.unwrap();
        let connection = spawn_local(connection);
        let request = Request::get("https://example.org/").body(()).unwrap();
        exchange(&mut sender, request, Bytes::new()).await;
        assert!(served.hibernate().await);
        Pin::new(&mut *served.0.borrow_mut()).close();
        served.1.borrow().as_ref().unwrap().wake_by_ref();
        connection.await.unwrap().unwrap();
    });
}

#[test]
fn a_local_response_to_head_has_a_length_and_no_body() {
    on_worker(async {
        let (_served, io) = Served::new().await;
        let (mut sender, connection) = h2::client::handshake(io).await.unwrap();
        spawn_local(connection);
        let request = Request::head("https://unknown.example/").body(()).unwrap();
        let response = exchange(&mut sender, request, Bytes::new()).await;
        assert_eq!((response.status().as_u16(), &**response.body()), (421, ""));
        assert_ne!(response.headers()["content-length"], "0");
        assert!(response.headers().contains_key("date"));
    });
}
