//! A connection is not reused after a response with ambiguous framing.

use super::access::{OK, status};
use super::routes::send;
use super::*;

/// Bytes that a server sends late. They look like a response of their own.
const STRAY: &str = "HTTP/1.1 202 Accepted\r\nContent-Length: 0\r\n\r\n";

const DOUBTFUL: [&str; 5] = [
    "200 OK\r\nContent-Length: 50\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n",
    "204 No Content\r\nContent-Length: 44\r\n\r\n",
    "204 No Content\r\nTransfer-Encoding: chunked\r\n\r\n",
    "304 Not Modified\r\nContent-Length: 44\r\n\r\n",
    "304 Not Modified\r\nTransfer-Encoding: chunked\r\n\r\n",
];

/// Requests for the direct client, and for hyper's.
const REQUESTS: [&str; 2] = ["GET /", "POST /\nTransfer-Encoding: chunked\n\n1\nx\n0"];

/// A server that answers the first request of each connection, and any further one with [`STRAY`].
async fn server(response: &'static str) -> SocketAddr {
    upstream_with(move |mut stream| async move {
        let mut response = format!("HTTP/1.1 {response}");
        while read_request(&mut stream).await.is_some() {
            let _ = stream.write_all(response.as_bytes()).await;
            response = STRAY.to_owned();
        }
    })
    .await
}

async fn two_statuses(proxy: &Proxy, request: &str) -> [u16; 2] {
    [status(&send(proxy, request).await), status(&send(proxy, request).await)]
}

#[test]
fn an_upstream_connection_is_reused_only_after_a_certain_end() {
    on_worker(async {
        let certain = [
            "200 OK\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n",
            "200 OK\r\nContent-Length: 1\r\n\r\nx",
            "204 No Content\r\nContent-Length: 0\r\n\r\n",
            "304 Not Modified\r\n\r\n",
        ];
        for response in DOUBTFUL.into_iter().chain(certain) {
            let first = response[..3].parse().unwrap();
            let second = if certain.contains(&response) { 202 } else { first };
            for request in REQUESTS {
                let proxy = Proxy::to(server(response).await);
                let statuses = two_statuses(&proxy, request).await;
                assert_eq!(statuses, [first, second], "{request}: {response}");
            }
        }
    });
}

/// The surplus bytes come with the response, or when the connection gets another request.
#[test]
fn surplus_bytes_after_a_chunked_upload_reach_no_later_client() {
    let [_, upload] = REQUESTS;
    on_worker(async {
        for surplus in [STRAY, ""] {
            let response = format!("{}{surplus}", DOUBTFUL[0]).leak();
            for later in REQUESTS {
                let proxy = Proxy::to(server(response).await);
                for request in [upload, later] {
                    let answer = send(&proxy, request).await;
                    assert_eq!(status(&answer), 200, "{answer}");
                    assert!(!answer.contains("Accepted"), "{answer}");
                }
            }
        }
    });
}

/// If hyper reports the length again, `restore_content_length` would duplicate it, and can go.
#[test]
fn hyper_ignores_and_hides_a_content_length_beside_transfer_encoding() {
    on_worker(async {
        let stream = TcpStream::connect(server(DOUBTFUL[0]).await).await.unwrap();
        let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await.unwrap();
        spawn_local(connection);
        let response = sender.send_request(get("/")).await.unwrap();
        assert_eq!(response.headers()["transfer-encoding"], "chunked");
        assert_eq!(response.headers().get("content-length"), None);
        assert_eq!(text(response).await, "");
    });
}

/// The proxy keeps only the first 128 KiB that hyper reads.
#[test]
fn long_heads_hide_no_length_and_prevent_no_reuse() {
    let hint = format!("103 X\r\nLink: {}\r\n\r\nHTTP/1.1 ", "a".repeat(50_000));
    let certain = DOUBTFUL[0].replace("Content-Length: 50\r\n", "");
    on_worker(async {
        for (hints, head, second) in
            [(1, DOUBTFUL[0], 200), (3, DOUBTFUL[0], 200), (1, &certain, 202)]
        {
            let response = (hint.repeat(hints) + head).leak();
            for request in REQUESTS {
                let proxy = Proxy::to(server(response).await);
                assert_eq!(two_statuses(&proxy, request).await, [200, second], "{hints} {request}");
            }
        }
    });
}

#[test]
fn stray_bytes_of_an_authentication_service_admit_nobody() {
    on_worker(async {
        let (upstream, _) = mock_upstream(OK).await;
        for response in DOUBTFUL {
            let service = upstream_with(move |mut stream| async move {
                let mut late = "";
                while let Some(request) = read_request(&mut stream).await {
                    let answer = match request.contains("cookie: session") {
                        true => response,
                        false => "403 Forbidden\r\nContent-Length: 0\r\n\r\n",
                    };
                    let _ = stream.write_all(format!("{late}HTTP/1.1 {answer}").as_bytes()).await;
                    late = STRAY;
                }
            })
            .await;
            let keys = format!("to = 'http://{upstream}'\nforward-auth = 'http://{service}/'");
            let proxy = Proxy::from_config(&keys);
            let first = status(&send(&proxy, "GET /\nCookie: session").await);
            assert_eq!(first, if response.starts_with('2') { 200 } else { 304 });
            assert_eq!(status(&send(&proxy, "GET /").await), 403, "{response}");
        }
    });
}

#[test]
fn several_transfer_encoding_headers_are_refused() {
    on_worker(async {
        for second in ["chunked", "identity", "gzip"] {
            let response = format!(
                "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\nTransfer-Encoding: {second}\r\n\
                 \r\n0\r\n\r\n"
            );
            let proxy = Proxy::to(mock_upstream(response).await.0);
            for request in REQUESTS {
                assert_eq!(two_statuses(&proxy, request).await, [502, 502], "{second}");
            }
        }
    });
}

#[test]
fn without_idle_connections_a_late_body_after_head_reaches_nobody() {
    on_worker(async {
        let upstream = server("200 OK\r\nContent-Length: 44\r\n\r\n").await;
        for (upstream_idle_connections, second) in [(1, 202), (0, 200)] {
            let limits = Limits { upstream_idle_connections, ..Limits::default() };
            let proxy = Proxy::limited(upstream, &Timeouts::default(), &limits);
            assert_eq!(two_statuses(&proxy, "HEAD /").await, [200, second]);
        }
    });
}
