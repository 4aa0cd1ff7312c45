//! The log line of a 502 says what the upstream did.

use super::access::{OK, status};
use super::http2_upstreams::{proxy, tls};
use super::routes::send;
use super::*;

/// Sends a request that must get 502, and checks that one line names `upstream` and `reason`.
async fn assert_logged(proxy: &Proxy, request: &str, upstream: SocketAddr, reason: &str) {
    let log = crate::log_capture::LogCapture::start();
    assert_eq!(status(&send(proxy, request).await), 502);
    let log = log.text();
    let upstream = upstream.to_string();
    assert!(log.lines().any(|line| line.contains(&upstream) && line.contains(reason)), "{log}");
}

#[test]
fn a_tcp_reset_by_an_upstream_or_an_authentication_service_is_logged() {
    on_worker(async {
        let resetting = upstream_with(|mut stream| async move {
            read_request(&mut stream).await;
            stream.set_zero_linger().unwrap();
        })
        .await;
        let reason = "it reset the connection; no response arrived";
        for request in ["GET /", "POST /\nContent-Length: 1\n\nx"] {
            assert_logged(&Proxy::to(resetting), request, resetting, reason).await;
        }
        let (healthy, _) = mock_upstream(OK).await;
        let keys = format!("to = 'http://{healthy}'\nforward-auth = 'http://{resetting}/auth'");
        assert_logged(&Proxy::from_config(&keys), "GET /", resetting, reason).await;
    });
}

#[test]
fn a_tls_alert_is_logged() {
    on_worker(async {
        let alerting = upstream_with(|mut stream| async move {
            stream.write_all(&[21, 3, 3, 0, 2, 2, 40]).await.unwrap();
            let _ = stream.read_to_end(&mut Vec::new()).await;
        })
        .await;
        let directory = tempfile::tempdir().unwrap();
        let (_, trust) = tls(&[], &directory).await;
        let proxy = proxy(&format!("https://{alerting}"), &trust);
        assert_logged(&proxy, "GET /", alerting, "received fatal alert: HandshakeFailure").await;
    });
}
