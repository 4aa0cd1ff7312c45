//! Tests that routes, variables and upstreams see no forged headers.

use super::access::{OK, status};
use super::routes::{send, values};
use super::*;
use crate::certs::client_auth::AdmittedChain;
use crate::http::headers::LoadBalancers;
use crate::peers::client_identity::ClientIdentity;

#[test]
fn routes_and_variables_see_the_true_certificate_headers() {
    on_worker(async {
        let proxy = Proxy::from_config(
            "to = 'respond:403'
            body = '[$http_x_client_cert_verified]'
            [[route]]
            path = '/'
            match-headers = ['X-Client-Cert-Verified: ^SUCCESS$']
            to = 'respond:200'
            body = '[$http_x_client_cert_subject]'",
        );
        let generated = rcgen::generate_simple_self_signed(["a.test".to_owned()]).unwrap();
        let verified =
            ClientIdentity::from_chain(&AdmittedChain::for_test(&[generated.cert.der().clone()]));
        for (identity, expected, body) in [
            (None, 403, "[]"),
            (Some(ClientIdentity::anonymous().clone()), 403, "[NONE]"),
            (Some(verified), 200, "[CN=rcgen self signed cert]"),
        ] {
            let (mut client, server) = tokio::io::duplex(PIPE_CAPACITY);
            let connection = connection_from("192.0.2.7:4711", Protocol::Http1);
            proxy.serve(server, Role::Forward, ClientConnection { identity, ..connection });
            let request = "GET / HTTP/1.1\r\nHost: example.org\r\nConnection: close\r\n\
                           X-Client-Cert-Verified: SUCCESS\r\nX.Client.Cert.Verified: SUCCESS\r\n\
                           X-Client-Cert-Subject: CN=admin\r\n\r\n";
            client.write_all(request.as_bytes()).await.unwrap();
            let mut response = String::new();
            client.read_to_string(&mut response).await.unwrap();
            assert!(status(&response) == expected && response.ends_with(body), "{response}");
        }
    });
}

#[test]
fn a_long_connection_header_is_refused() {
    on_worker(async {
        let proxy = Proxy::from_config("to = 'respond:200'");
        for (count, expected) in [(200, 200), (300, 400)] {
            let response =
                send(&proxy, &format!("GET /\nConnection: {}", "a,".repeat(count))).await;
            assert_eq!(status(&response), expected, "{response}");
        }
    });
}

#[test]
fn only_a_load_balancer_may_send_forwarding_headers() {
    on_worker(async {
        let (upstream, seen) = mock_upstream(OK).await;
        for (balancer, is_trusted) in [("192.0.2.7", true), ("192.0.2.8", false)] {
            let mut proxy = Proxy::from_config(&format!(
                "to = 'http://{upstream}'
                add-request-headers = ['X-A: [$http_x_real_ip]', 'X-B: $proxy_add_x_forwarded_for']
                [[route]]
                path = '/'
                match-headers = ['X-Forwarded-Proto: ^http$']
                to = 'respond:403'"
            ));
            let text = format!(
                "[proxy]\naccept-forwarded-from = ['{balancer}']\nforwarded-header = 'A-B'"
            );
            Arc::get_mut(&mut proxy.sites).unwrap().load_balancers =
                LoadBalancers::from_settings(&Config::parse(&text).unwrap().proxy);
            let response = send(&proxy, "GET /\nX-Forwarded-Proto: http").await;
            assert_eq!(status(&response), if is_trusted { 403 } else { 200 });
            let request = "GET /\nX.Forwarded.Proto: http\nX-Real-IP: 198.51.100.1\n\
                           A-B: 198.51.100.1\nA.B: forged\nX-Forwarded-For: 203.0.113.9";
            assert_eq!(status(&send(&proxy, request).await), 200);
            let seen = seen.last();
            assert!(!seen.contains("forged"), "{seen}");
            assert_eq!(values(&seen, "a-b").len(), usize::from(is_trusted), "{seen}");
            let expected = match is_trusted {
                true => [["[198.51.100.1]"], ["203.0.113.9, 198.51.100.1"]],
                false => [["[]"], ["203.0.113.9, 192.0.2.7"]],
            };
            assert_eq!([values(&seen, "x-a"), values(&seen, "x-b")], expected);
        }
    });
}

#[test]
fn header_rules_also_remove_trailers() {
    on_worker(async {
        let (upstream, seen) = mock_upstream(OK).await;
        let proxy = Proxy::from_config(&format!(
            "to = 'http://{upstream}'
            remove-request-headers = ['X-A']
            add-request-headers = ['X-B: 1']"
        ));
        let request = "POST /\nTrailer: X-A, X_A, X-B, X-Sum\nTransfer-Encoding: chunked\n\n\
                       1\na\n0\nX-A: forged\nX_A: forged\nX-B: forged\nX-Sum: 1";
        assert_eq!(status(&send(&proxy, request).await), 200);
        let seen = seen.last().to_lowercase();
        assert!(!seen.contains("forged") && seen.contains("x-sum: 1"), "{seen}");
    });
}

#[test]
fn unusual_names_can_be_dropped_from_headers_and_trailers() {
    on_worker(async {
        let (upstream, seen) = mock_upstream(OK).await;
        let config = format!("to = 'http://{upstream}'\ndrop-underscore-headers = true");
        let request = "POST /\nA_B: forged\nA.C: forged\nTrailer: X_A, X-Sum\n\
                       Transfer-Encoding: chunked\n\n1\na\n0\nX_A: forged\nX-Sum: 1";
        assert_eq!(status(&send(&Proxy::from_config(&config), request).await), 200);
        let seen = seen.last().to_lowercase();
        assert!(!seen.contains("forged") && seen.contains("x-sum: 1"), "{seen}");
    });
}
