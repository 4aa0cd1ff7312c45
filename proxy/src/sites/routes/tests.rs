//! Route selection, path rewriting, and paths that try to bypass a route.

use std::sync::LazyLock;

use proptest::prelude::{prop_assert, prop_assert_eq, proptest};
use proptest::sample::select;

use super::*;
use crate::sites::build::routes_of;
use crate::upstream::ServerGroup;

fn upstream() -> Upstream {
    Upstream::Http(ServerGroup::empty())
}

/// Builds the routes of a site with the destination `to`. Each rule is a list of keys, separated by
/// commas. One without `to` gets an upstream of its own.
fn routes(to: &str, rules: &[&str]) -> Routes {
    let mut text = format!("[[site]]\nhost = 'a.example'\ncert = '/c'\nto = '{to}'\n");
    for (index, rule) in rules.iter().enumerate() {
        text += &format!("[[route]]\nsite = 'a.example'\n{}\n", rule.replace(", ", "\n"));
        if !rule.contains("to = ") {
            text += &format!("to = 'http://server{index}'\n");
        }
    }
    routes_of(&text)
}

/// Describes the outcome of a request like `/path`, `PUT /path` or `GET /path name:value`: the
/// index of the route or `site`, followed by a changed path.
fn outcome(routes: &Routes, request: &str) -> String {
    let request = if request.contains(' ') { request.to_owned() } else { format!("GET {request}") };
    let mut words = request.split(' ');
    let mut builder = http::Request::builder().method(words.next().unwrap());
    builder = builder.uri(words.next().unwrap());
    for (name, value) in words.filter_map(|header| header.split_once(':')) {
        builder = builder.header(name, value);
    }
    let (parts, ()) = builder.body(()).unwrap().into_parts();
    let held = HeldEntries::default();
    let Ok(Selection { entry, path, .. }) = routes.find(&parts, &held) else {
        return "400".to_owned();
    };
    let route = main_route(entry);
    let route = route.map_or_else(|| "site".to_owned(), |index| index.to_string());
    match path {
        PathAction::Keep => route,
        PathAction::Rewrite(path) => format!("{route} {path}"),
        PathAction::Redirect(path) => format!("{route} -> {path}"),
        PathAction::Reroute(rerouted) => format!("{route} as {}", rerouted.0),
    }
}

#[track_caller]
fn assert_outcomes(routes: &Routes, cases: &[(&str, &str)]) {
    for (request, expected) in cases {
        assert_eq!(outcome(routes, request), *expected, "{request}");
    }
}

fn prefix_routes() -> Routes {
    let rules = [
        "path = '/api', strip-prefix = true",
        "path = '/api/v2/', rewrite = '/two'",
        "path = '/admin'",
        "path = '/static/'",
        "path = '/img', match = 'prefix', rewrite = '/data/'",
        "path = '/ä b', rewrite = '/ö'",
    ];
    routes("http://b", &rules)
}

#[test]
fn the_longest_prefix_wins_at_segment_boundaries() {
    let cases = [
        ("/", "site"),
        ("/apix?q=/api", "site"),
        ("/api/", "0 /"),
        ("/api/x/y?z", "0 /x/y?z"),
        ("/api/v2/", "1 /two/"),
        ("/api/v2/x%20y", "1 /two/x%20y"),
        ("/admin/x", "2"),
        ("/Admin", "site"),
        ("/imgs/x", "4 /data/s/x"),
        ("/%C3%a4%20b/x", "5 /%C3%B6/x"),
        ("https://example.org/api/x", "0 /x"),
        ("OPTIONS *", "site"),
    ];
    assert_outcomes(&prefix_routes(), &cases);
}

#[test]
fn a_missing_trailing_slash_is_added_by_a_redirect() {
    let cases = [
        ("/static?x=1", "3 -> /static/?x=1"),
        ("POST /api/v2", "1 -> /api/v2/"),
        ("/api?z", "0 -> /api/?z"),
        ("POST /api?z", "0 /?z"),
        ("GET /api upgrade:websocket", "0 /"),
        ("/admin", "2"),
    ];
    assert_outcomes(&prefix_routes(), &cases);
    assert_eq!(outcome(&routes("http://b", &["path = '/a/'", "path = '/a'"]), "/a"), "1");
}

#[test]
fn paths_are_changed_only_by_a_rewrite() {
    let cases = [
        ("/bucket/a//b", "site"),
        ("/unsafe/300x/https://e.org/i.png", "site"),
        ("/a%2Fb;c", "site"),
        ("/bucket/dir%5Ca%3Bb.txt", "site"),
        ("/x%zz/%2", "site"),
        ("/static//a/../b%41%2F;c", "3"),
        ("/api//a%2Fb%41", "0 /a%2Fb%41"),
        ("/%61pi/feature%2Fx/a%3Bb", "0 /feature%2Fx/a%3Bb"),
    ];
    assert_outcomes(&prefix_routes(), &cases);
}

#[test]
fn routes_cannot_be_bypassed() {
    let routes = prefix_routes();
    for path in [
        "/x/../admin",
        "/x/%2e%2E/admin",
        "/x/.%2e/./admin/.",
        "//admin",
        "/%61dmin",
        "/../../admin",
        "/api/../../admin/y",
    ] {
        assert_eq!(outcome(&routes, path), "2", "{path}");
    }
    for path in [
        "/x/..%2fadmin",
        "/x/..%5Cadmin",
        "/x%2f..%2fadmin",
        "/admin%2fx",
        "/admin;x",
        "/x/..;/admin",
        "/x/..;a=b/admin",
        "/admin%00",
        "/admin%2f..%2f..%2fapi",
        // These would bypass a route on servers that cut at `;` before decoding slashes, that
        // decode without cutting, or that stop at a null byte.
        "/admin;%2f..",
        "/admin;x%2f..",
        "/admin%2f..;%2f..%2fsecret",
        "/admin%00%2f..",
        // These would leave the rewritten prefix.
        "/img../secret",
        "/api/v2/..%2f..%2fapi%2fv2%2fx",
    ] {
        assert_eq!(outcome(&routes, path), "400", "{path}");
    }
}

#[test]
fn exact_paths_come_before_patterns_and_patterns_before_prefixes() {
    let rules = [
        "path = '/'",
        "path = '/a.php', match = 'exact'",
        "path = '/up', pattern = '\\d+\\.php$'",
        "suffix = ['.php','.c++'], ignore-case = true",
        "path = '/lib/', skip-patterns = true",
        "path = '/app'",
    ];
    let cases = [
        ("/a.php", "1"),
        ("/a.php/", "0"),
        ("/b.PHP?x", "3"),
        ("/b.%70hp", "3"),
        ("/b.c++", "3"),
        ("/bxphp", "0"),
        ("/up/1.php", "2"),
        ("/upx/1.php", "3"),
        ("/lib/a.php", "4"),
        ("/app/a.php", "3"),
    ];
    assert_outcomes(&routes("http://b", &rules), &cases);
}

#[test]
fn a_route_whose_conditions_fail_is_skipped() {
    let rules = [
        "path = '/a'",
        "path = '/a', methods = ['get','PUT']",
        "path = '/a/b', match-headers = ['X-Agent: ^old/1\\.','X-Other: ^$']",
    ];
    let cases = [
        ("/a/b", "1"),
        ("HEAD /a", "1"),
        ("put /a", "1"),
        ("POST /a/b", "0"),
        ("POST /a/b x-agent:old/1.2", "2"),
        ("POST /a/b x-agent:new x_agent:old/1.2", "0"),
        ("POST /a/b x-agent:old/1.2 x-other:1", "0"),
    ];
    assert_outcomes(&routes("http://b", &rules), &cases);
}

fn restricted_routes() -> Routes {
    let rules = [
        "path = '/secret', to = 'respond:403'",
        "path = '/metrics', match = 'exact', to = 'respond:404'",
        "suffix = ['.env'], to = 'respond:403'",
        "suffix = ['.jpg']",
        "path = '/secret/public', suffix = ['.css']",
    ];
    routes("http://b", &rules)
}

#[test]
fn a_refusal_applies_to_every_spelling_of_its_path() {
    let cases = [
        ("/SECRET/x", "0"),
        ("/%C5%BFecret", "0"),
        ("/secret./x", "0"),
        ("/secret/../x", "0"),
        ("/secret//../x", "0"),
        ("/secret/%2e%2e/../x", "0"),
        ("//host/secret", "0"),
        ("/secret/a.jpg", "0"),
        ("/Secret/a.jpg", "0"),
        ("/metrics/", "1"),
        ("/a.ENV", "2"),
        ("/a.env%0A", "2"),
        ("/a.env;x", "400"),
        ("/secrets/a//../B", "site"),
        ("/a.jpg", "3"),
        ("/secret/public/a.css", "4"),
    ];
    assert_outcomes(&restricted_routes(), &cases);
}

#[test]
fn patterns_and_exceptions_do_not_lift_a_refusal() {
    let rules = [
        "path = '/', methods = ['DELETE'], to = 'respond:403'",
        "path = '/admin/', to = 'respond:403'",
        "path = '/admin/pub'",
        "pattern = '^/Api/index\\.php$'",
        "path = '/Uploads', suffix = ['.sh'], to = 'respond:403'",
        "suffix = ['.php'], to = 'respond:403'",
        "pattern = '^/X[A-Z]', to = 'respond:403'",
        "suffix = ['.js']",
        "path = '/app', match = 'prefix', strip-prefix = true",
        "path = '/app/admin', to = 'respond:403'",
        "path = '/host', match-headers = ['Host: ^public'], to = 'respond:403'",
    ];
    let cases = [
        ("DELETE /a.js", "0"),
        ("/a.js", "7"),
        ("/admin", "1"),
        ("/admins", "site"),
        ("/admin/pub/x", "2"),
        ("/ADMIN/pub/x", "1"),
        ("/admin/pub/../../x", "1"),
        ("/ADMIN/x/../../admin/pub", "1"),
        ("/Api/index.php", "3"),
        ("/uploads/a.sh", "4"),
        ("/other/a.sh", "site"),
        ("/xy", "6"),
        ("/appadmin", "9"),
        ("/apps/admin", "8 /s/admin"),
        ("https://public.example/host", "10"),
        ("GET /host host:public.example", "10"),
        ("GET /host host:other host:public.example", "10"),
    ];
    assert_outcomes(&routes("http://b", &rules), &cases);
    let rules = ["path = '/admin', to = 'respond:403'", "suffix = ['.jpg'], to = 'http://b'"];
    assert_outcomes(&routes("respond:404", &rules), &[("/admin/a.jpg", "0"), ("/a.jpg", "1")]);
}

#[test]
fn a_pattern_covers_the_same_spellings_as_a_path() {
    let rules = [
        "pattern = '^/users/[0-9]+/resetPassword$', to = 'respond:403'",
        "pattern = '^/Reports/[a-z]+|^/lists/[^A-Z]', to = 'respond:403'",
        "pattern = '^/(admin|internal)/', to = 'respond:403'",
        "pattern = '^/Ärger$', to = 'respond:403'",
        "suffix = ['/edit/'], allow = []",
        "pattern = '^/Sums/[^A-Z]|^/Ids/[^a-z]|^/Top/[[:^upper:]]+$', to = 'respond:403'",
        "pattern = '^/\\xc3\\x96l/|^/(Ü|É)+b', to = 'respond:403'",
        "pattern = '\\.asp[. ]', to = 'respond:403'",
        "pattern = '(?-i)^/Exact$', to = 'respond:403'",
    ];
    let cases = [
        ("/USERS/1/resetpassword", "0"),
        ("/users/1/resetPassword/", "0"),
        ("/users/x/resetPassword", "site"),
        ("/reports/a", "1"),
        ("/LISTS/a", "1"),
        ("/Admin", "2"),
        ("/admins", "site"),
        ("/%C3%A4RGER/", "3"),
        ("/a/edit", "400"),
        ("/sums/a", "5"),
        ("/SUMS/A", "5"),
        ("/ids/A", "5"),
        ("/ids/a", "site"),
        ("/top/a/", "5"),
        ("/%C3%B6L/", "6"),
        ("/%C3%BC%C3%A9B", "6"),
        ("/a.ASP.", "7"),
        ("/a.ASP", "site"),
        ("/Exact/", "8"),
        ("/exact", "site"),
    ];
    assert_outcomes(&routes("http://b", &rules), &cases);
}

#[test]
fn patterns_about_case_or_the_slash_keep_their_meaning() {
    for (pattern, refused, served) in [
        ("[A-Z]", "/A", "/a"),
        ("[^a-z/]", "/A", "/a"),
        ("(?-i)^/docs/.*[A-Z]", "/docs/A", "/docs/a"),
        ("^/Docs/|[A-Z]", "/docs/a", "/a"),
        ("^/files/.*[^a-z/]", "/FILES/A", "/files/a"),
        ("(?u)^/Ä", "/%C3%84", "/a"),
        ("/$", "/a/", "/a"),
        ("\\.php/", "/a.PHP/", "/a.php"),
    ] {
        let routes = routes("http://b", &[&format!("pattern = '{pattern}', to = 'respond:403'")]);
        assert_outcomes(&routes, &[(refused, "0"), (served, "site")]);
    }
}

#[test]
fn path_info_does_not_hide_a_script() {
    let rules = [
        "suffix = ['.php'], to = 'respond:403'",
        "path = '/index.php', match = 'exact'",
        "path = '/api.php/public'",
    ];
    let cases = [
        ("/a.php/x", "0"),
        ("/a.php/index.php/x", "0"),
        ("/index.php/x", "site"),
        ("/api.php/public/x", "2"),
        ("/api.php/x", "0"),
    ];
    assert_outcomes(&routes("http://b", &rules), &cases);
    let routes = routes("respond:404", &["suffix = ['.css'], to = 'http://b'"]);
    assert_outcomes(&routes, &[("/a/b.css", "0"), ("/a.php/b.css", "site")]);
}

#[test]
fn no_spelling_of_a_header_avoids_a_restriction() {
    let rules = [
        "path = '/absent', match-headers = ['X-Mode: ^$'], to = 'respond:403'",
        "path = '/host', match-headers = ['Host: ^a\\.example$'], to = 'respond:403'",
        "path = '/open', to = 'respond:403'",
        "path = '/open', match-headers = ['X-Mode: ^public$']",
        "path = '/lan', allow = []",
        "path = '/lan', match-headers = ['X-Mode: ^public$'], deny = ['10.0.0.1']",
    ];
    let cases = [
        ("GET /absent x-mode:a", "site"),
        ("GET /absent x_mode:a", "0"),
        ("GET /host host:A.example.:1", "1"),
        ("https://A.example/host", "1"),
        ("GET /host host:b.example", "site"),
        ("GET /open x-mode:public", "3"),
        ("GET /open x_mode:public", "2"),
        ("GET /open x-mode:public connection:X-Mode", "2"),
        ("GET /lan x-mode:public", "5"),
        ("GET /lan x-mode:private x-mode:public", "400"),
    ];
    assert_outcomes(&routes("http://b", &rules), &cases);
}

#[test]
fn a_request_without_a_path_has_the_restrictions_of_the_root() {
    assert_eq!(outcome(&routes("http://b", &["path = '/', allow = []"]), "OPTIONS *"), "0");
    let open_root = routes("respond:404", &["path = '/', to = 'http://b'"]);
    assert_eq!(outcome(&open_root, "OPTIONS *"), "site");
}

#[test]
fn the_budget_admits_real_paths_and_refuses_costly_ones() {
    let rules = ["path = '/admin', allow = []", "path = '/app', strip-prefix = true"];
    let routes = routes("http://b", &rules);
    let costly = "/x%2Fb\\c%5Cd%3Be;f/g/../h/%2e%2e//i%00";
    for (path, is_refused) in [
        ("/bucket/dir%5Ca%3Bb%2Fc//d.txt".to_owned(), false),
        ("/app/fit/https:%2F%2Fe.org%2Fa.png;v=1".to_owned(), false),
        (format!("/app{}", "/a%2Fb%D0%96".repeat(5000)), false),
        (format!("{};c", "/a%2Fb".repeat(5000)), false),
        (costly.to_owned(), true),
        (format!("{}{costly}", "/%C4.".repeat(600)), true),
        ("/a.php".repeat(600), true),
    ] {
        assert_eq!(outcome(&routes, &path) == "400", is_refused, "{path:.60}");
    }
}

#[test]
fn only_the_listed_paths_of_a_refusing_site_are_public() {
    let rules = ["path = '/Realms/', to = 'http://b'", "pattern = '^/JS/', to = 'http://b'"];
    let cases = [
        ("/Realms/a//b", "0"),
        ("/JS/a", "1"),
        ("/admin/../Realms/a", "site"),
        ("/Realms/../admin", "site"),
        ("/Realms/..;/admin", "400"),
    ];
    assert_outcomes(&routes("respond:404", &rules), &cases);
}

#[test]
fn upstream_paths_map_back_to_public_paths() {
    let route = |path: &str, rewrite: Option<&str>| Route {
        path: path.into(),
        upstream: upstream(),
        rewrite: rewrite.map(Into::into),
    };
    for (path, rewrite, written, expected) in [
        ("/api", Some("/"), "/login", "/api/login"),
        ("/api", Some("/"), "/", "/api/"),
        ("/api", Some("/"), "/api/login", "/api/login"),
        ("/old/", Some("/archive/"), "/archive/x", "/old/x"),
        ("/old/", Some("/archive/"), "/archives", "/archives"),
        ("/api", None, "/login", "/login"),
    ] {
        let public = route(path, rewrite).to_public_path(written);
        assert_eq!(public, expected, "{path} {rewrite:?} {written}");
    }
    assert_eq!(route("/dav", Some("/")).to_upstream_path("/dav/x/../b").unwrap(), "/b");
    assert_eq!(route("/dav", Some("/")).to_upstream_path("/dav/..%2fb"), None);
}

const PIECES: &[&str] =
    &["/", "/", "/", "secret", "SECRET", "x", "..", ".", "%2e", "%2F", "%5c", ";", "%3B", "%73"];

proptest! {
    /// The oracle is a model of an upstream, with each behaviour switched on or off.
    #[test]
    fn no_forwarded_path_reaches_a_refused_prefix(
        pieces in proptest::collection::vec(select(PIECES), 1..9),
    ) {
        static ROUTES: LazyLock<Routes> = LazyLock::new(restricted_routes);
        let path = format!("/{}", pieces.concat());
        let outcome = outcome(&ROUTES, &path);
        if outcome == "0" || outcome == "400" {
            return Ok(());
        }
        prop_assert_eq!(outcome, "site");
        for behaviours in 0..32 {
            let has = |bit: u8| behaviours >> bit & 1 == 1;
            let mut text = path.replace("%2e", ".").replace("%73", "s").to_lowercase();
            if has(0) {
                text = text.replace("%2f", "/").replace("%3b", ";");
            }
            if has(1) {
                text = text.replace("%5c", "/");
            }
            let mut segments = Vec::new();
            for segment in text[1..].split('/') {
                match if has(2) { segment.split(';').next().unwrap() } else { segment } {
                    "" if has(3) => {}
                    "." if has(4) => {}
                    ".." if has(4) => drop(segments.pop()),
                    segment => segments.push(segment),
                }
            }
            prop_assert!(segments.first() != Some(&"secret"), "{path} {behaviours:05b}");
        }
    }
}
