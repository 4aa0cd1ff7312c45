//! Settings of routes, fixed responses and redirects.

use super::*;

const OK: &str = "HTTP/1.1 200 OK\r\nContent-Length: 2\r\nContent-Type: text/plain\r\n\
                  Set-Cookie: a=1\r\nVary: Cookie\r\nX-Frame-Options: ALLOWALL\r\n\r\nhi";

/// Sends a request that starts with `line`, which may be followed by headers.
pub(super) async fn send(proxy: &Proxy, line: &str) -> String {
    let (line, headers) = line.split_once('\n').unwrap_or((line, "X-Test: 1"));
    let headers = headers.replace('\n', "\r\n");
    let common = "Host: example.org\r\nConnection: close";
    proxy.raw(format!("{line} HTTP/1.1\r\n{common}\r\n{headers}\r\n\r\n")).await
}

pub(super) fn values<'a>(message: &'a str, name: &str) -> Vec<&'a str> {
    message.lines().filter_map(|line| line.strip_prefix(name)?.strip_prefix(": ")).collect()
}

#[test]
fn the_upstream_gets_the_path_as_it_was_sent() {
    on_worker(async {
        let (upstream, seen) = mock_upstream(OK).await;
        let proxy = Proxy::from_config(&format!(
            "to = 'http://{upstream}'
            [[route]]
            path = '/raw/'
            to = 'http://{upstream}'
            [[route]]
            path = '/app'
            strip-prefix = true"
        ));
        for path in ["/bucket/a//b", "/raw//a/../b%41%2F;c?x=%2f", "/dir%5Ca%3Bb"] {
            send(&proxy, &format!("GET {path}\nX-Forwarded-Prefix: /evil")).await;
            assert!(seen.last().starts_with(&format!("GET {path} ")), "{}", seen.last());
            assert_eq!(values(&seen.last(), "x-forwarded-prefix"), [""; 0]);
        }
        send(&proxy, "GET /app/a%2Fb").await;
        assert!(seen.last().starts_with("GET /a%2Fb "), "{}", seen.last());
        assert_eq!(values(&seen.last(), "x-forwarded-prefix"), ["/app"]);
        let response = send(&proxy, "GET /raw?x=1").await;
        assert!(response.starts_with("HTTP/1.1 301 "), "{response}");
        assert_eq!(values(&response, "location"), ["/raw/?x=1"]);
    });
}

#[test]
fn the_headers_of_site_and_route_both_apply() {
    on_worker(async {
        let (upstream, seen) = mock_upstream(OK).await;
        let proxy = Proxy::from_config(&format!(
            "to = 'http://{upstream}'
            hsts = 'max-age=5'
            compress = ['gzip']
            compress-min-size = '1B'
            add-headers = ['X-Site: 1', 'X-Both: site', 'X-Gone: 1', 'Set-Cookie: b=2']
            add-request-headers = ['X-Uri: $request_uri', 'X-Id: $request_id', 'X-Empty: ']
            [[route]]
            path = '/a'
            rewrite = '/b'
            hsts = 'off'
            add-headers = ['X-Both: route', 'Vary: Origin', 'X-Id: $request_id', \
                'Access-Control-Allow-Origin: $http_origin', 'X-Frame-Options: $http_absent']
            remove-headers = ['X-Gone']
            remove-request-headers = ['Origin']"
        ));
        let request = "HEAD /a/x?y\nOrigin: https://o.example\nX-Empty: 1\nAccept-Encoding: gzip";
        let response = send(&proxy, request).await;
        let forwarded = seen.last();
        for (name, expected) in [
            ("x-site", &["1"][..]),
            ("x-both", &["route"]),
            ("set-cookie", &["a=1", "b=2"]),
            ("access-control-allow-origin", &["https://o.example"]),
            ("x-gone", &[]),
            ("x-frame-options", &[]),
            ("strict-transport-security", &[]),
            ("x-id", &values(&forwarded, "x-id")),
        ] {
            assert_eq!(values(&response, name), expected, "{name} in {response}");
        }
        let vary = values(&response, "vary").concat().to_lowercase();
        assert!(["cookie", "accept-encoding", "origin"].iter().all(|name| vary.contains(name)));
        assert_eq!(values(&forwarded, "x-uri"), ["/a/x?y"]);
        assert!(!forwarded.contains("x-empty") && !forwarded.contains("origin"), "{forwarded}");
        let response = send(&proxy, "HEAD /other").await;
        assert_eq!(values(&response, "x-both"), ["site"]);
        assert_eq!(values(&response, "strict-transport-security"), ["max-age=5"]);
    });
}

#[test]
fn a_route_has_its_own_limits() {
    on_worker(async {
        let (upstream, _) = mock_upstream(OK).await;
        let silent = upstream_with(|stream| async move {
            let _open = stream;
            std::future::pending::<()>().await;
        })
        .await;
        let proxy = Proxy::from_config(&format!(
            "to = 'http://{upstream}'
            body-bytes = '1B'
            [[route]]
            path = '/upload'
            body-bytes = '4B'
            [[route]]
            path = '/login'
            max-requests = '1/h'
            [[route]]
            path = '/slow'
            to = 'http://{silent}'
            upstream-response = '50ms'"
        ));
        for (request, status) in [
            ("PUT /\nContent-Length: 4", 413),
            ("PUT /upload\nContent-Length: 5", 413),
            // The CRLF CRLF that `send` appends serves as the four-byte body.
            ("PUT /upload\nContent-Length: 4\n\n", 200),
            ("GET /login", 200),
            ("GET /login", 429),
            ("GET /", 200),
            // The default timeout is longer than the test may take.
            ("GET /slow", 504),
        ] {
            let response = send(&proxy, request).await;
            assert!(response.starts_with(&format!("HTTP/1.1 {status} ")), "{request}: {response}");
        }
    });
}

#[test]
fn the_limits_of_a_route_cover_other_spellings() {
    on_worker(async {
        let proxy = Proxy::from_config(
            "to = 'respond:200'
            [[route]]
            path = '/login'
            max-requests = '2/h'
            [[route]]
            path = '/form'
            body-bytes = '1B'",
        );
        for (request, status) in [
            ("GET /LOGIN", 200),
            ("GET /login", 200),
            ("GET /Login/", 429),
            ("GET /login/../x", 429),
            ("GET /logins", 200),
            ("PUT /FORM\nContent-Length: 4", 413),
            ("PUT /forms\nContent-Length: 4\n\n", 200),
        ] {
            let response = send(&proxy, request).await;
            assert!(response.starts_with(&format!("HTTP/1.1 {status} ")), "{request}: {response}");
        }
    });
}

#[test]
fn a_raised_body_limit_applies_only_if_every_reading_has_it() {
    on_worker(async {
        let proxy = Proxy::from_config(
            "to = 'respond:200'
            body-bytes = '1B'
            [[route]]
            path = '/upload'
            body-bytes = '4B'
            [[route]]
            path = '/upload/inherited'
            hsts = 'off'
            [[route]]
            path = '/upload/default'
            body-bytes = '1B'
            [[route]]
            path = '/upload/less'
            body-bytes = '3B'
            [[route]]
            suffix = ['.iso']
            body-bytes = '4B'",
        );
        for (path, status) in [
            ("/upload", 200),
            ("/upload//A/../b.php/c", 200),
            ("/a.iso", 200),
            ("/x/../upload", 413),
            ("/upload/inherited", 200),
            ("/upload/DEFAULT", 413),
            ("/upload/LESS", 413),
            ("/upload/less/../a", 413),
            ("/a.php/a.iso", 413),
        ] {
            let response = send(&proxy, &format!("PUT {path}\nContent-Length: 4\n\n")).await;
            assert!(response.starts_with(&format!("HTTP/1.1 {status} ")), "{path}: {response}");
        }
    });
}

#[test]
fn a_request_beyond_the_limit_of_its_site_is_not_routed() {
    on_worker(async {
        let proxy = Proxy::from_config(
            "to = 'respond:200'
            max-requests = '2/h'
            [[route]]
            path = '/api'
            max-requests = '1/h'
            add-headers = ['X-Route: api']",
        );
        for (path, status, route) in [
            ("/api", 200, &["api"][..]),
            // This one does not count for the site.
            ("/api", 429, &["api"]),
            ("/", 200, &[]),
            ("/api", 429, &["api"]),
            ("/x/../api", 429, &[]),
        ] {
            let response = send(&proxy, &format!("GET {path}")).await;
            assert!(response.starts_with(&format!("HTTP/1.1 {status} ")), "{path}: {response}");
            assert_eq!(values(&response, "x-route"), route, "{path}");
        }
    });
}

#[test]
fn a_reused_connection_has_the_timeout_of_each_request() {
    on_worker(async {
        // Answers two requests on each connection.
        let upstream = upstream_with(|mut stream| async move {
            for _ in 0..2 {
                read_request(&mut stream).await;
                stream.write_all(OK.as_bytes()).await.unwrap();
            }
            std::future::pending::<()>().await;
        })
        .await;
        let proxy = Proxy::from_config(&format!(
            "to = 'http://{upstream}'
            [[route]]
            path = '/short'
            upstream-response = '50ms'"
        ));
        // The default timeout is longer than the test may take.
        for (request, status) in [("GET /", 200), ("GET /", 200), ("GET /short", 504)] {
            let response = send(&proxy, request).await;
            assert!(response.starts_with(&format!("HTTP/1.1 {status} ")), "{request}: {response}");
        }
    });
}

#[test]
fn fixed_responses_escape_variables_for_their_media_type() {
    on_worker(async {
        let proxy = Proxy::from_config(
            r#"to = 'respond:404'
            [[route]]
            path = '/json'
            to = 'respond:200'
            body = '{"name": "$http_x_name"}'
            add-headers = ['Content-Type: application/json']
            [[route]]
            path = '/html'
            to = 'respond:503'
            body = '<p>$http_x_name'
            add-headers = ['Content-Type: text/html']
            [[route]]
            path = '/empty'
            to = 'respond:204'"#,
        );
        for (path, status, media_type, body) in [
            ("/", 404, &["text/plain; charset=utf-8"][..], "404 Not Found\n"),
            ("/json", 200, &["application/json"], r#"{"name": "<\u0022"}"#),
            ("/html", 503, &["text/html"], "<p>&#60;&#34;"),
            ("/empty", 204, &[], ""),
        ] {
            let response = send(&proxy, &format!("POST {path}\nX-Name: <\"")).await;
            assert!(response.starts_with(&format!("HTTP/1.1 {status} ")), "{response}");
            assert_eq!(values(&response, "content-type"), media_type);
            assert_eq!(response.split_once("\r\n\r\n").unwrap().1, body);
        }
    });
}

#[test]
fn redirects_keep_the_path_unless_the_target_is_exact() {
    on_worker(async {
        for (to, request, status, location) in [
            ("redirect:https://a.example", "GET /x/y?z=1", 301, "https://a.example/x/y?z=1"),
            ("redirect:https://a.example/", "PUT /x", 308, "https://a.example/x"),
            ("redirect:http://a.example:81/new/", "GET /x", 301, "http://a.example:81/new/x"),
            ("redirect:https://a.example/gone", "GET /x?y", 301, "https://a.example/gone"),
            ("redirect:https://a.example/?from=b", "GET /x", 301, "https://a.example/?from=b"),
            ("redirect:https://a.example/app#/login", "GET /", 301, "https://a.example/app#/login"),
            ("redirect:https://a.example", "GET //b.example", 301, "https://a.example//b.example"),
            ("redirect:https://a.example", "OPTIONS *", 308, "https://a.example/"),
            ("redirect-temporary:https://a.example", "PUT /x", 307, "https://a.example/x"),
            ("redirect-temporary:/dav/", "GET /x?y", 302, "/dav/"),
            ("redirect-301:https://a.example/dav/", "PROPFIND /x", 301, "https://a.example/dav/"),
            (
                "redirect:https://www.$host$request_uri",
                "GET /?y",
                301,
                "https://www.example.org/?y",
            ),
            ("redirect-303:$request_uri/", "GET //b.example", 303, "/b.example/"),
            ("redirect-303:/$http_x_to", "GET /\nX-To: \\\t/b.example", 303, "/b.example"),
        ] {
            let config_lines =
                format!("to = '{to}'\n[[route]]\npath = '/other'\nto = 'respond:200'");
            let response = send(&Proxy::from_config(&config_lines), request).await;
            assert!(response.starts_with(&format!("HTTP/1.1 {status} ")), "{to}: {response}");
            assert_eq!(values(&response, "location"), [location], "{to}");
        }
    });
}

#[test]
fn errors_are_not_made_cacheable() {
    on_worker(async {
        let proxy = Proxy::from_config(
            "to = 'respond:200'
            hsts = 'max-age=5'
            add-headers = ['Cache-Control: max-age=60']
            [[route]]
            path = '/missing'
            to = 'respond:404'
            remove-headers = ['Strict-Transport-Security']
            [[route]]
            path = '/private'
            to = 'respond:404'
            add-headers = ['Cache-Control: no-store']",
        );
        for (path, expected) in
            [("/", &["max-age=60"][..]), ("/missing", &[]), ("/private", &["no-store"])]
        {
            let response = send(&proxy, &format!("GET {path}")).await;
            assert_eq!(values(&response, "cache-control"), expected, "{path}");
            assert_eq!(response.contains("strict-transport-security"), path != "/missing");
        }
    });
}
