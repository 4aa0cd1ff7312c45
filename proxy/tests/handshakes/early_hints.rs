//! Early Hints from each kind of upstream connection to HTTP/2 and HTTP/3 clients.

use std::future::poll_fn;
use std::time::Duration;

use bytes::Bytes;
use hsm_bench_clients::http3::{self, raw};
use hsm_proxy::Config;
use http::{Request, Response, StatusCode};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;

use crate::support::http::{Version, block_on};
use crate::support::{Client, ScriptedUpstream, Signing, TestProxy, config};

const A: &str = "a.example";
const VERSIONS: [Version; 2] = [Version::Http2, Version::Http3];
const OK: &str = "HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n";

/// Upstream settings for the proxy's own HTTP/1 client, and for hyper's.
const HTTP1_CLIENTS: [&str; 2] = ["", "keep-header-case = true"];

/// Starts a proxy with these further lines for its upstream and for its site.
fn proxy(to: &str, upstream: &str, site: &str) -> TestProxy {
    let text = format!(
        "[[upstream]]\nname = 'app'\nservers = ['{to}']\n{upstream}\n\
         [[site]]\nhost = '{A}'\ncert = 'p256'\nto = 'app'\n{site}"
    );
    let mut config = Config { proxy: config(&[]).proxy, ..Config::parse(&text).unwrap() };
    config.sites[0].cert = crate::support::config(&[&[A]]).sites.remove(0).cert;
    config.proxy.workers = 1;
    config.proxy.http3 = true;
    config.timeouts.drain = Some(Duration::ZERO);
    TestProxy::start(config, Signing::Immediate)
}

fn hint(headers: &str) -> String {
    format!("HTTP/1.1 103 Early Hints\r\n{headers}\r\n\r\n")
}

/// Returns the first stream of the next HTTP/2 connection.
async fn accept_http2(listener: &TcpListener) -> h2::server::SendResponse<Bytes> {
    let stream = listener.accept().await.unwrap().0;
    let mut server = h2::server::handshake(stream).await.unwrap();
    let respond = server.accept().await.unwrap().unwrap().1;
    tokio::spawn(async move { while let Some(Ok(_)) = server.accept().await {} });
    respond
}

/// A GET on a connection of its own.
enum Get {
    Http2(h2::client::ResponseFuture),
    Http3(Box<http3::Stream>, #[expect(dead_code, reason = "keeps it open")] http3::Connection),
}

impl Get {
    async fn send(proxy: &TestProxy, version: Version, path: &str) -> Self {
        Self::send_with(proxy, version, path, ("sec-fetch-mode", "navigate")).await
    }

    async fn send_with(
        proxy: &TestProxy,
        version: Version,
        path: &str,
        header: (&str, &str),
    ) -> Self {
        let request = Request::get(format!("https://{A}{path}")).header(header.0, header.1);
        if version == Version::Http3 {
            let connection = Client::new(proxy).over_quic().connect(A).await.unwrap();
            let mut stream = connection.begin(request).await.unwrap();
            stream.finish().await.unwrap();
            return Self::Http3(Box::new(stream), connection);
        }
        let io = Client::new(proxy).alpn(&["h2"]).connect_async(A).await;
        let (mut sender, driver) = h2::client::handshake(io).await.unwrap();
        tokio::spawn(driver);
        Self::Http2(sender.send_request(request.body(()).unwrap(), true).unwrap().0)
    }

    /// Returns the next head: the headers of a hint, or the status of the final response.
    async fn next(&mut self) -> String {
        let head = match self {
            Self::Http2(response) => match poll_fn(|cx| response.poll_informational(cx)).await {
                Some(interim) => interim.unwrap(),
                None => response.await.unwrap().map(drop),
            },
            Self::Http3(stream, _) => stream.recv_response().await.unwrap(),
        };
        if head.status() != StatusCode::EARLY_HINTS {
            return head.status().as_str().to_owned();
        }
        let line =
            |(name, value): (_, &http::HeaderValue)| format!("{name}: {}", value.to_str().unwrap());
        head.headers().iter().map(line).collect::<Vec<_>>().join("; ")
    }
}

#[test]
fn only_navigations_get_hints() {
    block_on(async {
        let mut upstream = ScriptedUpstream::start().await;
        let proxy = proxy(&upstream.url(), "", "");
        for (header, first_head) in [
            (("user-agent", "curl/7.88.1"), "200"),
            (("sec-fetch-mode", "cors"), "200"),
            (("sec-fetch-mode", "navigate"), "link: </a>"),
        ] {
            for version in VERSIONS {
                let mut get = Get::send_with(&proxy, version, "/", header).await;
                let mut exchange = upstream.request().await;
                let response = OK.replace("OK", "OK\r\nConnection: close");
                exchange.send(&(hint("Link: </a>") + &response)).await;
                assert_eq!(get.next().await, first_head, "{header:?}");
            }
        }
    });
}

#[test]
fn a_hint_arrives_before_the_response_exists_and_has_only_links_and_policies() {
    let headers = "Link: </a>\r\nSet-Cookie: a=b\r\nContent-Security-Policy: c\r\nLink: </b>\r\n\
                   Referrer-Policy: no-referrer";
    block_on(async {
        for settings in HTTP1_CLIENTS {
            let mut upstream = ScriptedUpstream::start().await;
            let proxy = proxy(&upstream.url(), settings, "");
            for version in VERSIONS {
                let mut get = Get::send(&proxy, version, "/").await;
                let mut exchange = upstream.request().await;
                exchange
                    .send(&format!("HTTP/1.1 102 X\r\nLink: </c>\r\n\r\n{}", hint(headers)))
                    .await;
                let policies = "content-security-policy: c; referrer-policy: no-referrer";
                assert_eq!(get.next().await, format!("link: </a>; link: </b>; {policies}"));
                exchange.send(&hint("Link: </d>")).await;
                assert_eq!(get.next().await, "link: </d>");
                exchange.send(&OK.replace("OK", "OK\r\nConnection: close")).await;
                assert_eq!(get.next().await, "200");
            }
        }
    });
}

#[test]
fn an_http2_upstream_sends_hints_too() {
    block_on(async {
        for version in VERSIONS {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let proxy = proxy(&format!("h2c://{}", listener.local_addr().unwrap()), "", "");
            let mut get = Get::send(&proxy, version, "/").await;
            let mut respond = accept_http2(&listener).await;
            let hint = Response::builder().status(103).header("link", "</a>").header("a", "b");
            respond.send_informational(hint.body(()).unwrap()).unwrap();
            assert_eq!(get.next().await, "link: </a>");
            respond.send_response(Response::new(()), true).unwrap();
            assert_eq!(get.next().await, "200");
        }
    });
}

/// All requests share one upstream connection.
#[test]
fn hints_are_limited_and_never_reach_another_request_or_an_http1_client() {
    let large = hint(&format!("Link: </a>\r\nContent-Security-Policy: {}", "a".repeat(8192)));
    let many: String = (0..100).map(|index| hint(&format!("Link: </{index}>"))).collect();
    let response = format!("{large}{many}{OK}");
    block_on(async {
        for settings in HTTP1_CLIENTS {
            let mut upstream = ScriptedUpstream::start().await;
            let proxy = proxy(&upstream.url(), settings, "");
            for version in VERSIONS {
                let mut get = Get::send(&proxy, version, "/").await;
                upstream.answer(&response).await;
                for expected in ["link: </0>", "link: </1>", "link: </2>", "link: </3>", "200"] {
                    assert_eq!(get.next().await, expected, "{version:?} {settings}");
                }

                let mut http1 = Client::new(&proxy).connect_async(A).await;
                let request = format!(
                    "GET / HTTP/1.1\r\nHost: {A}\r\nSec-Fetch-Mode: navigate\r\n\
                     Connection: close\r\n\r\n"
                );
                http1.write_all(request.as_bytes()).await.unwrap();
                upstream.answer(&response).await;
                let mut received = String::new();
                http1.read_to_string(&mut received).await.unwrap();
                assert!(received.starts_with("HTTP/1.1 200"), "{received}");

                let mut get = Get::send(&proxy, version, "/").await;
                upstream.answer(OK).await;
                assert_eq!(get.next().await, "200");
            }
        }
    });
}

#[test]
fn endless_hints_reset_no_timeout() {
    block_on(async {
        for settings in HTTP1_CLIENTS {
            let mut upstream = ScriptedUpstream::start().await;
            let proxy = proxy(&upstream.url(), settings, "upstream-response = '500ms'");
            let mut get = Get::send(&proxy, Version::Http2, "/").await;
            let mut stream = upstream.request().await.stream;
            let hint = hint("Link: </a>");
            while stream.write_all(hint.as_bytes()).await.is_ok() {
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
            let mut head = get.next().await;
            while head == "link: </a>" {
                head = get.next().await;
            }
            assert_eq!(head, "504");
        }
    });
}

#[test]
fn a_flood_of_hints_fails_its_request() {
    let last_head = async |mut get: Get| loop {
        let head = get.next().await;
        if !head.starts_with("link") {
            break head;
        }
    };
    block_on(async {
        for settings in HTTP1_CLIENTS {
            let mut upstream = ScriptedUpstream::start().await;
            let proxy = proxy(&upstream.url(), settings, "upstream-response = '1h'");
            let get = Get::send(&proxy, Version::Http2, "/").await;
            let mut exchange = upstream.request().await;
            exchange.send(&hint("Link: </a>").repeat(1001)).await;
            assert_eq!(last_head(get).await, "502");
        }
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let to = format!("h2c://{}", listener.local_addr().unwrap());
        let proxy = proxy(&to, "", "upstream-response = '1h'");
        let get = Get::send(&proxy, Version::Http2, "/").await;
        let mut respond = accept_http2(&listener).await;
        for _ in 0..1001 {
            respond.send_informational(Response::builder().status(103).body(()).unwrap()).unwrap();
        }
        assert_eq!(last_head(get).await, "502");
    });
}

#[test]
fn a_client_without_credit_for_a_hint_stops_no_timeout() {
    block_on(async {
        let mut upstream = ScriptedUpstream::start().await;
        let proxy =
            proxy(&upstream.url(), "", "upstream-response = '500ms'\n[timeouts]\nstall = '1h'");
        let mut transport = quinn::TransportConfig::default();
        transport.stream_receive_window(1000_u32.into());
        let connection = Client::new(&proxy).quic_handshake(A, transport).await;
        let (mut send, _unread) = connection.open_bi().await.unwrap();
        send.write_all(&raw::head(raw::GET, A, &[("sec-fetch-mode", "navigate")])).await.unwrap();
        send.finish().unwrap();
        let mut exchange = upstream.request().await;
        exchange.send(&hint(&format!("Link: </{}>", "~".repeat(7000)))).await;
        assert!(exchange.stream.read_u8().await.is_err(), "the proxy gives up");
    });
}

#[test]
fn a_hint_prevents_no_retry() {
    block_on(async {
        for settings in HTTP1_CLIENTS {
            let mut upstream = ScriptedUpstream::start().await;
            let proxy = proxy(&upstream.url(), settings, "");
            let mut first = Get::send(&proxy, Version::Http2, "/").await;
            upstream.answer(OK).await;
            assert_eq!(first.next().await, "200");

            let mut get = Get::send(&proxy, Version::Http2, "/").await;
            let mut exchange = upstream.request().await;
            exchange.send(&hint("Link: </a>")).await;
            assert_eq!(get.next().await, "link: </a>");
            drop(exchange);
            let (head, _) = tokio::join!(get.next(), upstream.answer(OK));
            assert_eq!(head, "200");
        }
    });
}

#[test]
fn the_rules_of_the_route_apply() {
    block_on(async {
        let mut upstream = ScriptedUpstream::start().await;
        let to = upstream.url();
        let route = |path, lines| format!("[[route]]\nsite = '{A}'\npath = '{path}'\n{lines}\n");
        let routes = [
            route("/app", "strip-prefix = true\nremove-headers = ['Content-Security-Policy']"),
            route("/own", "add-headers = ['Content-Security-Policy: own', 'X-Other: a']"),
            route("/private", "add-headers = ['Referrer-Policy: no-referrer']"),
            route("/none", "remove-headers = ['Link']"),
        ];
        let proxy = proxy(&to, "", &routes.concat());
        let headers =
            format!("Link: <{to}/a>; as=b, <//c.example/d>\r\nContent-Security-Policy: e");
        let links = |prefix| format!("link: <https://{A}{prefix}/a>; as=b, <//c.example/d>");
        for (path, expected) in [
            ("/app/", links("/app")),
            ("/own/", links("") + "; content-security-policy: own"),
            ("/private/", links("") + "; content-security-policy: e; referrer-policy: no-referrer"),
            ("/none/", "200".to_owned()),
        ] {
            let mut get = Get::send(&proxy, Version::Http2, path).await;
            upstream.answer(&(hint(&headers) + OK)).await;
            assert_eq!(get.next().await, expected, "{path}");
        }
    });
}

#[test]
fn an_authentication_service_sends_no_hints() {
    block_on(async {
        let mut service = ScriptedUpstream::start().await;
        let proxy = proxy("http://127.0.0.1:1", "", &format!("forward-auth = '{}'", service.url()));
        let mut get = Get::send(&proxy, Version::Http2, "/").await;
        service.answer(&(hint("Link: </a>") + &OK.replace("200", "403"))).await;
        assert_eq!(get.next().await, "403");
    });
}
