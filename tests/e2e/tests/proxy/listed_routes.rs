//! Sites with `route-order = "listed"`, and the other settings that the Gateway API needs.

use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;

use hsm_e2e::{Program, address, binary, run, tool};

use crate::testbed::{ABSENT, Client, Echo, Observation, Request, Role, Testbed, Version};

/// Returns a listed site. Keys are separated by a semicolon and a space.
fn site(host: &str, listen: SocketAddr, keys: &str) -> String {
    format!("[[site]]; host = '{host}'; listen = ['{listen}']; route-order = 'listed'; {keys}; ")
}

fn text(body: &str) -> String {
    format!("to = 'respond:200'; body = '{body}'")
}

fn proxy_command(arguments: &[&str], directory: &Path, config: &str) -> Command {
    let file = directory.join("proxy.toml");
    fs::write(&file, config.replace("; ", "\n")).unwrap();
    let mut command = Command::new(binary("hsm-proxy"));
    command.args(arguments).arg("--config").arg(file);
    command
}

/// Parses `METHOD HOST TARGET`, followed by headers without spaces.
fn request(line: &str) -> Request {
    let words: Vec<_> = line.split(' ').collect();
    let headers = words[3..].iter().map(ToString::to_string).collect();
    Request { headers, ..Request::new(words[0], words[1], words[2]) }
}

/// Returns the body of a successful response, or else the status.
fn outcome(client: &mut Client, request: &Request) -> String {
    let response = client.send(request).unwrap();
    match response.status() {
        "200" => String::from_utf8(response.body).unwrap(),
        status => status.to_owned(),
    }
}

#[test]
fn requests_follow_the_rules_of_the_gateway_api() {
    let testbed = Testbed::start();
    let directory = tempfile::tempdir().unwrap();
    let [plain, simple] = address::free();
    let echo = [Echo::start("echo", Role::Application)];
    let to = format!("to = 'http://{}'", echo[0].address);
    let cache = "add-headers = ['Cache-Control: max-age=60']";
    let routes = [
        format!("path = '/all'; {}", text("all")),
        format!("hosts = ['**.test']; path = '/h'; {}", text("short")),
        format!("hosts = ['**.b.test']; path = '/h'; {}", text("long")),
        format!("hosts = ['*.b.test']; path = '/h/1'; {}", text("one")),
        format!("hosts = ['a.b.test', '::1']; path = '/h/1/a'; {}", text("exact")),
        format!("path = '/o/a'; match = 'exact'; {}", text("first")),
        format!("path = '/o'; {}", text("second")),
        format!("path = '/o'; {}", text("duplicate")),
        format!("pattern = '^/(o|p)/b$'; {}", text("pattern")),
        format!("path = '/m'; methods = ['GET']; {}", text("get")),
        format!("path = '/c'; match-headers = ['A-B: ^1$']; {}", text("header")),
        format!("path = '/c'; match-query = ['q: ^a b$']; {}", text("query")),
        "path = '/broken'; to = 'respond:500'".to_owned(),
        format!("pattern = '^/BROKEN/'; {}", text("intact")),
        format!("path = '/s'; share = 0.0; {}", text("never")),
        format!("path = '/s'; share = 0.5; {}", text("half")),
        "path = '/s'; share = 0.5; to = 'respond:500'".to_owned(),
        format!("path = '/s'; {}", text("rest")),
        format!("path = '/dir/'; {to}"),
        format!("pattern = '^/my%20files/.*$'; {}", text("encoded")),
        format!("pattern = '^/projects/[^/]+/packages/.*$'; {}", text("package")),
        format!(
            "path = '/cached'; remove-headers = ['Cache-Control']; to = 'respond:500'; {cache}"
        ),
        format!("path = '/uncached'; to = 'respond:500'; {cache}"),
        format!("path = '/v1'; rewrite = '/v2'; host-header = 'b:81'; {to}"),
        format!("path = '/strip'; rewrite = '/'; {to}"),
        format!("path = '/full'; rewrite-uri = '/${{dollar}}uri'; {to}"),
        format!(
            "path = '/headers'; append-request-headers = ['A: ${{dollar}}host', 'B: $host']; \
             add-request-headers = ['C: ${{dollar}}{{dollar}}']; {to}"
        ),
        "path = '/port'; to = 'redirect-302:${scheme}://b.test:81${request_uri}'".to_owned(),
        "path = '/old'; pattern = '^/old(/.*)?$'; \
         to = 'redirect-301:https://${host}$1${is_args}${args}'"
            .to_owned(),
    ];
    let config = [
        format!("[proxy]; plain-listen = ['{plain}', '{simple}']; workers = 1; "),
        site("*", plain, "plain = 'serve'; to = 'respond:404'"),
        routes.map(|keys| format!("[[route]]; site = '*'; {keys}; ")).concat(),
        // A route with only a path and a destination keeps its place.
        site("simple", simple, "plain = 'serve'; to = 'respond:404'"),
        format!("[[route]]; site = 'simple'; path = '/'; {}; ", text("first")),
        "[[route]]; site = 'simple'; path = '/a'; to = 'respond:500'".to_owned(),
    ];
    let _proxy = Program::start(&mut proxy_command(&["run"], directory.path(), &config.concat()));
    address::await_port("the proxy", simple);
    let mut client = testbed.client(simple).without_tls();
    assert_eq!(outcome(&mut client, &request("GET simple /a")), "first");

    let mut client = testbed.client(plain).without_tls();
    for (line, expected) in [
        ("GET A.b.test. /h/1/a", "exact"),
        ("GET [::1] /h/1/a", "exact"),
        ("GET a.b.test /h/1", "one"),
        ("GET a.b.test /h", "long"),
        ("GET x.a.b.test /h/1/a", "long"),
        ("GET b.test /h/1/a", "short"),
        ("GET a.b.test /all", "all"),
        ("GET test /h", "404"),
        ("GET simple /all", "all"),
        ("GET a /o/a", "first"),
        ("GET a /o/a/", "second"),
        ("GET a /o/b", "second"),
        ("GET a /p/b", "pattern"),
        ("GET a /oo", "404"),
        ("GET a /O", "404"),
        ("GET a /m", "get"),
        ("HEAD a /m", "404"),
        ("GET a /c a-b:1", "header"),
        ("GET a /c a_b:1", "404"),
        ("GET a /c a-b:1 a-b:2", "404"),
        ("GET a /c?q=a%20b&q=c", "query"),
        ("GET a /c?q=c&q=a+b", "404"),
        ("GET a /c?Q=a+b", "404"),
        ("GET a /broken", "500"),
        ("GET a /BROKEN/a", "intact"),
        ("GET a /dir", "404"),
        ("GET a /my%20files/a", "encoded"),
        ("GET a /my%20files/..%2Fa", "404"),
        ("GET a /projects/a%2Fb/packages/x", "package"),
        ("GET a /projects/a/b/packages/x", "404"),
        ("GET a /projects/..%2Fb/packages/x", "400"),
        ("GET a /private/../all", "404"),
        ("GET a /all/..%2Fprivate", "400"),
    ] {
        for version in [Version::Http11, Version::Http2] {
            let request = Request { version, ..request(line) };
            assert_eq!(outcome(&mut client, &request), expected, "{request}");
        }
    }

    // This path has several readings, which would get 400 if they drew different routes.
    let shared = Request { version: Version::Http2, ..request("GET a /s/a%2Fb") };
    let outcomes: Vec<_> = (0..400).map(|_| outcome(&mut client, &shared)).collect();
    let count = |name: &str| outcomes.iter().filter(|outcome| *outcome == name).count();
    let [half, failed, rest] = ["half", "500", "rest"].map(count);
    assert_eq!(half + failed + rest, 400, "{outcomes:?}");
    // Each bound is more than six standard deviations from the mean.
    assert!(half.abs_diff(200) < 65 && rest.abs_diff(100) < 55, "{half} {failed} {rest}");

    for (line, field, expected) in [
        ("GET a /strip", "upstream.target", "/"),
        ("GET a /strip/https://b/c", "upstream.target", "/https://b/c"),
        ("GET a /v1//b//", "upstream.target", "/v2//b//"),
        ("GET a /v1/b//c/../d", "upstream.target", "/v2/b/d"),
        ("GET a /v1", "upstream.header.host", "b:81"),
        ("GET a /old/b//c", "header.location", "https://a/b//c"),
        ("GET a /cached", "header.cache-control", "max-age=60"),
        ("GET a /uncached", "header.cache-control", ABSENT),
        ("GET a /strip/b?c", "upstream.target", "/b?c"),
        ("GET a /strip/b", "upstream.header.x-forwarded-prefix", ABSENT),
        ("GET a /full/b?c", "upstream.target", "/$uri?c"),
        ("GET a /headers a:1", "upstream.header.a", "1 & $host"),
        ("GET a /headers", "upstream.header.b", "a"),
        ("GET a /headers c:1", "upstream.header.c", "${dollar}"),
        ("POST a /port/b?c", "outcome", "302"),
        ("GET a /port/b?c", "header.location", "http://b.test:81/port/b?c"),
        ("GET a /old", "header.location", "https://a/"),
        ("GET a /old/b%20?c", "header.location", "https://a/b%20?c"),
    ] {
        let fields = Observation::new(&mut client, &echo, &request(line)).fields;
        assert_eq!(fields.get(field).map_or(ABSENT, String::as_str), expected, "{line}");
    }
}

#[test]
fn each_address_has_its_own_sites() {
    let testbed = Testbed::with_names("URI:*,DNS:*.example.org");
    let directory = tempfile::tempdir().unwrap();
    let [tls, other, plain, authority, admin] = address::free();
    let certificate = testbed.certificate.display();
    // With the certificate that it would order, the site needs no CA.
    fs::copy(&testbed.certificate, directory.path().join("_.example.org.pem")).unwrap();
    let with_tls =
        |host, listen, body| site(host, listen, &format!("cert = '{certificate}'; {}", text(body)));
    let route = |listen, body| {
        format!("[[route]]; site = 'a.test'; listen = '{listen}'; path = '/r'; {}; ", text(body))
    };
    let config = [
        format!(
            "[proxy]; listen = ['{tls}', '{other}']; plain-listen = ['{plain}']; workers = 1; \
             admin-listen = '{admin}'; [timeouts]; sign = '50s'; handshake = '60s'; \
             [hsm]; engines = [{:?}]; password-file = {:?}; restart-wait = '50s'; \
             [acme]; terms-agreed = true; directory = 'https://{authority}/'; state-dir = {:?}; \
             dns-program = '/bin/false'; ",
            testbed.stack.engine_socket(0),
            testbed.stack.password_file("web"),
            directory.path(),
        ),
        with_tls("*", tls, "any"),
        with_tls("a.test", tls, "$server_name 1"),
        with_tls("a.test", other, "$server_name 2"),
        with_tls("*.a.test", tls, "one"),
        with_tls("**.a.test", tls, "long"),
        with_tls("**.test", tls, "short"),
        with_tls("guarded.test", tls, "guarded") + "allow = ['127.0.0.0/8']; ",
        site("**.example.org", tls, &format!("cert = 'acme'; {}", text("acme"))),
        site("*", plain, "plain = 'serve'; to = 'respond:404'"),
        site("a.test", plain, "plain = 'serve'; to = 'redirect:https://a.test'"),
        route(tls, "route 1"),
        route(other, "route 2"),
        format!(
            "[[route]]; site = '*'; listen = '{plain}'; hosts = ['own.example.org']; \
             path = '/'; {}",
            text("solver")
        ),
    ];
    let _proxy = Program::start(&mut proxy_command(&["run"], directory.path(), &config.concat()));
    address::await_port("the proxy", admin);
    let get = |server: SocketAddr, name: &str, host: &str, path: &str| {
        let scheme = if server == plain { "http" } else { "https" };
        let mut curl = Command::new(tool::require("curl"));
        curl.args(["-sSk", "--noproxy", "*", "--max-time", "50", "-H", &format!("Host: {host}")]);
        curl.args(["--connect-to", &format!("::{server}"), &format!("{scheme}://{name}{path}")]);
        run(&mut curl).success()
    };
    let challenge = "/.well-known/acme-challenge/token";
    for (server, name, host, path, expected) in [
        (tls, "a.test", "a.test", "/", "a.test 1"),
        (other, "a.test", "a.test", "/", "a.test 2"),
        (tls, "a.test", "a.test", "/r", "route 1"),
        (other, "a.test", "a.test", "/r", "route 2"),
        (tls, "x.a.test", "x.a.test", "/", "one"),
        (tls, "y.x.a.test", "z.y.x.a.test", "/", "long"),
        (tls, "y.x.test", "y.x.test", "/", "short"),
        (tls, "x.example.org", "x.example.org", "/", "acme"),
        (tls, "test", "other", "/", "any"),
        // curl sends no SNI for an address.
        (tls, "127.0.0.1", "other", "/", "any"),
        (tls, "127.0.0.1", "a.test", "/", "421"),
        (tls, "x.a.test", "a.test", "/", "421"),
        (other, "a.test", "x.a.test", "/", "404"),
        (plain, "a", "x.a.test", "/", "404"),
        (plain, "a", "guarded.test", "/", "421"),
        (plain, "a", "x.example.org", challenge, "404"),
        (plain, "a", "own.example.org", challenge, "solver"),
    ] {
        let body = get(server, name, host, path);
        assert!(body.starts_with(expected), "{name} {host}{path} on {server}: {body}");
    }
    let mut curl = Command::new(tool::require("curl"));
    let metrics = run(curl.args(["-sS", "--noproxy", "*", &format!("http://{admin}/metrics")]));
    let metrics = metrics.success();
    for listen in [tls, other] {
        assert!(metrics.contains(&format!("site=\"a.test:{}\"", listen.port())), "{metrics}");
    }
}

#[test]
fn ambiguous_sites_and_avoidable_restrictions_are_refused() {
    let directory = tempfile::tempdir().unwrap();
    let [one, two] = address::free();
    let keys = "plain = 'serve'; cert = '/c'; to = 'respond:404'";
    let route = |keys: &str| format!("[[route]]; site = 'a'; path = '/a'; {keys}");
    let bypass = "would bypass them";
    for (tables, expected) in [
        (site("a", one, keys), "belongs to site 1"),
        (format!("[[site]]; host = 'a'; {keys}"), "belongs to site 1"),
        (site("a", two, keys) + &route(""), "several sites have this host"),
        (route(&format!("listen = '{two}'")), "this address in its `listen`"),
        (route("to = 'respond:403'"), bypass),
        (route("allow = ['10.0.0.0/8']"), bypass),
        (route("basic-auth = '/users'"), bypass),
        (route("forward-auth = 'http://b/auth'"), bypass),
        (route("max-requests = '1/s'"), bypass),
        (route("plain = 'redirect'"), bypass),
        (route("first = true; to = 'respond:200'"), "move the route"),
        (route("share = 1.5"), "not a ratio"),
        (
            format!("[[site]]; host = 'b'; {keys}; [[route]]; site = 'b'; path = '/'; share = 0.5"),
            "need route-order",
        ),
        ("[[passthrough]]; host = '**.b'; to = 'tcp://b:1'".to_owned(), "one label"),
    ] {
        let first = site("a", one, keys);
        let config = format!("[proxy]; plain-listen = ['{one}', '{two}']; {first}{tables}");
        let output =
            run(&mut proxy_command(&["check", "--syntax-only"], directory.path(), &config));
        assert!(output.stderr.contains(expected), "{tables}: {output:?}");
    }
}
