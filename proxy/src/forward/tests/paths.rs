//! Requests that have several paths: rewritten, rerouted, ambiguous, or answered by another file.

use tempfile::{NamedTempFile, TempDir};

use super::access::{basic, password_file, status};
use super::routes::{send, values};
use super::*;

const FORWARDED: &str = "HTTP/1.1 200 OK\r\nContent-Length: 3\r\n\r\napp";
const PHP: &str = "suffix = ['.php'] | to = 'APP'";
const ADMIN: &str = "path = '/admin' | basic-auth = 'USERS'";

/// A directory whose files contain their names, an upstream, and a password file.
struct Fixture {
    root: TempDir,
    upstream: SocketAddr,
    seen: Seen,
    users: NamedTempFile,
}

impl Fixture {
    async fn new() -> Self {
        let root = tempfile::tempdir().unwrap();
        let names =
            ["a.txt", "index.html", "index.php", "admin/s.txt", "admin/index.php", "cgi/in/a"];
        for name in names {
            let path = root.path().join(name);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, name).unwrap();
        }
        let (upstream, seen) = mock_upstream(FORWARDED).await;
        Self { root, upstream, seen, users: password_file() }
    }

    /// Keys are separated by ` | `. `ROOT`, `APP` and `USERS` stand for the fixture's parts.
    fn proxy(&self, site: &str, routes: &[&str]) -> Proxy {
        let text =
            routes.iter().fold(site.to_owned(), |text, keys| text + " | [[route]] | " + keys);
        Proxy::from_config(
            &text
                .replace(" | ", "\n")
                .replace("APP", &format!("http://{}", self.upstream))
                .replace("USERS", self.users.path().to_str().unwrap())
                .replace("ROOT", &format!("files:{}", self.root.path().display())),
        )
    }

    /// Compares the body of each successful response, and the status of any other. `+` after a
    /// path adds a valid password.
    async fn check(&self, site: &str, routes: &[&str], cases: &[(&str, &str)]) {
        let proxy = self.proxy(site, routes);
        for (path, expected) in cases {
            let request =
                format!("GET {path}").replace(" +", &format!("\n{}", basic("ann:secret")));
            let response = send(&proxy, &request).await;
            let found = match status(&response) {
                200 => response.split_once("\r\n\r\n").unwrap().1.to_owned(),
                status => status.to_string(),
            };
            assert_eq!(found, *expected, "{path} with {site} and {routes:?}");
        }
    }
}

#[test]
fn the_source_of_a_forwarded_script_is_never_sent() {
    on_worker(async {
        let fixture = Fixture::new().await;
        let check = async |site: &str, routes: &[&str], cases: &[(&str, &str)]| {
            fixture.check(&format!("to = 'ROOT' | {site}"), routes, cases).await;
        };
        let protected = [
            ("/admin/index.php", "401"),
            ("/admin/index.php +", "app"),
            ("/admin/s.txt +", "admin/s.txt"),
        ];
        check("", &[PHP, ADMIN], &protected).await;
        check("", &[PHP, ADMIN], &[("/ADMIN/index.php", "401")]).await;
        let directory = format!("{ADMIN} | to = 'ROOT'");
        check("", &[PHP, &directory], &protected).await;
        check("", &[PHP, &directory], &[("/ADMIN/index.php", "400")]).await;
        let controller = "suffix = ['.php'] | rewrite-uri = '/run$uri' | reroute = true";
        let run = "path = '/run' | to = 'APP' | skip-patterns = true";
        check("", &[controller, run, ADMIN], &protected).await;
        let uploads = format!("{ADMIN} | skip-patterns = true");
        check("", &[PHP, &uploads], &[("/admin/index.php +", "admin/index.php")]).await;

        let index = "index = ['index.php']";
        check(index, &[PHP, ADMIN], &[("/", "404"), ("/admin/ +", "404")]).await;
        check(&format!("{index} | fallback = 'APP'"), &[PHP], &[("/", "app")]).await;
        check(&format!("{index} | route-order = 'listed'"), &[PHP], &[("/", "404")]).await;
        let listed = ["path = '/admin'", PHP];
        check("route-order = 'listed'", &listed, &[("/admin/index.php", "404")]).await;
        check("fallback = '/index.php'", &[PHP], &[("/missing", "404")]).await;
        let tried = "try-files = ['$uri.php', '$uri.html']";
        check(tried, &[PHP], &[("/index", "index.html")]).await;
        let versions = "pattern = '^/v1/(.*)' | rewrite-uri = '/$1'";
        check("", &[versions, PHP], &[("/v1/index.php", "app"), ("/v1/a.txt", "a.txt")]).await;

        let exact = "path = '/index.php' | match = 'exact' | hsts = 'off'";
        check("", &[PHP, exact], &[("/index.php", "app")]).await;
        check("", &[PHP, &format!("{exact} | to = 'ROOT'")], &[("/index.php", "index.php")]).await;
        let outer = "path = '/' | to = 'ROOT/admin' | basic-auth = 'USERS'";
        let open = format!("{exact} | basic-auth = 'off'");
        check("", &[PHP, &open, outer], &[("/index.php", "app")]).await;
        let moved = "pattern = '^/(admin/.*)' | rewrite-uri = '/$1' | basic-auth = 'USERS'";
        check("", &[moved, PHP], &[("/admin/index.php", "401"), ("/admin/index.php +", "app")])
            .await;
        let raw = "pattern = '^/p/(.*)/raw$' | to = 'ROOT/admin' | try-files = ['/$1']";
        check("", &[PHP, raw], &[("/p/index.php/raw", "404")]).await;
        let cgi = "path = '/cgi' | to = 'APP'";
        check("", &[cgi, "path = '/cgi/in' | basic-auth = 'USERS'"], &[("/cgi/in/a +", "app")])
            .await;
        check("", &[cgi, "path = '/cgi/in' | hsts = 'off'"], &[("/cgi/in/a", "app")]).await;
        check("", &["path = '/index.html' | to = 'redirect:/'"], &[("/", "index.html")]).await;
    });
}

#[test]
fn a_withheld_page_keeps_its_checks_for_the_fallback_upstream() {
    on_worker(async {
        let fixture = Fixture::new().await;
        let site = "to = 'ROOT' | index = ['index.php'] | fallback = 'APP'";
        let cases = [("/admin/", "401"), ("/admin", "401"), ("/admin/ +", "app")];
        let exact = "path = '/admin/index.php' | match = 'exact' | basic-auth = 'USERS'";
        fixture.check(site, &[&format!("{PHP} | basic-auth = 'USERS'")], &cases).await;
        fixture.check(site, &[PHP, exact], &cases).await;
    });
}

#[test]
fn the_service_is_asked_about_a_tried_or_rewritten_file() {
    on_worker(async {
        let fixture = Fixture::new().await;
        let (service, asked) = mock_upstream("HTTP/1.1 204 OK\r\n\r\n").await;
        let site = format!("to = 'ROOT' | forward-auth = 'http://{service}/'");
        let tried = format!("{site} | try-files = ['$uri.txt']");
        fixture.check(&site, &["path = '/a' | hsts = 'off'"], &[("/", "index.html")]).await;
        fixture.check(&tried, &[], &[("/a", "a.txt")]).await;
        for keys in ["try-files = ['/$1']", "rewrite-uri = '/$1'"] {
            let route = format!("pattern = '^/p/(.*)' | {keys}");
            fixture.check(&site, &[&route], &[("/p/a.txt", "a.txt")]).await;
        }
        let expected = ["/", "/a", "/a.txt", "/p/a.txt", "/a.txt", "/p/a.txt", "/a.txt"];
        assert_eq!(values(&asked.all().concat(), "x-forwarded-uri"), expected);
    });
}

#[test]
fn the_service_is_asked_about_a_target_in_utf8() {
    on_worker(async {
        let fixture = Fixture::new().await;
        let (service, asked) = mock_upstream("HTTP/1.1 204 OK\r\n\r\n").await;
        let site = format!("to = 'ROOT' | forward-auth = 'http://{service}/'");
        fixture.check(&site, &[], &[("/a.txt?q=ä", "a.txt")]).await;
        assert_eq!(values(&asked.all().concat(), "x-forwarded-uri"), ["/a.txt?q=ä"]);
    });
}

#[test]
fn a_rewritten_path_has_the_checks_of_its_file() {
    on_worker(async {
        let fixture = Fixture::new().await;
        for (route, path) in [
            ("path = '/en' | strip-prefix = true", "/en/admin/s.txt"),
            ("pattern = '^/v\\d+/(.*)$' | rewrite-uri = '/$1'", "/v1/admin/s.txt"),
            ("path = '/in' | to = 'ROOT/admin' | strip-prefix = true", "/in/s.txt"),
            ("pattern = '^/p/(.*)' | to = 'ROOT/admin' | try-files = ['/$1']", "/p/s.txt"),
        ] {
            let cases = [(path, "401"), (&format!("{path} +"), "admin/s.txt")];
            fixture.check("to = 'ROOT'", &[ADMIN, route], &cases).await;
            let refusal = "path = '/admin' | to = 'respond:410'";
            fixture.check("to = 'ROOT'", &[refusal, route], &[(path, "410")]).await;
            // This site does not serve the file as `/admin/s.txt`.
            let route =
                if route.contains("ROOT") { route } else { &format!("{route} | to = 'ROOT'") };
            fixture.check("to = 'APP'", &[ADMIN, route], &[(path, "admin/s.txt")]).await;
        }
        let api = "path = '/api' | to = 'APP' | strip-prefix = true";
        fixture.check("to = 'ROOT'", &[ADMIN, api], &[("/api/admin/s.txt", "app")]).await;
    });
}

#[test]
fn a_rerouted_path_keeps_its_checks() {
    on_worker(async {
        let fixture = Fixture::new().await;
        let all = "pattern = '^/[^.]*$' | rewrite-uri = '/index.php?q=$uri' | reroute = true";
        let cases = [("/a", "app"), ("/admin/a", "401"), ("/admin/a +", "app"), ("/ADMIN", "400")];
        fixture.check("to = 'APP'", &[ADMIN, all], &cases).await;
        let first = format!("{all} | first = true");
        fixture.check("to = 'APP'", &[ADMIN, &first], &cases).await;
        let refusal = "path = '/admin' | to = 'respond:410'";
        fixture
            .check("to = 'APP'", &[refusal, &first], &[("/admin", "410"), ("/Admin", "410")])
            .await;
        let limit = "path = '/login' | max-requests = '2/h'";
        let cases = [("/login", "app"), ("/LOGIN", "app"), ("/login", "429"), ("/a", "app")];
        fixture.check("to = 'APP'", &[limit, &first], &cases).await;
    });
}

#[test]
fn the_service_and_the_variables_see_a_rerouted_request() {
    on_worker(async {
        let fixture = Fixture::new().await;
        let (service, asked) = mock_upstream("HTTP/1.1 204 OK\r\n\r\n").await;
        let proxy = fixture.proxy(
            &format!(
                "to = 'APP' | forward-auth = 'http://{service}/' | \
                 add-request-headers = ['X-A: $arg_lang $uri $request_uri']"
            ),
            &["pattern = '^/en(/.*)' | rewrite-uri = '$1?lang=en?' | reroute = true"],
        );
        send(&proxy, "GET /en/x?lang=xx").await;
        assert_eq!(values(&fixture.seen.last(), "x-a"), ["en /x /en/x?lang=xx"]);
        let asked = asked.all().concat();
        assert_eq!(values(&asked, "x-forwarded-uri"), ["/en/x?lang=xx", "/x?lang=en"]);
    });
}

#[test]
fn a_page_has_the_limits_of_its_route() {
    on_worker(async {
        let fixture = Fixture::new().await;
        for limit in ["rate-limits = [{ rate = '2/h' }]", "max-requests = '2/h'"] {
            let page = format!("path = '/index.html' | basic-auth = 'USERS' | {limit}");
            let cases = [("/", "401"), ("/index.html", "401"), ("/", "429"), ("/a.txt", "a.txt")];
            fixture.check("to = 'ROOT'", &[&page], &cases).await;
        }
    });
}

#[test]
fn an_ambiguous_path_is_refused_only_if_its_routes_disagree() {
    on_worker(async {
        let fixture = Fixture::new().await;
        for (keys, first, second) in [
            ("add-headers = ['X-A: 1']", "app", "app"),
            ("rate-limits = [{ rate = '1/h' }]", "app", "429"),
            ("max-requests = '1/h'", "app", "429"),
            ("to = 'respond:200'", "400", "400"),
            ("deny = ['10.0.0.1']", "app", "app"),
            ("allow = ['10.0.0.1']", "403", "403"),
            ("strip-prefix = true", "400", "400"),
            ("add-request-headers = ['X-A: 1']", "400", "400"),
            ("remove-request-headers = ['X-A']", "400", "400"),
            ("host-header = 'b'", "400", "400"),
        ] {
            let cases = [("/login;jsessionid=A", first), ("/login%2Fa", second)];
            fixture.check("to = 'APP'", &[&format!("path = '/login' | {keys}")], &cases).await;
        }
        let small = "path = '/form' | body-bytes = '1B'";
        fixture.check("to = 'APP'", &[small], &[("/form;a\nContent-Length: 2", "413")]).await;
    });
}

#[test]
fn no_refusal_is_cacheable_or_has_the_headers_for_success() {
    on_worker(async {
        let fixture = Fixture::new().await;
        let headers = "add-headers = ['Cache-Control: max-age=0, s-maxage=60', 'X-A: 1', \
                       'CDN-Cache-Control: max-age=60', 'on-success Set-Cookie: a=1'] | \
                       append-headers = ['on-success X-B: 1']";
        let (login, _) = mock_upstream("HTTP/1.1 401 No\r\nContent-Length: 0\r\n\r\n").await;
        let moved = "HTTP/1.1 301 No\r\nX-Accel-Expires: 1\r\nContent-Length: 0\r\n\r\n";
        let (moved, _) = mock_upstream(moved).await;
        let proxy = fixture.proxy(
            &format!("to = 'ROOT' | {headers}"),
            &[
                ADMIN,
                &format!(
                    "path = '/a' | forward-auth = 'http://{login}/' | forward-auth-redirect = '/b'"
                ),
                &format!("path = '/moved' | forward-auth = 'http://{moved}/'"),
                "path = '/old' | to = 'redirect:/'",
            ],
        );
        let cached = &["max-age=0, s-maxage=60"][..];
        for (path, expected, cache_control) in [
            ("/", 200, cached),
            ("/old", 301, cached),
            ("/missing", 404, &[]),
            ("/admin", 401, &["no-store"]),
            ("/a", 302, &["no-store"]),
            ("/moved", 301, &["no-store"]),
        ] {
            let response = send(&proxy, &format!("GET {path}")).await;
            assert_eq!(
                (status(&response), &*values(&response, "cache-control")),
                (expected, cache_control)
            );
            let counts = ["cdn-cache-control", "set-cookie", "x-b", "x-a", "x-accel-expires"]
                .map(|name| values(&response, name).len());
            let success = usize::from(cache_control == cached);
            assert_eq!(counts, [success, success, success, 1, 0], "{response}");
        }
    });
}

#[test]
fn cookies_are_one_header() {
    on_worker(async {
        let fixture = Fixture::new().await;
        let proxy = fixture.proxy(
            "to = 'APP' | append-request-headers = ['Cookie: t=1']",
            &["path = '/' | match-headers = ['Cookie: a=1.*b=2'] | to = 'respond:403'"],
        );
        assert_eq!(status(&send(&proxy, "GET /\nCookie: a=1\nCookie: b=2").await), 403);
        send(&proxy, "GET /\nCookie: sid=abc").await;
        assert_eq!(values(&fixture.seen.last(), "cookie"), ["sid=abc; t=1"]);
    });
}

#[test]
fn a_value_adds_no_parameter_or_attribute() {
    on_worker(async {
        let keys = "to = 'redirect:https://b/?next=$uri&$args' | \
                    add-headers = ['Set-Cookie: r=$arg_r; Secure']";
        let proxy = Fixture::new().await.proxy(keys, &[]);
        let response = send(&proxy, "GET /a&admin=1?r=1;Domain=a&b").await;
        assert_eq!(values(&response, "location"), ["https://b/?next=/a%26admin=1&r=1;Domain=a&b"]);
        assert_eq!(values(&response, "set-cookie"), ["r=1%3BDomain=a; Secure"]);
    });
}

#[test]
fn a_key_counts_every_value_of_a_parameter_cookie_or_header() {
    on_worker(async {
        let fixture = Fixture::new().await;
        let site = |key| format!("to = 'APP' | rate-limits = [{{ rate = '1/h', key = '{key}' }}]");
        let many = |name| (0..17).fold("/?".to_owned(), |text, n| format!("{text}user={name}{n}&"));
        let cases = [
            ("/?user=a", "app"),
            ("/?%75ser=a", "429"),
            ("/?user=&user=a", "429"),
            ("/?user=b&x=1;user[]=a", "429"),
            ("/?user=b", "app"),
            ("/?users=a", "app"),
            (&many('c'), "app"),
            (&many('d'), "429"),
        ];
        fixture.check(&site("$arg_user"), &[], &cases).await;
        let cases = [("/\nCookie: id=a", "app"), ("/\nCookie: id=b; id=\"a\"", "429")];
        fixture.check(&site("$cookie_id"), &[], &cases).await;
        let cases = [("/\nX-T: a", "app"), ("/\nX-T: a\nX-T: b", "429"), ("/\nX_T: a", "429")];
        fixture.check(&site("$http_x_t"), &[], &cases).await;
    });
}
