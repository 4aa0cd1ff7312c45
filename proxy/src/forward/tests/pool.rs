//! How upstream connections are reused and limited.

use std::cell::Cell;

use tokio::sync::{Semaphore, mpsc};

use super::*;

const OK: &str = "HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nhi";

fn request_with_close(method: &str, headers: &str) -> String {
    format!("{method} / HTTP/1.1\r\nHost: example.org\r\nConnection: close\r\n{headers}\r\n")
}

/// An upstream that answers the first request of its first connection, and closes at the second
/// one. Later connections work.
async fn upstream_that_closes_once() -> (SocketAddr, Rc<Cell<u32>>) {
    let connections = Rc::new(Cell::new(0));
    let counted = Rc::clone(&connections);
    let upstream = upstream_with(move |mut stream| {
        counted.set(counted.get() + 1);
        let is_first = counted.get() == 1;
        async move {
            let mut requests = 0;
            while read_request(&mut stream).await.is_some() {
                requests += 1;
                if is_first && requests == 2 {
                    return;
                }
                stream.write_all(OK.as_bytes()).await.unwrap();
            }
        }
    })
    .await;
    (upstream, connections)
}

#[test]
fn connections_are_reused() {
    on_worker(async {
        let connections = Rc::new(Cell::new(0));
        let counted = Rc::clone(&connections);
        let upstream = upstream_with(move |mut stream| {
            counted.set(counted.get() + 1);
            async move {
                while read_request(&mut stream).await.is_some() {
                    let chunked =
                        "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nhi\r\n0\r\n\r\n";
                    stream.write_all(chunked.as_bytes()).await.unwrap();
                }
            }
        })
        .await;
        let proxy = Proxy::to(upstream);
        let mut http1 = proxy.http1().await;
        let mut http2 = proxy.http2::<Full<Bytes>>().await;
        for _ in 0..3 {
            assert_eq!(text(http1.send_request(get("/")).await.unwrap()).await, "hi");
            http1.ready().await.unwrap();
            let post = http::Request::post("https://example.org/").body(Full::from("x")).unwrap();
            assert_eq!(text(http2.send_request(post).await.unwrap()).await, "hi");
        }
        assert_eq!(connections.get(), 1);
    });
}

#[test]
fn a_request_on_a_dead_connection_is_sent_again_if_that_is_safe() {
    on_worker(async {
        let (upstream, connections) = upstream_that_closes_once().await;
        let mut client = Proxy::to(upstream).http1().await;
        for _ in 0..3 {
            assert_eq!(text(client.send_request(get("/")).await.unwrap()).await, "hi");
            client.ready().await.unwrap();
        }
        assert_eq!(connections.get(), 2);

        for (method, body) in [("POST", ""), ("POST", "x"), ("PUT", "x")] {
            let (upstream, connections) = upstream_that_closes_once().await;
            let mut client = Proxy::to(upstream).http1().await;
            assert_eq!(text(client.send_request(get("/")).await.unwrap()).await, "hi");
            client.ready().await.unwrap();
            let request =
                http::Request::builder().method(method).uri("/").header("host", "example.org");
            let response =
                client.send_request(request.body(Full::from(body)).unwrap()).await.unwrap();
            assert_eq!(response.status(), 502, "{method} {body:?}");
            assert_eq!(connections.get(), 1, "{method} {body:?}");
        }
    });
}

#[test]
fn a_buffered_request_is_sent_again_if_it_is_idempotent() {
    on_worker(async {
        for (method, expected) in [("PUT", (200, 2)), ("POST", (502, 1))] {
            let (upstream, connections) = upstream_that_closes_once().await;
            let proxy = Proxy::from_config(&format!(
                "to = 'http://{upstream}'\nbuffer-requests = true\nremove-request-headers = ['A']"
            ));
            assert!(proxy.raw(request_with_close("GET", "")).await.ends_with("hi"));
            let request = request_with_close(method, "Content-Length: 4\r\n") + "body";
            let status = access::status(&proxy.raw(request).await);
            assert_eq!((status, connections.get()), expected, "{method}");
        }
    });
}

#[test]
fn kept_connections_that_the_upstream_closed_are_not_used() {
    on_worker(async {
        let upstream = upstream_with(|mut stream| async move {
            read_request(&mut stream).await;
            stream.write_all(OK.as_bytes()).await.unwrap();
        })
        .await;
        let mut client = Proxy::to(upstream).http1().await;
        for _ in 0..5 {
            let post = http::Request::post("/")
                .header("host", "example.org")
                .body(Full::default())
                .unwrap();
            assert_eq!(text(client.send_request(post).await.unwrap()).await, "hi");
            client.ready().await.unwrap();
            // Gives the proxy time to notice that the upstream has closed.
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    });
}

#[test]
fn idle_connections_are_closed() {
    on_worker(async {
        let (ended, end) = tokio::sync::oneshot::channel();
        let ended = RefCell::new(Some(ended));
        let upstream = upstream_with(move |mut stream| {
            let ended = ended.take();
            async move {
                read_request(&mut stream).await;
                stream.write_all(OK.as_bytes()).await.unwrap();
                assert_eq!(stream.read(&mut [0]).await.unwrap_or(0), 0);
                ended.map(|ended| ended.send(()));
            }
        })
        .await;
        let timeouts = Timeouts { upstream_idle: Duration::from_millis(50), ..Timeouts::default() };
        let proxy = Proxy::with(upstream, &timeouts);
        assert!(proxy.raw(request_with_close("GET", "")).await.ends_with("hi"));
        end.await.unwrap();
    });
}

#[test]
fn an_unreachable_upstream_is_a_bad_gateway() {
    on_worker(async {
        let upstream = hsm_hosts::address::reserve().unwrap();
        let answer = Proxy::to(upstream).raw(request_with_close("GET", "")).await;
        assert!(answer.starts_with("HTTP/1.1 502 "), "{answer}");
        assert!(answer.contains("is unreachable") && !answer.contains("127.0.0.1"), "{answer}");
        let answer = Proxy::to(upstream).raw(request_with_close("HEAD", "")).await;
        assert!(answer.starts_with("HTTP/1.1 502 ") && answer.ends_with("\r\n\r\n"), "{answer}");
    });
}

#[test]
fn an_unresponsive_upstream_is_a_gateway_timeout() {
    on_worker(async {
        let upstream = upstream_with(|mut stream| async move {
            let mut sink = [0; 4096];
            while stream.read(&mut sink).await.is_ok_and(|count| count > 0) {}
        })
        .await;
        let timeouts =
            Timeouts { upstream_response: Duration::from_millis(50), ..Timeouts::default() };
        let proxy = Proxy::with(upstream, &timeouts);
        for request in [
            request_with_close("GET", ""),
            request_with_close("POST", "Content-Length: 1\r\n") + "x",
        ] {
            let answer = proxy.raw(request).await;
            assert!(answer.starts_with("HTTP/1.1 504 "), "{answer}");
        }
    });
}

#[test]
fn a_stalled_request_body_times_out() {
    on_worker(async {
        let (upstream, seen) = mock_upstream(OK).await;
        let timeouts = Timeouts {
            stall: Duration::from_millis(100),
            upstream_response: Duration::from_millis(10),
            ..Timeouts::default()
        };
        let answer = Proxy::with(upstream, &timeouts)
            .raw(request_with_close("POST", "Content-Length: 10\r\n") + "x")
            .await;
        assert!(answer.starts_with("HTTP/1.1 408 "), "{answer}");
        assert_eq!(seen.count(), 0);
    });
}

/// An upstream that reports each request, and answers it when the semaphore has a permit.
async fn gated_upstream() -> (SocketAddr, mpsc::UnboundedReceiver<()>, Rc<Semaphore>) {
    let (request_arrived, request_received) = mpsc::unbounded_channel();
    let answers = Rc::new(Semaphore::new(0));
    let allowed = Rc::clone(&answers);
    let upstream = upstream_with(move |mut stream| {
        let request_arrived = request_arrived.clone();
        let allowed = Rc::clone(&allowed);
        async move {
            while read_request(&mut stream).await.is_some() {
                let _ = request_arrived.send(());
                allowed.acquire().await.unwrap().forget();
                stream.write_all(OK.as_bytes()).await.unwrap();
            }
        }
    })
    .await;
    (upstream, request_received, answers)
}

#[test]
fn upstream_connections_are_limited() {
    on_worker(async {
        let limits = Limits { upstream_connections: 1, ..Limits::default() };
        for (connect_millis, second) in [(50, "503"), (10_000, "200")] {
            let (upstream, mut request_received, answers) = gated_upstream().await;
            let upstream_connect = Duration::from_millis(connect_millis);
            let timeouts = Timeouts { upstream_connect, ..Timeouts::default() };
            let proxy = Rc::new(Proxy::limited(upstream, &timeouts, &limits));
            let spawn_request = || {
                let proxy = Rc::clone(&proxy);
                spawn_local(async move { proxy.raw(request_with_close("GET", "")).await })
            };
            let first = spawn_request();
            request_received.recv().await.unwrap();
            let waiting = spawn_request();
            if second == "503" {
                let answer = waiting.await.unwrap();
                assert!(answer.starts_with("HTTP/1.1 503 "), "{answer}");
                answers.add_permits(1);
            } else {
                // This request gets the first one's connection.
                answers.add_permits(2);
                let answer = waiting.await.unwrap();
                assert!(answer.starts_with("HTTP/1.1 200 "), "{answer}");
            }
            assert!(first.await.unwrap().starts_with("HTTP/1.1 200 "));
        }
    });
}

#[test]
fn a_saturated_pool_hands_its_connections_to_requests_in_order() {
    on_worker(async {
        let seen = Rc::new(RefCell::new(Vec::new()));
        let recorded = Rc::clone(&seen);
        let upstream = upstream_with(move |mut stream| {
            let seen = Rc::clone(&recorded);
            async move {
                while let Some(request) = read_request(&mut stream).await {
                    let path = request.split(' ').nth(1).unwrap().to_owned();
                    seen.borrow_mut().push((stream.peer_addr().unwrap(), path));
                    stream.write_all(OK.as_bytes()).await.unwrap();
                }
            }
        })
        .await;
        let limits = Limits { upstream_connections: 1, ..Limits::default() };
        let proxy = Proxy::limited(upstream, &Timeouts::default(), &limits);
        let mut client = proxy.http2().await;
        let send = |number: usize| {
            let body = Full::<Bytes>::from(["", "x", "x"][number % 3]);
            let request = http::Request::post(format!("https://example.org/{number}"));
            client.send_request(request.body(body).unwrap())
        };
        for response in (0..20).map(send).collect::<Vec<_>>() {
            assert_eq!(text(response.await.unwrap()).await, "hi");
        }
        let connection = seen.borrow()[0].0;
        let expected: Vec<_> = (0..20).map(|number| (connection, format!("/{number}"))).collect();
        assert_eq!(*seen.borrow(), expected);
    });
}

#[test]
fn requests_waiting_for_the_first_http2_connection_count_as_pending() {
    on_worker(async {
        // This server accepts connections and sends nothing. So the proxy sends only its HTTP/2
        // settings.
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        // The kernel's queue is full, so connecting takes until the timeout.
        let full = socket2::SockRef::from(&listener);
        full.listen(0).unwrap();
        let _fillers: Vec<_> = (0..4).map(|_| tokio::spawn(TcpStream::connect(address))).collect();
        for _ in 0..20 {
            // Loopback connections are queued or dropped immediately, so yielding is enough.
            tokio::task::yield_now().await;
        }
        let text = format!(
            "[[upstream]]\nname = \"a\"\nservers = [\"h2c://{address}\"]\nmax-pending = 2\n\
             retries = 0"
        );
        let settings = Config::parse(&text).unwrap().upstreams.remove(0);
        let timeouts =
            Timeouts { upstream_connect: Duration::from_millis(500), ..Timeouts::default() };
        let proxy = Proxy::to_group(
            ServerGroup::from_settings(&settings, None).unwrap(),
            &timeouts,
            &Limits::default(),
        );
        let mut client = proxy.http2().await;
        let requests: Vec<_> =
            (0..6).map(|_| client.send_request(get("https://example.org/"))).collect();
        let mut statuses = Vec::new();
        for response in requests {
            statuses.push(response.await.unwrap().status().as_u16());
        }
        statuses.sort();
        assert_eq!(statuses, [503, 503, 503, 504, 504, 504]);
    });
}
