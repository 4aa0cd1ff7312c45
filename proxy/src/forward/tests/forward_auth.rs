//! `forward-auth`, with a mock service.

use super::access::{OK, basic, password_file, status};
use super::routes::{send, values};
use super::*;

const ALLOWED: &str = "HTTP/1.1 202 Accepted\r\nRemote-User: ann\r\nRemote-Name: \r\n\
                       X-Email: a@example.org\r\nX-Private: 1\r\nSet-Cookie: a=1\r\n\
                       Set-Cookie: b=2\r\nContent-Length: 2\r\n\r\nok";

/// Returns a proxy whose service sends `response`, and the requests to service and upstream.
async fn proxy_with(response: &str, config_lines: &str) -> (Proxy, Seen, Seen) {
    let (service, auth_requests) = mock_upstream(response).await;
    let (upstream, seen) = mock_upstream(OK).await;
    let proxy = Proxy::from_config(&format!(
        "to = 'http://{upstream}'\nforward-auth = 'http://{service}/auth?group=staff'\n\
         {config_lines}"
    ));
    (proxy, auth_requests, seen)
}

#[test]
fn the_service_gets_a_description_of_the_request_and_the_upstream_gets_the_body() {
    on_worker(async {
        let (proxy, auth_requests, seen) =
            proxy_with(ALLOWED, "[[route]]\npath = '/app'\nstrip-prefix = true").await;
        let request = "POST /app/a%2Fb?x=1\nCookie: s=1\nX-Forwarded-Uri: /forged\n\
                       X-Original-URL: /forged\nX_Original_Method: forged\nX-Real-IP: forged\n\
                       Connection: x-forwarded-uri, x-original-url\nContent-Length: 4\n\nbody";
        let response = send(&proxy, request).await;
        assert_eq!((status(&response), values(&response, "set-cookie")), (200, vec!["a=1", "b=2"]));
        let auth_requests = auth_requests.last();
        assert!(auth_requests.starts_with("GET /auth?group=staff HTTP/1.1\r\n"), "{auth_requests}");
        for (name, expected) in [
            ("host", "example.org"),
            ("cookie", "s=1"),
            ("x-forwarded-method", "POST"),
            ("x-forwarded-proto", "https"),
            ("x-forwarded-host", "example.org"),
            ("x-forwarded-uri", "/app/a%2Fb?x=1"),
            ("x-forwarded-for", "192.0.2.7"),
            ("x-real-ip", "192.0.2.7"),
            ("x-original-method", "POST"),
            ("x-original-url", "https://example.org/app/a%2Fb?x=1"),
        ] {
            assert_eq!(values(&auth_requests, name), [expected], "{auth_requests}");
        }
        assert!(
            !auth_requests.contains("forged") && !auth_requests.contains("content-length"),
            "{auth_requests}"
        );
        let seen = seen.last();
        assert!(seen.starts_with("POST /a%2Fb?x=1 ") && seen.ends_with("\r\n\r\nbody"), "{seen}");
    });
}

#[test]
fn proxy_credentials_are_for_the_service_and_preconditions_for_the_upstream() {
    on_worker(async {
        let conditions = [
            "if-match",
            "if-none-match",
            "if-modified-since",
            "if-unmodified-since",
            "if-range",
            "range",
        ];
        let headers = conditions.map(|name| format!("{name}: *")).join("\n");
        let credentials = "Proxy-Authorization: Basic eA==\nProxy-Authorization: NTLM eA==";
        let request = format!("PUT /\n{credentials}\n{headers}");
        let (proxy, auth_requests, seen) = proxy_with(ALLOWED, "").await;
        assert_eq!(status(&send(&proxy, &request).await), 200);
        let [asked, seen] = [auth_requests.last(), seen.last()];
        assert_eq!(values(&asked, "proxy-authorization"), ["Basic eA=="]);
        assert!(values(&seen, "proxy-authorization").is_empty(), "{seen}");
        for name in conditions {
            assert_eq!((values(&asked, name), values(&seen, name)), (vec![], vec!["*"]), "{name}");
        }

        let refusal = "HTTP/1.1 407 X\r\nProxy-Authenticate: Basic\r\n\
                       Proxy-Authenticate: Bearer\r\nContent-Length: 0\r\n\r\n";
        let response = send(&proxy_with(refusal, "").await.0, "GET /").await;
        assert_eq!(status(&response), 407);
        assert_eq!(values(&response, "proxy-authenticate"), ["Basic", "Bearer"]);
    });
}

#[test]
fn the_service_gets_the_added_headers_that_describe_the_connection_and_no_constant() {
    on_worker(async {
        // The name, the rule's value, and what the service gets if the client sends `client`.
        let cases: [(&str, &str, &[&str]); 11] = [
            ("x_forwarded_proto", "$scheme", &[]),
            ("x-forwarded-cipher", "$ssl_cipher", &["TLS13_AES_128_GCM_SHA256"]),
            ("x-forwarded-for", "$http_x_claimed, $remote_addr", &["192.0.2.7"]),
            ("x-cipher", "$ssl_cipher", &["TLS13_AES_128_GCM_SHA256"]),
            ("x-peer", "$remote_addr, $scheme", &["192.0.2.7, https"]),
            ("x-empty", "$ssl_client_s_dn", &[]),
            ("x-mixed", "secret $ssl_protocol", &[]),
            ("x-key", "secret", &["client"]),
            ("x-path", "$uri", &["client"]),
            ("authorization", "$ssl_protocol", &["client"]),
            ("cookie", "$ssl_protocol", &["client"]),
        ];
        let rules = cases.map(|(name, value, _)| format!("{name}: {value}"));
        let config_lines = format!("[[route]]\npath = '/a'\nadd-request-headers = {rules:?}");
        let (proxy, auth_requests, seen) = proxy_with(ALLOWED, &config_lines).await;
        let headers = cases.map(|(name, ..)| format!("{name}: client")).join("\n");
        let request = format!("GET /a\nX_Cipher: forged\nConnection: x-cipher\n{headers}");
        assert_eq!(status(&send(&proxy, &request).await), 200);
        let asked = auth_requests.last();
        for (name, _, expected) in cases {
            assert_eq!(values(&asked, name), expected, "{name}");
        }
        assert!(!asked.contains("forged"), "{asked}");
        assert_eq!(values(&asked, "x-forwarded-proto"), ["https"]);
        assert_eq!(values(&seen.last(), "x-key"), ["secret"]);
    });
}

#[test]
fn only_the_service_sets_identity_headers() {
    on_worker(async {
        let config_lines = "forward-auth-headers = \
                        ['Remote-User', 'Remote-Groups', 'Remote-Name', 'X-Email>X-Forwarded-Email']
            add-request-headers = ['X-Copy: $http_remote_groups']
            [[route]]
            path = '/open'
            forward-auth = 'off'
            [[route]]
            path = '/buffered'
            buffer-requests = true
            [[route]]
            path = '/other'
            forward-auth-headers = ['X-Role']
            [[route]]
            path = '/'
            match-headers = ['Remote-User: .']
            to = 'respond:500'";
        let (proxy, auth_requests, seen) = proxy_with(ALLOWED, config_lines).await;
        for (path, user, email) in [
            ("/", &["ann"][..], &["a@example.org"][..]),
            ("/buffered", &["ann"], &["a@example.org"]),
            ("/open", &[], &[]),
        ] {
            let request = format!(
                "POST {path} HTTP/1.1\r\nHost: example.org\r\nRemote-User: forged\r\n\
                 Remote_User: forged\r\nREMOTE.USER: forged\r\nRemote-Groups: forged\r\n\
                 X-Role: forged\r\nConnection: close, remote-user, x-forwarded-email\r\n\
                 Trailer: Remote-Groups, Remote_User, X-Sum\r\nTransfer-Encoding: chunked\r\n\r\n\
                 1\r\na\r\n0\r\nRemote-Groups: forged\r\nRemote_User: forged\r\nX-Sum: 1\r\n\r\n"
            );
            assert_eq!(status(&proxy.raw(request).await), 200);
            let seen = seen.last();
            assert!(!seen.contains("forged") && !auth_requests.last().contains("forged"), "{seen}");
            assert!(!seen.contains("x-private") && !seen.contains("remote-name"), "{seen}");
            assert_eq!(values(&seen, "remote-user"), user);
            assert_eq!(values(&seen, "x-forwarded-email"), email);
            assert!(path == "/buffered" || seen.to_lowercase().contains("x-sum: 1"), "{seen}");
        }
        assert_eq!(auth_requests.count(), 2);
    });
}

#[test]
fn credentials_are_checked_before_the_service_replaces_them() {
    on_worker(async {
        let file = password_file();
        let config_lines =
            format!("basic-auth = {:?}\nforward-auth-headers = ['Authorization']", file.path());
        let token = "HTTP/1.1 204 No Content\r\nAuthorization: Bearer t\r\n\r\n";
        for (response, expected) in [(token, &["Bearer t"][..]), (ALLOWED, &[])] {
            let (proxy, auth_requests, seen) = proxy_with(response, &config_lines).await;
            assert_eq!((status(&send(&proxy, "GET /").await), auth_requests.count()), (401, 0));
            let header = basic("ann:secret");
            assert_eq!(status(&send(&proxy, &format!("GET /\n{header}")).await), 200);
            assert_eq!(
                values(&auth_requests.last(), "authorization"),
                values(&header, "Authorization")
            );
            assert_eq!(values(&seen.last(), "authorization"), expected);
        }
    });
}

#[test]
fn a_refusal_is_passed_on_whole_unless_401_is_redirected() {
    on_worker(async {
        let config_lines =
            "[[route]]\npath = '/app'\nforward-auth-redirect = '/in?rd=$escaped_request_uri'";
        for code in [302, 401, 403, 500] {
            let response = format!(
                "HTTP/1.1 {code} X\r\nLocation: https://sso.example/\r\nSet-Cookie: a=1\r\n\
                 WWW-Authenticate: Bearer\r\nSet-Cookie: b=2\r\nContent-Length: 7\r\n\r\nsign in"
            );
            let (proxy, _, seen) = proxy_with(&response, config_lines).await;
            for path in ["/", "/app?a&b"] {
                let response = send(&proxy, &format!("GET {path}")).await;
                assert_eq!(values(&response, "set-cookie"), ["a=1", "b=2"]);
                if code == 401 && path != "/" {
                    assert_eq!(status(&response), 302);
                    assert_eq!(values(&response, "location"), ["/in?rd=%2Fapp%3Fa%26b"]);
                    continue;
                }
                assert!(status(&response) == code && response.ends_with("sign in"), "{response}");
                assert_eq!(values(&response, "location"), ["https://sso.example/"]);
                assert_eq!(values(&response, "www-authenticate"), ["Bearer"]);
            }
            assert!(send(&proxy, "HEAD /").await.ends_with("\r\n\r\n"));
            assert_eq!(seen.count(), 0);
        }
    });
}

#[test]
fn a_failing_service_gives_502() {
    on_worker(async {
        let oversized =
            format!("HTTP/1.1 200 OK\r\nContent-Length: 300000\r\n\r\n{}", "x".repeat(300_000));
        let short = "[timeouts]\nupstream-response = '100ms'";
        for (response, config_lines) in [
            ("", short),
            ("HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n", short),
            ("200 OK\r\n\r\n", ""),
            ("HTTP/1.1 101 Switching Protocols\r\nUpgrade: websocket\r\n\r\n", ""),
            (&oversized, ""),
        ] {
            let (proxy, _, seen) = proxy_with(response, config_lines).await;
            let status = status(&send(&proxy, "GET /").await);
            assert_eq!((status, seen.count()), (502, 0), "{response:.50}");
        }
    });
}

#[test]
fn the_service_may_be_a_socket_or_an_upstream_and_its_cookies_survive_a_failure() {
    on_worker(async {
        let directory = tempfile::tempdir().unwrap();
        let socket = directory.path().join("auth");
        let listener = tokio::net::UnixListener::bind(&socket).unwrap();
        let (service, auth_requests) = mock_upstream(ALLOWED).await;
        // Only one connection is accepted, so it must be reused.
        spawn_local(async move {
            let (mut client, _) = listener.accept().await.unwrap();
            let mut server = TcpStream::connect(service).await.unwrap();
            tokio::io::copy_bidirectional(&mut client, &mut server).await
        });
        let socket = socket.display();
        let proxy = Proxy::from_config(&format!(
            "to = 'unix:{socket}.absent'
            forward-auth = 'unix:{socket}:/by-socket'
            [[route]]
            path = '/named'
            forward-auth = 'sso/by-name'
            [[route]]
            path = '/absent'
            to = 'respond:200'
            forward-auth = 'unix:{socket}.absent'
            [[upstream]]
            name = 'sso'
            servers = ['http://{service}']
            host-header = 'sso.example'"
        ));
        for (path, target, host) in [
            ("/", "/by-socket", "example.org"),
            ("/", "/by-socket", "example.org"),
            ("/named", "/by-name", "sso.example"),
        ] {
            let response = send(&proxy, &format!("GET {path}")).await;
            assert!(status(&response) >= 502, "{response}");
            assert_eq!(values(&response, "set-cookie"), ["a=1", "b=2"]);
            assert!(
                auth_requests.last().starts_with(&format!("GET {target} ")),
                "{}",
                auth_requests.last()
            );
            assert_eq!(values(&auth_requests.last(), "host"), [host]);
        }
        assert_eq!(status(&send(&proxy, "GET /absent").await), 502);
    });
}

#[test]
fn the_service_is_not_asked_about_ambiguous_paths() {
    on_worker(async {
        let config_lines = "[[route]]\npath = '/app'\nstrip-prefix = true
            [[route]]\npath = '/files'\nto = 'files:/absent'";
        let (proxy, auth_requests, _) = proxy_with(ALLOWED, config_lines).await;
        for path in [
            "/public/../a",
            "/public/%2E%2e/a",
            "/public/..%2Fa",
            "/public/..;/a",
            "/./a",
            "/%%370ublic",
            "//admin",
            "/app//admin",
            "/files//admin",
        ] {
            assert_eq!(status(&send(&proxy, &format!("GET {path}")).await), 400, "{path}");
        }
        assert_eq!(auth_requests.count(), 0);
        assert_eq!(status(&send(&proxy, "GET /.well-known//a..b%2F?../").await), 200);
    });
}

#[test]
fn the_service_sees_one_spelling_of_the_host_and_the_path() {
    on_worker(async {
        let (proxy, auth_requests, seen) = proxy_with(ALLOWED, "").await;
        for (host, expected) in
            [("EXAMPLE.org.:0443", "example.org"), ("example.org.:8443", "example.org:8443")]
        {
            let target = "/%61dmin%7E%2F%2561?%61";
            proxy
                .raw(format!("GET {target} HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n"))
                .await;
            let auth_requests = auth_requests.last();
            let url = format!("https://{expected}/admin~%2F%2561?%61");
            assert_eq!(values(&auth_requests, "x-original-url"), [&*url]);
            assert_eq!(values(&auth_requests, "x-forwarded-host"), [expected]);
            assert!(seen.last().starts_with(&format!("GET {target} ")), "{}", seen.last());
        }
    });
}
