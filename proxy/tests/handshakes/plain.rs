//! Sites and routes that serve HTTP without TLS.

use std::io::{Read, Write};
use std::net::TcpStream;

use hsm_proxy::{CertificateSource, ClientAuth, Config, Destination, Plain};
use tokio::task::spawn_blocking;

use super::access_log::lines;
use super::support::http::block_on;
use super::support::{
    Client, ClientCa, ScriptedUpstream, Signing, TEST_TIMEOUT, TestProxy, get, request,
};

const PROXY: &str = "[proxy]\nlisten = ['127.0.0.1:0']\nplain-listen = ['127.0.0.2:0']\n\
                     admin-listen = '127.0.0.1:0'\nworkers = 1\n";

const CLOSE: &str = "Connection: close\r\n\r\n";

/// Parses the keys that follow those of [`PROXY`]. They are separated by a semicolon and a space.
fn parse(keys: &str) -> Config {
    Config::parse(&format!("{PROXY}{}", keys.replace("; ", "\n"))).unwrap()
}

fn start(keys: &str) -> TestProxy {
    TestProxy::start(parse(keys), Signing::Immediate)
}

/// Returns the table of a site that responds with `body`.
fn site(host: &str, keys: &str, body: &str) -> String {
    format!("[[site]]; host = '{host}'; to = 'respond:200'; body = '{body}'; {keys}; ")
}

fn url(upstream: &ScriptedUpstream) -> String {
    let Destination::Server(url) = &upstream.to else { panic!("not a server") };
    url.to_string()
}

fn connect(proxy: &TestProxy) -> TcpStream {
    let stream = TcpStream::connect(proxy.plain.unwrap()).unwrap();
    stream.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
    stream.set_nodelay(true).unwrap();
    stream
}

/// Sends bytes, and returns everything that arrives until the proxy closes the connection.
fn exchange(mut stream: TcpStream, requests: &str) -> String {
    stream.write_all(requests.as_bytes()).unwrap();
    let mut responses = String::new();
    stream.read_to_string(&mut responses).unwrap();
    responses
}

/// Sends a GET request. Further header lines may follow the name in `host`.
fn plain_get(proxy: &TestProxy, host: &str, target: &str) -> String {
    exchange(connect(proxy), &format!("GET {target} HTTP/1.1\r\nHost: {host}\r\n{CLOSE}"))
}

fn status(response: &str) -> &str {
    &response[9..12]
}

#[track_caller]
fn assert_has(message: &str, parts: &[&str]) {
    for part in parts {
        assert!(message.contains(part), "no {part} in\n{message}");
    }
}

#[test]
fn a_tls_only_site_is_never_served_without_tls() {
    let proxy = start(
        &[
            "accept-forwarded-from = ['127.0.0.1']; [tls]; default-site = 'open.example'; ",
            &site("secret.example", "cert = 'p256'", "classified"),
            &site("limited.example", "cert = 'p256'; listen = ['127.0.0.1:0']", "classified"),
            &site("open.example", "plain = 'serve'", "default"),
            &site("*.example", "plain = 'serve'", "wildcard"),
            "[[passthrough]]; host = 'passed.example'; to = 'tcp://127.0.0.1:1'",
        ]
        .concat(),
    );
    for (host, target, expected) in [
        ("secret.example", "/", "301"),
        ("SECRET.example.:443", "/", "301"),
        ("secret.example", "https://secret.example/", "301"),
        ("secret.example\r\nX-Forwarded-Proto: https", "/", "301"),
        ("open.example", "https://secret.example/", "400"),
        ("open.example\r\nHost: secret.example", "/", "400"),
        ("passed.example", "/", "421"),
        ("limited.example", "/", "421"),
        ("other.example", "/", "200"),
        ("127.0.0.1", "/", "200"),
    ] {
        let response = plain_get(&proxy, host, target);
        assert_eq!(status(&response), expected, "{host} {target}");
        assert!(!response.contains("classified"), "{response}");
    }
    assert!(exchange(connect(&proxy), "GET / HTTP/1.0\r\n\r\n").ends_with("default"));
    block_on(async {
        let stream = tokio::net::TcpStream::connect(proxy.plain.unwrap()).await.unwrap();
        let (sender, connection) = h2::client::handshake(stream).await.unwrap();
        tokio::spawn(connection);
        for (uri, expected) in [("https://secret.example/", 301), ("http://open.example/", 200)] {
            let request = http::Request::get(uri).body(()).unwrap();
            let mut sender = sender.clone().ready().await.unwrap();
            let (response, _) = sender.send_request(request, true).unwrap();
            assert_eq!(response.await.unwrap().status(), expected, "{uri}");
        }
    });

    // Nor do TLS clients reach a site without a certificate.
    assert!(Client::new(&proxy).without_verification().connect("open.example").is_err());
    let mut connection = Client::new(&proxy).connect("secret.example").unwrap();
    assert_eq!(status(&get(&mut connection, "open.example")), "421");
}

#[test]
fn routes_override_their_site_in_both_directions() {
    let root = tempfile::tempdir().unwrap();
    for name in ["index.html", "a.txt"] {
        std::fs::write(root.path().join(name), name).unwrap();
    }
    let files = format!("to = 'files:{}'; fallback = '/index.html'", root.path().display());
    let proxy = start(
        &[
            &*site("a.example", "cert = 'p256'", "a"),
            "[[route]]; site = 'a.example'; path = '/crl/'; plain = 'serve'; ",
            "[[route]]; site = 'a.example'; path = '/crl/own/'; plain = 'serve'; allow = []; ",
            &site("b.example", "cert = 'p256'; plain = 'serve'", "b"),
            "[[route]]; site = 'b.example'; path = '/login'; plain = 'redirect'; ",
            "[[route]]; site = 'b.example'; suffix = ['.css']; to = 'respond:200'; ",
            &format!("[[site]]; host = 'c.example'; cert = 'p256'; {files}; "),
            "[[route]]; site = 'c.example'; suffix = ['.txt']; plain = 'serve'",
        ]
        .concat(),
    );
    for target in ["/crl/../admin", "/crl/..%2fadmin", "/admin/../crl/ca.crl"] {
        assert_eq!(status(&plain_get(&proxy, "a.example", target)), "301", "{target}");
    }
    for (host, target, plain, tls) in [
        ("a.example", "/", "301", "200"),
        ("a.example", "/crl/ca.crl", "200", "200"),
        ("a.example", "/crl/own/ca.crl", "403", "403"),
        ("b.example", "/", "200", "200"),
        ("b.example", "/a.css", "200", "200"),
        ("b.example", "/login", "301", "200"),
        ("b.example", "/LOGIN/", "301", "200"),
        ("b.example", "/login/a.css", "301", "200"),
        ("c.example", "/a.txt", "200", "200"),
        // The fallback page belongs to the part of the site that redirects.
        ("c.example", "/missing.txt", "301", "200"),
    ] {
        let response = plain_get(&proxy, host, target);
        assert_eq!(status(&response), plain, "{host}{target}");
        if plain == "301" {
            assert_has(&response, &[&format!("location: https://{host}{target}\r\n")]);
        }
        let mut connection = Client::new(&proxy).connect(host).unwrap();
        let head = format!("GET {target} HTTP/1.1\r\nHost: {host}\r\n{CLOSE}");
        assert_eq!(status(&request(&mut connection, &head)), tls, "{host}{target}");
    }
}

#[test]
fn headers_cookies_and_logs_follow_the_scheme() {
    block_on(async {
        let mut upstream = ScriptedUpstream::start().await;
        let server = url(&upstream);
        let log = tempfile::NamedTempFile::new().unwrap();
        let keys = format!(
            "http3 = true; [log]; access = {:?}; \
             [[upstream]]; name = 'app'; servers = ['{server}']; sticky-cookie = 's'; \
             [[site]]; host = 'a.example'; cert = 'p256'; plain = 'serve'; to = 'app'; \
             hsts = 'max-age=60'; add-request-headers = ['X-A: $scheme $server_port ($https)']",
            log.path()
        );
        let proxy = start(&keys);
        let redirect = format!(
            "HTTP/1.1 302 Found\r\nLocation: {}/x\r\nContent-Length: 0\r\n\r\n",
            server.trim_end_matches('/')
        );
        let mut send = async |claimed: &str| {
            let stream = connect(&proxy);
            let request = format!(
                "GET / HTTP/1.1\r\nHost: a.example\r\nX-Forwarded-Proto: {claimed}\r\n{CLOSE}"
            );
            let response = spawn_blocking(move || exchange(stream, &request));
            let head = upstream.answer(&redirect).await;
            head + &response.await.unwrap()
        };
        let assert_plain = |messages: &str| {
            let expected = [
                "x-forwarded-proto: http\r\n",
                ";proto=http\r\n",
                "x-a: http 80 ()",
                "location: http://a.example/x",
                "Path=/; HttpOnly",
            ];
            assert_has(messages, &expected);
            assert!(!messages.contains("strict-transport") && !messages.contains("alt-svc"));
        };
        assert_plain(&send("https").await);

        let mut config = proxy.config();
        config.proxy.accept_forwarded_from = vec!["127.0.0.1".parse().unwrap()];
        proxy.reload(&config).unwrap();
        assert_plain(&send("http").await);
        let messages = send("https").await;
        let expected = [
            "x-forwarded-proto: https\r\n",
            ";proto=https\r\n",
            "x-a: https 443 (on)",
            "location: https://a.example/x",
            "Path=/; Secure; HttpOnly",
            "strict-transport-security: max-age=60",
        ];
        assert_has(&messages, &expected);
        assert!(!messages.contains("alt-svc"), "{messages}");

        let lines = lines(log.path(), 3);
        let count = |text: &str| lines.iter().filter(|line| line.contains(text)).count();
        assert_eq!([count(r#""scheme":"http""#), count(r#""scheme":"https""#)], [2, 1]);
    });
}

#[test]
fn a_load_balancer_reports_the_scheme_of_each_request() {
    let proxy = start(&format!(
        "accept-forwarded-from = ['127.0.0.1']; {} \
         [[route]]; site = 'a.example'; path = '/'; plain = 'redirect'",
        site("a.example", "plain = 'serve'", "$scheme $remote_addr|")
    ));
    let requests = ["https", "http", "https"].map(|scheme| {
        format!(
            "GET / HTTP/1.1\r\nHost: a.example\r\nX-Forwarded-For: 192.0.2.7\r\n\
             X-Forwarded-Proto: {scheme}\r\n"
        )
    });
    let responses = exchange(connect(&proxy), &(requests.join("\r\n") + CLOSE));
    assert_eq!(responses.matches("https 192.0.2.7|").count(), 2, "{responses}");
    assert_eq!(responses.matches("HTTP/1.1 301 ").count(), 1, "{responses}");
}

#[test]
fn a_plain_request_has_no_client_certificate() {
    let ca = ClientCa::new();
    let keys = format!(
        "cert = 'p256'; plain = 'serve'; client-auth = 'request'; client-ca = {:?}; \
         [[route]]; site = 'a.example'; path = '/own'; to = 'respond:403'; \
         match-headers = ['X-Client-Cert-Verified: ^NONE$']",
        ca.file()
    );
    let proxy = start(&site("a.example", &keys, "$http_x_client_cert_verified"));
    let forged = "a.example\r\nX-Client-Cert-Verified: SUCCESS";
    assert!(plain_get(&proxy, forged, "/").ends_with("\r\n\r\nNONE"));
    assert_eq!(status(&plain_get(&proxy, forged, "/own")), "403");

    // The parser rejects this, but a program can construct it.
    let mut config = proxy.config();
    config.sites[0].client_auth = Some(ClientAuth::Require);
    proxy.reload(&config).unwrap();
    assert_eq!(status(&plain_get(&proxy, forged, "/")), "301");
}

#[test]
fn a_websocket_is_relayed() {
    block_on(async {
        let mut upstream = ScriptedUpstream::start().await;
        let to = url(&upstream);
        let proxy = start(&format!("[[site]]; host = 'a.example'; plain = 'serve'; to = '{to}'"));
        let upgrade = "Connection: upgrade\r\nUpgrade: websocket\r\n\r\n";
        let mut stream = connect(&proxy);
        write!(stream, "GET / HTTP/1.1\r\nHost: a.example\r\n{upgrade}").unwrap();
        let mut server = upstream.request().await;
        server.send(&format!("HTTP/1.1 101 Switching Protocols\r\n{upgrade}hello")).await;
        let mut received = Vec::new();
        while !received.ends_with(b"\r\n\r\nhello") {
            let mut byte = [0];
            stream.read_exact(&mut byte).unwrap();
            received.extend(byte);
        }
        stream.write_all(b"!").unwrap();
        assert_eq!(tokio::io::AsyncReadExt::read_u8(&mut server.stream).await.unwrap(), b'!');
    });
}

#[test]
fn the_protocol_is_detected_from_single_bytes() {
    const SETTINGS: u8 = 4;
    let proxy = start(&site("a.example", "plain = 'serve'", "$request_method"));
    let send_slowly = |bytes: &str| {
        let mut stream = connect(&proxy);
        for byte in bytes.bytes() {
            stream.write_all(&[byte]).unwrap();
            // The only worker answers this, and meanwhile reads the byte.
            proxy.admin("/healthz");
        }
        stream
    };
    let mut frame = [0; 9];
    send_slowly("PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").read_exact(&mut frame).unwrap();
    assert_eq!(frame[3], SETTINGS);
    let rest = format!("FIND / HTTP/1.1\r\nHost: a.example\r\n{CLOSE}");
    assert!(exchange(send_slowly("PROP"), &rest).ends_with("\r\n\r\nPROPFIND"));

    let mut config = proxy.config();
    config.timeouts.header = std::time::Duration::from_millis(50);
    proxy.reload(&config).unwrap();
    assert_eq!(exchange(connect(&proxy), ""), "", "a silent client is disconnected");
}

#[test]
fn a_reload_applies_to_open_connections() {
    let proxy = start(&site("a.example", "cert = 'p256'; plain = 'serve'", "served"));
    let mut stream = connect(&proxy);
    stream.write_all(b"GET / HTTP/1.1\r\nHost: a.example\r\n\r\n").unwrap();
    stream.peek(&mut [0]).unwrap();
    let mut config = proxy.config();
    config.sites[0].plain = Plain::Redirect;
    proxy.reload(&config).unwrap();
    let responses = exchange(stream, &format!("GET / HTTP/1.1\r\nHost: a.example\r\n{CLOSE}"));
    assert_has(&responses, &["servedHTTP/1.1 301 "]);

    let mut config = proxy.config();
    config.sites[0].cert = CertificateSource::None;
    proxy.reload(&config).unwrap();
    assert!(Client::new(&proxy).connect("a.example").is_err());
    assert_eq!(status(&plain_get(&proxy, "a.example", "/")), "200");
}

#[test]
fn a_wildcard_stream_leaves_a_site_its_acme_challenges() {
    let state = tempfile::tempdir().unwrap();
    let [authority] = hsm_hosts::address::free();
    let sites = ["a.example", "own.example"].map(|host| site(host, "plain = 'serve'", "webroot"));
    let proxy = start(&format!(
        "[acme]; terms-agreed = true; directory = 'https://{authority}/'; state-dir = {:?}; \
         dns-program = '/bin/false'; {} [[stream]]; listen = ['127.0.0.3:0']; \
         host = ['own.example', '*.example']; cert = 'acme'; to = 'tcp://127.0.0.1:1'",
        state.path(),
        sites.concat()
    ));
    let challenge = |host| plain_get(&proxy, host, "/.well-known/acme-challenge/token");
    assert!(challenge("a.example").ends_with("webroot"));
    assert_eq!(status(&challenge("b.example")), "421");
    assert_has(&challenge("OWN.example."), &["no such challenge"]);
}
