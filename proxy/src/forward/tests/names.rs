//! Servers whose names have several addresses, or none.

use std::collections::BTreeSet;

use tokio::net::TcpSocket;
use tokio::sync::{Notify, mpsc};

use super::*;

const ONE_NAME: &str = "servers = ['http://app.test']";

/// Returns a proxy and its upstream. Tests set the addresses, so nothing is looked up.
fn proxy(config_lines: &str) -> (Proxy, Arc<ServerGroup>) {
    let text = format!("[[upstream]]\nname = 'a'\nbalance = 'round-robin'\n{config_lines}");
    proxy_from(&text)
}

fn proxy_from(text: &str) -> (Proxy, Arc<ServerGroup>) {
    let group = ServerGroup::from_settings(&Config::parse(text).unwrap().upstreams[0], None);
    let group = group.unwrap();
    // A test that waits for this timeout fails.
    let timeouts = Timeouts { upstream_connect: TEST_TIMEOUT * 2, ..Timeouts::default() };
    (Proxy::to_group(Arc::clone(&group), &timeouts, &Limits::default()), group)
}

/// Starts a server that answers with `name`.
async fn server(name: char) -> SocketAddr {
    mock_upstream(format!("HTTP/1.1 200 OK\r\nContent-Length: 1\r\n\r\n{name}")).await.0
}

async fn post(proxy: &Proxy, headers: &str) -> String {
    let head = "POST / HTTP/1.1\r\nHost: example.org\r\nConnection: close\r\nContent-Length: 1";
    proxy.raw(format!("{head}\r\n{headers}\r\nx")).await
}

/// Sends requests, and returns the sorted names of the servers that answer.
async fn names(proxy: &Proxy, headers: &str, requests: usize) -> String {
    let mut names = Vec::new();
    for _ in 0..requests {
        let answer = post(proxy, headers).await;
        assert!(answer.starts_with("HTTP/1.1 200 "), "{answer}");
        names.extend(answer.chars().last());
    }
    names.sort_unstable();
    names.into_iter().collect()
}

/// Returns the `Cookie` header with which a client follows this response.
fn cookie_of(answer: &str) -> String {
    let cookie = answer.split_once("set-cookie: ").unwrap().1;
    format!("Cookie: {}\r\n", cookie.split_once(';').unwrap().0)
}

#[test]
fn addresses_share_the_weight_of_their_name_and_may_be_absent() {
    on_worker(async {
        let (proxy, group) = proxy("servers = ['http://one.test', 'http://other.test']");
        group.addresses(0).replace(vec![server('a').await, server('b').await]);
        group.addresses(1).replace(vec![server('c').await]);
        assert_eq!(names(&proxy, "", 8).await, "aabbcccc");
        group.addresses(0).replace(Vec::new());
        assert_eq!(names(&proxy, "", 2).await, "cc");
        group.addresses(1).replace(Vec::new());
        let answer = post(&proxy, "").await;
        assert!(answer.starts_with("HTTP/1.1 503 "), "{answer}");
        group.addresses(0).replace(vec![server('d').await]);
        assert_eq!(names(&proxy, "", 2).await, "dd");
    });
}

#[test]
fn a_removed_address_finishes_its_request_and_gets_no_waiting_one() {
    on_worker(async {
        let (events, mut received) = mpsc::unbounded_channel();
        let release = Rc::new(Notify::new());
        let released = Rc::clone(&release);
        let old = upstream_with(move |mut stream| {
            let events = events.clone();
            let released = Rc::clone(&released);
            async move {
                while read_request(&mut stream).await.is_some() {
                    events.send("request").unwrap();
                    released.notified().await;
                    let response = b"HTTP/1.1 200 OK\r\nContent-Length: 1\r\n\r\na";
                    stream.write_all(response).await.unwrap();
                }
                let _ = events.send("closed");
            }
        })
        .await;
        let new = server('b').await;
        let (proxy, group) = proxy(&format!("{ONE_NAME}\nmax-connections = 1"));
        group.addresses(0).replace(vec![old]);
        let switch = async {
            assert_eq!(received.recv().await, Some("request"));
            group.addresses(0).replace(vec![new]);
            assert_eq!(names(&proxy, "", 2).await, "bb");
            release.notify_one();
            assert_eq!(received.recv().await, Some("closed"));
        };
        let (one, other, ()) = tokio::join!(names(&proxy, "", 1), names(&proxy, "", 1), switch);
        assert_eq!(BTreeSet::from([one, other]), ["a", "b"].map(str::to_owned).into());

        // An idle connection is closed without a further request.
        group.addresses(0).replace(vec![old]);
        release.notify_one();
        assert_eq!(names(&proxy, "", 1).await, "a");
        assert_eq!(received.recv().await, Some("request"));
        group.addresses(0).replace(vec![new]);
        assert_eq!(received.recv().await, Some("closed"));
    });
}

#[test]
fn silent_and_refusing_addresses_fail_no_request_even_without_retries() {
    on_worker(async {
        let bound = || {
            let socket = TcpSocket::new_v4().unwrap();
            socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
            socket
        };
        let refusing = bound();
        // A listener with a full accept queue ignores connection attempts.
        let silent = bound().listen(0).unwrap();
        let silent = silent.local_addr().map(|address| (silent, address)).unwrap();
        let fill = || std::net::TcpStream::connect_timeout(&silent.1, Duration::from_millis(50));
        let _queue: Vec<_> = std::iter::from_fn(|| fill().ok()).take(100).collect();
        let (proxy, group) = proxy(&format!("{ONE_NAME}\nretries = 0"));
        let addresses = vec![silent.1, refusing.local_addr().unwrap(), server('a').await];
        group.addresses(0).replace(addresses);
        assert_eq!(names(&proxy, "", 4).await, "aaaa");
        for _ in 0..3 {
            assert!(group.addresses(0).connect_any().await.is_ok(), "as for a passthrough");
        }
    });
}

#[test]
fn sticky_clients_stay_when_a_name_gains_an_address() {
    on_worker(async {
        let (proxy, group) = proxy(&format!("{ONE_NAME}\nsticky-cookie = 'route'"));
        let a = server('a').await;
        let b = server('b').await;
        group.addresses(0).replace(vec![a]);
        // Released versions set the same cookie.
        let by_url = cookie_of(&post(&proxy, "").await);
        assert_eq!(by_url, "Cookie: route=01c7496d160db26d\r\n");
        group.addresses(0).replace(vec![b, a]);
        assert_eq!(names(&proxy, &by_url, 4).await, "aaaa");
        let mut cookies = Vec::new();
        for _ in 0..2 {
            let answer = post(&proxy, "").await;
            let cookie = cookie_of(&answer);
            assert_eq!(names(&proxy, &cookie, 4).await, answer[answer.len() - 1..].repeat(4));
            assert!(!post(&proxy, &cookie).await.contains("set-cookie"));
            cookies.push(cookie);
        }
        assert_ne!(cookies[0], cookies[1]);
        group.addresses(0).replace(vec![b]);
        for cookie in &cookies {
            assert_eq!(names(&proxy, cookie, 1).await, "b");
        }
    });
}

#[test]
fn hashing_moves_only_the_clients_of_a_removed_address() {
    on_worker(async {
        let (proxy, group) = proxy_from(&format!(
            "[[upstream]]\nname = 'a'\n{ONE_NAME}\nbalance = 'hash'\nhash-by = 'header:x-user'"
        ));
        let all = [server('a').await, server('b').await, server('c').await];
        let mut rounds = [Vec::new(), Vec::new()];
        for (round, addresses) in rounds.iter_mut().zip([&all[..], &all[1..]]) {
            group.addresses(0).replace(addresses.to_vec());
            for user in 0..60 {
                round.push(names(&proxy, &format!("X-User: {user}\r\n"), 1).await);
            }
        }
        assert_eq!(rounds[0].iter().collect::<BTreeSet<_>>().len(), 3);
        for (before, after) in rounds[0].iter().zip(&rounds[1]) {
            assert!(after != "a" && (before == "a" || before == after), "{rounds:?}");
        }
    });
}
