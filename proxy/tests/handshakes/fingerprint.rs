//! `$ssl_ja4` over TCP and QUIC. The unit tests have the specification's examples.

use std::time::Duration;

use bytes::Bytes;
use hsm_proxy::Config;
use http::Request;

use crate::access_log::lines;
use crate::support::http::{HttpConnection, Version, block_on};
use crate::support::{Client, ScriptedUpstream, Signing, TestProxy, config};

const A: &str = "a.example";
const OK: &str = "HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n";

/// Returns the configuration of a site that has these further lines.
fn site(to: &str, lines: &str) -> Config {
    let text = format!("[[site]]\nhost = '{A}'\ncert = 'p256'\nto = '{to}'\n{lines}");
    let mut parsed = Config::parse(&text).unwrap();
    let mut usual = config(&[&[A]]);
    parsed.sites[0].cert = usual.sites.remove(0).cert;
    parsed.proxy = usual.proxy;
    parsed.proxy.http3 = true;
    parsed.timeouts.drain = Some(Duration::ZERO);
    parsed
}

#[test]
fn records_and_retries_do_not_change_the_fingerprint() {
    let proxy = TestProxy::start(site("respond:200", "body = '$ssl_ja4'"), Signing::Immediate);
    block_on(async {
        for (version, transport, protocol) in
            [(Version::Http1, 't', "00"), (Version::Http2, 't', "h2"), (Version::Http3, 'q', "h3")]
        {
            let ja4 = async |client| HttpConnection::open(client, version, A).await.get().await;
            let usual = ja4(Client::new(&proxy)).await;
            assert!(usual.starts_with(&format!("{transport}13d")), "{usual}");
            assert_eq!((&usual[8..10], usual.len()), (protocol, 36));
            assert_eq!(ja4(Client::new(&proxy).in_small_records()).await, usual);
            assert_eq!(ja4(Client::new(&proxy).with_unsupported_key_share()).await, usual);
            assert_ne!(ja4(Client::new(&proxy).suites("AES")).await[11..23], usual[11..23]);
        }
    });
}

#[test]
fn the_log_and_a_rate_limit_each_turn_it_on() {
    let log = tempfile::NamedTempFile::new().unwrap();
    let logging = format!("[log]\naccess = {:?}\nfields = ['ja4: $ssl_ja4']", log.path());
    let route = format!("[[route]]\nsite = '{A}'\npath = '/'\n");
    let limit = format!("{route}rate-limits = [{{ rate = '1/h', key = '$ssl_ja4' }}]");
    block_on(async {
        let status = async |client| {
            let mut connection = HttpConnection::open(client, Version::Http2, A).await;
            connection.begin("GET", "/").await.unwrap().status()
        };
        let proxy = TestProxy::start(site("respond:200", &logging), Signing::Immediate);
        assert_eq!(status(Client::new(&proxy)).await, 200);
        let line = &lines(log.path(), 1)[0];
        assert!(line.contains(r#""ja4":"t13d"#), "{line}");

        let proxy = TestProxy::start(site("respond:200", &limit), Signing::Immediate);
        assert_eq!(status(Client::new(&proxy)).await, 200);
        assert_eq!(status(Client::new(&proxy)).await, 429);
        assert_eq!(status(Client::new(&proxy).suites("AES")).await, 200);
    });
}

/// The setting is the manual's example.
#[test]
fn a_forged_header_is_replaced_also_on_a_connection_from_before_the_reload() {
    let manual = include_str!("../../../docs/routes.md");
    let example = manual.lines().find(|line| line.contains("X-JA4: $ssl_ja4")).unwrap();
    block_on(async {
        let mut upstream = ScriptedUpstream::start().await;
        let to = upstream.url();
        let proxy = TestProxy::start(site(&to, ""), Signing::Immediate);
        let earlier = HttpConnection::open(Client::new(&proxy), Version::Http2, A).await;
        let mut edited = proxy.config();
        edited.sites[0].add_request_headers =
            site(&to, example).sites.remove(0).add_request_headers;
        proxy.reload(&edited).unwrap();
        let later = HttpConnection::open(Client::new(&proxy), Version::Http2, A).await;
        for (mut connection, count) in [(earlier, 0), (later, 1)] {
            let request = Request::get(format!("https://{A}/"));
            let request = request.header("x-ja4", "forged").header("x_ja4", "forged");
            let request = request.body(Bytes::new()).unwrap();
            let (response, head) = tokio::join!(connection.send(request), upstream.answer(OK));
            assert_eq!(response.unwrap().status(), 200);
            assert!(!head.contains("forged"), "{head}");
            assert_eq!(head.matches("x-ja4: t13d").count(), count, "{head}");
        }
    });
}
