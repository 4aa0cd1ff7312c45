//! WebSockets, and other protocols that a site allows.

use super::*;

const UPGRADE: &str = "GET /chat HTTP/1.1\r\nHost: example.org\r\nUpgrade: websocket\r\n\
                       Connection: Upgrade\r\n\
                       Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\nSec-WebSocket-Version: 13\r\n\
                       \r\n";

async fn head(stream: &mut DuplexStream) -> String {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        head.push(stream.read_u8().await.unwrap());
    }
    String::from_utf8(head).unwrap()
}

/// An upstream that switches protocols, sends a greeting, and then echoes until the end.
async fn echo_upstream() -> (SocketAddr, Seen) {
    let seen = Seen::default();
    let recorded = seen.clone();
    let address = upstream_with(move |mut stream| {
        let recorded = recorded.clone();
        async move {
            let request = read_request(&mut stream).await.unwrap();
            recorded.0.borrow_mut().push(request);
            let answer = "HTTP/1.1 101 Switching Protocols\r\nUpgrade: websocket\r\n\
                          Connection: Upgrade\r\n\
                          Sec-WebSocket-Accept: s3pPLMBiTxaQ9kYGzzhZRbK+xOo=\r\n\r\nhello";
            stream.write_all(answer.as_bytes()).await.unwrap();
            let (mut read, mut write) = stream.split();
            let _ = tokio::io::copy(&mut read, &mut write).await;
            recorded.0.borrow_mut().push("closed".to_owned());
        }
    })
    .await;
    (address, seen)
}

#[test]
fn bytes_go_both_ways_until_the_client_closes() {
    on_worker(async {
        let (upstream, seen) = echo_upstream().await;
        let proxy = Proxy::to(upstream);
        let (mut client, task) = proxy.connect(Protocol::Http1);
        client.write_all(UPGRADE.as_bytes()).await.unwrap();
        let answer = head(&mut client).await;
        assert!(answer.starts_with("HTTP/1.1 101 "), "{answer}");
        for line in [
            "upgrade: websocket",
            "connection: upgrade",
            "sec-websocket-accept: s3pPLMBiTxaQ9kYGzzhZRbK+xOo=",
        ] {
            assert!(answer.lines().any(|sent| sent == line), "{answer}");
        }
        let mut greeting = [0; 5];
        client.read_exact(&mut greeting).await.unwrap();
        assert_eq!(&greeting, b"hello");
        for round in 0..3u8 {
            let sent = vec![round; 50_000];
            client.write_all(&sent).await.unwrap();
            let mut echoed = vec![0; sent.len()];
            client.read_exact(&mut echoed).await.unwrap();
            assert_eq!(echoed, sent);
        }
        client.shutdown().await.unwrap();
        assert_eq!(client.read(&mut [0]).await.unwrap(), 0);
        task.await.unwrap();
        let request = &seen.all()[0];
        assert!(
            request.contains("upgrade: websocket\r\n")
                && request.contains("connection: upgrade\r\n"),
            "{request}"
        );
        assert_eq!(seen.last(), "closed");
    });
}

/// Docker's `exec` is such a request. A lingering close would discard the client's bytes.
#[test]
fn a_half_close_of_the_server_loses_nothing_after_an_upgrade_with_a_body() {
    const HEADERS: &str = "Upgrade: tcp\r\nConnection: Upgrade\r\n\r\n";
    on_worker(async {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let upstream = listener.local_addr().unwrap();
        let proxy = Proxy::from_config(&format!("to = 'http://{upstream}'\nupgrades = ['tcp']"));
        let (mut client, _task) = proxy.connect(Protocol::Http1);
        let request =
            format!("POST / HTTP/1.1\r\nHost: example.org\r\nContent-Length: 2\r\n{HEADERS}hi");
        client.write_all(request.as_bytes()).await.unwrap();
        let (mut server, _) = listener.accept().await.unwrap();
        read_request(&mut server).await.unwrap();
        server.write_all(format!("HTTP/1.1 101 Upgraded\r\n{HEADERS}").as_bytes()).await.unwrap();
        assert!(head(&mut client).await.starts_with("HTTP/1.1 101 "));
        server.shutdown().await.unwrap();
        assert_eq!(client.read(&mut [0]).await.unwrap(), 0);
        let sent = vec![7; 16 << 20];
        let sending = async {
            client.write_all(&sent).await.unwrap();
            client.shutdown().await.unwrap();
        };
        let slow_reading = async {
            tokio::time::sleep(Duration::from_millis(100)).await;
            server.read_to_end(&mut Vec::new()).await
        };
        let ((), length) = tokio::join!(sending, slow_reading);
        assert_eq!(length.unwrap(), sent.len());
    });
}

#[test]
fn a_refusal_is_an_ordinary_response() {
    on_worker(async {
        let (upstream, _) =
            mock_upstream("HTTP/1.1 403 Forbidden\r\nContent-Length: 2\r\n\r\nno").await;
        let proxy = Proxy::to(upstream);
        let (mut client, _task) = proxy.connect(Protocol::Http1);
        for _ in 0..2 {
            client.write_all(UPGRADE.as_bytes()).await.unwrap();
            let answer = head(&mut client).await;
            assert!(answer.starts_with("HTTP/1.1 403 "), "{answer}");
            client.read_exact(&mut [0; 2]).await.unwrap();
        }
    });
}

#[test]
fn a_tunnel_without_traffic_is_closed() {
    on_worker(async {
        let (upstream, _) = echo_upstream().await;
        let timeouts = Timeouts { idle: Duration::from_millis(100), ..Timeouts::default() };
        let proxy = Proxy::with(upstream, &timeouts);
        let (mut client, task) = proxy.connect(Protocol::Http1);
        client.write_all(UPGRADE.as_bytes()).await.unwrap();
        head(&mut client).await;
        task.await.unwrap();
    });
}

#[test]
fn a_tunnel_of_a_retired_generation_is_closed_after_the_drain() {
    on_worker(async {
        let (upstream, _) = echo_upstream().await;
        let timeouts = Timeouts { drain: Some(Duration::from_millis(100)), ..Timeouts::default() };
        let proxy = Proxy::with(upstream, &timeouts);
        let (mut client, task) = proxy.connect(Protocol::Http1);
        client.write_all(UPGRADE.as_bytes()).await.unwrap();
        head(&mut client).await;
        client.read_exact(&mut [0; 5]).await.unwrap();
        let start = tokio::time::Instant::now();
        proxy.shutdown_handle.request();
        // The client keeps sending, so the connection isn't idle.
        while client.write_all(b"still here").await.is_ok()
            && client.read(&mut [0; 10]).await.is_ok_and(|n| n > 0)
        {}
        task.await.unwrap();
        assert!(start.elapsed() >= timeouts.stop_limit());
    });
}

#[test]
fn other_protocols_are_not_offered() {
    on_worker(async {
        let (upstream, seen) =
            mock_upstream("HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nhi").await;
        let answer = Proxy::to(upstream)
            .raw(
                "GET / HTTP/1.1\r\nHost: example.org\r\nUpgrade: h2c\r\n\
                 HTTP2-Settings: AAMAAABkAARAAAAA\r\n\
                 Connection: close, Upgrade, HTTP2-Settings\r\n\r\n",
            )
            .await;
        assert!(answer.starts_with("HTTP/1.1 200 OK"), "{answer}");
        assert!(
            !seen.last().contains("h2c") && !seen.last().contains("http2-settings"),
            "{}",
            seen.last()
        );
    });
}

#[test]
fn a_route_has_its_own_idle_timeout_for_tunnels() {
    on_worker(async {
        let (upstream, _) = echo_upstream().await;
        let proxy = Proxy::from_config(&format!(
            "to = 'http://{upstream}'\n[[route]]\npath = '/chat'\ntunnel-idle = '50ms'"
        ));
        // The default timeout is longer than the test may take.
        assert!(proxy.raw(UPGRADE).await.starts_with("HTTP/1.1 101 "));
    });
}
