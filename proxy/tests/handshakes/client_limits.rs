//! Limits for each client: connections, new connections and requests.

use std::io::Read;
use std::net::TcpStream;
use std::time::Duration;

use hsm_proxy::ForwardedAddress;

use crate::support::{Client, Signing, TestProxy, config, get, request};

fn is_closed_at_once(proxy: &TestProxy) -> bool {
    let mut stream = TcpStream::connect(proxy.address()).unwrap();
    stream.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
    matches!(stream.read(&mut [0; 1]), Ok(0))
}

#[test]
fn connections_per_ip_are_limited() {
    let mut config = config(&[&["a.example"]]);
    config.limits.connections_per_ip = 3;
    let proxy = TestProxy::start(config.clone(), Signing::Immediate);
    let client = Client::new(&proxy);
    let mut held: Vec<_> = (0..3).map(|_| client.connect("a.example").unwrap()).collect();
    for _ in 0..5 {
        assert!(is_closed_at_once(&proxy));
    }
    proxy.wait_for_metric("hsm_proxy_refused_connections_total{reason=\"connections-per-ip\"} 5\n");
    assert!(
        get(&mut held[0], "a.example").starts_with("HTTP/1.1 200"),
        "existing connections stay open"
    );
    held.clear();
    proxy.wait_for_metric("hsm_proxy_connections 0\n");
    held.push(client.connect("a.example").unwrap());

    config = proxy.config();
    config.limits.exempt = vec!["127.0.0.0/8".parse().unwrap()];
    proxy.reload(&config).unwrap();
    held.extend((0..9).map(|_| client.connect("a.example").unwrap()));
}

#[test]
fn new_connections_per_ip_are_rate_limited() {
    let mut config = config(&[&["a.example"]]);
    config.limits.new_connections_per_ip = Some("2/h".parse().unwrap());
    let proxy = TestProxy::start(config, Signing::Immediate);
    for _ in 0..2 {
        Client::new(&proxy).connect("a.example").unwrap();
    }
    assert!(is_closed_at_once(&proxy));
    proxy.wait_for_metric(
        "hsm_proxy_refused_connections_total{reason=\"new-connections-per-ip\"} 1\n",
    );
}

#[test]
fn request_rates_per_ip_and_per_site_apply_across_workers() {
    let mut config = config(&[&["a.example"], &["b.example"]]);
    config.limits.requests_per_ip = Some("5/h".parse().unwrap());
    config.sites[1].max_requests = Some("2/m".parse().unwrap());
    let proxy = TestProxy::start(config, Signing::Immediate);
    let status = |name: &str| {
        let response = get(&mut Client::new(&proxy).connect(name).unwrap(), name);
        (response[9..12].to_owned(), response.to_lowercase())
    };
    for expected in ["200", "200", "429"] {
        let (status, response) = status("b.example");
        assert_eq!(status, expected);
        let wait =
            response.split("retry-after: ").nth(1).map(|rest| rest.split('\r').next().unwrap());
        assert_eq!(
            wait.map(|seconds| seconds.parse::<u32>().unwrap() <= 30),
            (status == "429").then_some(true)
        );
    }
    // Each request counts for the client, even the one that the other site has refused.
    for expected in ["200", "200", "429", "429"] {
        assert_eq!(status("a.example").0, expected);
    }
    let pipelined = "GET / HTTP/1.1\r\nHost: a.example\r\n\r\n".repeat(2)
        + "GET / HTTP/1.1\r\nHost: a.example\r\nConnection: close\r\n\r\n";
    let responses = request(&mut Client::new(&proxy).connect("a.example").unwrap(), &pipelined);
    assert_eq!(responses.matches("HTTP/1.1 429").count(), 3, "{responses}");
}

#[test]
fn rate_limits_cover_plain_http_and_survive_a_reload() {
    let mut config = config(&[&["a.example"], &["b.example"]]);
    config.limits.requests_per_ip = Some("3/h".parse().unwrap());
    config.sites[0].max_requests = Some("2/h".parse().unwrap());
    config.proxy.redirect_listen = vec![([127, 0, 0, 1], 0).into()];
    let proxy = TestProxy::start(config, Signing::Immediate);
    let status = || {
        get(&mut Client::new(&proxy).connect("a.example").unwrap(), "a.example")[9..12].to_owned()
    };
    assert_eq!([status(), status()], ["200", "200"]);
    let plain = |requests: usize| {
        let mut stream = TcpStream::connect(proxy.plain.unwrap()).unwrap();
        let head = "GET / HTTP/1.1\r\nHost: b.example\r\nX-Forwarded-For: 127.0.0.2\r\n";
        let kept = format!("{head}\r\n").repeat(requests - 1);
        let all = format!("{kept}{head}Connection: close\r\n\r\n");
        std::io::Write::write_all(&mut stream, all.as_bytes()).unwrap();
        let mut responses = String::new();
        stream.read_to_string(&mut responses).unwrap();
        responses
    };
    let responses = plain(3);
    assert_eq!(responses.matches("HTTP/1.1 301").count(), 1, "{responses}");
    assert_eq!(responses.matches("HTTP/1.1 429").count(), 2, "{responses}");

    let mut config = proxy.config();
    config.limits.requests_per_ip = None;
    proxy.reload(&config).unwrap();
    assert_eq!(status(), "429", "the site's rate limit survives the reload");
    config.sites[0].max_requests = Some("3/h".parse().unwrap());
    proxy.reload(&config).unwrap();
    assert_eq!(status(), "200", "a changed rate resets the limit");

    config.limits.requests_per_ip = Some("1/h".parse().unwrap());
    config.proxy.accept_forwarded_from = vec!["127.0.0.0/8".parse().unwrap()];
    config.proxy.forwarded_address = ForwardedAddress::Last;
    proxy.reload(&config).unwrap();
    let responses = plain(3);
    assert_eq!(responses.matches("HTTP/1.1 429").count(), 2, "{responses}");
}
