//! Upstreams that get a PROXY header with the client's address on each connection.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::task::{Context, Poll};

use hyper::body::Frame;
use tokio::io::AsyncRead;
use tokio::net::UnixListener;

use super::*;
use crate::config::Config;

/// The PROXY header for the addresses, ALPN, SNI and handshake that `Proxy::connect` uses.
const HEADER: &[u8] =
    b"\r\n\r\n\0\r\nQUIT\n\x21\x11\0\x50\xc0\0\x02\x07\x7f\0\0\x01\x12\x67\x01\xbb\
                        \x01\0\x08http/1.1\x02\0\x0bexample.org\
                        \x20\0\x28\x01\0\0\0\x01\x21\0\x07TLSv1.3\x23\0\x16TLS_AES_128_GCM_SHA256";

/// For each connection that began with [`HEADER`]: the number of its requests, and whether it has
/// ended.
type Connections = Rc<RefCell<BTreeMap<usize, (u32, bool)>>>;

fn proxy(server: &str, config_lines: &str) -> Proxy {
    let text = format!(
        "[[upstream]]\nname = \"a\"\nservers = [{server:?}]\nproxy-protocol = \"v2\"\n\
         {config_lines}"
    );
    let settings = Config::parse(&text).unwrap().upstreams.remove(0);
    let group = ServerGroup::from_settings(&settings, None).unwrap();
    Proxy::to_group(group, &Timeouts::default(), &Limits::default())
}

async fn serve(mut stream: impl AsyncRead + tokio::io::AsyncWrite + Unpin, seen: Connections) {
    let mut header = [0; HEADER.len()];
    stream.read_exact(&mut header).await.unwrap();
    assert_eq!(header, HEADER);
    let number = seen.borrow().len();
    seen.borrow_mut().insert(number, (0, false));
    let mut head = Vec::new();
    while let Ok(byte) = stream.read_u8().await {
        head.push(byte);
        if head.ends_with(b"\r\n\r\n") {
            head.clear();
            seen.borrow_mut().get_mut(&number).unwrap().0 += 1;
            stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nhi").await.unwrap();
        }
    }
    seen.borrow_mut().get_mut(&number).unwrap().1 = true;
}

async fn tcp(seen: &Connections) -> String {
    let seen = Rc::clone(seen);
    format!("http://{}", upstream_with(move |stream| serve(stream, Rc::clone(&seen))).await)
}

async fn send_request(client: &mut http1::SendRequest<Full<Bytes>>) {
    client.ready().await.unwrap();
    assert_eq!(text(client.send_request(get("/")).await.unwrap()).await, "hi");
}

fn snapshot(seen: &Connections) -> Vec<(u32, bool)> {
    seen.borrow().values().copied().collect()
}

#[test]
fn each_connection_names_its_client_and_serves_only_that_client() {
    on_worker(async {
        let seen = Connections::default();
        let proxy = proxy(&tcp(&seen).await, "");
        let mut first = proxy.http1().await;
        let mut second = proxy.http1().await;
        for _ in 0..3 {
            send_request(&mut first).await;
            send_request(&mut second).await;
        }
        assert_eq!(snapshot(&seen), [(3, false), (3, false)]);
        drop(first);
        while !seen.borrow()[&0].1 {
            tokio::task::yield_now().await;
        }
        send_request(&mut second).await;
        assert_eq!(
            snapshot(&seen),
            [(3, true), (4, false)],
            "the disconnected client's upstream connection is closed"
        );
    });
}

#[test]
fn idle_connections_of_other_clients_are_evicted_at_the_limit() {
    on_worker(async {
        let seen = Connections::default();
        let proxy = proxy(&tcp(&seen).await, "max-connections = 2");
        let mut clients = [proxy.http1().await, proxy.http1().await, proxy.http1().await];
        for client in &mut clients {
            send_request(client).await;
        }
        assert_eq!(seen.borrow().len(), 3);
    });
}

#[test]
fn a_connection_is_not_handed_to_another_waiting_client() {
    on_worker(async {
        let seen = Connections::default();
        let proxy = proxy(&tcp(&seen).await, "max-connections = 1");
        let clients = [proxy.http1().await, proxy.http1().await, proxy.http1().await];
        let requests =
            clients.map(|mut client| spawn_local(async move { send_request(&mut client).await }));
        for request in requests {
            request.await.unwrap();
        }
        assert_eq!(seen.borrow().len(), 3);
    });
}

#[test]
fn unix_sockets_get_the_header_too() {
    on_worker(async {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("socket");
        let listener = UnixListener::bind(&path).unwrap();
        let seen = Connections::default();
        let proxy = proxy(&format!("unix:{}", path.display()), "");
        let recorded = Rc::clone(&seen);
        spawn_local(async move {
            let (stream, _) = listener.accept().await.unwrap();
            serve(stream, recorded).await;
        });
        send_request(&mut proxy.http1().await).await;
        assert_eq!(snapshot(&seen)[0].0, 1);
    });
}

/// An HTTP/2 server, and the headers that its connections began with.
async fn h2c() -> (String, Rc<RefCell<Vec<[u8; HEADER.len() - 6]>>>) {
    let headers = Rc::new(RefCell::new(Vec::new()));
    let recorded = Rc::clone(&headers);
    let server = upstream_with(move |mut stream| {
        let recorded = Rc::clone(&recorded);
        async move {
            let mut header = [0; HEADER.len() - 6];
            stream.read_exact(&mut header).await.unwrap();
            recorded.borrow_mut().push(header);
            http2_upstreams::serve_http2(stream).await;
        }
    })
    .await;
    (format!("h2c://{server}"), headers)
}

/// A request's body that ends when the sender is used.
struct PendingBody(tokio::sync::oneshot::Receiver<()>);

impl hyper::body::Body for PendingBody {
    type Data = Bytes;
    type Error = std::convert::Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        Pin::new(&mut self.0).poll(cx).map(|_| None)
    }
}

fn post(body: &'static str) -> http::Request<Full<Bytes>> {
    http::Request::post("https://example.org/").body(Full::from(body)).unwrap()
}

#[test]
fn idle_http2_connections_of_other_clients_are_evicted_too() {
    on_worker(async {
        let (server, headers) = h2c().await;
        let proxy = proxy(&server, "max-connections = 1");
        let mut clients = [proxy.http2().await, proxy.http2().await];
        for turn in 0..6 {
            let client = &mut clients[turn % 2];
            assert_eq!(text(client.send_request(post("hi")).await.unwrap()).await, "hi");
        }
        assert_eq!(headers.borrow().len(), 6, "each request opens a new connection");
    });
}

#[test]
fn a_waiting_request_gets_the_permit_when_an_http2_connection_becomes_idle() {
    on_worker(async {
        let (server, headers) = h2c().await;
        let proxy = proxy(&server, "max-connections = 1");
        let first = proxy.http2().await;
        let mut second = proxy.http2().await;
        let (end, body) = tokio::sync::oneshot::channel::<()>();
        let request = http::Request::post("https://example.org/").body(PendingBody(body)).unwrap();
        // The first client stays connected afterwards.
        let mut sender = first.clone();
        let held =
            spawn_local(async move { text(sender.send_request(request).await.unwrap()).await });
        while headers.borrow().is_empty() {
            tokio::task::yield_now().await;
        }
        let waiting =
            spawn_local(async move { text(second.send_request(post("ho")).await.unwrap()).await });
        // The request waits only for a permit.
        for _ in 0..1000 {
            tokio::task::yield_now().await;
        }
        assert!(!waiting.is_finished());
        end.send(()).unwrap();
        assert_eq!((held.await.unwrap(), waiting.await.unwrap()), (String::new(), "ho".to_owned()));
        assert_eq!(headers.borrow().len(), 2);
        assert!(!first.is_closed());
    });
}

#[test]
fn an_http2_client_uses_one_http2_upstream_connection() {
    on_worker(async {
        let (server, headers) = h2c().await;
        let proxy = proxy(&server, "");
        for _ in 0..2 {
            let client = proxy.http2().await;
            let calls: Vec<_> = (0..10)
                .map(|_| {
                    let mut client = client.clone();
                    spawn_local(async move {
                        text(client.send_request(post("hi")).await.unwrap()).await
                    })
                })
                .collect();
            for call in calls {
                assert_eq!(call.await.unwrap(), "hi");
            }
        }
        let headers = headers.borrow();
        assert_eq!(headers.len(), 2);
        assert!(
            headers.iter().all(|header| header[28..].starts_with(b"\x01\0\x02h2\x02\0\x0bexample"))
        );
    });
}
