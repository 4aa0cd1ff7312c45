//! `X-Accel-Redirect`, and the `internal` routes that it leads to.

use std::fs;

use tempfile::TempDir;

use super::{assert_answers, echo, send, start, text};
use crate::access_control::{ANN, AS_ANN};
use crate::support::{Signing, TestProxy};

/// Starts an application that redirects to the request's header `To`.
fn application() -> (TestProxy, String) {
    let server = start(
        "plain = 'serve' | to = 'respond:200' | body = 'application' | \
         add-headers = ['X-Accel-Redirect: $http_to', 'Set-Cookie: seen=1', 'X-Private: 1', \
         'Content-Disposition: attachment; filename=report.txt', 'Content-Type: text/csv']",
        &["path = '/rack' | remove-headers = ['X-Accel-Redirect'] | \
           body = '$http_x_sendfile_type.$http_x_accel_mapping'"],
    );
    let to = format!("to = 'http://{}'", server.plain.unwrap());
    (server, to)
}

/// Returns a directory with files that contain their paths, and its path.
fn files() -> (TempDir, String) {
    let directory = tempfile::tempdir().unwrap();
    for name in [
        "a.txt",
        "private/a.txt",
        "private/b ü.txt",
        "private/logos/a.txt",
        "private/run.php",
        "private2/a.txt",
    ] {
        let path = directory.path().join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, name).unwrap();
    }
    let path = directory.path().display().to_string();
    (directory, path)
}

fn protected(root: &str) -> String {
    format!(
        "path = '/protected' | to = 'files:{root}/private' | strip-prefix = true | internal = true"
    )
}

#[test]
fn a_download_has_the_file_and_the_headers_that_describe_it() {
    let (_server, to) = application();
    let (_directory, root) = files();
    let proxy = start(&to, &[&format!("{} | add-headers = ['X-A: target']", protected(&root))]);
    assert_answers(
        &proxy,
        &[
            ("/get\nTo: /protected/a.txt", "private/a.txt"),
            ("/get\nTo: /protected/a.txt?version=1", "private/a.txt"),
            ("/get\nTo: /protected/b ü.txt", "private/b ü.txt"),
            ("/get\nTo: /protected/b%20%C3%BC.txt", "private/b ü.txt"),
            ("POST /get\nTo: /protected/a.txt\nContent-Length: 0", "private/a.txt"),
            ("HEAD /get\nTo: /protected/a.txt", ""),
            ("/rack\nX-Sendfile-Type: X-Accel-Redirect\nX_Accel_Mapping: /=/protected/", "."),
        ],
    );
    let part = send(&proxy, "/get\nTo: /protected/a.txt\nRange: bytes=0-6");
    assert!(part.starts_with("HTTP/1.1 206") && part.ends_with("\r\n\r\nprivate"), "{part}");
    for header in [
        "content-disposition: attachment; filename=report.txt",
        "content-type: text/csv",
        "content-range: bytes 0-6/13",
        "set-cookie: seen=1",
        "x-a: target",
    ] {
        assert!(part.contains(&format!("{header}\r\n")), "{header}: {part}");
    }
    assert!(!part.contains("x-accel") && !part.contains("x-private"), "{part}");
    let missing = send(&proxy, "/get\nTo: /protected/missing");
    assert!(missing.starts_with("HTTP/1.1 404") && !missing.contains("disposition"), "{missing}");
}

#[test]
fn a_redirect_reaches_only_internal_routes() {
    let (_server, to) = application();
    let (_directory, root) = files();
    let media = format!("path = '/media' | to = 'files:{root}' | strip-prefix = true");
    let again = format!("path = '/again' | {to} | internal = true");
    let other = format!(
        "path = '/other' | to = 'files:{root}/private2' | strip-prefix = true | internal = true"
    );
    let proxy = start(&to, &[&protected(&root), &media, &again, &other]);
    for target in [
        "/media/a.txt",
        "/media/private/a.txt",
        "/protected/../a.txt",
        "/protected/../other/a.txt",
        "/protected/%2e%2e/other/a.txt",
        "/protected/..%2fother/a.txt",
        "/protected/..\\other/a.txt",
        "/protected/logos/../a.txt",
        "protected/a.txt",
        "http://a.example/protected/a.txt",
        "@named",
        "/again",
    ] {
        let response = send(&proxy, &format!("/get\nTo: {target}"));
        assert!(response.starts_with("HTTP/1.1 502"), "{target}: {response}");
        assert!(response.contains("X-Accel-Redirect"), "{target}: {response}");
        assert!(!response.contains("a.txt"), "{target}: {response}");
    }
}

#[test]
fn no_route_spelling_or_root_gives_a_client_an_internal_file() {
    let (_directory, root) = files();
    let proxy = start(
        &format!("to = 'files:{root}/'"),
        &[
            &protected(&root),
            "path = '/protected/a.txt' | add-headers = ['X-A: adjusted']",
            &format!(
                "path = '/protected/inner' | to = 'files:{root}/private' | strip-prefix = true"
            ),
            &format!(
                "suffix = ['.txt'] | path = '/protected' | to = 'files:{root}/private' | rewrite-uri = '/a.txt'"
            ),
            &format!("path = '/alias' | to = 'files:{root}' | strip-prefix = true"),
            &format!("path = '/same' | to = 'files:{root}/private' | strip-prefix = true"),
            &format!("path = '/logos' | to = 'files:{root}/private/logos' | strip-prefix = true"),
            "path = '/private/logos' | add-headers = ['X-A: adjusted']",
            "path = '/tried' | try-files = ['/private/a.txt']",
            "pattern = '^/old/(.*)$' | rewrite-uri = '/protected/$1' | reroute = true",
        ],
    );
    for path in [
        "/protected/a.txt",
        "/protected/a.txt\nX-Accel-Redirect: /protected/a.txt",
        "/protected/inner/a.txt",
        "/protected/logos/a.txt",
        "//protected/./%61.txt",
        "/x/../protected/a.txt",
        "/private/a.txt",
        "/%70rivate//a.txt",
        "/alias/private/a.txt",
        "/same/a.txt",
        "/private/logos/a.txt",
        "/tried",
        "/old/a.txt",
    ] {
        let response = send(&proxy, path);
        let is_refused =
            response.starts_with("HTTP/1.1 404") || response.starts_with("HTTP/1.1 400");
        assert!(is_refused && !response.contains("a.txt"), "{path}: {response}");
    }
    assert_answers(
        &proxy,
        &[
            ("/a.txt", "a.txt"),
            ("/private2/a.txt", "private2/a.txt"),
            ("/logos/a.txt", "private/logos/a.txt"),
        ],
    );
}

#[test]
fn an_internal_file_looks_like_a_missing_one_also_if_another_route_has_its_root() {
    let (_directory, root) = files();
    let files = format!("to = 'files:{root}' | strip-prefix = true | fallback = '/a.txt'");
    let proxy = start(
        "to = 'respond:410'",
        &[
            &format!("path = '/media' | {files}"),
            &format!("path = '/m' | {files}"),
            "path = '/media/private' | internal = true",
        ],
    );
    assert_answers(
        &proxy,
        &[
            ("/media/private/a.txt", "404"),
            ("/m/private/a.txt", "a.txt"),
            ("/m/private/missing", "a.txt"),
            ("/m/private2/a.txt", "private2/a.txt"),
        ],
    );
}

#[test]
fn a_download_gets_neither_the_refusal_of_its_own_url_nor_a_scripts_upstream() {
    let (_server, to) = application();
    let (_directory, root) = files();
    let proxy = start(
        &format!("to = 'files:{root}'"),
        &[
            &protected(&root),
            "path = '/private' | to = 'respond:403'",
            &format!("suffix = ['.php'] | {to}"),
        ],
    );
    assert_answers(
        &proxy,
        &[
            ("/get.php\nTo: /protected/a.txt", "private/a.txt"),
            ("/get.php\nTo: /protected/run.php", "private/run.php"),
            ("/protected/run.php", "404"),
        ],
    );
}

#[test]
fn neither_a_fallback_nor_a_distrusted_upstream_yields_a_download() {
    let (_server, to) = application();
    let (_directory, root) = files();
    let proxy = start(
        &format!("to = 'files:{root}' | fallback = '/a.txt'"),
        &[
            "path = '/private' | internal = true",
            &format!("path = '/get' | {to}"),
            &format!("path = '/guest' | {to} | remove-headers = ['X-Accel-Redirect']"),
        ],
    );
    assert_answers(
        &proxy,
        &[
            ("/get\nTo: /private/a.txt", "private/a.txt"),
            ("/get\nTo: /private/missing", "404"),
            ("/guest\nTo: /private/a.txt", "application"),
        ],
    );
}

#[test]
fn only_the_winner_lifts_internal() {
    let (_server, to) = echo();
    let proxy = start(
        &to,
        &[
            "path = '/in' | internal = true",
            "path = '/in/open' | internal = false",
            "path = '/in/near' | allow = ['127.0.0.0/8']",
            &format!("suffix = ['.php'] | {to} | add-request-headers = ['X-A: 1']"),
        ],
    );
    assert_answers(
        &proxy,
        &[
            ("/in/a", "404"),
            ("/IN/a", "404"),
            ("/in/near/a", "404"),
            ("/in/a.php", "404"),
            ("/in/open/a", "/in/open/a"),
            ("/in/open/..;/a", "404"),
        ],
    );
}

#[test]
fn the_target_has_its_own_checks_and_limits_count_once() {
    let (_server, to) = application();
    let (_storage, storage) = echo();
    let (directory, root) = files();
    let users = directory.path().join("users");
    fs::write(&users, ANN).unwrap();
    let proxy = start(
        &format!("{to} | rate-limits = [{{ rate = '1/h', burst = 4 }}]"),
        &[
            &format!("{} | basic-auth = {users:?}", protected(&root)),
            "path = '/far' | internal = true | allow = ['192.0.2.1']",
            &format!("path = '/storage' | {storage} | strip-prefix = true | internal = true"),
        ],
    );
    assert_answers(
        &proxy,
        &[
            ("/get\nTo: /protected/a.txt", "401"),
            (&format!("/get\nTo: /protected/a.txt\n{AS_ANN}"), "private/a.txt"),
            ("/get\nTo: /far", "403"),
            ("DELETE /get?a\nTo: /storage/b?signature=c", "/b?signature=c"),
        ],
    );
}

#[test]
fn without_an_internal_route_only_a_load_balancer_gets_the_header() {
    let (_server, to) = application();
    let response = send(&start(&to, &[]), "/get\nTo: /protected/a.txt");
    assert!(response.starts_with("HTTP/1.1 502"), "{response}");
    assert!(response.contains("internal = true") && !response.contains("a.txt"), "{response}");

    let trusting = "[proxy]\naccept-forwarded-from = ['127.0.0.0/8']";
    let config = hsm_proxy::Config::parse(&text(&to, &[]).replace("[proxy]", trusting)).unwrap();
    let proxy = TestProxy::start(config, Signing::Immediate);
    let response = send(&proxy, "/get\nTo: /protected/a.txt\nX-Forwarded-For: 192.0.2.1");
    assert!(response.contains("x-accel-redirect: /protected/a.txt\r\n"), "{response}");
}
