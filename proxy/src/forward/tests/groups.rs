//! Upstreams with several servers: balancing, retries and limits.

use tokio::net::UnixListener;

use super::*;
use crate::config::Config;

const OK: &str = "HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nhi";

fn proxy(servers: &[String], config_lines: &str) -> Proxy {
    let text = format!(
        "[[upstream]]\nname = \"a\"\nservers = {servers:?}\nmax-failures = 2\n{config_lines}"
    );
    let settings = Config::parse(&text).unwrap().upstreams.remove(0);
    let timeouts =
        Timeouts { upstream_response: Duration::from_millis(200), ..Timeouts::default() };
    Proxy::to_group(
        ServerGroup::from_settings(&settings, None).unwrap(),
        &timeouts,
        &Limits::default(),
    )
}

fn unused_address() -> SocketAddr {
    hsm_hosts::address::reserve().unwrap()
}

fn request(method: &str, headers: &str) -> String {
    format!("{method} / HTTP/1.1\r\nHost: example.org\r\nConnection: close\r\n{headers}\r\n")
}

#[test]
fn a_request_that_was_not_sent_goes_to_another_server_and_the_dead_one_is_ejected() {
    on_worker(async {
        let (healthy, seen) = mock_upstream(OK).await;
        let servers = [format!("http://{}", unused_address()), format!("http://{healthy}")];
        let proxy = proxy(&servers, "balance = \"round-robin\"");
        for count in 1..=8 {
            let answer = proxy.raw(request("POST", "Content-Length: 4\r\n") + "body").await;
            assert!(answer.starts_with("HTTP/1.1 200 "), "{answer}");
            assert!(seen.last().ends_with("body"));
            assert_eq!(seen.count(), count);
        }
    });
}

#[test]
fn a_backup_gets_requests_only_if_the_other_servers_fail() {
    on_worker(async {
        let (healthy, _) = mock_upstream(OK).await;
        let (backup, seen) = mock_upstream(OK).await;
        for (primary, expected) in [(healthy, 0), (unused_address(), 4)] {
            let servers = [format!("http://{backup}"), format!("http://{primary}")];
            let proxy = proxy(&servers, &format!("backup = ['http://{backup}']"));
            for _ in 0..4 {
                let answer = proxy.raw(request("GET", "")).await;
                assert!(answer.starts_with("HTTP/1.1 200 "), "{answer}");
            }
            assert_eq!(seen.count(), expected);
        }
    });
}

#[test]
fn a_backup_gets_no_request_during_the_first_lookup_of_the_other_server() {
    on_worker(async {
        let (primary, seen) = mock_upstream(OK).await;
        let (backup, _) = mock_upstream(OK).await;
        let config = Config::parse(&format!(
            "[[upstream]]\nname = 'a'\nservers = ['http://localhost:1', 'http://{backup}']\n\
             backup = ['http://{backup}']"
        ));
        let config = config.unwrap();
        let group = ServerGroup::from_settings(&config.upstreams[0], None).unwrap();
        let proxy = Proxy::to_group(Arc::clone(&group), &config.timeouts, &config.limits);
        let slow_lookup = async {
            tokio::time::sleep(Duration::from_millis(50)).await;
            group.addresses(0).replace(vec![primary]);
        };
        tokio::join!(proxy.raw(request("GET", "")), slow_lookup);
        assert_eq!(seen.count(), 1);
    });
}

#[test]
fn a_lost_request_is_sent_again_only_if_that_is_safe() {
    on_worker(async {
        let dropped = Rc::new(std::cell::Cell::new(0));
        let counted = Rc::clone(&dropped);
        let dropping = upstream_with(move |mut stream| {
            counted.set(counted.get() + 1);
            async move { drop(read_request(&mut stream).await) }
        })
        .await;
        let (healthy, seen) = mock_upstream(OK).await;
        let servers = [format!("http://{dropping}"), format!("http://{healthy}")];
        for (method, body, status) in [("GET", "", "200"), ("POST", "", "502"), ("PUT", "x", "502")]
        {
            let proxy = proxy(&servers, "balance = \"round-robin\"");
            let before = (dropped.get(), seen.count());
            let answer = proxy
                .raw(request(method, &format!("Content-Length: {}\r\n", body.len())) + body)
                .await;
            assert!(answer.starts_with(&format!("HTTP/1.1 {status} ")), "{method}: {answer}");
            assert_eq!(dropped.get() - before.0, 1, "{method}");
            assert_eq!(seen.count() - before.1, usize::from(status == "200"), "{method}");
        }
    });
}

#[test]
fn ejected_servers_are_tried_if_all_are_ejected() {
    on_worker(async {
        let servers =
            [format!("http://{}", unused_address()), format!("http://{}", unused_address())];
        let proxy = proxy(&servers, "");
        for _ in 0..5 {
            let answer = proxy.raw(request("GET", "")).await;
            assert!(
                answer.starts_with("HTTP/1.1 502 ") && answer.contains("is unreachable"),
                "{answer}"
            );
        }
    });
}

#[test]
fn retries_have_a_limit() {
    on_worker(async {
        let (healthy, seen) = mock_upstream(OK).await;
        let servers = [format!("http://{}", unused_address()), format!("http://{healthy}")];
        let proxy = proxy(&servers, "balance = \"round-robin\"\nretries = 0\n");
        let answer = proxy.raw(request("GET", "")).await;
        assert!(answer.starts_with("HTTP/1.1 502 "), "{answer}");
        assert_eq!(seen.count(), 0);
    });
}

#[test]
fn sticky_cookies_select_the_same_server() {
    on_worker(async {
        let (first, _) = mock_upstream("HTTP/1.1 200 OK\r\nContent-Length: 1\r\n\r\n0").await;
        let (second, _) = mock_upstream("HTTP/1.1 200 OK\r\nContent-Length: 1\r\n\r\n1").await;
        let servers = [format!("http://{first}"), format!("http://{second}")];
        let proxy = proxy(&servers, "balance = \"round-robin\"\nsticky-cookie = \"route\"");
        for server in ["0", "1"] {
            let answer = proxy.raw(request("GET", "")).await;
            assert!(answer.ends_with(server), "{answer}");
            let (_, cookie) = answer.split_once("set-cookie: ").unwrap();
            let (cookie, attributes) = cookie.lines().next().unwrap().split_once("; ").unwrap();
            assert_eq!(attributes, "Path=/; Secure; HttpOnly; SameSite=Lax");
            for _ in 0..3 {
                let answer = proxy.raw(request("GET", &format!("Cookie: a=b; {cookie}\r\n"))).await;
                assert!(answer.ends_with(server) && !answer.contains("set-cookie"), "{answer}");
            }
        }
        let answer = proxy.raw(request("GET", "Cookie: route=0000000000000000\r\n")).await;
        assert!(
            answer.contains("set-cookie: route="),
            "a cookie for an unknown server is replaced: {answer}"
        );
    });
}

#[test]
fn an_upstream_may_listen_at_a_unix_socket() {
    on_worker(async {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("app.sock");
        let listener = UnixListener::bind(&path).unwrap();
        spawn_local(async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut head = Vec::new();
            while !head.ends_with(b"\r\n\r\n") {
                head.push(stream.read_u8().await.unwrap());
            }
            assert!(String::from_utf8(head).unwrap().contains("host: example.org\r\n"));
            stream.write_all(OK.as_bytes()).await.unwrap();
        });
        let servers = [format!("unix:{}", path.display())];
        assert!(proxy(&servers, "").raw(request("GET", "")).await.ends_with("hi"));
    });
}

#[test]
fn requests_beyond_max_pending_are_refused_at_once() {
    on_worker(async {
        let (release, released) = tokio::sync::watch::channel(false);
        let (arrived, mut arrival) = tokio::sync::mpsc::unbounded_channel();
        let upstream = upstream_with(move |mut stream| {
            let mut released = released.clone();
            let arrived = arrived.clone();
            async move {
                while read_request(&mut stream).await.is_some() {
                    arrived.send(()).unwrap();
                    released.wait_for(|&released| released).await.unwrap();
                    stream.write_all(OK.as_bytes()).await.unwrap();
                }
            }
        })
        .await;
        let config_lines = "max-connections = 1\nmax-pending = 1";
        let text = format!(
            "[[upstream]]\nname = \"a\"\nservers = [\"http://{upstream}\"]\n{config_lines}"
        );
        let settings = Config::parse(&text).unwrap().upstreams.remove(0);
        let group = ServerGroup::from_settings(&settings, None).unwrap();
        let proxy = Rc::new(Proxy::to_group(group, &Timeouts::default(), &Limits::default()));
        let spawn_request = || {
            let proxy = Rc::clone(&proxy);
            spawn_local(async move { proxy.raw(request("GET", "")).await })
        };
        let first = spawn_request();
        arrival.recv().await.unwrap();
        // One of the two waits for the connection, and the other one exceeds the limit.
        let second = spawn_request();
        let third = spawn_request();
        let third = third.await.unwrap();
        assert!(third.starts_with("HTTP/1.1 503 "), "{third}");
        release.send(true).unwrap();
        assert!(first.await.unwrap().ends_with("hi"));
        assert!(second.await.unwrap().ends_with("hi"));
    });
}
