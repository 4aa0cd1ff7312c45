//! Logs, network files, other readings of a path, and the handling of an upstream's responses.

use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{Ipv4Addr, TcpListener};

use hsm_e2e::{address, wait};
use serde_json::Value;

use crate::testbed::{Echo, Observation, PlainProxy, Request, Role, Testbed, USERS};

const ROUTES: &str = "
site = [{ host = 'localhost', cert = '', to = '{a}' }]
upstream = [{ name = 'two', servers = ['{a}', '{b}'], retry-statuses = [503], backup = ['{b}'] }]
route = [
  { SITE, path = '/admin', allow = ['127.0.0.1'] },
  { SITE, path = '/swagger', basic-auth = 'DIR/users' },
  { SITE, path = '/user', basic-auth = 'DIR/users', add-request-headers = ['U: $remote_user'] },
  { SITE, path = '/sso', forward-auth = '{auth}/', forward-auth-headers = ['U'] },
  { SITE, suffix = ['.js'], to = 'files:DIR' },
  { SITE, suffix = ['.jpg'], to = 'files:DIR', fallback = '{a}' },
  { SITE, path = '/uploads', to = 'files:DIR' },
  { SITE, path = '/other', to = '{b}' },
  { SITE, path = '/api', strip-prefix = true, restore-prefix = true },
  { SITE, path = '/retry', to = 'two', buffer-requests = true },
  { SITE, path = '/pages', error-pages = 'DIR', intercept-errors = [500, 503] },
  { SITE, path = '/cors', cors = { origins = ['HTTPS://A:443/'], methods = ['PUT'] } },
]";

/// A request with its headers, and then its outcome and other fields. `>` is a response header.
const CASES: &str = "
GET /Admin/Users => 200 a
GET /admin;jsessionid=1 => 200 a
GET /Swagger/ => 401
GET /Swagger/ | Authorization: Basic YW5uOnNlY3JldA== => 200 a
GET /User | Authorization: Basic YW5uOnNlY3JldA== | U: root => 400
GET /SSO/A?b | U: root => 200 a | auth.header.x-original-uri /sso/A?b | upstream.header.u -
GET /sso;a | X-Auth-Reply-Header: U: ann => 200 a | upstream.header.u ann
GET /sso;a | X-Auth-Reply: 401 length 0 => 401
GET /app.js;jsessionid=1 => 200 a
GET /s/Smith%3B%20Jones.jpg => 200 a
GET /uploads;/a.jsp => 400
GET /other/..;/a.js;b => 400
GET /api/a | >Location: /a/?b => 200 a | header.location /api/a/?b
GET /api/a | >Location: http://{host}/a/ => 200 a | header.location https://localhost:PORT/api/a/
GET /api/a | >Location: /api/a/ => 200 a | header.location /api/a/
GET /api/a | >Location: //b/a/ => 200 a | header.location //b/a/
GET /api/a | >Location: https://localhost:1/ => 200 a | header.location https://localhost:1/
GET /retry | X-Reply: 503 length 7 => 503 a b | header.content-length 7
PUT /retry | X-Reply: 503 length 0 => 503 a b | upstream.body text & text
POST /retry | X-Reply: 503 length 0 => 503 a
GET /retry | X-Reply: 500 length 0 => 500 a
GET /pages | X-Reply: 503 length 9 | >Retry-After: 3 => 503 a | body sorry | header.retry-after 3
GET /pages | X-Reply: 500 length 9 | >ETag: a => 500 a | header.etag -
GET /pages | X-Reply: 503 length 9 | >AC-Allow-Origin: * => 503 a | header.AC-allow-origin *
GET /pages | X-Reply: 404 length 9 => 404 a | header.content-length 9
GET /cors | >AC-Allow-Origin: * => 200 a | header.vary Origin | header.AC-allow-origin -
OPTIONS /cors | Origin: https://a => 200 a | header.AC-allow-origin https://a
OPTIONS /cors | Origin: https://a | AC-Request-Method: DELETE => 204 | header.AC-allow-methods PUT
OPTIONS /cors | Origin: https://a.b | AC-Request-Method: PUT => 403";

#[test]
fn routes_admit_other_readings_and_act_on_responses() {
    let testbed = Testbed::start();
    let directory = tempfile::tempdir().unwrap();
    let directory = directory.path();
    fs::write(directory.join("users"), USERS).unwrap();
    fs::write(directory.join("503.html"), "sorry").unwrap();
    let roles = [("a", Role::Application), ("b", Role::Application), ("auth", Role::AuthService)];
    let servers = roles.map(|(name, role)| Echo::start(name, role));
    let mut text =
        ROUTES.replace("SITE", "site = 'localhost'").replace("DIR", directory.to_str().unwrap());
    for Echo { name, address, .. } in &servers {
        text = text.replace(&format!("{{{name}}}"), &format!("http://{address}"));
    }
    let proxy = testbed.proxy(directory, text.parse().unwrap());
    let client = &mut testbed.client(proxy.address);
    for case in
        CASES.trim().replace("AC-", "access-control-").replace("| >", "| X-Reply-Header: ").lines()
    {
        let (sent, expected) = case.split_once(" => ").unwrap();
        let mut sent = sent.split(" | ");
        let (method, target) = sent.next().unwrap().split_once(' ').unwrap();
        let mut request = Request::new(method, "localhost", target);
        request.headers = sent.map(str::to_owned).collect();
        request.body = method.starts_with('P').then(|| "text".into());
        let seen = Observation::new(client, &servers, &request);
        for field in format!("outcome {expected}").split(" | ") {
            let (name, value) = field.split_once(' ').unwrap();
            assert_eq!(seen.get(name), value, "{case}\n{seen:?}");
        }
    }
}

#[test]
fn a_file_of_networks_is_reloaded_and_never_fails_open() {
    let directory = tempfile::tempdir().unwrap();
    let list = directory.path().join("list");
    let keys = "to = 'respond:200'\ndeny-file = 'DIR/list'\nbasic-auth = 'DIR/users'\n\
                auth-exempt = ['127.0.0.2/31']";
    let proxy = PlainProxy::start(directory.path(), keys);
    let clients = ["127.0.0.1", "127.0.0.2", "127.0.0.3"];
    let statuses = || clients.map(|it| proxy.curl("/", &["--interface", it])[..3].to_owned());
    let readiness = || proxy.curl(&format!("http://{}/readyz", proxy.admin), &[]);
    assert_eq!(statuses(), ["503"; 3]);
    assert!(readiness().contains("unusable-file"));

    let others: Vec<_> =
        (0..100_000).map(|it| format!("{}/24\n", Ipv4Addr::from(it << 9))).collect();
    fs::write(&list, others.concat() + "127.0.0.3 # a comment\r\n").unwrap();
    wait::eventually("the file is loaded", || statuses() == ["401", "200", "403"]);
    for (damaged, reason) in [("#\r127.0.0.3\r", "bare CR"), ("10.0.0.1\n<html>\n", "line 2")] {
        fs::write(&list, damaged).unwrap();
        let reload = proxy.command(&["reload"]);
        assert!(reload.code == Some(1) && reload.stderr.contains(reason), "{reload:?}");
        assert_eq!(statuses(), ["401", "200", "403"]);
        assert!(readiness().contains("stale-file"));
    }
}

#[test]
fn a_first_restriction_applies_once_its_file_exists() {
    let directory = tempfile::tempdir().unwrap();
    let proxy = PlainProxy::start(directory.path(), "to = 'respond:200'\n");
    let status = || proxy.curl("/", &[])[..3].to_owned();
    for keys in [
        "basic-auth = 'DIR/new'",
        "allow-file = 'DIR/new'",
        "basic-auth = 'DIR/new'\n[log]\naccess = 'DIR/new/log'",
        "[[route]]\npath = '/'\nbasic-auth = 'DIR/new'",
        "[site-defaults]\ndeny-file = 'DIR/new'",
    ] {
        proxy.reload("to = 'respond:200'").success();
        let reload = proxy.reload(&format!("to = 'respond:200'\n{keys}"));
        assert!(reload.code == Some(1) && reload.stderr.contains("/new"), "{keys}: {reload:?}");
        assert_eq!(status(), "200", "{keys}");
    }
    let readiness = || proxy.curl(&format!("http://{}/readyz", proxy.admin), &[]);
    assert!(readiness().contains("config-behind"));
    fs::write(directory.path().join("new"), "deny 127.0.0.0/8;\n").unwrap();
    wait::eventually("the change applies", || {
        status() == "403" && !readiness().contains("config-behind")
    });
}

#[test]
fn a_missing_root_applies_together_with_the_restrictions_of_its_edit() {
    let directory = tempfile::tempdir().unwrap();
    let proxy = PlainProxy::start(directory.path(), "to = 'respond:200'\n");
    let login = "basic-auth = 'DIR/users'\n";
    let admin = format!("[[route]]\npath = '/admin'\n{login}");
    let open = format!("{login}[[route]]\npath = '/admin'\nbasic-auth = 'off'");
    let exempt = format!("{login}auth-exempt = ['127.0.0.0/8']");
    for (before, after, expected) in [
        ("", "", ["404", "404"]),
        ("", &admin[..], ["404", "401"]),
        (&admin[..], &admin[..], ["404", "401"]),
        (&exempt[..], login, ["401", "401"]),
        (&admin[..], "", ["404", "404"]),
        (login, "", ["404", "404"]),
        (login, &open[..], ["401", "404"]),
        (login, &exempt[..], ["404", "404"]),
    ] {
        proxy.reload(&format!("to = 'respond:200'\n{before}")).success();
        let reload = proxy.reload(&format!("to = 'files:DIR/new'\n{after}"));
        let statuses = ["/", "/admin"].map(|it| proxy.curl(it, &[])[..3].to_owned());
        assert_eq!(statuses, expected, "{before} -> {after}: {reload:?}");
        assert!(reload.stderr.contains("/new"), "{reload:?}");
    }
}

#[test]
fn a_reload_to_an_unusable_include_costs_no_protection() {
    let directory = tempfile::tempdir().unwrap();
    let route = "[[route]]\nsite = '*'\npath = '/admin'\nallow = []";
    for (name, text) in [("good", route), ("empty", ""), ("garbage", "<html>")] {
        fs::write(directory.path().join(name), text).unwrap();
    }
    let proxy = PlainProxy::start(directory.path(), "to = 'respond:200'\n");
    let main = fs::read_to_string(&proxy.file).unwrap();
    let include = |patterns: &[&str]| {
        fs::write(&proxy.file, format!("include = {patterns:?}\n{main}")).unwrap();
        proxy.command(&["reload"])
    };
    include(&["good", "*.later"]).success();
    for pattern in ["missing", "missing/*", "*.missing", "empty", "garbage", "."] {
        assert_eq!(include(&[pattern]).code, Some(1), "{pattern}");
        assert_eq!(["/", "/admin"].map(|it| proxy.curl(it, &[])[..3].to_owned()), ["200", "403"]);
    }
    assert_eq!(include(&["*.missing"]).code, Some(1));
    assert_eq!(proxy.command(&["check"]).code, Some(1));
    let listing = proxy.command(&["certificates"]);
    assert!(listing.stderr.contains("this lists what is served"), "{listing:?}");
    let explanation = proxy.command(&["explain", "http://a/admin"]).success();
    assert!(explanation.contains("\nanswer  403 "), "{explanation}");
    let reload = include(&["*.later"]);
    assert!(reload.code == Some(0) && reload.stderr.contains("matches no file"), "{reload:?}");
}

#[test]
fn files_of_load_balancers_are_followed_unless_they_are_unusable() {
    let directory = tempfile::tempdir().unwrap();
    let path = |name: &str| directory.path().join(name);
    for (name, text) in [("v4", "# CDN\r\n127.0.0.0/8"), ("v6", "::1\n"), ("empty", "")] {
        fs::write(path(name), text).unwrap();
    }
    let proxy = PlainProxy::start(directory.path(), "to = 'respond:200'\ndeny = ['192.0.2.1']");
    let status = || proxy.curl("/", &["-H", "X-Forwarded-For: 192.0.2.1"])[..3].to_owned();
    let main = fs::read_to_string(&proxy.file).unwrap();
    for name in ["v4", "empty", "users", ".", "missing"] {
        let key = format!("[proxy]\naccept-forwarded-file = {:?}", ["v6", name].map(path));
        fs::write(&proxy.file, main.replace("[proxy]", &key)).unwrap();
        assert_eq!(proxy.command(&["reload"]).code, Some(i32::from(name != "v4")), "{name}");
        assert_eq!(status(), "403", "{name}");
    }
    let text = fs::read_to_string(&proxy.file).unwrap();
    fs::write(&proxy.file, text.replace("'192.0.2.1'", "'192.0.2.1', '192.0.2.2'")).unwrap();
    assert_eq!(proxy.command(&["reload"]).code, Some(1));
    assert_eq!(status(), "403");
    fs::write(path("missing"), "10.0.0.0/8").unwrap();
    wait::eventually("the header is ignored", || status() == "200");
    fs::write(path("v6"), "127.0.0.0/8").unwrap();
    wait::eventually("the header is trusted", || status() == "403");
    fs::write(path("v6"), "<html>").unwrap();
    for _ in 0..2 {
        assert_eq!(proxy.command(&["reload"]).code, Some(1));
        assert_eq!(status(), "403", "the last good version is used");
    }
}

#[test]
fn protections_without_effect_are_reported() {
    let directory = tempfile::tempdir().unwrap();
    fs::write(directory.path().join("one"), "10.0.0.0/8\n10.0.0.0/9\n::1; ::2\n").unwrap();
    fs::write(directory.path().join("two"), "127.0.0.0/31\t7\n").unwrap();
    let proxy = PlainProxy::start(directory.path(), "to = 'respond:200'\n");
    let keys = "to = 'respond:200'\ndeny-file = ['DIR/one', 'DIR/two']\n\
                allow = ['10.0.0.0/8', '0.0.0.0/0']\n";
    for output in [proxy.reload(keys), proxy.command(&["check"])] {
        assert_eq!(output.code, Some(0), "{output:?}");
        for warning in ["one:3: the second address", "10.0.0.0/8 is refused"] {
            assert!(format!("{output:?}").contains(warning), "{warning}: {output:?}");
        }
    }
    let status = |client| proxy.curl("/", &["--interface", client])[..3].to_owned();
    assert_eq!(["127.0.0.1", "127.0.0.2"].map(status), ["403", "200"]);
    let explained = proxy.command(&["explain", "--client", "127.0.0.1", "http://a/"]).success();
    assert!(explained.contains("/two lists 127.0.0.0/31"), "{explained}");

    let literal = format!("{keys}[[route]]\npath = '/users/{{id}}'\nbasic-auth = 'DIR/users'");
    for output in [proxy.reload(&literal), proxy.command(&["check"])] {
        assert_ne!(output.code, Some(0), "{output:?}");
        assert!(format!("{output:?}").contains("use `pattern`"), "{output:?}");
    }
    proxy.reload(&literal.replace("{id}", "")).success();
}

#[test]
fn sites_and_routes_choose_their_log_and_it_has_the_request_id() {
    let directory = tempfile::tempdir().unwrap();
    let text = "to = 'respond:200'\nbody = '$request_id'\naccess-log = 'DIR/own'\n\
        [[route]]\npath = '/off'\naccess-log = 'off'\n\
        [[route]]\npath = '/shared'\naccess-log = 'on'\nallow = []\n\
        [log]\naccess = 'DIR/shared'\nfields = ['tenant: $http_x_tenant', 'a: $cookie_a']";
    let proxy = PlainProxy::start(directory.path(), text);
    let responses =
        ["/off", "/off/..;/a", "/shared"].map(|path| proxy.curl(path, &["-H", "X-Tenant: \"1"]));
    let [own, shared] = ["own", "shared"].map(|name| {
        let read = || fs::read_to_string(directory.path().join(name)).unwrap_or_default();
        wait::eventually("a line is written", || read().ends_with('\n'));
        serde_json::from_str::<Value>(&read()).unwrap()
    });
    assert!(responses[1].contains(own["request-id"].as_str().unwrap()), "{own}");
    assert_eq!([&own["tenant"], &shared["tenant"], &shared["target"]], ["\"1", "\"1", "/shared"]);
    let check = format!("{:?}", proxy.command(&["check"]));
    assert!(
        check.contains("$cookie_a may write credentials") && !check.contains("tenant"),
        "{check}"
    );
    assert!(proxy.command(&["explain", "http://a/off"]).success().contains("log     off"));
}

#[test]
fn early_refusals_reach_the_log_of_their_site() {
    let directory = tempfile::tempdir().unwrap();
    let proxy = PlainProxy::start(directory.path(), "to = 'respond:200'\naccess-log = 'DIR/own'");
    let cookie = format!("Cookie: a={}", "b".repeat(70_000));
    for (options, status) in [(["-X", "TRACE"], "405"), (["-H", &cookie], "431")] {
        assert!(proxy.curl("/", &options).starts_with(status));
        wait::eventually(status, || {
            let log = fs::read_to_string(directory.path().join("own")).unwrap();
            let field = format!("\"status\":{status}");
            log.lines().any(|line| line.contains(&field) && line.contains("\"site\":\"*\""))
        });
    }
}

#[test]
fn an_upstream_has_its_own_queue_and_idle_timeouts() {
    let directory = tempfile::tempdir().unwrap();
    let server = TcpListener::bind("127.0.0.1:0").unwrap();
    let text = format!(
        "to = 'a'\n[[upstream]]\nname = 'a'\nservers = ['http://{}']\nmax-connections = 1\n\
         queue-timeout = '50ms'\nidle-timeout = '50ms'\n\
         [timeouts]\nupstream-connect = '1h'\nupstream-idle = '1h'",
        server.local_addr().unwrap()
    );
    let proxy = PlainProxy::start(directory.path(), &text);
    std::thread::scope(|scope| {
        scope.spawn(|| assert!(proxy.curl("/", &[]).starts_with("204")));
        let (mut stream, _) = server.accept().unwrap();
        stream.set_read_timeout(Some(wait::DEFAULT_TIMEOUT)).unwrap();
        assert!(BufReader::new(&stream).lines().any(|line| line.unwrap().is_empty()));
        assert!(proxy.curl("/", &[]).starts_with("503"));
        stream.write_all(b"HTTP/1.1 204 No Content\r\n\r\n").unwrap();
        let end = stream.read(&mut [0]).map_err(|error| error.kind());
        assert_ne!(end, Err(std::io::ErrorKind::WouldBlock));
    });
    let explanation = proxy.command(&["explain", "http://a/"]).success();
    assert!(explanation.contains("queue-timeout: 50ms"), "{explanation}");
}

#[test]
fn a_retried_status_ejects_only_if_another_server_does_better() {
    let directory = tempfile::tempdir().unwrap();
    let broken = PlainProxy::start(directory.path(), "to = 'respond:503'\nbody = 'deploying'");
    let start = |backup| {
        let text = format!(
            "to = 'a'\n[[upstream]]\nname = 'a'\nservers = ['http://{}', 'http://{backup}']\n\
             backup = ['http://{backup}']\nretry-statuses = [503]\nmax-failures = 1\neject = '5m'",
            broken.address
        );
        PlainProxy::start(directory.path(), &text)
    };
    let [closed] = address::free();
    assert!(start(closed).curl("/", &[]).contains("deploying"));

    let backup = Echo::start("", Role::Application);
    let proxy = start(backup.address);
    assert!(proxy.curl("/", &["-H", "X-Reply: 503 length 0"]).starts_with("503"));
    let statuses = ["POST", "GET", "POST"].map(|it| proxy.curl("/", &["-X", it])[..3].to_owned());
    assert_eq!(statuses, ["503", "200", "200"]);
}
