//! Requests to an HTTP/2 upstream don't affect each other.

use std::cell::Cell;
use std::convert::Infallible;
use std::future::{pending, poll_fn};

use h2::client::{ResponseFuture, SendRequest};
use h2::server::SendResponse;
use h2::{RecvStream, SendStream};
use http::{Request, Response};

use super::http2_upstreams::{proxy, tls};
use super::*;

/// An HTTP/2 upstream that names its connection in each response.
///
/// `/open` and `/endless` never finish their response, and don't read the request's body. Other
/// paths are answered after the body was read.
struct Server {
    url: String,
    connections: Rc<Cell<usize>>,
    /// The number of bytes that the proxy has accepted from `/endless`.
    sent: Rc<Cell<usize>>,
}

impl Server {
    async fn new(configure: impl FnOnce(&mut h2::server::Builder)) -> Self {
        let mut builder = h2::server::Builder::new();
        configure(&mut builder);
        let connections = Rc::new(Cell::new(0));
        let accepted = Rc::clone(&connections);
        let sent = Rc::new(Cell::new(0));
        let counted = Rc::clone(&sent);
        let address = upstream_with(move |stream| {
            stream.set_nodelay(true).unwrap();
            let number = accepted.replace(accepted.get() + 1);
            let handshake = builder.handshake(stream);
            let sent = Rc::clone(&counted);
            async move {
                let Ok(mut connection) = handshake.await else { return };
                while let Some(Ok((request, response))) = connection.accept().await {
                    spawn_local(respond(request, response, number, Rc::clone(&sent)));
                }
            }
        });
        Self { url: format!("h2c://{}", address.await), connections, sent }
    }
}

async fn respond(
    mut request: Request<RecvStream>,
    mut response: SendResponse<Bytes>,
    connection: usize,
    sent: Rc<Cell<usize>>,
) -> Option<Infallible> {
    let head = Response::builder().header("x-connection", connection);
    let head = match request.uri().path() {
        "/refused" => head.status(431),
        "/refused-call" => head.header("grpc-status", 8),
        _ => head,
    };
    let head = head.body(()).unwrap();
    if !matches!(request.uri().path(), "/open" | "/endless") {
        while let Some(data) = request.body_mut().data().await {
            request.body_mut().flow_control().release_capacity(data.ok()?.len()).ok()?;
        }
        let mut body = response.send_response(head, false).ok()?;
        if request.uri().path() == "/empty-frame" {
            body.send_data(vec![0; 300].into(), false).ok()?;
            body.send_data(Bytes::new(), false).ok()?;
        }
        if request.uri().path() == "/cut" {
            tokio::time::sleep(Duration::from_millis(50)).await;
            body.send_reset(h2::Reason::NO_ERROR);
        }
        body.send_data("ok".into(), true).ok()?;
        return None;
    }
    let mut body = response.send_response(head, false).ok()?;
    while request.uri().path() == "/endless" {
        body.reserve_capacity(1 << 16);
        let length = poll_fn(|cx| body.poll_capacity(cx)).await?.ok()?;
        body.send_data(vec![0; length].into(), false).ok()?;
        sent.set(sent.get() + length);
    }
    pending().await
}

/// An HTTP/2 client of the proxy.
struct Client(SendRequest<Bytes>);

/// A response whose body has not been read.
struct Answer {
    connection: usize,
    body: RecvStream,
}

impl Client {
    async fn new(proxy: &Proxy) -> Self {
        let (sender, connection) =
            h2::client::handshake(proxy.connect(Protocol::Http2).0).await.unwrap();
        spawn_local(connection);
        Self(sender)
    }

    async fn start(
        &self,
        request: http::request::Builder,
        is_complete: bool,
    ) -> (ResponseFuture, SendStream<Bytes>) {
        let mut sender = self.0.clone().ready().await.unwrap();
        sender.send_request(request.body(()).unwrap(), is_complete).unwrap()
    }

    async fn get(&self, path: &str) -> Answer {
        Answer::new(self.start(request(path), true).await.0).await
    }

    async fn post(&self) -> usize {
        let request = request("/").method("POST").header("content-length", 1);
        let (response, mut body) = self.start(request, false).await;
        body.send_data("x".into(), true).unwrap();
        Answer::new(response).await.finish().await
    }
}

impl Answer {
    async fn new(response: ResponseFuture) -> Self {
        let response = response.await.unwrap();
        assert_eq!(response.status(), 200);
        let connection = response.headers()["x-connection"].to_str().unwrap().parse().unwrap();
        Self { connection, body: response.into_body() }
    }

    /// Reads the body, and returns the number of the upstream connection.
    async fn finish(mut self) -> usize {
        assert_eq!(self.body.data().await.unwrap().unwrap(), "ok");
        while self.body.data().await.is_some() {}
        self.connection
    }
}

fn request(path: &str) -> http::request::Builder {
    Request::get(format!("https://example.org{path}"))
}

#[test]
fn a_connection_serves_one_client_at_a_time() {
    on_worker(async {
        let proxy = proxy(&Server::new(|_| {}).await.url, "");
        let one = Client::new(&proxy).await;
        let other = Client::new(&proxy).await;
        for _ in 0..15 {
            assert_eq!((one.post().await, other.get("/").await.finish().await), (0, 0));
        }
        let open = [one.get("/open").await, other.get("/open").await, one.get("/open").await];
        assert_eq!(open.map(|answer| answer.connection), [0, 1, 0]);
    });
}

/// Google Cloud's load balancers send such frames. h2 limits them for each connection.
#[test]
fn an_empty_data_frame_in_each_response_cuts_none() {
    on_worker(async {
        let proxy = proxy(&Server::new(|_| {}).await.url, "");
        let client = Client::new(&proxy).await;
        for _ in 0..250 {
            let mut answer = client.get("/empty-frame").await;
            let mut length = 0;
            while let Some(data) = answer.body.data().await {
                length += data.unwrap().len();
            }
            assert_eq!((answer.connection, length), (0, 302));
            answer.body.flow_control().release_capacity(length).unwrap();
        }
    });
}

#[test]
fn a_response_that_is_reset_without_an_error_does_not_look_complete() {
    on_worker(async {
        let proxy = proxy(&Server::new(|_| {}).await.url, "");
        let client = Client::new(&proxy).await;
        let error = client.get("/cut").await.body.data().await.unwrap().unwrap_err();
        assert_eq!(error.reason(), Some(h2::Reason::INTERNAL_ERROR));
    });
}

#[test]
fn clients_share_connections_if_there_are_many() {
    on_worker(async {
        let server = Server::new(|_| {}).await;
        for (settings, limit) in [("max-connections = 2", 2), ("", 256)] {
            let proxy = proxy(&server.url, settings);
            let mut open = Vec::new();
            for _ in 0..limit + 2 {
                open.push(Client::new(&proxy).await.get("/open").await);
            }
            let numbers = open.iter().map(|answer| answer.connection - open[0].connection);
            assert!(numbers.eq((0..limit).chain(0..2)), "{settings}");
        }
    });
}

#[test]
fn the_servers_stream_limit_leads_to_more_connections() {
    on_worker(async {
        for (limit, connections) in [(1, 12), (5, 3)] {
            let server = Server::new(|server| _ = server.max_concurrent_streams(limit)).await;
            let proxy = proxy(&server.url, "");
            let client = Client::new(&proxy).await;
            let mut responses = Vec::new();
            for _ in 0..12 {
                responses.push(client.start(request("/open"), true).await.0);
            }
            let mut open = Vec::new();
            for response in responses {
                open.push(Answer::new(response).await);
            }
            assert_eq!(open.iter().map(|answer| answer.connection + 1).max(), Some(connections));
        }
    });
}

#[test]
fn a_waiting_request_gets_the_next_free_stream() {
    on_worker(async {
        let server = Server::new(|server| _ = server.max_concurrent_streams(1)).await;
        let proxy = proxy(&server.url, "max-connections = 1");
        let mut requests = Vec::new();
        for _ in 0..8 {
            let client = Client::new(&proxy).await;
            requests.push(spawn_local(async move { client.post().await }));
        }
        for request in requests {
            assert_eq!(request.await.unwrap(), 0);
        }
    });
}

fn frame(kind: u8, flags: u8, stream: u8, payload: &[u8]) -> Vec<u8> {
    [&[0, 0, payload.len() as u8, kind, flags, 0, 0, 0, stream][..], payload].concat()
}

fn stream_limit(limit: u8) -> Vec<u8> {
    frame(4, 0, 0, &[0, 3, 0, 0, 0, limit])
}

/// Skips frames up to one of this kind, which must precede any request.
async fn expect_frame(stream: &mut TcpStream, kind: u8) {
    loop {
        let mut header = [0; 9];
        stream.read_exact(&mut header).await.unwrap();
        let length = u16::from_be_bytes([header[1], header[2]]);
        stream.read_exact(&mut vec![0; length.into()]).await.unwrap();
        if header[3] == kind {
            return;
        }
        assert_ne!(header[3], 1, "a request arrived too early");
    }
}

#[test]
fn a_connection_gets_requests_only_while_the_server_allows_them() {
    for last_frame in [stream_limit(0), frame(7, 0, 0, &[0, 0, 0, 1, 0, 0, 0, 0])] {
        on_worker(async {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let proxy = proxy(&format!("h2c://{}", listener.local_addr().unwrap()), "");
            let client = Client::new(&proxy).await;
            let mut open = Vec::new();
            for _ in 0..2 {
                let (response, _) = client.start(request("/"), true).await;
                let (mut stream, _) = listener.accept().await.unwrap();
                stream.set_nodelay(true).unwrap();
                stream.read_exact(&mut [0; 24]).await.unwrap();
                stream.write_all(&stream_limit(0)).await.unwrap();
                for _ in 0..2 {
                    stream.write_all(&frame(6, 0, 0, &[0; 8])).await.unwrap();
                    expect_frame(&mut stream, 6).await;
                }
                stream.write_all(&stream_limit(10)).await.unwrap();
                expect_frame(&mut stream, 1).await;
                stream.write_all(&last_frame).await.unwrap();
                stream.write_all(&frame(1, 4, 1, &[0x88])).await.unwrap();
                let response = response.await.unwrap();
                assert_eq!(response.status(), 200);
                open.push((stream, response));
            }
        });
    }
}

#[test]
fn paused_downloads_leave_room_in_the_connections_window() {
    on_worker(async {
        let server = Server::new(|_| {}).await;
        let proxy = proxy(&server.url, "max-connections = 1");
        let mut paused = Vec::new();
        for _ in 0..40 {
            paused.push(Client::new(&proxy).await.get("/endless").await);
        }
        // Each stream has a window of at least 64 KiB.
        while server.sent.get() < paused.len() << 16 {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        assert_eq!(Client::new(&proxy).await.get("/").await.finish().await, 0);
    });
}

#[test]
fn an_unread_upload_does_not_block_other_bodies() {
    on_worker(async {
        for kind in ["text/plain", "application/grpc"] {
            let proxy = proxy(&Server::new(|_| {}).await.url, "");
            let client = Client::new(&proxy).await;
            let upload = request("/open").method("POST").header("content-type", kind);
            let (response, mut body) = client.start(upload, false).await;
            let answer = Answer::new(response).await;
            body.send_data(vec![0; 1 << 17].into(), false).unwrap();
            if kind == "application/grpc" {
                // Calls share the connection until its window is used up. These have no data, so
                // that they can't get stuck while it is filling.
                loop {
                    let call = request("/").method("POST").header("content-type", kind);
                    let (response, mut body) = client.start(call, false).await;
                    body.send_data(Bytes::new(), true).unwrap();
                    if Answer::new(response).await.finish().await != answer.connection {
                        break;
                    }
                }
            }
            assert_ne!(client.post().await, answer.connection, "{kind}");
        }
    });
}

#[test]
fn large_headers_get_a_connection_of_their_own() {
    on_worker(async {
        for (announced, count, value, expected) in [
            (100_000, 1, "a".repeat(4000), 0),
            (100_000, 1, "a".repeat(5000), 1),
            (100_000, 1, "\\".repeat(2000), 1),
            (100_000, 9, "a".repeat(1000), 1),
            (3000, 1, "a".repeat(3000), 1),
        ] {
            let server = Server::new(|server| _ = server.max_header_list_size(announced)).await;
            let proxy = proxy(&server.url, "");
            let client = Client::new(&proxy).await;
            let _before = client.get("/open").await;
            let large = (0..count).fold(request("/open"), |large, _| large.header("x-a", &value));
            let response = client.start(large, true).await.0.await.unwrap();
            assert_eq!(server.connections.get(), expected + 1, "{count} of {}", value.len());
            assert_eq!(response.status(), if announced == 3000 { 431 } else { 200 });
        }

        let proxy = proxy(&Server::new(|_| {}).await.url, "max-connections = 2");
        let client = Client::new(&proxy).await;
        let large = request("/open").header("cookie", "a".repeat(12_000));
        let large = Answer::new(client.start(large, true).await.0).await;
        let mut open = Vec::new();
        for _ in 0..3 {
            open.push(Client::new(&proxy).await.get("/open").await);
        }
        assert!(open.iter().all(|answer| answer.connection != large.connection));
    });
}

#[test]
fn a_connection_that_has_refused_large_headers_gets_no_further_request() {
    on_worker(async {
        for (path, length, next) in [
            ("/", 12_000, 0),
            ("/refused", 10, 0),
            ("/refused", 12_000, 1),
            ("/refused-call", 12_000, 1),
        ] {
            let proxy = proxy(&Server::new(|_| {}).await.url, "");
            let client = Client::new(&proxy).await;
            let first = request(path).header("cookie", "a".repeat(length));
            let body = client.start(first, true).await.0.await.unwrap().into_body();
            Answer { connection: 0, body }.finish().await;
            assert_eq!(Client::new(&proxy).await.post().await, next, "{path} with {length}");
        }
    });
}

#[test]
fn large_headers_use_http1_if_the_request_and_the_server_allow_it() {
    on_worker(async {
        let directory = tempfile::tempdir().unwrap();
        for protocols in [&["h2", "http/1.1"][..], &["h2"]] {
            let (server, trust) = tls(protocols, &directory).await;
            let proxy = proxy(&server, &format!("{trust}tls-name = \"upstream.test\"\n"));
            let large = format!("Cookie: {}\r\n", "a".repeat(12_000));
            let grpc = format!("{large}Content-Type: application/grpc\r\n");
            for headers in [large.as_str(), "", &grpc, &large] {
                let head = format!("Host: example.org\r\nConnection: close\r\n{headers}");
                let answer = proxy.raw(format!("GET / HTTP/1.1\r\n{head}\r\n")).await;
                assert!(answer.starts_with("HTTP/1.1 200 "), "{answer}");
                let is_http1 = protocols.len() == 2 && headers == large;
                assert_eq!(answer.ends_with("one"), is_http1, "{protocols:?}: {answer}");
            }
        }
    });
}

#[test]
fn a_shared_connection_is_replaced_before_it_has_many_resets() {
    on_worker(async {
        let proxy = proxy(&Server::new(|_| {}).await.url, "max-connections = 1");
        let _open = Client::new(&proxy).await.get("/open").await;
        let client = Client::new(&proxy).await;
        let mut resets = 0;
        while client.get("/open").await.connection == 0 {
            resets += 1;
            assert!(resets < 20);
        }
        assert!(resets >= 10);
    });
}

#[test]
fn a_client_that_retires_connections_can_exceed_the_limit_by_only_64() {
    on_worker(async {
        let server = Server::new(|_| {}).await;
        let proxy = proxy(&server.url, "max-connections = 1\nmax-pending = 0");
        let mut client = Client::new(&proxy).await;
        let mut open = Vec::new();
        loop {
            let response = client.start(request("/open"), true).await.0.await.unwrap();
            if response.status() == 503 {
                break;
            }
            // The first stream of each connection stays open, and the others are cancelled.
            if server.connections.get() > open.len() {
                open.push(response);
                assert!(open.len() <= 65);
                client = Client::new(&proxy).await;
            }
        }
        assert_eq!(server.connections.get(), 65);
    });
}

#[test]
fn requests_that_time_out_at_the_connection_limit_get_503() {
    on_worker(async {
        let server = Server::new(|server| _ = server.max_concurrent_streams(1)).await;
        let proxy = proxy(&server.url, "max-connections = 1");
        let client = Client::new(&proxy).await;
        let _open = client.get("/open").await;
        tokio::time::pause();
        let mut responses = Vec::new();
        for _ in 0..4 {
            responses.push(client.start(request("/"), true).await.0);
        }
        for response in responses {
            assert_eq!(response.await.unwrap().status(), 503);
        }
    });
}

#[test]
fn a_waiting_request_proceeds_when_a_frame_makes_room() {
    for is_goaway in [false, true] {
        on_worker(async {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let url = format!("h2c://{}", listener.local_addr().unwrap());
            let proxy = proxy(&url, "max-connections = 1");
            let client = Client::new(&proxy).await;
            let _first = client.start(request("/"), true).await;
            let (mut stream, _) = listener.accept().await.unwrap();
            stream.set_nodelay(true).unwrap();
            stream.read_exact(&mut [0; 24]).await.unwrap();
            stream.write_all(&stream_limit(1)).await.unwrap();
            expect_frame(&mut stream, 1).await;
            let _second = client.start(request("/"), true).await;
            // The second request joins the queue during these pings.
            for _ in 0..5 {
                stream.write_all(&frame(6, 0, 0, &[0; 8])).await.unwrap();
                expect_frame(&mut stream, 6).await;
            }
            if is_goaway {
                stream.write_all(&frame(7, 0, 0, &[0, 0, 0, 1, 0, 0, 0, 0])).await.unwrap();
                listener.accept().await.unwrap();
            } else {
                stream.write_all(&stream_limit(10)).await.unwrap();
                expect_frame(&mut stream, 1).await;
            }
        });
    }
}

#[test]
fn busy_connections_are_replaced_after_an_hour() {
    let test = async {
        let server = Server::new(|_| {}).await;
        let connections = Cell::new(0);
        let http1 = upstream_with(move |mut stream| {
            let number = connections.replace(connections.get() + 1);
            let head = format!("HTTP/1.1 200 OK\r\nX-Connection: {number}\r\nContent-Length: 2");
            async move {
                while read_request(&mut stream).await.is_some() {
                    stream.write_all(format!("{head}\r\n\r\nok").as_bytes()).await.unwrap();
                }
            }
        });
        for url in [server.url, format!("http://{}", http1.await)] {
            let long = Duration::from_secs(86_400);
            let timeouts = Timeouts { upstream_idle: long, ..Timeouts::default() };
            let group = ServerGroup::to(url.parse().unwrap()).unwrap();
            let proxy = Proxy::to_group(group, &timeouts, &Limits::default());
            for (minutes, expected) in [(0, 0), (50, 0), (11, 1)] {
                tokio::time::pause();
                tokio::time::advance(Duration::from_secs(minutes * 60)).await;
                tokio::time::resume();
                // An idle HTTP/1.1 connection is checked when its next request ends.
                let client = Client::new(&proxy).await;
                client.get("/").await.finish().await;
                assert_eq!(client.get("/").await.finish().await, expected, "{url}");
            }
        }
    };
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    LocalSet::new().block_on(&runtime.enable_all().build().unwrap(), test);
}
