//! `allow`, `deny` and `basic-auth`.

use tempfile::NamedTempFile;

use super::routes::{send, values};
use super::*;

pub(super) const OK: &str = "HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nhi";

/// Returns a file with `ann:secret` (bcrypt) and `jörg:pä:ss wörd` (apr1).
pub(super) fn password_file() -> NamedTempFile {
    let file = NamedTempFile::new().unwrap();
    let users = "ann:$2y$04$vQJpDInvW/Jmtuq8PEX43eUnagNIglo6vn6Ng.QrYz1UR6h8Ddwgq\n\
                 jörg:$apr1$CN0lJaFJ$GMT6llbDdZeCRQTA1DuGh1\n\
                 plain:secret\n";
    std::fs::write(&file, users).unwrap();
    file
}

pub(super) fn basic(credentials: &str) -> String {
    format!("Authorization: Basic {}", data_encoding::BASE64.encode(credentials.as_bytes()))
}

/// Returns the status of the first response, which may be an interim one.
pub(super) fn status(response: &str) -> u16 {
    response[9..12].parse().unwrap()
}

async fn status_from(proxy: &Proxy, remote: &str, path: &str) -> u16 {
    let (mut client, server) = tokio::io::duplex(PIPE_CAPACITY);
    proxy.serve(server, Role::Forward, connection_from(remote, Protocol::Http1));
    let request = format!(
        "GET {path} HTTP/1.1\r\nHost: example.org\r\nX-Forwarded-For: 10.0.0.1\r\n\
         Connection: close\r\n\r\n"
    );
    client.write_all(request.as_bytes()).await.unwrap();
    let mut response = String::new();
    client.read_to_string(&mut response).await.unwrap();
    status(&response)
}

#[test]
fn a_route_adds_to_the_address_lists_or_lifts_them() {
    on_worker(async {
        let proxy = Proxy::from_config(
            "to = 'respond:200'
            allow = ['10.0.0.0/8']
            deny = ['10.9.0.0/16']
            [[route]]
            path = '/inherits'
            to = 'respond:201'
            [[route]]
            path = '/adds'
            deny = ['10.0.0.1']
            [[route]]
            path = '/open'
            allow = ['0.0.0.0/0', '::/0']
            [[route]]
            path = '/lifts'
            deny = []",
        );
        for (remote, expected) in [
            ("10.0.0.1:1", [200, 201, 403, 200, 200]),
            ("[::ffff:10.0.0.1]:1", [200, 201, 403, 200, 200]),
            ("10.9.0.1:1", [403, 403, 403, 403, 200]),
            ("[2001:db8::1]:1", [403, 403, 403, 200, 200]),
        ] {
            for (path, expected) in
                ["/", "/inherits", "/adds", "/open", "/lifts"].into_iter().zip(expected)
            {
                assert_eq!(status_from(&proxy, remote, path).await, expected, "{remote} {path}");
            }
        }
        assert!(proxy.recorder.rendered_metrics().contains("requests_total{status=\"403\"} 9"));
    });
}

#[test]
fn only_correct_credentials_reach_the_upstream() {
    on_worker(async {
        let (upstream, seen) = mock_upstream(OK).await;
        let file = password_file();
        let proxy = Proxy::from_config(&format!(
            "to = 'http://{upstream}'
            basic-auth = {:?}
            basic-auth-realm = 'Registry'
            add-headers = ['Docker-Distribution-Api-Version: registry/2.0']
            [[route]]
            path = '/open'
            basic-auth = 'off'
            [[route]]
            path = '/both'
            allow = ['10.0.0.0/8']",
            file.path()
        ));
        let correct = basic("ann:secret");
        let lenient = correct.replace("Basic ", "bASIC  ").replace('=', "");
        for header in [&correct, &basic("jörg:pä:ss wörd"), &lenient] {
            assert_eq!(status(&send(&proxy, &format!("GET /\n{header}")).await), 200, "{header}");
            assert_eq!(values(&seen.last(), "authorization"), values(header, "Authorization"));
        }
        let wrong =
            ["ann:Secret", "Ann:secret", "ann:", "ann", ":", "plain:secret", "ann:secret\0secret"];
        let malformed = [
            "X-None: 1".to_owned(),
            "Authorization: Basic".to_owned(),
            "Authorization: Basic !".to_owned(),
            correct.replace("Basic", "Bearer"),
            format!("Proxy-{correct}"),
            format!("{correct}\n{}", basic("root:x")),
        ];
        for header in wrong.map(basic).into_iter().chain(malformed) {
            let response = send(&proxy, &format!("GET /\n{header}")).await;
            assert_eq!(status(&response), 401, "{header}");
            assert_eq!(values(&response, "www-authenticate"), ["Basic realm=\"Registry\""]);
            assert_eq!(values(&response, "docker-distribution-api-version"), ["registry/2.0"]);
        }
        assert_eq!(status(&send(&proxy, &format!("GET /both\n{correct}")).await), 403);
        assert_eq!(status_from(&proxy, "10.0.0.1:1", "/both").await, 401);
        assert_eq!(seen.count(), 3);
        assert_eq!(status(&send(&proxy, "GET /open").await), 200);
    });
}

/// Returns a key for each kind of check with the status of its refusal, and the password file.
async fn refusing_checks() -> ([(String, u16); 3], NamedTempFile) {
    let (service, _) = mock_upstream("HTTP/1.1 418 No\r\nContent-Length: 0\r\n\r\n").await;
    let file = password_file();
    let checks = [
        ("deny = ['192.0.2.0/24']".to_owned(), 403),
        (format!("basic-auth = {:?}", file.path()), 401),
        (format!("forward-auth = 'http://{service}/'"), 418),
    ];
    (checks, file)
}

#[test]
fn access_control_comes_before_every_destination_and_the_body() {
    on_worker(async {
        let (upstream, seen) = mock_upstream(OK).await;
        let (checks, _file) = refusing_checks().await;
        let directory = tempfile::tempdir().unwrap();
        std::fs::write(directory.path().join("a.txt"), "a").unwrap();
        let root = directory.path().display();
        for (check, expected) in checks {
            let proxy = Proxy::from_config(&format!(
                "to = 'http://{upstream}'
                {check}
                [[route]]
                path = '/directory/'
                to = 'http://{upstream}'
                [[route]]
                path = '/fixed'
                to = 'respond:200'
                [[route]]
                path = '/a.txt'
                to = 'files:{root}'
                [[route]]
                path = '/buffered'
                buffer-requests = true
                [[route]]
                path = '/moved'
                to = 'redirect:https://a.example'"
            ));
            for request in [
                "GET /",
                "OPTIONS *",
                "GET /directory",
                "GET /fixed",
                "GET /moved",
                "GET /a.txt",
                "PUT /buffered\nContent-Length: 4\nExpect: 100-continue",
                "GET /\nConnection: upgrade\nUpgrade: websocket",
                "PUT /\nContent-Length: 4\nExpect: 100-continue",
            ] {
                assert_eq!(status(&send(&proxy, request).await), expected, "{check}: {request}");
            }
            let response = proxy.http2().await.send_request(get("https://example.org/")).await;
            assert_eq!(response.unwrap().status(), expected);
        }
        assert_eq!(seen.count(), 0);
    });
}

#[test]
fn no_spelling_of_a_protected_path_reaches_the_upstream() {
    on_worker(async {
        let (upstream, seen) = mock_upstream(OK).await;
        let (checks, _file) = refusing_checks().await;
        for (check, refusal) in checks {
            let protected_route = format!(
                "[[route]]\npath = '/admin'\n{check}\n[[route]]\nsuffix = ['.css']\nhsts = 'off'"
            );
            let protected_site = format!(
                "{check}\n[[route]]\npath = '/public/'\ndeny = []\nbasic-auth = 'off'\n\
                 forward-auth = 'off'"
            );
            let protected_pattern = format!("[[route]]\npattern = '^/Admin'\n{check}");
            let proxy =
                Proxy::from_config(&format!("to = 'http://{upstream}'\n{protected_pattern}"));
            // A service could not be asked about a path that matches the pattern.
            let expected = if check.contains("forward-auth") { 400 } else { refusal };
            assert_eq!(status(&send(&proxy, "GET /admin").await), expected);
            for keys in [protected_route, protected_site] {
                let proxy = Proxy::from_config(&format!("to = 'http://{upstream}'\n{keys}"));
                for path in [
                    "/admin",
                    "//admin",
                    "/%61dmin",
                    "/ADMIN",
                    "/admin.",
                    "/admin;x",
                    "/admin%00",
                    "/admin%2Fx",
                    "/admin/a.css",
                    "/admin/../public/",
                    "/public/../admin",
                    "/public/%2e%2e/admin",
                    "/public/..;/admin",
                    "/public/..%2Fadmin",
                    "/public/..%5Cadmin",
                    "https://example.org/admin",
                ] {
                    let status = status(&send(&proxy, &format!("GET {path}")).await);
                    assert!(status == refusal || status == 400, "{keys}: {path}: {status}");
                }
                assert_eq!(status(&send(&proxy, "GET /public/a.css").await), 200, "{keys}");
            }
        }
        assert_eq!(seen.count(), 6);
    });
}

#[test]
fn a_nested_route_keeps_the_protection_around_it() {
    on_worker(async {
        let file = password_file();
        let keys = format!(
            "to = 'respond:200'
            [[route]]
            path = '/admin'
            basic-auth = {:?}
            [[route]]
            suffix = ['.css']
            to = 'respond:200'
            [[route]]
            path = '/admin/upload'
            add-headers = ['Cache-Control: max-age=60']
            body = 'private'",
            file.path()
        );
        let proxy = Proxy::from_config(&keys);
        for (path, expected) in [
            ("/", 200),
            ("/a.css", 200),
            ("/admin/a", 401),
            ("/admin/upload", 401),
            ("/admin/upload/a.css", 401),
            ("/admin/%75pload", 401),
            ("/admin/UPLOAD", 401),
        ] {
            let response = send(&proxy, &format!("GET {path}")).await;
            assert_eq!(status(&response), expected, "{path}");
            assert!(!response.contains("private") && !response.contains("max-age"), "{response}");
        }
        let proxy = Proxy::from_config(&format!("{keys}\nbasic-auth = 'off'"));
        assert_eq!(status(&send(&proxy, "GET /admin/upload").await), 200);
    });
}
