//! HTTP/3: what it shares with TCP, handshakes that wait, floods of handshakes, and the drain.

mod bad_clients;
mod padding;
mod streams;

use std::future::Future;
use std::time::Duration;

use hsm_bench_clients::http3;
use hsm_proxy::{ClientAuth, Config};
use rustls::pki_types::CertificateDer;
use tokio::net::UdpSocket;
use tokio::task::JoinHandle;

use crate::access_log::lines;
use crate::support::{self, Client, ClientCa, Signing, TEST_TIMEOUT, TestProxy, get};
use crate::upstream::{Behavior, Upstream};

const A: &str = "a.example";
const SLOW: &str = "slow.example";

fn config(sites: &[&[&str]]) -> Config {
    let mut config = support::config(sites);
    config.proxy.http3 = true;
    // Dropping the runtime kills the clients, possibly before they acknowledge their last response.
    // The proxy would wait for them until the drain timeout, so keep it short.
    config.timeouts.drain = Some(Duration::from_secs(2));
    config
}

/// Runs clients on other threads, so that they make progress while the test blocks on the proxy.
fn with_clients(test: impl Future<Output = ()>) {
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
    let with_timeout = async { tokio::time::timeout(2 * TEST_TIMEOUT, test).await };
    runtime.unwrap().block_on(with_timeout).expect("the test ends in time");
}

fn event(name: &str, count: usize) -> String {
    format!("hsm_proxy_quic_events_total{{event=\"{name}\"}} {count}\n")
}

fn in_background(
    proxy: &TestProxy,
    name: &'static str,
) -> JoinHandle<Result<String, http3::Error>> {
    let client = Client::new(proxy).over_quic();
    tokio::spawn(async move { client.connect(name).await?.get("/").await })
}

#[test]
fn sites_certificates_tickets_and_log_work_as_over_tcp() {
    let log = tempfile::NamedTempFile::new().unwrap();
    let mut config = config(&[&[A], &["*.b.example"]]);
    config.log.access = Some(log.path().to_owned());
    let proxy = TestProxy::start(config, Signing::Immediate);
    with_clients(async {
        let client = Client::new(&proxy).over_quic();
        for (name, site) in [(A, A), ("x.b.example", "*.b.example")] {
            for kind in ["full", "resumed"] {
                let connection = client.connect(name).await.unwrap();
                assert_eq!(connection.get("/page").await.unwrap(), format!("{kind} TLSv1.3"));
                let chain = connection.quic.peer_identity().unwrap();
                let chain: &Vec<CertificateDer<'_>> = chain.downcast_ref().unwrap();
                assert_eq!(&chain[0], proxy.certificate(site));
            }
        }
        assert_eq!(proxy.signatures(), 2);
        let error = client.connect("c.example").await.unwrap_err().to_string();
        assert!(error.contains("error 112"), "unrecognized_name: {error}");
        let other = Client::new(&proxy).alpn(&["hq-interop"]).over_quic();
        let error = other.connect(A).await.unwrap_err().to_string();
        assert!(error.contains("error 120"), "no_application_protocol: {error}");
        let connection = client.connect(A).await.unwrap();
        let head = connection.fetch(connection.request("HEAD", "/")).await.unwrap();
        assert_eq!((head.status().as_u16(), head.body().len()), (200, 0));
    });
    let line = &lines(log.path(), 5)[0];
    assert!(line.contains("HTTP/3") && line.contains(r#""target":"/page""#), "{line}");
    proxy.wait_for_metric(&event("connection", 5));
}

#[test]
fn alt_svc_is_sent_only_if_http3_is_enabled() {
    let alt_svc = |config: Config| {
        let proxy = TestProxy::start(config, Signing::Immediate);
        let response = get(&mut Client::new(&proxy).connect(A).unwrap(), A);
        let value = response.lines().find_map(|line| line.strip_prefix("alt-svc: "));
        value.map(|value| value.replace(&format!(":{}\"", proxy.address().port()), ":OWN\""))
    };
    assert_eq!(alt_svc(support::config(&[&[A]])), None);
    let mut config = config(&[&[A]]);
    assert_eq!(alt_svc(config.clone()).unwrap(), r#"h3=":OWN"; ma=300"#);
    config.proxy.http3_port = Some(443);
    assert_eq!(alt_svc(config).unwrap(), r#"h3=":443"; ma=300"#);
}

#[test]
fn a_site_that_requires_a_certificate_does_so_over_quic() {
    let ca = ClientCa::new();
    let mut config = config(&[&[A], &["open.example"]]);
    config.sites[0].client_auth = Some(ClientAuth::Require);
    config.sites[0].client_ca = Some(ca.file());
    let proxy = TestProxy::start(config, Signing::Immediate);
    with_clients(async {
        let alice = Client::new(&proxy).with_certificate(&ca.issue("alice", 1)).over_quic();
        let page = alice.connect(A).await.unwrap().get("/").await.unwrap();
        assert!(page.contains("x-client-cert-subject: CN=alice"), "{page}");
        assert!(in_background(&proxy, A).await.unwrap().is_err());
        let open = Client::new(&proxy).over_quic().connect("open.example").await.unwrap();
        let misdirected = open.fetch(http::Request::get("https://a.example/")).await.unwrap();
        assert_eq!(misdirected.status(), 421);
    });
}

#[test]
fn a_session_whose_client_certificate_has_expired_gets_an_alert_over_quic() {
    let ca = ClientCa::new();
    let mut config = config(&[&[A]]);
    config.sites[0].client_auth = Some(ClientAuth::Require);
    config.sites[0].client_ca = Some(ca.file());
    let proxy = TestProxy::start(config, Signing::Immediate);
    with_clients(async {
        let soon = std::time::SystemTime::now() + Duration::from_secs(3);
        let certificate = ca.issue_until("alice", 1, soon);
        let alice = Client::new(&proxy).with_certificate(&certificate).over_quic();
        for _ in 0..2 {
            alice.connect(A).await.unwrap().get("/").await.unwrap();
        }
        assert_eq!(proxy.signatures(), 1, "the second handshake is resumed");
        // The only way is to wait for the clock. X.509 counts whole seconds.
        while std::time::SystemTime::now() < soon + Duration::from_secs(1) {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        let error = match alice.connect(A).await {
            Ok(connection) => connection.quic.closed().await.to_string(),
            Err(error) => error.to_string(),
        };
        // If the alert arrives while HTTP/3 starts, h3 prints QUIC's code for it: 0x100 + 45.
        let is_expired = error.contains("error 45") || error.ends_with("0x12d");
        assert!(is_expired, "certificate_expired: {error}");
    });
}

#[test]
fn a_client_whose_ca_has_no_list_is_refused_over_every_transport() {
    let [ca, namesake] = [ClientCa::new(), ClientCa::new()];
    for (lists, is_served) in [(vec![&namesake], false), (vec![&namesake, &ca], true)] {
        let mut config = config(&[&[A]]);
        config.sites[0].client_auth = Some(ClientAuth::Request);
        config.sites[0].client_ca = Some(ca.file());
        config.sites[0].client_crl = lists.iter().map(|ca| ca.revoke(&[])).collect();
        let proxy = TestProxy::start(config, Signing::Immediate);
        let alice = || Client::new(&proxy).with_certificate(&ca.issue("alice", 1));
        for version in rustls::ALL_VERSIONS {
            let client = alice().versions(&[version]);
            // The second attempt uses any ticket from the first.
            for _ in 0..2 {
                let response = client.connect(A).and_then(|mut connection| connection.probe());
                assert_eq!(response.is_ok(), is_served, "{version:?}");
            }
        }
        with_clients(async {
            let client = alice().over_quic();
            let page = async { client.connect(A).await.ok()?.get("/").await.ok() };
            assert_eq!(page.await.is_some(), is_served);
        });
    }
}

#[test]
fn pending_signatures_delay_no_other_handshake_or_request() {
    let mut config = config(&[&[SLOW], &[A]]);
    config.proxy.workers = 1;
    let proxy = TestProxy::start(config, Signing::WhenReleased { site: SLOW });
    with_clients(async {
        let slow: Vec<_> = (0..20).map(|_| in_background(&proxy, SLOW)).collect();
        proxy.wait_for_signatures(8);
        proxy.wait_for_metric("hsm_proxy_signing_queue 12\n");
        for _ in 0..20 {
            in_background(&proxy, A).await.unwrap().unwrap();
        }
        assert!(!slow.iter().any(JoinHandle::is_finished));
        proxy.release();
        for client in slow {
            client.await.unwrap().unwrap();
        }
    });
    assert_eq!(proxy.signatures(), 40, "a client that repeats its packets costs no signature");
}

#[test]
fn a_client_with_a_retry_leaves_the_queue_when_it_falls_silent() {
    let mut config = config(&[&[SLOW]]);
    config.limits.signatures_per_site = 1;
    let proxy = TestProxy::start(config, Signing::WhenReleased { site: SLOW });
    let first = proxy.connect_in_background(SLOW);
    proxy.wait_for_signatures(1);
    let connect = || {
        let client = Client::new(&proxy).with_unsupported_key_share().over_quic();
        tokio::spawn(async move { client.connect(SLOW).await?.get("/").await })
    };
    // The end of its runtime silences this client.
    with_clients(async {
        connect();
        proxy.wait_for_metric("hsm_proxy_signing_queue 1\n");
    });
    proxy.wait_for_metric("hsm_proxy_signing_queue 0\n");
    with_clients(async {
        let patient = connect();
        proxy.wait_for_metric("hsm_proxy_signing_queue 1\n");
        proxy.release();
        patient.await.unwrap().unwrap();
    });
    first.join().unwrap().unwrap();
    assert_eq!(proxy.signatures(), 2);
}

#[test]
fn a_key_that_fails_ends_the_handshake_with_internal_error() {
    let proxy = TestProxy::start(config(&[&[A]]), Signing::Never);
    with_clients(async {
        let error = in_background(&proxy, A).await.unwrap().unwrap_err().to_string();
        assert!(error.ends_with("error 80"), "the error must have no reason phrase: {error}");
    });
    proxy.wait_for_metric("hsm_proxy_handshakes_total{result=\"no-signature\"} 1\n");
    proxy.wait_for_metric("hsm_proxy_connections 0\n");
}

#[test]
fn a_full_queue_refuses_the_connection_without_an_alert() {
    let mut config = config(&[&[SLOW]]);
    (config.limits.signatures_per_site, config.limits.signature_queue) = (1, 0);
    let proxy = TestProxy::start(config, Signing::WhenReleased { site: SLOW });
    with_clients(async {
        let first = in_background(&proxy, SLOW);
        proxy.wait_for_signatures(1);
        let error = in_background(&proxy, SLOW).await.unwrap().unwrap_err().to_string();
        assert!(error.contains("refused"), "{error}");
        proxy.release();
        first.await.unwrap().unwrap();
    });
    proxy.wait_for_metric("hsm_proxy_handshakes_total{result=\"signing-budget\"} 1\n");
}

#[test]
fn handshake_flood_triggers_retry_and_then_refusal() {
    let mut config = config(&[&[SLOW]]);
    (config.proxy.workers, config.limits.quic_retry_above, config.limits.handshakes) = (1, 2, 6);
    let proxy = TestProxy::start(config, Signing::WhenReleased { site: SLOW });
    with_clients(async {
        let mut waiting = Vec::new();
        for count in 1..=6 {
            waiting.push(in_background(&proxy, SLOW));
            proxy.wait_for_signatures(count);
            assert_eq!(proxy.metrics().contains(&event("retry", 0)), count <= 2);
        }
        let error = in_background(&proxy, SLOW).await.unwrap().unwrap_err().to_string();
        assert!(error.contains("refused"), "{error}");
        proxy.release();
        for client in waiting {
            client.await.unwrap().unwrap();
        }
    });
    assert_eq!(proxy.signatures(), 6);
}

#[test]
fn limits_for_a_client_count_both_transports() {
    let mut config = config(&[&[A]]);
    (config.proxy.workers, config.limits.connections_per_ip) = (1, 2);
    let proxy = TestProxy::start(config, Signing::Immediate);
    let _tcp = Client::new(&proxy).connect(A).unwrap();
    with_clients(async {
        let second = Client::new(&proxy).over_quic().connect(A).await.unwrap();
        second.get("/").await.unwrap();
        for _ in 0..5 {
            assert!(in_background(&proxy, A).await.unwrap().is_err());
        }
        second.get("/").await.unwrap();
    });
    assert_eq!(proxy.signatures(), 3, "only the first refused handshake is signed");
}

#[test]
fn connections_survive_migration() {
    let mut config = config(&[&[A]]);
    config.proxy.workers = 4;
    let proxy = TestProxy::start(config, Signing::Immediate);
    with_clients(async {
        for _ in 0..8 {
            let client = Client::new(&proxy).over_quic();
            let connection = client.connect(A).await.unwrap();
            for _ in 0..2 {
                connection.get("/").await.unwrap();
                connection.get("/").await.unwrap();
                client.migrate().unwrap();
            }
            connection.get("/").await.unwrap();
        }
    });
    proxy.wait_for_metric(&event("migration", 16));
    assert_eq!(proxy.signatures(), 8);
}

#[test]
fn truncated_response_resets_the_stream() {
    let upstream = Upstream::start(Behavior::Truncated);
    let mut config = config(&[&[A]]);
    config.sites[0].to = upstream.url().parse().unwrap();
    let proxy = TestProxy::start(config, Signing::Immediate);
    with_clients(async {
        let error = in_background(&proxy, A).await.unwrap().unwrap_err().to_string();
        assert!(error.contains("H3_INTERNAL_ERROR"), "{error}");
    });
}

#[test]
fn client_that_never_reads_causes_backpressure_and_times_out() {
    let upstream = Upstream::start(Behavior::Endless);
    let mut config = config(&[&[A]]);
    config.sites[0].to = upstream.url().parse().unwrap();
    config.timeouts.stall = Duration::from_millis(300);
    config.timeouts.upstream_response = Duration::from_secs(2);
    let proxy = TestProxy::start(config, Signing::Immediate);
    with_clients(async {
        let connection = Client::new(&proxy).over_quic().connect(A).await.unwrap();
        let mut stream = connection.begin(connection.request("GET", "/")).await.unwrap();
        stream.finish().await.unwrap();
        upstream.wait_for(|counts| counts.reset == 1);
        assert!(upstream.sent() < 64 << 20, "{} bytes", upstream.sent());
    });
}

#[test]
fn idle_timeout_and_shutdown_close_connections_gracefully() {
    for stops in [false, true] {
        let mut config = config(&[&[A]]);
        if !stops {
            config.timeouts.idle = Duration::from_millis(300);
        }
        let mut proxy = TestProxy::start(config, Signing::Immediate);
        with_clients(async {
            let connection = Client::new(&proxy).over_quic().connect(A).await.unwrap();
            connection.get("/").await.unwrap();
            if stops {
                proxy.stop();
            }
            assert_eq!(bad_clients::closed_with(&connection.quic).await, 0x100, "H3_NO_ERROR");
        });
    }
}

#[test]
fn late_packets_of_a_closed_connection_cause_a_reset_only_after_it_has_drained() {
    let proxy = TestProxy::start(config(&[&[A]]), Signing::Immediate);
    with_clients(async {
        let outer = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let inner = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        inner.connect(proxy.address()).await.unwrap();
        let client = Client::new(&proxy).at(outer.local_addr().unwrap()).over_quic();
        let mut last = Vec::new();
        let relay = async {
            let mut up = [0; 1500];
            let mut down = [0; 1500];
            let mut peer = None;
            loop {
                tokio::select! {
                    Ok((length, from)) = outer.recv_from(&mut up) => {
                        peer = Some(from);
                        last = up[..length].to_vec();
                        inner.send(&last).await.unwrap();
                    }
                    Ok(length) = inner.recv(&mut down) => {
                        outer.send_to(&down[..length], peer.unwrap()).await.unwrap();
                    }
                }
            }
        };
        let exchange = async {
            let connection = client.connect(A).await.unwrap();
            connection.get("/").await.unwrap();
            connection.quic.close(0x100_u32.into(), b"");
            // The packets are counted when the connection's state is freed.
            while proxy.metrics().contains("hsm_proxy_quic_sent_packets_total 0\n") {
                tokio::task::yield_now().await;
            }
        };
        tokio::select! {
            () = exchange => {}
            () = relay => {}
        }
        // A reset is shorter than the packet that causes it.
        last.resize(100, 0);
        loop {
            inner.send(&last).await.unwrap();
            if !proxy.metrics().contains(&event("stateless-reset", 0)) {
                break;
            }
            tokio::task::yield_now().await;
        }
        // A connection counts as open until it has drained.
        assert!(proxy.metrics().contains("hsm_proxy_connections 0\n"));
    });
}

#[test]
fn error_names_the_udp_port_in_use() {
    let mut config = config(&[&[A]]);
    let taken = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    config.proxy.listen = vec![taken.local_addr().unwrap()];
    let error = TestProxy::try_start(config, Signing::Immediate).err().unwrap().to_string();
    assert!(error.contains(&taken.local_addr().unwrap().to_string()), "{error}");
}
