//! Clients that break the rules of HTTP/3 get the error that RFC 9114 names, and nothing else.

use std::net::UdpSocket;

use hsm_bench_clients::http3::raw::{
    DATA, GET, HEADERS, POST, SETTINGS, frame, frame_header, head,
};
use quinn::{ConnectionError, ReadError, ReadToEndError};

use super::{A, config, event, in_background, with_clients};
use crate::support::{Client, Signing, TEST_TIMEOUT, TestProxy};
use crate::upstream::{Behavior, Upstream};

pub(super) async fn closed_with(connection: &quinn::Connection) -> u64 {
    match connection.closed().await {
        ConnectionError::ApplicationClosed(close) => close.error_code.into_inner(),
        other => panic!("{other}"),
    }
}

#[derive(Debug, PartialEq, Eq)]
enum Outcome {
    Response(Vec<u8>),
    Reset(u64),
    Closed(u64),
}

/// Sends these bytes as a request on a new connection.
async fn outcome(proxy: &TestProxy, bytes: &[u8]) -> Outcome {
    let connection = Client::new(proxy).over_quic().handshake(A).await.unwrap();
    let (mut send, mut recv) = connection.open_bi().await.unwrap();
    // The proxy may stop reading before the end.
    let _ = send.write_all(bytes).await;
    let _ = send.finish();
    match recv.read_to_end(1 << 20).await {
        Ok(response) => Outcome::Response(response),
        Err(ReadToEndError::Read(ReadError::Reset(code))) => Outcome::Reset(code.into_inner()),
        Err(_) => Outcome::Closed(closed_with(&connection).await),
    }
}

#[test]
fn invalid_requests_reset_the_stream_or_close_the_connection() {
    let upstream = Upstream::start(Behavior::Silent);
    let mut config = config(&[&[A]]);
    config.sites[0].to = upstream.url().parse().unwrap();
    let proxy = TestProxy::start(config, Signing::Immediate);
    let with = |name, value| head(GET, A, &[(name, value)]);
    let malformed = Outcome::Reset(0x10e);
    let cases = [
        ("nothing", Vec::new(), &Outcome::Reset(0x10d)),
        ("a body first", frame(DATA, b"x"), &Outcome::Closed(0x105)),
        ("settings", frame(SETTINGS, b""), &Outcome::Closed(0x105)),
        ("a frame of HTTP/2", frame(6, b""), &Outcome::Closed(0x105)),
        ("a head that is cut off", frame_header(HEADERS, 9), &Outcome::Closed(0x106)),
        ("the dynamic table", frame(HEADERS, &[2, 0, 0x80]), &Outcome::Closed(0x200)),
        ("no method", frame(HEADERS, &[0, 0, 0xd7, 0xc1]), &malformed),
        ("capitals", with("X-Name", "1"), &malformed),
        ("a line break", with("x-name", "1\r\nx-other: 2"), &malformed),
        ("a field of HTTP/1", with("transfer-encoding", "chunked"), &malformed),
        ("a late pseudo-field", head(GET, A, &[("a", "1"), (":path", "/b")]), &malformed),
        ("an unknown pseudo-field", with(":other", "1"), &malformed),
        ("too much body", [with("content-length", "0"), frame(DATA, b"x")].concat(), &malformed),
    ];
    with_clients(async {
        for (what, bytes, expected) in cases {
            assert_eq!(&outcome(&proxy, &bytes).await, expected, "{what}");
        }
        assert_eq!(upstream.connections(), 0);
        // `:status: 400` is entry 67 of the QPACK static table.
        let is_refused = |outcome| match outcome {
            Outcome::Response(response) => contains_bytes(&response, &[0, 0, 0xff, 4]),
            other => other == malformed,
        };
        assert!(is_refused(outcome(&proxy, &with("content-length", "18446744073709551716")).await));
        assert_eq!(upstream.connections(), 0);
        let cut = [head(POST, A, &[]), frame_header(DATA, 9), b"x".to_vec()].concat();
        assert_eq!(outcome(&proxy, &cut).await, Outcome::Closed(0x106));
        let short = [head(POST, A, &[("content-length", "5")]), frame(DATA, b"x")].concat();
        assert!(is_refused(outcome(&proxy, &short).await));
    });
}

pub(super) fn contains_bytes(bytes: &[u8], part: &[u8]) -> bool {
    bytes.windows(part.len()).any(|window| window == part)
}

#[test]
fn a_malformed_body_resets_only_its_stream() {
    let upstream = Upstream::start(Behavior::Silent);
    let mut config = config(&[&[A]]);
    config.sites[0].to = upstream.url().parse().unwrap();
    let proxy = TestProxy::start(config, Signing::Immediate);
    let sized = [head(POST, A, &[("content-length", "2")]), frame(DATA, b"ab")].concat();
    let chunked = [head(POST, A, &[]), frame(DATA, b"ab")].concat();
    let capitals = frame(HEADERS, b"\0\0\x25X-Sum\x011");
    with_clients(async {
        let connection = Client::new(&proxy).over_quic().handshake(A).await.unwrap();
        for (start, rest) in
            [(&chunked, &capitals), (&sized, &capitals), (&sized, &frame(DATA, b"c"))]
        {
            let (mut send, mut recv) = connection.open_bi().await.unwrap();
            send.write_all(&[&start[..], rest].concat()).await.unwrap();
            let _ = send.finish();
            assert_eq!(recv.received_reset().await.unwrap(), Some(0x10e_u32.into()), "{rest:?}");
        }
        assert_is_served(&connection).await;
    });
}

/// Sends a request that the proxy answers itself.
async fn assert_is_served(connection: &quinn::Connection) {
    let (mut send, mut recv) = connection.open_bi().await.unwrap();
    send.write_all(&head(GET, "unknown.example", &[])).await.unwrap();
    send.finish().unwrap();
    assert!(contains_bytes(&recv.read_to_end(1 << 20).await.unwrap(), b"421"));
}

#[test]
fn a_flood_of_useless_frames_on_a_request_stream_closes_the_connection() {
    let upstream = Upstream::start(Behavior::Silent);
    let mut config = config(&[&[A]]);
    config.sites[0].to = upstream.url().parse().unwrap();
    let proxy = TestProxy::start(config, Signing::Immediate);
    let started = [head(POST, A, &[]), frame(DATA, b"x")].concat();
    with_clients(async {
        for (start, kind) in [(&[][..], 0x21), (&started, 0x21), (&started, DATA)] {
            let bytes = [start, &[kind, 0].repeat(10_000)].concat();
            assert_eq!(outcome(&proxy, &bytes).await, Outcome::Closed(0x107), "{kind}");
        }
    });
}

#[test]
fn unfinished_heads_and_trailers_are_limited_per_connection() {
    let upstream = Upstream::start(Behavior::Silent);
    let mut config = config(&[&[A]]);
    (config.sites[0].to, config.limits.header_bytes) = (upstream.url().parse().unwrap(), 1 << 20);
    let proxy = TestProxy::start(config, Signing::Immediate);
    let unfinished = [frame_header(HEADERS, 700_000), vec![0; 100]].concat();
    let started = [head(POST, A, &[]), frame(DATA, b"x")].concat();
    let cases = [
        [&started[..], &unfinished].concat(),
        [started, frame(HEADERS, &vec![0; 700_000])].concat(),
        unfinished,
    ];
    with_clients(async {
        for bytes in cases {
            let connection = Client::new(&proxy).over_quic().handshake(A).await.unwrap();
            let mut open = Vec::new();
            let mut resets = tokio::task::JoinSet::new();
            for _ in 0..3 {
                let (mut send, mut recv) = connection.open_bi().await.unwrap();
                let _ = send.write_all(&bytes).await;
                open.push(send);
                resets.spawn(async move { recv.received_reset().await });
            }
            let code = resets.join_next().await.unwrap().unwrap().unwrap();
            assert_eq!(code, Some(0x107_u32.into()), "H3_EXCESSIVE_LOAD");
            assert_is_served(&connection).await;
        }
    });
}

#[test]
fn a_cancelled_upload_counts_as_one_reset() {
    let upstream = Upstream::start(Behavior::Silent);
    let mut config = config(&[&[A]]);
    (config.sites[0].to, config.limits.http2_resets) = (upstream.url().parse().unwrap(), 10);
    let proxy = TestProxy::start(config, Signing::Immediate);
    with_clients(async {
        let connection = Client::new(&proxy).over_quic().handshake(A).await.unwrap();
        let mut streams = Vec::new();
        // As many as one burst allows.
        for _ in 0..20 {
            let (mut send, recv) = connection.open_bi().await.unwrap();
            send.write_all(&[head(POST, A, &[]), frame(DATA, b"x")].concat()).await.unwrap();
            streams.push((send, recv));
        }
        upstream.wait_for(|counts| counts.started == 20);
        for (send, recv) in &mut streams {
            send.reset(0x10c_u32.into()).unwrap();
            recv.stop(0x10c_u32.into()).unwrap();
        }
        assert_is_served(&connection).await;
        assert_is_served(&connection).await;
    });
}

#[test]
fn valid_instructions_on_unidirectional_streams_are_accepted() {
    let proxy = TestProxy::start(config(&[&[A]]), Signing::Immediate);
    let push_ids = [frame(13, &[4]), frame(13, &[4]), frame(7, &[4]), frame(7, &[0])].concat();
    let control = [&[0], &*frame(SETTINGS, b""), &push_ids].concat();
    with_clients(async {
        for bytes in [&control[..], &[2, 0x20], &[3, 0x44, 0x7f, 0x81, 0x01, 0x48]] {
            let connection = Client::new(&proxy).over_quic().handshake(A).await.unwrap();
            let mut stream = connection.open_uni().await.unwrap();
            stream.write_all(bytes).await.unwrap();
            // The end of the stream is the first error.
            stream.finish().unwrap();
            assert_eq!(closed_with(&connection).await, 0x104, "{bytes:?}");
        }
    });
}

#[test]
fn stopping_the_control_stream_of_the_proxy_closes_the_connection() {
    let proxy = TestProxy::start(config(&[&[A]]), Signing::Immediate);
    with_clients(async {
        let connection = Client::new(&proxy).over_quic().handshake(A).await.unwrap();
        connection.accept_uni().await.unwrap().stop(0x100_u32.into()).unwrap();
        assert_eq!(closed_with(&connection).await, 0x104, "H3_CLOSED_CRITICAL_STREAM");
    });
}

#[test]
fn unknown_and_empty_frames_are_skipped_and_a_huge_head_is_not_read() {
    let proxy = TestProxy::start(config(&[&[A]]), Signing::Immediate);
    with_clients(async {
        let unknown = frame(0x21, b"skip");
        let odd = [unknown.clone(), head(GET, A, &[]), frame(DATA, b""), unknown].concat();
        for (bytes, part) in [(odd, &b"full TLSv1.3"[..]), (frame_header(HEADERS, 1 << 40), b"431")]
        {
            let Outcome::Response(response) = outcome(&proxy, &bytes).await else { panic!() };
            assert!(contains_bytes(&response, part), "{response:?}");
        }
    });
}

#[test]
fn invalid_control_streams_close_the_connection() {
    let proxy = TestProxy::start(config(&[&[A]]), Signing::Immediate);
    let control = |rest: &[u8]| [&[0], &*frame(SETTINGS, b""), rest].concat();
    let cases = [
        ("no settings", vec![[&[0], &*frame(7, &[0])].concat()], 0x10a),
        ("settings twice", vec![control(&frame(SETTINGS, b""))], 0x105),
        ("a body", vec![control(&frame(DATA, b"x"))], 0x105),
        ("a setting of HTTP/2", vec![[&[0], &*frame(SETTINGS, &[2, 0])].concat()], 0x109),
        ("two of them", vec![control(b""), control(b"")], 0x103),
        ("a push", vec![vec![1, 0]], 0x103),
        ("frames without end", vec![control(&frame(0x21, b"").repeat(5000))], 0x107),
        ("a higher GOAWAY", vec![control(&[frame(7, &[0]), frame(7, &[4])].concat())], 0x108),
        ("a lower MAX_PUSH_ID", vec![control(&[frame(13, &[4]), frame(13, &[0])].concat())], 0x108),
        ("CANCEL_PUSH", vec![control(&frame(3, &[0]))], 0x108),
        ("GOAWAY without an id", vec![control(&frame(7, b""))], 0x106),
        ("GOAWAY with two ids", vec![control(&frame(7, &[0, 0]))], 0x106),
        ("a long MAX_PUSH_ID", vec![control(&frame_header(13, 1 << 40))], 0x106),
        ("a table capacity", vec![vec![2, 0x21]], 0x201),
        ("an insertion", vec![vec![2, 0xc0, 1, b'a']], 0x201),
        ("a duplicate", vec![vec![2, 0]], 0x201),
        ("endless capacities", vec![[vec![2], vec![0x20; 5000]].concat()], 0x107),
        ("an increment of 0", vec![vec![3, 0]], 0x202),
        ("an increment of 1", vec![vec![3, 1]], 0x202),
        ("an acknowledgement", vec![vec![3, 0x80]], 0x202),
        ("an endless stream id", vec![[vec![3, 0x7f], vec![0x80; 20]].concat()], 0x202),
        ("endless cancellations", vec![[vec![3], vec![0x40; 5000]].concat()], 0x107),
    ];
    with_clients(async {
        for (what, streams, code) in cases {
            let connection = Client::new(&proxy).over_quic().handshake(A).await.unwrap();
            let mut open = Vec::new();
            for bytes in streams {
                let mut stream = connection.open_uni().await.unwrap();
                let _ = stream.write_all(&bytes).await;
                open.push(stream);
            }
            assert_eq!(closed_with(&connection).await, code, "{what}");
        }
    });
}

#[test]
fn a_flood_of_resets_ends_the_connection() {
    let proxy = TestProxy::start(config(&[&[A]]), Signing::Immediate);
    with_clients(async {
        let connection = Client::new(&proxy).over_quic().handshake(A).await.unwrap();
        for _ in 0..100_000 {
            let Ok((mut send, _recv)) = connection.open_bi().await else { break };
            let _ = send.reset(0x10c_u32.into());
        }
        assert_eq!(closed_with(&connection).await, 0x107, "H3_EXCESSIVE_LOAD");
    });
}

#[test]
fn aborted_request_bodies_count_as_resets() {
    let upstream = Upstream::start(Behavior::Silent);
    let mut config = config(&[&[A]]);
    (config.sites[0].to, config.limits.http2_resets) = (upstream.url().parse().unwrap(), 1);
    let proxy = TestProxy::start(config, Signing::Immediate);
    with_clients(async {
        let connection = Client::new(&proxy).over_quic().handshake(A).await.unwrap();
        let mut streams = Vec::new();
        for _ in 0..40 {
            let (mut send, recv) = connection.open_bi().await.unwrap();
            send.write_all(&[head(POST, A, &[]), frame(DATA, b"x")].concat()).await.unwrap();
            streams.push((send, recv));
        }
        upstream.wait_for(|counts| counts.started == 40);
        streams.iter_mut().for_each(|(send, _)| drop(send.reset(0x10c_u32.into())));
        assert_eq!(closed_with(&connection).await, 0x107, "H3_EXCESSIVE_LOAD");
    });
}

#[test]
fn many_failed_handshakes_trigger_retry() {
    let mut config = config(&[&[A]]);
    config.proxy.workers = 1;
    let proxy = TestProxy::start(config, Signing::Immediate);
    with_clients(async {
        let client = Client::new(&proxy).with_untrusted_roots().over_quic();
        for attempt in 0.. {
            assert!(attempt < 1000);
            assert!(client.handshake(A).await.is_err());
            if !proxy.metrics().contains(&event("retry", 0)) {
                assert!(attempt >= 20, "{attempt}");
                break;
            }
        }
        in_background(&proxy, A).await.unwrap().unwrap();
    });
}

#[test]
fn stray_datagrams_are_not_amplified() {
    let proxy = TestProxy::start(config(&[&[A]]), Signing::Immediate);
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    socket.connect(proxy.address()).unwrap();
    socket.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
    let padded = |start: &[u8], length| {
        let mut datagram = start.to_vec();
        datagram.resize(length, 7);
        datagram
    };
    for length in [0, 1, 5, 6, 30, 1200] {
        for start in [&[0x40][..], &[0xc0, 0, 0, 0, 1, 8], &[0xe0, 0, 0, 0, 1, 255]] {
            socket.send(&padded(start, length)).unwrap();
        }
    }
    let mut answer = [0; 1500];
    socket.send(&padded(&[0xc0, 0x1a, 0x2a, 0x3a, 0x4a, 8], 1200)).unwrap();
    let length = socket.recv(&mut answer).unwrap();
    assert_eq!((&answer[1..5], &answer[length - 4..length]), (&[0; 4][..], &[0, 0, 0, 1][..]));
    // A connection ID with the prefix of the first socket, for a connection that does not exist.
    socket.send(&padded(&[0x40, 0x68, 0x73, 0, 0], 100)).unwrap();
    assert!(socket.recv(&mut answer).unwrap() < 100);
    proxy.wait_for_metric(&event("stateless-reset", 1));
    with_clients(async { drop(in_background(&proxy, A).await.unwrap().unwrap()) });
}
