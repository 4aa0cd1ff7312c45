//! Requests that match several routes.

use std::fs;

use super::{SITE, assert_answers, echo, send, start};
use crate::access_control::{ANN, AS_ANN};

/// Returns a directory with the password file `users`, and the key that names it.
fn password() -> (tempfile::TempDir, String) {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("users");
    fs::write(&file, ANN).unwrap();
    (directory, format!("basic-auth = {file:?}"))
}

#[test]
fn an_adjusting_route_keeps_the_destination_and_its_rewriting() {
    let (_server, to) = echo();
    let proxy = start(
        SITE,
        &[
            &format!("path = '/api' | {to} | strip-prefix = true | body-bytes = '1B'"),
            "path = '/api/upload' | body-bytes = '1GiB' | add-headers = ['X-A: upload']",
            "path = '/api/v1' | rewrite = '/old'",
            "suffix = ['.json'] | add-headers = ['X-B: json']",
            "path = '/' | add-headers = ['X-A: all', 'X-C: all']",
        ],
    );
    assert_answers(
        &proxy,
        &[
            ("/api/upload/a", "/upload/a"),
            ("/api/a.json", "/a.json"),
            ("/api/v1/a.json", "/old/a.json"),
            ("/a.json", "site /a.json"),
            ("PUT /api/a\nContent-Length: 2", "413"),
        ],
    );
    let response = send(&proxy, "/api/upload/a.json");
    for header in ["x-a: upload", "x-b: json", "x-c: all"] {
        assert!(response.contains(header), "{header}: {response}");
    }
    assert!(!response.contains("x-a: all"), "{response}");
}

#[test]
fn a_more_specific_route_keeps_what_it_states() {
    let (_server, to) = echo();
    let proxy = start(
        SITE,
        &[
            "suffix = ['.js'] | add-headers = ['X-A: scripts']",
            "path = '/sw.js' | match = 'exact' | to = 'respond:200' | add-headers = ['X-A: own']",
            "path = '/en' | strip-prefix = true | add-headers = ['X-A: en']",
            &format!("suffix = ['.php'] | {to} | add-headers = ['X-A: php']"),
            &format!("path = '/en/shop' | {to} | add-headers = ['X-A: shop']"),
        ],
    );
    for (path, header) in [("/sw.js", "own"), ("/en/shop/a", "shop"), ("/en/a.php", "en")] {
        let response = send(&proxy, path);
        assert!(response.contains(&format!("x-a: {header}\r\n")), "{path}: {response}");
    }
    // Without its prefix, the first would be another script of the upstream.
    assert_answers(&proxy, &[("/en/admin/a.php", "/en/admin/a.php"), ("/en/shop/a", "/en/shop/a")]);
}

#[test]
fn the_settings_of_a_protected_route_go_with_its_protection() {
    let (_directory, password) = password();
    let private = "add-headers = ['X-A: private']";
    let proxy = start(
        SITE,
        &[
            "path = '/' | add-headers = ['X-A: all']",
            "suffix = ['.jpg'] | add-headers = ['X-A: images']",
            "suffix = ['.php'] | to = 'respond:200' | add-headers = ['X-A: scripts']",
            &format!("path = '/admin' | {password} | {private}"),
            "path = '/admin/public' | basic-auth = 'off'",
            "path = '/admin/api' | to = 'respond:200'",
        ],
    );
    for (path, header) in [
        ("/a.php", "scripts"),
        ("/admin/a.jpg", "private"),
        ("/admin/api", "private"),
        ("/admin/public/a.jpg", "private"),
    ] {
        let response = send(&proxy, &format!("{path}\n{AS_ANN}"));
        assert!(response.contains(&format!("x-a: {header}\r\n")), "{path}: {response}");
    }
}

#[test]
fn a_route_that_replaces_access_control_loses_only_the_credentials() {
    let keys = "body = '$request_uri $http_x_key.$http_x_debug.$http_x_role'";
    let server = start(&format!("plain = 'serve' | to = 'respond:200' | {keys}"), &[]);
    let (_directory, password) = password();
    let proxy = start(
        &format!(
            "to = 'http://{}' | add-request-headers = ['X-Role: guest']",
            server.plain.unwrap()
        ),
        &[
            &format!(
                "path = '/admin' | {password} | allow = ['127.0.0.0/8'] | strip-prefix = true | \
                 add-request-headers = ['X-Key: admin', 'X-Role: admin'] | \
                 remove-request-headers = ['X-Debug'] | add-headers = ['Set-Cookie: role=admin']"
            ),
            "path = '/admin/public' | basic-auth = 'off'",
            "path = '/admin/db' | allow = ['127.0.0.1']",
            "path = '/admin/limited' | deny = ['192.0.2.1']",
        ],
    );
    for (path, body, has_cookie) in [
        ("/admin/a", "/a admin..admin", true),
        ("/admin/limited", "/limited admin..admin", true),
        ("/admin/public", "/public ..guest", false),
        ("/admin/db", "/db ..guest", false),
    ] {
        let response = send(&proxy, &format!("{path}\n{AS_ANN}\nX-Key: forged\nX-Debug: 1"));
        assert!(response.ends_with(&format!("\r\n\r\n{body}")), "{path}: {response}");
        assert_eq!(response.contains("role=admin"), has_cookie, "{path}: {response}");
    }
}

#[test]
fn only_a_route_with_its_own_destination_lifts_a_refusal() {
    let proxy = start(
        SITE,
        &[
            "path = '/admin' | match-headers = ['not X-Key: ^1$'] | to = 'respond:403'",
            "path = '/admin/upload' | body-bytes = '1GiB'",
            "path = '/admin/staff' | allow = ['127.0.0.0/8']",
            "path = '/admin/open' | to = 'respond:200' | body = 'open'",
            "suffix = ['.jpg'] | to = 'respond:200' | body = 'image'",
        ],
    );
    assert_answers(
        &proxy,
        &[
            ("/admin/upload", "403"),
            ("/admin/upload\nX-Key: 1", "site /admin/upload"),
            ("/admin/upload/a.jpg", "403"),
            ("/admin/staff", "403"),
            ("/admin/staff/a.jpg", "403"),
            ("/admin/open", "open"),
            ("/admin/open/a.jpg", "image"),
        ],
    );
}

#[test]
fn restrictions_add_up_and_only_the_winner_lifts_one() {
    let (_directory, password) = password();
    let proxy = start(
        SITE,
        &[
            "path = '/admin' | allow = ['127.0.0.0/8']",
            &format!("suffix = ['.pdf'] | {password}"),
            &format!("path = '/staff' | {password}"),
            "path = '/staff/api' | to = 'respond:200' | body = 'api'",
            "path = '/staff/open' | basic-auth = 'off'",
            "path = '/staff/open/upload' | body-bytes = '1GiB'",
            "path = '/staff/open/lan' | allow = ['127.0.0.0/8']",
            "path = '/staff/office' | auth-exempt = ['127.0.0.0/8']",
            "suffix = ['.css'] | basic-auth = 'off'",
            "path = '/closed' | allow = []",
            &format!("path = '/closed/inner' | {password}"),
        ],
    );
    assert_answers(
        &proxy,
        &[
            ("/admin/a", "site /admin/a"),
            ("/admin/a.pdf", "401"),
            (&format!("/admin/a.pdf\n{AS_ANN}"), "site /admin/a.pdf"),
            ("/staff/api", "401"),
            (&format!("/staff/api\n{AS_ANN}"), "api"),
            ("/staff/api/a.css", "401"),
            ("/staff/open/upload", "site /staff/open/upload"),
            ("/staff/open/lan", "401"),
            ("/staff/open/LAN", "401"),
            ("/staff/office", "site /staff/office"),
            // A client whose address is refused gets no prompt.
            ("/closed/inner", "403"),
        ],
    );
}

#[test]
fn a_deny_list_lifts_no_other_list() {
    let deny = "deny = ['10.1.9.0/24']";
    let office = "allow = ['10.1.0.0/16']";
    for (site, routes) in [
        (format!("{SITE} | {office}"), vec![format!("path = '/api' | {deny}")]),
        (format!("{SITE} | {deny} | [site-defaults] | {office}"), vec![]),
        (
            SITE.to_owned(),
            vec![format!("path = '/' | {office}"), format!("path = '/api' | {deny}")],
        ),
        (
            SITE.to_owned(),
            vec![
                "path = '/' | deny = ['127.0.0.1']".to_owned(),
                format!("suffix = ['/api'] | {deny}"),
                "path = '/api' | match = 'exact' | allow = ['127.0.0.1']".to_owned(),
            ],
        ),
    ] {
        let routes: Vec<_> = routes.iter().map(String::as_str).collect();
        assert_answers(&start(&site, &routes), &[("/api", "403")]);
    }
    let routes = ["path = '/' | deny = ['127.0.0.1']", "path = '/api' | deny = []"];
    assert_answers(&start(&format!("{SITE} | {office}"), &routes), &[("/api", "site /api")]);
}

#[test]
fn the_limits_of_all_routes_count_a_request() {
    for limit in ["max-requests = '1/h'", "rate-limits = [{ rate = '1/h' }]"] {
        let outer = format!("path = '/api' | {limit}");
        let proxy = start(SITE, &[&outer, "path = '/api/a' | to = 'respond:200' | body = 'a'"]);
        assert_answers(&proxy, &[("/api/a", "a"), ("/api/b", "429"), ("/api/a", "429")]);
    }
}

#[test]
fn more_combinations_than_the_cache_holds_are_all_answered() {
    const ROUTES: usize = 8;
    let route = |bit| format!("pattern = '-{bit}' | add-headers = ['X-{bit}: 1']");
    let routes: Vec<_> = (0..ROUTES).map(route).collect();
    let proxy = start(SITE, &routes.iter().map(String::as_str).collect::<Vec<_>>());
    for bits in 0..1 << ROUTES {
        let has = |bit: &usize| bits >> bit & 1 == 1;
        let path: String = (0..ROUTES).filter(has).map(|bit| format!("-{bit}")).collect();
        let response = send(&proxy, &format!("/{path}"));
        for bit in 0..ROUTES {
            assert_eq!(response.contains(&format!("x-{bit}: 1")), has(&bit), "{path}: {response}");
        }
    }
}
