//! Idle connections make room for new clients at `limits.connections`.

use std::io::{Read, Write};
use std::time::{Duration, Instant};

use crate::http2::{self, GOAWAY, RawClient};
use crate::support::http::{HttpConnection, VERSIONS, block_on};
use crate::support::{Client, Connection, Signing, TestProxy, config};
use crate::upstream::{Behavior, Upstream};

const A: &str = "a.example";
const BUSY: &str = "busy.example";

/// Clearly longer than a connection must be idle before it can be evicted.
const IDLE_TIME: Duration = Duration::from_millis(800);

/// Starts a proxy that would keep idle connections for an hour.
fn start(connections: usize, workers: usize, busy: Option<&Upstream>) -> TestProxy {
    let mut config = config(&[&[A], &[BUSY]]);
    config.proxy.workers = workers;
    config.proxy.http3 = true;
    config.limits.connections = connections;
    config.timeouts.idle = Duration::from_secs(3600);
    config.timeouts.drain = Some(Duration::from_secs(1));
    if let Some(upstream) = busy {
        config.sites[1].to = upstream.url().parse().unwrap();
    }
    TestProxy::start(config, Signing::Immediate)
}

/// Makes a request over HTTP/1.1, and keeps the connection.
fn visit(proxy: &TestProxy) -> Connection {
    let mut connection = Client::new(proxy).connect(A).unwrap();
    connection.stream().write_all(b"HEAD / HTTP/1.1\r\nHost: a.example\r\n\r\n").unwrap();
    read_head(&mut connection);
    connection
}

#[track_caller]
fn assert_evictions(proxy: &TestProxy, count: usize) {
    let metrics = proxy.metrics();
    let line = metrics.lines().find(|it| it.starts_with("hsm_proxy_connections_evicted_total"));
    assert_eq!(line.unwrap(), format!("hsm_proxy_connections_evicted_total {count}"));
}

#[track_caller]
fn read_head(connection: &mut Connection) {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        let mut byte = [0];
        connection.stream().read_exact(&mut byte).unwrap();
        head.extend(byte);
    }
    assert!(head.starts_with(b"HTTP/1.1 200"));
}

#[test]
fn the_oldest_idle_connection_of_any_version_is_closed() {
    for version in VERSIONS {
        let proxy = start(3, 1, None);
        block_on(async {
            let mut visitors = Vec::new();
            for _ in 0..4 {
                let mut visitor = HttpConnection::open(Client::new(&proxy), version, A).await;
                visitor.get().await;
                visitors.push(visitor);
                // Idle time begins with the client's acknowledgement, which may be delayed.
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
            visitors.remove(0).closed().await;
            visitors[2].get().await;
        });
    }
}

/// Browsers open connections in case they need them.
#[test]
fn a_connection_that_was_never_used_is_evicted() {
    for version in VERSIONS {
        let proxy = start(1, 1, None);
        block_on(async {
            let spare = HttpConnection::open(Client::new(&proxy), version, A).await;
            let mut visitor = HttpConnection::open(Client::new(&proxy), version, A).await;
            visitor.get().await;
            spare.closed().await;
        });
        // A timeout would have closed it too, but later.
        assert!(!proxy.metrics().contains("connections_evicted_total 0\n"), "{version:?}");
    }
}

#[test]
fn a_worker_without_idle_connections_gets_room_from_another() {
    let proxy = start(1, 8, None);
    let _visitors: Vec<_> = (0..4).map(|_| visit(&proxy)).collect();
    assert_evictions(&proxy, 3);
}

/// The oldest idle connection of periodic clients is the one whose next request is on its way.
#[test]
fn nothing_is_evicted_until_a_client_finds_no_place_and_then_one_connection_for_each() {
    for version in VERSIONS {
        let proxy = start(20, 1, None);
        block_on(async {
            let mut visitors = Vec::new();
            for count in 1..=23 {
                if count == 19 || count == 21 {
                    tokio::time::sleep(IDLE_TIME).await;
                    assert_evictions(&proxy, 0);
                }
                let mut visitor = HttpConnection::open(Client::new(&proxy), version, A).await;
                visitor.get().await;
                visitors.push(visitor);
            }
            tokio::time::sleep(IDLE_TIME).await;
            assert_evictions(&proxy, 3);
        });
        let metrics = proxy.metrics();
        assert!(metrics.contains("{kind=\"connection-limit\"} 0\n"), "nobody waited: {metrics}");
    }
}

#[test]
fn a_connection_with_a_request_or_a_part_of_one_stays_open() {
    let upstream = Upstream::start(Behavior::Delayed(Duration::from_secs(3)));
    let proxy = start(4, 1, Some(&upstream));
    let mut waiting = Client::new(&proxy).connect(BUSY).unwrap();
    waiting.stream().write_all(b"GET / HTTP/1.1\r\nHost: busy.example\r\n\r\n").unwrap();
    let mut sending = visit(&proxy);
    sending.stream().write_all(b"GET / HTTP/1.1\r\n").unwrap();
    let mut first = Client::new(&proxy).connect(A).unwrap();
    first.stream().write_all(b"GET / HTTP/1.1\r\n").unwrap();
    let _idle = visit(&proxy);

    let _admitted = Client::new(&proxy).connect(A).unwrap();
    for connection in [&mut sending, &mut first] {
        connection.stream().write_all(b"Host: a.example\r\n\r\n").unwrap();
        read_head(connection);
    }
    read_head(&mut waiting);
}

/// The client answers nothing, like a phone that is asleep. It can repeat any later request.
#[test]
fn goaway_names_the_last_stream_also_after_hibernation() {
    for idle_time in [Duration::ZERO, Duration::from_millis(2500)] {
        let proxy = start(1, 1, None);
        let mut idle = RawClient::connect(&proxy, &[]);
        for stream in [1, 3] {
            idle.send(&http2::get(stream)).unwrap();
            assert!(idle.wait_for_frame(http2::DATA));
        }
        std::thread::sleep(idle_time);
        Client::new(&proxy).connect(A).unwrap();
        let frames = idle.end().frames.into_iter();
        let goaways: Vec<_> = frames.filter(|it| it.kind == GOAWAY).map(|it| it.payload).collect();
        assert_eq!(goaways, [[0, 0, 0, 3, 0, 0, 0, 0]], "after {idle_time:?}");
    }
}

#[test]
#[ignore = "manual: a measurement"]
fn six_hundred_visitors_in_a_row() {
    for version in VERSIONS {
        let proxy = start(100, 2, None);
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let slowest = runtime.block_on(async {
            let mut visitors = Vec::new();
            let mut slowest = Duration::ZERO;
            for _ in 0..600 {
                let started = Instant::now();
                let mut visitor = HttpConnection::open(Client::new(&proxy), version, A).await;
                visitor.get().await;
                slowest = slowest.max(started.elapsed());
                visitors.push(visitor);
            }
            slowest
        });
        println!("{version:?}: the slowest of 600 visits took {slowest:.0?}");
        assert!(slowest < Duration::from_secs(1));
    }
}
