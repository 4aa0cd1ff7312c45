//! Route conditions, captures, lists of files, and the variables that describe a client.

mod internal;
mod nested;

use std::io::{Read, Write};
use std::net::TcpStream;

use hsm_proxy::Config;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;

use super::access_control::{ANN, AS_ANN};
use super::support::http::{HttpConnection, VERSIONS, block_on};
use super::support::{Client, ClientCa, Signing, TEST_TIMEOUT, TestProxy, get, request};

const HOST: &str = "a.example";

/// A site that names itself in its responses.
const SITE: &str = "to = 'respond:200' | body = 'site $uri$is_args$args'";

/// Returns a configuration with one site. Keys are separated by ` | `.
///
/// The drain is short because an HTTP/3 client may exit before it has closed its connection.
fn text(site: &str, routes: &[&str]) -> String {
    let mut text = format!(
        "[proxy] | listen = ['127.0.0.1:0'] | plain-listen = ['127.0.0.2:0'] | http3 = true | \
         admin-listen = '127.0.0.1:0' | workers = 1 | [timeouts] | drain = '100ms' | \
         [[site]] | host = '{HOST}' | cert = 'p256' | {site}"
    );
    for route in routes {
        text += &format!(" | [[route]] | site = '{HOST}' | {route}");
    }
    text.replace(" | ", "\n")
}

fn start(site: &str, routes: &[&str]) -> TestProxy {
    TestProxy::start(Config::parse(&text(site, routes)).unwrap(), Signing::Immediate)
}

/// Starts a plain HTTP server that responds with the target of the request.
fn echo() -> (TestProxy, String) {
    let server = start("plain = 'serve' | to = 'respond:200' | body = '$request_uri'", &[]);
    let to = format!("to = 'http://{}'", server.plain.unwrap());
    (server, to)
}

/// Builds a request from `/path`, `PUT /path`, and any headers on further lines.
fn message(request: &str) -> String {
    let mut lines = request.lines();
    let line = lines.next().unwrap();
    let method = if line.starts_with('/') { "GET " } else { "" };
    let host =
        if request.contains("\nHost:") { String::new() } else { format!("Host: {HOST}\r\n") };
    let headers: String = lines.map(|line| format!("{line}\r\n")).collect();
    format!("{method}{line} HTTP/1.1\r\n{host}{headers}Connection: close\r\n\r\n")
}

/// Returns the body of a successful response, or else its status with any `Location`.
fn summary(response: &str) -> String {
    let (head, body) = response.split_once("\r\n\r\n").unwrap();
    match (&head[9..12], head.lines().find_map(|line| line.strip_prefix("location: "))) {
        ("200", _) => body.to_owned(),
        (status, Some(location)) => format!("{status} {location}"),
        (status, None) => status.to_owned(),
    }
}

fn send(proxy: &TestProxy, line: &str) -> String {
    request(&mut Client::new(proxy).connect(HOST).unwrap(), &message(line))
}

#[track_caller]
fn assert_answers(proxy: &TestProxy, cases: &[(&str, &str)]) {
    let answers =
        cases.iter().map(|&(line, expected)| (line, expected, summary(&send(proxy, line))));
    let wrong: Vec<_> = answers.filter(|(_, expected, found)| expected != found).collect();
    assert!(wrong.is_empty(), "request, expected, found: {wrong:#?}");
}

#[test]
fn conditions_can_be_negated() {
    let proxy = start(
        SITE,
        &[
            "path = '/key' | match-headers = ['not X-Key: ^s3cret$'] | to = 'respond:403'",
            "path = '/read' | methods = ['not GET', 'not OPTIONS'] | to = 'respond:405'",
            "path = '/admin' | except-pattern = '^/admin/login$|\\.css$' | to = 'respond:403'",
            "path = '/host' | match-headers = ['not Host: ^a\\.example$'] | to = 'redirect:/x'",
            "path = '/near' | match-clients = ['127.0.0.0/8', 'not 127.0.0.9'] | body = 'near'",
            "path = '/far' | match-clients = ['not 127.0.0.0/8'] | body = 'far'",
        ],
    );
    assert_answers(
        &proxy,
        &[
            ("/key", "403"),
            ("/key\nX-Key: s3cret", "site /key"),
            ("/key\nX-Key: s3cret\nX-Key: other", "403"),
            ("/key\nX_Key: s3cret", "403"),
            ("/KEY", "403"),
            ("/read", "site /read"),
            ("HEAD /read", ""),
            ("OPTIONS /read", "site /read"),
            ("DELETE /read", "405"),
            ("get /read", "405"),
            ("/admin/users", "403"),
            ("/admin/login", "site /admin/login"),
            ("/admin/a.css", "site /admin/a.css"),
            ("/admin/login/../users", "403"),
            ("/admin/users/../login", "403"),
            ("/admin/users.php/a.css", "403"),
            ("/admin/users;.css", "400"),
            ("/host", "site /host"),
            ("/host\nHost: a.example:443", "301 /x"),
            ("/near", "near"),
            ("/far", "site /far"),
        ],
    );
    block_on(async {
        for version in VERSIONS {
            let mut connection = HttpConnection::open(Client::new(&proxy), version, HOST).await;
            for (path, expected) in [("/host", "site /host"), ("/near", "near")] {
                let response = connection.begin("GET", path).await.unwrap();
                assert_eq!(response.into_body().text().await, expected, "{version:?}");
            }
        }
    });
}

#[test]
fn a_refusal_sees_every_reading_of_a_parameter_or_cookie() {
    let proxy = start(
        SITE,
        &[
            "path = '/q' | match-query = ['do_it: ^drop all$'] | to = 'respond:403'",
            "path = '/t' | match-query = ['not mode: ^safe$'] | to = 'respond:403'",
            "path = '/c' | match-cookies = ['role: ^root$'] | to = 'respond:403'",
            "path = '/all' | match-query = ['*: union'] | to = 'respond:403'",
            "path = '/' | match-uri = ['(?i)%0a|^/old\\?x'] | to = 'respond:410'",
        ],
    );
    assert_answers(
        &proxy,
        &[
            ("/q?do_it=drop", "site /q?do_it=drop"),
            ("/q?undo_it=drop+all&do_its=drop+all", "site /q?undo_it=drop+all&do_its=drop+all"),
            ("/q?do_it=drop+all", "403"),
            ("/q?%64o_it=%64rop%20all", "403"),
            ("/q?do_it=1&do_it=drop+all&do_it=2", "403"),
            ("/q?DO_IT=drop+all", "403"),
            ("/q?+do.it%5B%5D=drop+all", "403"),
            ("/q?a=1;do_it=drop+all", "403"),
            ("/t?mode=safe", "site /t?mode=safe"),
            ("/t", "403"),
            ("/t?MODE=safe", "403"),
            ("/t?mode=safe&mode", "403"),
            ("/t?mode=safe&mode[]=x", "403"),
            ("/c\nCookie: xrole=root; role=rooted", "site /c"),
            ("/c\nCookie: role=a\nCookie: b=1; role=\"%72oot\"", "403"),
            ("/c\nCookie: a=1, role=root", "403"),
            ("/all?a=b", "site /all?a=b"),
            ("/all?a=%75nion&%", "403"),
            ("/x?a=%0A", "410"),
            ("/y/../%6Fld?x", "410"),
            ("/old?y", "site /old?y"),
        ],
    );
}

#[test]
fn a_route_that_lifts_restrictions_needs_every_reading() {
    let proxy = start(
        &format!("{SITE} | allow = []"),
        &[
            "path = '/q' | match-query = ['view: ^public$'] | allow = ['127.0.0.1']",
            "path = '/open' | except-pattern = '^/open/admin$' | allow = ['127.0.0.1']",
            "pattern = '^/old/(.*)' | rewrite-uri = '/open/$1' | reroute = true",
            "path = '/r' | rewrite-uri = '/closed' | reroute = true",
            &format!(
                "path = '/r/q' | match-query = ['view: ^public$'] | allow = ['127.0.0.1'] | {SITE}"
            ),
            &format!(
                "path = '/r/open' | except-pattern = '^/r/open/admin$' | allow = ['127.0.0.1'] | {SITE}"
            ),
        ],
    );
    assert_answers(
        &proxy,
        &[
            ("/q?view=public", "site /q?view=public"),
            ("/q", "403"),
            ("/q?view=public&view=private", "403"),
            ("/q?view=public&view[]=private", "403"),
            ("/open/a", "site /open/a"),
            ("/open/admin", "403"),
            ("/open/ADMIN", "403"),
            ("/open/admin/", "403"),
            ("/old/a", "site /open/a"),
            ("/old/admin", "403"),
            ("/old/../open/a", "403"),
            ("/r/q?view=public", "site /r/q?view=public"),
            ("/r/q?view=public&view=private", "403"),
            ("/r/open/a", "site /r/open/a"),
            ("/r/open/ADMIN", "403"),
        ],
    );
}

#[test]
fn a_first_route_wins_over_all_others() {
    let proxy = start(
        SITE,
        &[
            "path = '/exact' | match = 'exact' | body = 'exact'",
            "path = '/long/' | skip-patterns = true | body = 'long'",
            "suffix = ['.png'] | body = 'image'",
            "path = '/' | first = true | match-headers = ['User-Agent: bot'] | to = 'respond:403'",
            "pattern = '^/(.+)/$' | first = true | to = 'redirect-301:/$1$is_args$args'",
        ],
    );
    assert_answers(
        &proxy,
        &[
            ("/exact", "exact"),
            ("/long/a", "long"),
            ("/a.png", "image"),
            ("/exact\nUser-Agent: bot", "403"),
            ("/long/a/\nUser-Agent: bot", "403"),
            ("/a.png\nUser-Agent: bot", "403"),
            ("OPTIONS *\nUser-Agent: bot", "403"),
            ("/long/a/?b", "301 /long/a?b"),
            ("/", "site /"),
        ],
    );
}

#[test]
fn a_route_can_be_limited_to_one_scheme() {
    let proxy = start(
        SITE,
        &[
            "path = '/a' | scheme = 'http' | plain = 'serve' | body = 'plain'",
            "path = '/a/b' | scheme = 'https' | body = 'tls'",
            "path = '/c' | scheme = 'http' | plain = 'serve' | to = 'redirect:https://a.example'",
        ],
    );
    assert_answers(&proxy, &[("/a", "site /a"), ("/a/b", "tls"), ("/c", "site /c")]);
    for (path, expected) in [("/a", "plain"), ("/a/b", "plain"), ("/c", "301 https://a.example/c")]
    {
        let mut stream = TcpStream::connect(proxy.plain.unwrap()).unwrap();
        stream.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
        stream.write_all(message(path).as_bytes()).unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).unwrap();
        assert_eq!(summary(&response), expected, "{path}");
    }
}

#[test]
fn captures_in_a_redirect_stay_in_their_place() {
    let proxy = start(
        SITE,
        &[
            "pattern = '^/host(.*)' | to = 'redirect:https://b.example$1'",
            "pattern = '^/root(.*)' | to = 'redirect:/$1'",
            "pattern = '^/dir(?<rest>.*)' | to = 'redirect:https://b.example/new/${rest}/'",
            "pattern = '^/q/(a)?(.*)' | ignore-case = true | to = 'redirect:/s?a=$10&b=$2#$host'",
            "pattern = '^/cost' | to = 'redirect:/$1'",
        ],
    );
    assert_answers(
        &proxy,
        &[
            ("/host/a%20b?c", "301 https://b.example/a%20b"),
            ("/host.evil.example", "301 https://b.example/.evil.example"),
            ("/host@evil.example", "301 https://b.example/@evil.example"),
            ("/root//evil.example", "301 /evil.example"),
            ("/root\\evil.example", "301 /%5Cevil.example"),
            ("/root/%0D%0AX:%201%3F%23", "301 /%0D%0AX:%201%3F%23"),
            ("/dir/a", "301 https://b.example/new/a/"),
            ("/dir../a", "400"),
            ("/dir%2E%2e", "400"),
            ("/Q/A&c=1+%26", "301 /s?a=A0&b=%26c=1%2B%26#a.example"),
            ("/q/b", "301 /s?a=0&b=b#a.example"),
            ("/cost", "301 /$1"),
        ],
    );
}

#[test]
fn captures_rewrite_the_path_and_the_query() {
    let (_server, to) = echo();
    let proxy = start(
        &to,
        &[
            "pattern = '^/api/(.*)' | rewrite-uri = '/$1'",
            "path = '/api/admin' | to = 'respond:403'",
            "pattern = '^/img(.*)' | rewrite-uri = '/images/$1'",
            "pattern = '^/page/(.*)' | rewrite-uri = '/$1.html'",
            "pattern = '^/u/([^/]+)/(.*)' | rewrite-uri = '/users/$1/public/$2'",
            "pattern = '^/edit/(?<id>.*)' | rewrite-uri = '/edit.php?id=$id'",
            "path = '/bare' | rewrite-uri = '/index?from=$uri?'",
            "pattern = '^/old/(.*)' | rewrite-uri = '/$1?old=1' | reroute = true",
            "pattern = '^/as/(.*)' | rewrite-uri = '/login?user=$1' | reroute = true",
            "path = '/login' | rate-limits = [{ rate = '1/h', burst = 0, key = '$arg_user' }]",
            "path = '/once' | rate-limits = [{ rate = '1/h', burst = 0, key = '$host$uri' }]",
            "path = '/loop' | rewrite-uri = '/loop' | reroute = true",
        ],
    );
    assert_answers(
        &proxy,
        &[
            ("/api/a//b/../%63%20%25%3F?d=%26", "/a/%63%20%25%3F?d=%26"),
            ("/api/projects/a%2Fb;v=1", "/projects/a%2Fb;v=1"),
            ("/api/ADMIN", "403"),
            ("/api/\\x/admin", "400"),
            ("/img/a.png", "/images/a.png"),
            ("/img../secret", "400"),
            ("/img..%2Fsecret", "400"),
            ("/img%252e%252e/a", "/images/%252e%252e/a"),
            ("/page/a", "/a.html"),
            ("/page/a.conf;", "400"),
            ("/page/a.conf%00", "400"),
            ("/u/ann/a", "/users/ann/public/a"),
            ("/u/ann%2Fprivate/a", "400"),
            ("/edit/1&admin=1?b", "/edit.php?id=1%26admin=1&b"),
            ("/bare/a+b?c", "/index?from=/bare/a%2Bb"),
            ("/old/a?b", "/a?old=1&b"),
            ("/old/page/a", "/a.html?old=1"),
            ("/old/old/a", "/a?old=1&old=1"),
            ("/old/api/admin", "403"),
            ("/loop", "400"),
            ("/login?user=ann", "/login?user=ann"),
            ("/as/ann", "429"),
            ("/login?user=%61nn", "429"),
            ("/once", "/once"),
            ("/%6Fnce", "429"),
            ("/once\nHost: a.example.", "429"),
        ],
    );
}

/// Creates files whose content is their path.
fn tree(paths: &[&str]) -> tempfile::TempDir {
    let root = tempfile::tempdir().unwrap();
    for path in paths {
        let file = root.path().join(path);
        std::fs::create_dir_all(file.parent().unwrap()).unwrap();
        std::fs::write(file, path).unwrap();
    }
    root
}

#[test]
fn files_are_tried_in_order_and_keep_their_restrictions() {
    let root = tree(&[
        "a",
        "a.html",
        "b.html",
        "b/index.html",
        "c/index.html",
        "index.html",
        "secret.html",
        "staff.html",
        ".env.html",
    ]);
    let (_server, to) = echo();
    let proxy = start(
        &format!(
            "to = 'files:{}' | try-files = ['$uri', '$uri.html', '$uri/']",
            root.path().display()
        ),
        &[
            "pattern = '^/(.*)\\.html$' | first = true | to = 'redirect:/$1'",
            "path = '/secret.html' | to = 'respond:403'",
            "path = '/staff.html' | allow = []",
            "path = '/b.html' | add-headers = ['X-Page: b']",
            "path = '/spa' | fallback = '/index.html'",
            &format!("path = '/app' | {}", to.replace("to =", "fallback =")),
            "path = '/c/' | try-files = ['$uri']",
        ],
    );
    assert_answers(
        &proxy,
        &[
            ("/a", "a"),
            ("/b", "b.html"),
            ("/b.html", "301 /b"),
            ("/b/", "b/index.html"),
            ("/c?d", "308 /c/?d"),
            ("/c/", "404"),
            ("/", "index.html"),
            ("/missing", "404"),
            ("/.env", "404"),
            ("/secret", "403"),
            ("/staff", "403"),
            ("/spa/x", "index.html"),
            ("/app/x", "/app/x"),
        ],
    );
    assert!(send(&proxy, "/b").contains("x-page: b\r\n"));
}

#[test]
fn routes_with_first_expose_no_script() {
    let root = tree(&["index.php", "app/index.php", "closed.html"]);
    let (_server, to) = echo();
    let proxy = start(
        &format!("to = 'files:{}'", root.path().display()),
        &[
            "pattern = '^/v1/(.*)$' | rewrite-uri = '/$1'",
            &format!("suffix = ['.php'] | {to}"),
            "pattern = '^/[^.]*$' | rewrite-uri = '/index.php' | reroute = true",
            "path = '/index.php' | first = true | to = 'redirect:/home'",
            "path = '/index.php' | match = 'exact' | body-bytes = '1MiB'",
            "path = '/app' | first = true | rewrite-uri = '/closed.html' | reroute = true",
        ],
    );
    assert_answers(
        &proxy,
        &[
            ("/home", "/index.php"),
            ("/v1/app/index.php", "/v1/app/index.php"),
            ("/v1/closed.html", "closed.html"),
        ],
    );
}

#[test]
fn captures_select_files_below_the_root() {
    let root = tree(&[
        "own/a.png",
        "stock/a.png",
        "stock/b.png",
        "secret",
        "v1/html/a.html",
        "v1/html/b.html",
        "v1/html/index.html",
        "index.html",
    ]);
    let files = format!("to = 'files:{}'", root.path().display());
    let proxy = start(
        SITE,
        &[
            &format!("pattern = '^/img(.*)' | {files} | try-files = ['/own/$1', '/stock/$1']"),
            &format!(
                "pattern = '^/docs/([^/]+)/(.*)' | {files} | rewrite-uri = '/$1/html/$2' | \
                 try-files = ['$uri.html', '$uri/']"
            ),
            "path = '/docs/v1/b.html' | match = 'exact' | to = 'respond:403'",
            &format!("pattern = '^/room\\d$' | {files} | rewrite-uri = '/'"),
        ],
    );
    assert_answers(
        &proxy,
        &[
            ("/img/a.png", "own/a.png"),
            ("/img/b.png", "stock/b.png"),
            ("/img../secret", "404"),
            ("/img..%2Fsecret", "404"),
            ("/docs/v1/a", "v1/html/a.html"),
            ("/docs/v1/", "v1/html/index.html"),
            ("/docs/v1/b", "403"),
            ("/room1", "index.html"),
        ],
    );
}

#[test]
fn the_user_variable_has_only_checked_names() {
    let root = tree(&[]);
    let users = root.path().join("users");
    std::fs::write(&users, ANN).unwrap();
    let echo = start("plain = 'serve' | to = 'respond:200' | body = '[$http_x_user]'", &[]);
    let proxy = start(
        &format!(
            "to = 'http://{}' | add-request-headers = ['X-User: $remote_user']",
            echo.plain.unwrap()
        ),
        &[
            &format!(
                "path = '/in' | basic-auth = '{}' | add-headers = ['X-Name: $remote_user']",
                users.display()
            ),
            "path = '/time' | to = 'respond:200' | body = '$msec'",
        ],
    );
    assert_answers(
        &proxy,
        &[
            (&*format!("/in\n{AS_ANN}\nX-User: root"), "[ann]"),
            ("/in\nAuthorization: Basic YW5uOng=", "401"),
            (&*format!("/out\n{AS_ANN}\nX-User: root"), "[]"),
        ],
    );
    assert!(send(&proxy, &format!("/in\n{AS_ANN}")).contains("x-name: ann\r\n"));
    assert!(!send(&proxy, "/in\nAuthorization: Basic YW5uOng=").contains("x-name"));
    let time = summary(&send(&proxy, "/time"));
    assert!(
        time.parse::<f64>().unwrap() > 1e9 && time.rfind('.') == Some(time.len() - 4),
        "{time}"
    );
}

#[test]
fn routes_and_variables_see_the_verified_certificate() {
    let ca = ClientCa::new();
    let proxy = start(
        &format!(
            "client-auth = 'request' | client-ca = '{}' | to = 'respond:200' | body = '\
             $ssl_client_verify $ssl_client_s_dn $ssl_client_serial $ssl_client_fingerprint \
             $ssl_client_escaped_cert $ssl_client_i_dn'",
            ca.file().display()
        ),
        &["path = '/in' | match-headers = ['not X-Client-Cert-Verified: ^SUCCESS$'] | \
           to = 'respond:403'"],
    );
    assert_answers(&proxy, &[("/", "NONE     "), ("/in\nX-Client-Cert-Verified: SUCCESS", "403")]);

    let certificate = ca.issue("ann", 0xab);
    let connect = || Client::new(&proxy).with_certificate(&certificate).connect(HOST).unwrap();
    assert!(request(&mut connect(), &message("/in")).starts_with("HTTP/1.1 200 "));
    let values = summary(&get(&mut connect(), HOST));
    let values: Vec<_> = values.splitn(6, ' ').collect();
    let hash =
        aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA1_FOR_LEGACY_USE_ONLY, &certificate.0);
    let hash = data_encoding::HEXLOWER.encode(hash.as_ref());
    assert_eq!(values[..4], ["SUCCESS", "CN=ann", "AB", &hash]);
    let pem: Vec<_> = percent_encoding::percent_decode_str(values[4]).collect();
    assert_eq!(CertificateDer::from_pem_slice(&pem).unwrap(), certificate.0);
    assert_eq!(values[5], "CN=rcgen self signed cert");
}

#[test]
fn unsafe_or_ineffective_keys_are_rejected() {
    for (keys, expected) in [
        ("path = '/' | first = true | to = 'http://b'", "would bypass"),
        ("path = '/' | reroute = true", "needs rewrite-uri"),
        ("path = '/' | rewrite-uri = '/a' | reroute = true | allow = []", "route of the new path"),
        ("path = '/a' | rewrite-uri = '/b' | strip-prefix = true", "can't be combined"),
        ("pattern = '(a)' | rewrite-uri = '/$2'", "groups of `pattern`"),
        ("pattern = '(a)' | rewrite-uri = '/$http_x'", "no variables but"),
        ("pattern = '(a)' | rewrite-uri = '/../$1'", ".. segments"),
        ("pattern = '(a)' | to = 'redirect:https://$1'", "redirect's host"),
        ("pattern = '(a)' | to = 'redirect:https://www$1.example/'", "redirect's host"),
        ("path = '/' | match-query = ['a=1']", "Name: regular expression"),
        ("path = '/' | match-clients = ['not a']", "not a network"),
        ("path = '/' | match = 'exact' | except-pattern = 'a'", "can't be combined"),
        ("path = '/' | try-files = ['$uri']", "needs a directory"),
        ("path = '/' | to = 'files:/a' | try-files = []", "at least one"),
        ("path = '/' | to = 'files:/a' | try-files = ['=404']", "use `fallback`"),
    ] {
        let error = Config::parse(&text(SITE, &[keys])).unwrap_err().to_string();
        assert!(error.contains(expected), "{keys}: {error}");
    }
}
