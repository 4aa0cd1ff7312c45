//! Responses that must have no content, from upstreams that send a length or a body anyway.

use tokio::io::AsyncReadExt;

use crate::support::http::{HttpConnection, VERSIONS, block_on};
use crate::support::{Client, ScriptedUpstream, Signing, TestProxy, config};

const A: &str = "a.example";

fn proxy(upstream: &ScriptedUpstream) -> TestProxy {
    let mut config = config(&[&[A]]);
    config.proxy.http3 = true;
    config.timeouts.drain = Some(std::time::Duration::ZERO);
    config.sites[0].to = upstream.to.clone();
    TestProxy::start(config, Signing::Immediate)
}

#[test]
fn clients_get_neither_a_body_nor_a_wrong_length() {
    const LENGTH: &str = "Content-Length: 2\r\n\r\nhi";
    const CHUNKED: &str = "Transfer-Encoding: chunked\r\n\r\n2\r\nhi\r\n0\r\n\r\n";
    const INTERIM: &str = "HTTP/1.1 103 Early Hints\r\nContent-Length: 2\r\n\r\n";
    block_on(async {
        let mut upstream = ScriptedUpstream::start().await;
        let proxy = proxy(&upstream);
        for version in VERSIONS {
            let mut connection = HttpConnection::open(Client::new(&proxy), version, A).await;
            for (method, interim, status, rest, length) in [
                ("GET", "", 204, LENGTH, None),
                ("GET", "", 204, CHUNKED, None),
                ("GET", "", 204, "Content-Length: 0\r\n\r\n", None),
                ("GET", INTERIM, 204, LENGTH, None),
                ("GET", "", 205, LENGTH, Some("0")),
                ("GET", "", 205, CHUNKED, Some("0")),
                ("GET", "", 304, LENGTH, None),
                ("GET", "", 304, CHUNKED, None),
                ("HEAD", "", 200, LENGTH, Some("2")),
                ("HEAD", "", 200, CHUNKED, None),
                ("HEAD", "", 204, LENGTH, None),
                ("HEAD", "", 205, LENGTH, Some("0")),
                ("HEAD", "", 304, LENGTH, None),
            ] {
                let sent = format!("{interim}HTTP/1.1 {status} X\r\nConnection: close\r\n{rest}");
                let case = format!("{version:?} {method} {sent:?}");
                let (response, _) =
                    tokio::join!(connection.begin(method, "/"), upstream.answer(&sent));
                let (head, body) = response.expect(&case).into_parts();
                assert_eq!(head.status, status, "{case}");
                let declared = head.headers.get("content-length");
                assert_eq!(declared.map(|value| value.to_str().unwrap()), length, "{case}");
                assert!(!head.headers.contains_key("transfer-encoding"), "{case}");
                assert_eq!(body.text().await, "", "{case}");
            }
        }
    });
}

#[test]
fn a_late_body_of_a_204_response_cannot_reach_the_next_request() {
    block_on(async {
        let mut upstream = ScriptedUpstream::start().await;
        let proxy = proxy(&upstream);
        let mut connection = HttpConnection::open(Client::new(&proxy), VERSIONS[0], A).await;
        for framing in ["Content-Length: 2", "Transfer-Encoding: chunked"] {
            let (response, mut exchange) = tokio::join!(connection.begin("GET", "/"), async {
                let mut exchange = upstream.request().await;
                exchange.send(&format!("HTTP/1.1 204 No Content\r\n{framing}\r\n\r\n")).await;
                exchange
            });
            assert_eq!(response.unwrap().status(), 204);
            // A pooled connection would stay open for longer than this.
            let closed =
                tokio::time::timeout(crate::support::TEST_TIMEOUT, exchange.stream.read_u8());
            assert!(closed.await.expect(framing).is_err());
        }
    });
}
