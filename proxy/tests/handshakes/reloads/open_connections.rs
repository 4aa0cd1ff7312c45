//! Reloads reach the next request on open connections, and disturb nothing that is in progress.

use std::time::Duration;

use hsm_proxy::{ClientAuth, Config, MinTls, PassthroughSettings};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use super::{A, B};
use crate::http2::{self, DATA, GOAWAY, RawClient};
use crate::support::http::{HttpConnection, VERSIONS, Version, block_on};
use crate::support::{self, Client, ClientCa, ScriptedUpstream, Signing, TestProxy};

const OK: &str = "HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok";

/// Only a reload can close a connection during a test. If it wrongly starts a drain, requests are
/// cut off at once.
fn config() -> Config {
    let mut config = support::config(&[&[A], &[B]]);
    config.proxy.http3 = true;
    config.proxy.workers = 1;
    config.timeouts.header = Duration::from_secs(600);
    config.timeouts.idle = Duration::from_secs(600);
    config.timeouts.drain = Some(Duration::ZERO);
    config
}

fn reload_with(proxy: &TestProxy, change: impl FnOnce(&mut Config)) {
    let mut config = proxy.config();
    change(&mut config);
    proxy.reload(&config).unwrap();
}

/// Returns a connection that has completed one request.
async fn used_connection(client: Client, version: Version) -> HttpConnection {
    let mut connection = HttpConnection::open(client, version, A).await;
    connection.get().await;
    connection
}

/// Starts a proxy whose first site forwards to `upstream`.
fn forwarding_to(upstream: &ScriptedUpstream) -> TestProxy {
    let mut config = config();
    config.sites[0].to = upstream.to.clone();
    TestProxy::start(config, Signing::Immediate)
}

#[test]
fn the_next_request_goes_to_the_new_upstream() {
    block_on(async {
        let mut upstreams = [ScriptedUpstream::start().await, ScriptedUpstream::start().await];
        let proxy = forwarding_to(&upstreams[0]);
        let mut connections = Vec::new();
        for version in VERSIONS {
            connections.push(HttpConnection::open(Client::new(&proxy), version, A).await);
        }
        for round in 1..=12 {
            let [even, odd] = &mut upstreams;
            let (new, old) = if round % 2 == 0 { (even, odd) } else { (odd, even) };
            reload_with(&proxy, |config| config.sites[0].to = new.to.clone());
            for (connection, version) in connections.iter_mut().zip(VERSIONS) {
                tokio::select! {
                    (body, _) = async { tokio::join!(connection.get(), new.answer(OK)) } => {
                        assert_eq!(body, "ok");
                    }
                    _ = old.request() => panic!("{version:?} used the old upstream"),
                }
            }
        }
        proxy.wait_for_metric("hsm_proxy_generations 1\n");
    });
}

#[test]
fn no_request_is_lost_to_concurrent_reloads() {
    let proxy = TestProxy::start(config(), Signing::Immediate);
    block_on(async {
        for version in VERSIONS {
            let mut connection = used_connection(Client::new(&proxy), version).await;
            let requests = tokio::spawn(async move {
                for _ in 0..100 {
                    connection.get().await;
                }
            });
            while !requests.is_finished() {
                reload_with(&proxy, |_| {});
            }
            requests.await.unwrap();
        }
    });
}

#[test]
fn requests_in_flight_survive_any_reloads_and_keep_no_configuration() {
    block_on(async {
        let mut upstream = ScriptedUpstream::start().await;
        let proxy = forwarding_to(&upstream);
        let mut in_flight = Vec::new();
        for version in VERSIONS {
            // One request waits for the head of its response, and one for the rest of the body.
            for sent in [0, OK.len() - 1] {
                let mut connection = HttpConnection::open(Client::new(&proxy), version, A).await;
                let response = tokio::spawn(async move { connection.get().await });
                let mut exchange = upstream.request().await;
                exchange.send(&OK[..sent]).await;
                in_flight.push((exchange, &OK[sent..], response));
            }
        }
        for round in 0..12 {
            reload_with(&proxy, |config| {
                config.limits.headers += round % 3;
                config.sites.drain(..usize::from(round > 6));
            });
            proxy.wait_for_metric("hsm_proxy_generations 1\n");
        }
        for (mut exchange, rest, response) in in_flight {
            exchange.send(rest).await;
            assert_eq!(response.await.unwrap(), "ok");
        }
    });
}

async fn assert_relays(client: &mut (impl AsyncRead + AsyncWrite + Unpin), server: &mut TcpStream) {
    client.write_all(b"?").await.unwrap();
    client.flush().await.unwrap();
    assert_eq!(server.read_u8().await.unwrap(), b'?');
    server.write_all(b"!").await.unwrap();
    assert_eq!(client.read_u8().await.unwrap(), b'!');
}

#[test]
fn tunnels_survive_any_reloads_and_keep_no_configuration() {
    block_on(async {
        let mut upstream = ScriptedUpstream::start().await;
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let passthrough = PassthroughSettings {
            host: vec!["passed.example".parse().unwrap()],
            to: format!("tcp://{}", listener.local_addr().unwrap()).parse().unwrap(),
            proxy_protocol: None,
        };
        let proxy = forwarding_to(&upstream);
        let mut tunnels = Vec::new();
        for round in 0..12 {
            reload_with(&proxy, |config| config.passthroughs.push(passthrough.clone()));
            let hello = Client::new(&proxy).hello("passed.example");
            hello.set_nonblocking(true).unwrap();
            let (mut server, _) = listener.accept().await.unwrap();
            let mut record = [0; 5];
            server.read_exact(&mut record).await.unwrap();
            let length = u16::from_be_bytes([record[3], record[4]]);
            server.read_exact(&mut vec![0; length.into()]).await.unwrap();

            // The upgrade succeeds although the connection's limits are outdated by then.
            let mut websocket = Client::new(&proxy).connect_async(A).await;
            reload_with(&proxy, |config| config.limits.headers += 1 + round);
            let request = "GET / HTTP/1.1\r\nHost: a.example\r\n";
            let upgrade = "connection: upgrade\r\nupgrade: websocket\r\n\r\n";
            websocket.write_all(format!("{request}{upgrade}").as_bytes()).await.unwrap();
            let mut exchange = upstream.request().await;
            exchange.send(&format!("HTTP/1.1 101 Switching Protocols\r\n{upgrade}")).await;
            let mut head = String::new();
            while !head.ends_with("\r\n\r\n") {
                head.push(websocket.read_u8().await.unwrap().into());
            }
            assert!(head.contains("connection: upgrade\r\n"), "{head}");
            tunnels.push((TcpStream::from_std(hello).unwrap(), server, websocket, exchange.stream));
        }
        reload_with(&proxy, |config| drop(config.sites.remove(0)));
        proxy.wait_for_metric("hsm_proxy_generations 1\n");
        for (client, server, websocket, websocket_server) in &mut tunnels {
            assert_relays(client, server).await;
            assert_relays(websocket, websocket_server).await;
        }
    });
}

#[test]
fn new_limits_apply_at_once_and_end_the_connection_gracefully() {
    let proxy = TestProxy::start(config(), Signing::Immediate);
    block_on(async {
        let mut http1 = used_connection(Client::new(&proxy), Version::Http1).await;
        let http2 = used_connection(Client::new(&proxy), Version::Http2).await;
        let http3 = used_connection(Client::new(&proxy), Version::Http3).await;
        let mut limited = used_connection(Client::new(&proxy), Version::Http1).await;
        reload_with(&proxy, |config| config.limits.requests_per_ip = "1/h".parse().ok());
        http2.closed().await;
        http3.closed().await;
        // An idle HTTP/1 connection stays open, because a request may be in transit.
        let response = http1.begin("GET", "/").await.unwrap();
        assert_eq!(response.status(), 200);
        assert_eq!(response.headers()["connection"], "close");
        response.into_body().text().await;
        http1.closed().await;
        assert_eq!(limited.begin("GET", "/").await.unwrap().status(), 429);
    });
}

#[test]
fn a_connection_is_closed_if_its_handshake_would_be_refused() {
    let ca = ClientCa::new();
    let proxy = TestProxy::start(config(), Signing::Immediate);
    let changes: [&dyn Fn(&mut Config); 4] = [
        &|config| drop(config.sites.remove(0)),
        &|config| {
            config.sites.remove(0);
            config.tls.default_site = B.parse().ok();
        },
        &|config| {
            let host = config.sites.remove(0).host;
            let to = "tcp://127.0.0.1:1".parse().unwrap();
            config.passthroughs.push(PassthroughSettings { host, to, proxy_protocol: None });
        },
        &|config| {
            config.sites[0].client_auth = Some(ClientAuth::Require);
            config.sites[0].client_ca = Some(ca.file());
        },
    ];
    block_on(async {
        let mut other_site = HttpConnection::open(Client::new(&proxy), Version::Http2, B).await;
        for change in changes {
            reload_with(&proxy, |_| {});
            let mut connections = Vec::new();
            for version in VERSIONS {
                connections.push(used_connection(Client::new(&proxy), version).await);
            }
            reload_with(&proxy, change);
            for connection in connections {
                connection.closed().await;
            }
            other_site.get().await;
        }
    });
}

#[test]
fn a_higher_minimum_version_closes_only_older_connections() {
    let proxy = TestProxy::start(config(), Signing::Immediate);
    block_on(async {
        for version in [Version::Http1, Version::Http2] {
            reload_with(&proxy, |_| {});
            let old =
                used_connection(Client::new(&proxy).versions(&[&rustls::version::TLS12]), version)
                    .await;
            let mut new = used_connection(Client::new(&proxy), version).await;
            reload_with(&proxy, |config| config.sites[0].min_tls = Some(MinTls::Tls13));
            old.closed().await;
            new.get().await;
        }
    });
}

#[test]
fn a_new_revocation_list_closes_only_the_connections_of_revoked_clients() {
    let ca = ClientCa::new();
    let mut config = config();
    config.sites[0].client_auth = Some(ClientAuth::Require);
    config.sites[0].client_ca = Some(ca.file());
    let proxy = TestProxy::start(config, Signing::Immediate);
    let client = |name, serial| Client::new(&proxy).with_certificate(&ca.issue(name, serial));
    block_on(async {
        for version in VERSIONS {
            reload_with(&proxy, |_| {});
            let mut alice = used_connection(client("alice", 1), version).await;
            let bob = used_connection(client("bob", 2), version).await;
            reload_with(&proxy, |config| config.sites[0].client_crl = vec![ca.revoke(&[2])]);
            bob.closed().await;
            assert!(alice.get().await.contains("CN=alice"), "{version:?}");

            // The certificate can't be verified while the site has no CA.
            reload_with(&proxy, |config| {
                (config.sites[0].client_auth, config.sites[0].client_ca) = (None, None);
            });
            assert!(!alice.get().await.contains("client-cert"), "{version:?}");
            reload_with(&proxy, |_| {});
            assert!(alice.get().await.contains("CN=alice"), "{version:?}");
            reload_with(&proxy, |config| config.sites[0].client_names = vec!["bob".to_owned()]);
            alice.closed().await;
        }
    });
}

#[test]
fn a_client_that_ignores_goaway_is_held_to_the_new_policy() {
    let ca = ClientCa::new();
    let proxy = TestProxy::start(config(), Signing::Immediate);
    let mut client = RawClient::connect(&proxy, &[]);
    let mut streams = (1..).step_by(2);
    let mut get = |client: &mut RawClient| {
        let stream = streams.next().unwrap();
        client.send(&http2::get(stream)).unwrap();
        loop {
            let frame = client.receive().unwrap();
            if (frame.kind, frame.stream) == (DATA, stream) {
                return String::from_utf8(frame.payload).unwrap();
            }
        }
    };
    let ask_for_certificates = |auth| {
        reload_with(&proxy, |config| {
            config.sites[0].client_auth = Some(auth);
            config.sites[0].client_ca = Some(ca.file());
        });
    };
    assert_eq!(get(&mut client), "full TLSv1.3");
    ask_for_certificates(ClientAuth::Request);
    assert!(client.wait_for_frame(GOAWAY));
    assert!(get(&mut client).starts_with("x-client-cert-verified: NONE"));
    ask_for_certificates(ClientAuth::Require);
    assert!(get(&mut client).starts_with("421 "));
}

#[test]
fn a_handshake_that_overlaps_a_reload_is_checked_against_the_new_policy() {
    let ca = ClientCa::new();
    let proxy = TestProxy::start(config(), Signing::WhenReleased { site: A });
    block_on(async {
        let connecting = tokio::spawn(HttpConnection::open(Client::new(&proxy), Version::Http1, A));
        proxy.wait_for_signatures(1);
        reload_with(&proxy, |config| {
            config.sites[0].client_auth = Some(ClientAuth::Require);
            config.sites[0].client_ca = Some(ca.file());
        });
        proxy.release();
        // On a slow machine, the proxy may close the connection before the request arrives.
        let response = connecting.await.unwrap().begin("GET", "/").await;
        assert!(response.ok().is_none_or(|response| response.status() == 421));
    });
}
