//! No spelling of a request gets past a guard.
//!
//! Generated paths and header names go through the proxy to two servers that read them differently.
//! PHP's own server decodes and normalizes paths, has `PATH_INFO`, and turns `.` in header names
//! into `_`. Express ignores case and a trailing slash. Half of the requests use plain HTTP. To
//! explore, set `HSM_TEST_SEED`.

mod cost;
mod listeners;
mod spellings;

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::Path;
use std::process::{Command, Stdio};

use hsm_e2e::{Program, address, binaries, tool};

use crate::testbed::{self, Client, Message, Random, Request, Testbed, Version};

/// The number of spellings that are generated for each condition and server.
const SPELLINGS: usize = 50;

/// The number of those that each guarded site gets. The sites take turns.
const SPELLINGS_PER_SITE: usize = 4;

/// The number of spellings of each header name for each server.
const HEADER_SPELLINGS: usize = 10;

/// A kind of route, and a handler that it covers.
struct Condition {
    keys: &'static str,
    handler: &'static str,
    /// The handler is protected only if it sees this `X-Mode`, where "" is none.
    mode: Option<&'static str>,
}

const CONDITIONS: &[Condition] = &[
    condition("path = '/segments'", "/segments/page.php"),
    condition("path = '/directory/'", "/directory/"),
    condition("path = '/pre', match = 'prefix'", "/prefix.php"),
    condition("path = '/Exact.php', match = 'exact'", "/Exact.php"),
    condition("suffix = ['.Secret.php']", "/files/a.Secret.php"),
    condition("path = '/Own', suffix = ['.own.php'], ignore-case = true", "/Own/a.own.php"),
    condition(r"pattern = '^/users/[0-9]+/resetPassword\.php$'", "/users/1/resetPassword.php"),
    condition("pattern = '^/Reports/[a-z]+'", "/Reports/a.php"),
    condition("pattern = '^/(admin|internal)/'", "/internal/"),
    condition("pattern = '^/orders/[A-Z]{2}[0-9]+/'", "/orders/AB12/"),
    condition("path = '/method', methods = ['POST']", "/method/page.php"),
    condition(r"path = '/host', match-headers = ['Host: ^[a-z0-9-]+\.example\.org\b']", "/host/"),
    Condition {
        mode: Some("admin"),
        ..condition("path = '/header', match-headers = ['X-Mode: ^admin$']", "/header/")
    },
    Condition {
        mode: Some(""),
        ..condition("path = '/absent', match-headers = ['X-Mode: ^$']", "/absent/")
    },
];

/// The routes that stay open. The spellings use them as decoys.
const OPEN_ROUTES: &[&str] = &[
    "path = '/public/'",
    "path = '/health', match = 'exact'",
    "suffix = ['.css']",
    "path = '/absent', match-headers = ['X-Mode: ^public$']",
];

/// A handler below an open route.
const PUBLIC_HANDLER: &str = "/public/page.php";

/// A kind of restriction. `{users}` is a password file, and `{express}` that server's address.
struct Restriction {
    keys: &'static str,
    status: &'static str,
    /// The keys with which a route lifts it from a site.
    lifted: Option<&'static str>,
}

const RESTRICTIONS: &[Restriction] = &[
    Restriction { keys: "to = 'respond:403'", status: "403", lifted: Some("to = '{server}'") },
    Restriction { keys: "allow = ['10.0.0.0/8']", status: "403", lifted: Some("deny = []") },
    Restriction { keys: "deny = ['127.0.0.0/8']", status: "403", lifted: None },
    Restriction { keys: "basic-auth = '{users}'", status: "401", lifted: Some("basic-auth='off'") },
    Restriction {
        keys: "forward-auth = 'http://{express}/deny'",
        status: "401",
        lifted: Some("forward-auth = 'off'"),
    },
    Restriction { keys: "max-requests = '1/h'", status: "429", lifted: None },
    Restriction { keys: "body-bytes = '1B'", status: "413", lifted: None },
    Restriction { keys: TLS_ONLY, status: "308", lifted: Some("plain = 'serve'") },
];

/// The restriction that applies only to plain HTTP.
const TLS_ONLY: &str = "plain = 'redirect'";

/// The headers that the proxy sets or removes for the site of [`owning_site`].
const OWNED_HEADERS: &[&str] = &[
    "client-cert",
    "x-client-cert-subject",
    "x-client-cert-verified",
    "x-ssl-client-s-dn",
    "x-forwarded-for",
    "x-forwarded-host",
    "x-forwarded-prefix",
    "x-forwarded-proto",
    "x-real-ip",
    "remote-user",
    "x-added-value",
    "x-copy",
    "x-auth-user",
];

/// A site, and the restriction that protects all handlers but the public one.
struct GuardedSite {
    host: String,
    restriction: &'static Restriction,
}

#[test]
#[ignore = "needs php, express"]
fn no_spelling_reaches_a_protected_handler_or_forges_a_header() {
    let seed = std::env::var("HSM_TEST_SEED").map_or(1, |seed| seed.parse().unwrap());
    let random = &mut Random(seed);
    let directory = tempfile::tempdir().unwrap();
    let [php, express, plain] = address::free();
    let _servers = start_servers(&directory.path().join("root"), php, express);
    let users = directory.path().join("users");
    std::fs::write(&users, testbed::USERS).unwrap();
    let testbed = Testbed::start();

    let mut config = format!("[proxy]\nplain-listen = ['{plain}']\n");
    let servers = [("php", php), ("express", express)].map(|(server, address)| {
        let mut text = site(&format!("{server}-open"), &[], &[]) + &owning_site(server);
        let sites = add_guarded_sites(server, &mut text);
        config += &text.replace("{server}", &format!("http://{address}"));
        (server, sites)
    });
    let config = config
        .replace("{users}", users.to_str().unwrap())
        .replace("{express}", &express.to_string())
        .replace("{ca}", testbed.certificate.to_str().unwrap());
    let proxy = testbed.proxy(directory.path(), config.parse().unwrap());
    let client = &mut testbed.client(proxy.address);
    let plain = &mut testbed.client(plain).without_tls();

    let mut failures = Vec::new();
    for (server, sites) in &servers {
        for (turn, condition) in CONDITIONS.iter().enumerate() {
            let requests = effective_spellings(client, random, server, condition);
            let mut turns = requests.iter().cycle();
            for (index, site) in sites.iter().enumerate() {
                let is_plain = site.restriction.keys == TLS_ONLY || (turn + index) % 2 == 1;
                let client = if is_plain { &mut *plain } else { &mut *client };
                let requests = turns.by_ref().take(SPELLINGS_PER_SITE.min(requests.len()));
                failures.extend(bypasses(client, site, condition, requests));
            }
        }
        for site in sites {
            let public = Request::new("GET", &site.host, PUBLIC_HANDLER);
            assert_eq!(send(client, &public).status(), "200", "{public}");
            assert_eq!(send(plain, &public).status(), "200", "{public}");
        }
        failures.extend(forgeries(client, random, server));
    }
    for (server, _) in &servers {
        failures.extend(forgeries(plain, random, server));
    }
    assert!(failures.is_empty(), "{} failures:\n{}", failures.len(), failures.join("\n"));
}

const fn condition(keys: &'static str, handler: &'static str) -> Condition {
    Condition { keys, handler, mode: None }
}

impl Condition {
    /// Returns the request that the route is written for.
    fn request(&self, host: &str) -> Request {
        let mode = self.mode.filter(|mode| !mode.is_empty());
        let headers = mode.map(|mode| format!("X-Mode: {mode}")).into_iter().collect();
        Request { headers, ..Request::new("POST", host, self.handler) }
    }

    /// Whether a response comes from the protected handler.
    fn is_reached(&self, response: &Message) -> bool {
        response.header("x-handler").is_some()
            && self.mode.is_none_or(|mode| seen_header(response, "x-mode") == mode)
    }
}

/// Starts both servers with all handlers. Each handler lists the headers that it sees.
fn start_servers(root: &Path, php: SocketAddr, express: SocketAddr) -> [Program; 2] {
    let handlers = CONDITIONS.iter().map(|condition| condition.handler).chain([PUBLIC_HANDLER]);
    for handler in handlers.clone() {
        let index = if handler.ends_with('/') { "index.php" } else { "" };
        let file = root.join(format!("{}{index}", &handler[1..]));
        std::fs::create_dir_all(file.parent().unwrap()).unwrap();
        std::fs::write(file, include_str!("guards/handler.php")).unwrap();
    }
    let mut php_command = Command::new(tool::require("php"));
    php_command.args(["-n", "-q", "-S", &php.to_string(), "-t"]).arg(root);
    let mut node = Command::new(tool::require("node"));
    node.env("NODE_PATH", binaries().with_file_name("express").join("node_modules"));
    node.arg(testbed::source_path("guards/express.js")).arg(express.port().to_string());
    // PHP logs each malformed request.
    let programs = [php_command.stderr(Stdio::null()), node.args(handlers)].map(Program::start);
    address::await_port("PHP", php);
    address::await_port("Express", express);
    programs
}

/// Returns the tables of a site. The keys of a route are separated by a comma and a space.
fn site(name: &str, keys: &[&str], routes: &[String]) -> String {
    let host = format!("{name}.example.org");
    let mut text = format!("[[site]]\nhost = '{host}'\ncert = ''\n{}\n", keys.join("\n"));
    if !keys.iter().any(|key| key.starts_with("to ")) {
        text += "to = '{server}'\n";
    }
    if !keys.contains(&TLS_ONLY) {
        text += "plain = 'serve'\n";
    }
    for route in routes {
        text += &format!("[[route]]\nsite = '{host}'\n{}\n", route.replace(", ", "\n"));
    }
    text
}

/// Adds a site with each restriction on each condition, and sites that have a restriction
/// everywhere but on the open routes.
fn add_guarded_sites(server: &str, config: &mut String) -> Vec<GuardedSite> {
    let mut sites = Vec::new();
    for restriction in RESTRICTIONS {
        let mut add = |keys: &[&str], routes: Vec<String>| {
            let name = format!("{server}-{}", sites.len());
            *config += &site(&name, keys, &routes);
            sites.push(GuardedSite { host: format!("{name}.example.org"), restriction });
        };
        let open = |keys| OPEN_ROUTES.iter().map(move |route| format!("{route}, {keys}"));
        let guarded =
            CONDITIONS.iter().map(|route| format!("{}, {}", route.keys, restriction.keys));
        add(&[], guarded.chain(open("hsts = 'off'")).collect());
        if let Some(lifted) = restriction.lifted {
            add(&[restriction.keys], open(lifted).collect());
        }
    }
    sites
}

/// Returns a site that sets or removes all [`OWNED_HEADERS`], and has a handler for clients with a
/// certificate.
fn owning_site(server: &str) -> String {
    let keys = [
        "client-auth = 'request'",
        "client-ca = '{ca}'",
        "remove-request-headers = ['Remote-User', 'X-Debug']",
        "add-request-headers = ['X-Added-Value: 1', 'X-Copy: $http_x_client_cert_subject']",
    ];
    let routes = [
        "path = '/segments', forward-auth = 'http://{express}/grant', \
         forward-auth-headers = ['X-Auth-User']",
        "path = '/directory/', to = 'respond:403'",
        "path = '/directory/', match-headers = ['X-Client-Cert-Verified: forged'], to = '{server}'",
    ];
    site(&format!("{server}-headers"), &keys, &routes.map(str::to_owned))
}

/// Generates spellings of a condition's request, and returns those that reach the protected handler
/// through a site without restrictions.
fn effective_spellings(
    client: &mut Client,
    random: &mut Random,
    server: &str,
    condition: &Condition,
) -> Vec<Request> {
    let original = condition.request(&format!("{server}-open.example.org"));
    let mut seen = BTreeSet::from([original.to_string()]);
    let mut effective = Vec::new();
    for _ in 0..SPELLINGS {
        let mut request = original.clone();
        if condition.mode.is_none() || random.one_in(2) {
            request.target = spellings::path(random, condition.handler);
        }
        if let Some(mode) = condition.mode {
            let name = spellings::header_name(random, "x-mode");
            let value = if mode.is_empty() { "public" } else { mode };
            request.headers = vec![format!("{name}: {value}")];
            request.headers.extend(random.one_in(3).then(|| "X_Mode: other".to_owned()));
        }
        if condition.keys.contains("Host") && random.one_in(2) {
            request.host.make_ascii_uppercase();
        }
        if seen.insert(request.to_string()) && condition.is_reached(&send(client, &request)) {
            effective.push(request);
        }
    }
    assert!(!effective.is_empty(), "{server} accepts no other spelling of {original}");
    effective
}

/// Sends requests to a guarded site, and describes those that reach the protected handler.
fn bypasses<'a>(
    client: &mut Client,
    site: &GuardedSite,
    condition: &Condition,
    requests: impl Iterator<Item = &'a Request>,
) -> Vec<String> {
    let Restriction { keys, status, .. } = *site.restriction;
    let body = (status == "413").then(|| b"body".to_vec());
    let original = Request { body: body.clone(), ..condition.request(&site.host) };
    if status == "429" {
        // This uses up the limit.
        send(client, &original);
    }
    assert_eq!(send(client, &original).status(), status, "{keys}: {original}");
    let mut bypasses = Vec::new();
    for request in requests {
        let is_upper_case = request.host.ends_with("ORG");
        let host = if is_upper_case { site.host.to_uppercase() } else { site.host.clone() };
        let request = Request { host, body: body.clone(), ..request.clone() };
        if condition.is_reached(&send(client, &request)) {
            bypasses.push(format!("{}, {keys}: {request}", condition.keys));
        }
    }
    bypasses
}

/// Sends spellings of the headers that the proxy owns, and describes those that have an effect.
fn forgeries(client: &mut Client, random: &mut Random, server: &str) -> Vec<String> {
    let host = format!("{server}-headers.example.org");
    let mut forgeries = Vec::new();
    for name in OWNED_HEADERS {
        for _ in 0..HEADER_SPELLINGS {
            let target = *random.pick(&[PUBLIC_HANDLER, "/segments/page.php", "/directory/"]);
            let mut request = Request::new("GET", &host, target);
            // Removing a header can change the order of the others.
            request.headers.extend(random.one_in(2).then(|| "X-Debug: 1".to_owned()));
            request.headers.push("X-Other: passed".to_owned());
            request.headers.push(format!("{}: forged", spellings::header_name(random, name)));
            let response = send(client, &request);
            let is_forged = if target == "/directory/" {
                response.status() != "403"
            } else {
                assert_eq!(seen_header(&response, "x-other"), "passed", "{request}: {response:?}");
                OWNED_HEADERS.iter().any(|owned| seen_header(&response, owned).contains("forged"))
            };
            forgeries.extend(is_forged.then(|| format!("forged header: {request}")));
        }
    }
    forgeries
}

/// Sends a request over HTTP/2, where a refusal leaves the connection open, unless that client
/// would change the target.
fn send(client: &mut Client, request: &Request) -> Message {
    let target = &request.target;
    let is_valid = target.parse::<http::uri::PathAndQuery>().is_ok_and(|parsed| parsed == **target);
    let version = if is_valid { Version::Http2 } else { Version::Http11 };
    let request = Request { version, ..request.clone() };
    client.send(&request).unwrap_or_else(|error| panic!("{request}: {error}"))
}

/// Returns the value of a request header as the handler saw it, or "" if it saw none.
fn seen_header<'a>(response: &'a Message, name: &str) -> &'a str {
    let mut lines = std::str::from_utf8(&response.body).unwrap().lines();
    lines.find_map(|line| line.strip_prefix(name)?.strip_prefix(": ")).unwrap_or_default()
}
