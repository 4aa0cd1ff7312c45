//! Rate limits, header rules, password formats, defaults and `include`, over plain HTTP.

use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::process::Command;

use hsm_e2e::{CommandOutput, Program, address, binary, run, wait};
use rustix::process::Signal;
use tempfile::TempDir;

/// Makes `X-Forwarded-For` choose the client's address.
const TRUSTED: &str = "accept-forwarded-from = ['127.0.0.0/8']";

struct Proxy {
    directory: TempDir,
    plain: SocketAddr,
    admin: SocketAddr,
    program: Option<Program>,
}

impl Proxy {
    fn new() -> Self {
        let [plain, admin] = address::free();
        Self { directory: tempfile::tempdir().unwrap(), plain, admin, program: None }
    }

    /// Starts with `text`, whose first keys belong to `[proxy]`.
    fn with(text: &str) -> Self {
        let mut proxy = Self::new();
        proxy.configure("", text);
        proxy.start();
        proxy
    }

    fn configure(&self, top: &str, text: &str) {
        let Self { plain, admin, .. } = self;
        let listeners = format!("plain-listen = ['{plain}']\nadmin-listen = '{admin}'");
        self.write("proxy.toml", format!("{top}\n[proxy]\n{listeners}\nworkers = 2\n{text}"));
    }

    fn write(&self, name: &str, content: impl AsRef<[u8]>) {
        let path = self.directory.path().join(name);
        let new = self.directory.path().join("new");
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(&new, content).unwrap();
        fs::rename(new, path).unwrap();
    }

    fn command(&self, subcommand: &str) -> Command {
        let mut command = Command::new(binary("hsm-proxy"));
        command.args([subcommand, "--config"]).arg(self.directory.path().join("proxy.toml"));
        command
    }

    fn check(&self) -> CommandOutput {
        run(self.command("check").arg("--syntax-only"))
    }

    fn start(&mut self) {
        self.program = Some(Program::start(&mut self.command("run")));
        address::await_port("the proxy", self.admin);
        address::await_port("the proxy", self.plain);
    }

    /// Requests `target`, which is a host and a path.
    fn get(&self, target: &str, headers: &[&str]) -> String {
        request(self.plain, target, headers)
    }

    fn status(&self, target: &str, headers: &[&str]) -> u16 {
        self.get(target, headers)[9..12].parse().unwrap()
    }

    /// Returns how many requests are admitted before the first 429, up to 10.
    fn admitted(&self, target: &str, headers: &[&str]) -> usize {
        let statuses = (0..10).map(|_| self.status(target, headers));
        statuses.take_while(|&status| status != 429).inspect(|&it| assert_eq!(it, 200)).count()
    }

    fn metrics(&self) -> String {
        request(self.admin, "localhost/metrics", &[])
    }
}

fn request(address: SocketAddr, target: &str, headers: &[&str]) -> String {
    let (host, path) = target.split_at(target.find('/').unwrap());
    let headers: Vec<_> = headers.iter().chain(&["Connection: close"]).copied().collect();
    let head = format!("GET {path} HTTP/1.1\r\nHost: {host}\r\n{}\r\n\r\n", headers.join("\r\n"));
    let mut stream = TcpStream::connect(address).unwrap();
    stream.write_all(head.as_bytes()).unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    response
}

fn values<'a>(response: &'a str, name: &str) -> Vec<&'a str> {
    let headers = response.lines().filter_map(|line| line.split_once(": "));
    headers.filter(|(other, _)| other.eq_ignore_ascii_case(name)).map(|(_, it)| it).collect()
}

/// Starts an upstream that has its own policy, and reports the `Host` that it got.
fn upstream() -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    std::thread::spawn(move || {
        for mut stream in listener.incoming().map_while(Result::ok) {
            let lines = BufReader::new(&stream).lines().map_while(Result::ok);
            let head = lines.take_while(|line| !line.is_empty()).collect::<Vec<_>>().join("\n");
            let host = values(&head, "host").join(",");
            let response = format!(
                "HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: 0\r\nX-Host: {host}\r\n\
                 Location: http://{host}/next\r\nContent-Security-Policy: app\r\n\r\n"
            );
            let _ = stream.write_all(response.as_bytes());
        }
    });
    address
}

fn site(host: &str, keys: &str) -> String {
    let to = if keys.starts_with("to = ") { "" } else { "to = 'respond:200'\n" };
    format!("\n[[site]]\nhost = '{host}'\nplain = 'serve'\n{to}{keys}\n")
}

fn route(host: &str, path: &str, keys: &str) -> String {
    format!("\n[[route]]\nsite = '{host}'\npath = '{path}'\n{keys}\n")
}

#[test]
fn each_client_has_its_own_burst_across_reloads() {
    let config = |body: &str| {
        let limit = "rate-limits = [{ rate = '1/h', burst = 2, exempt = ['192.0.2.8'] }]";
        format!("{TRUSTED}\n[limits]\nexempt = ['192.0.2.9']")
            + &site("a", &format!("body = '{body}'"))
            + &route("a", "/login", limit)
            + &site("b", "rate-limits = [{ rate = '4/h' }]\nmax-requests = '6/h'")
    };
    let proxy = Proxy::with(&config("old"));
    let admitted =
        |target, client: &str| proxy.admitted(target, &[&format!("X-Forwarded-For: {client}")]);
    for (target, client, expected) in [
        ("a/login", "192.0.2.1", 3),
        ("a/LOGIN", "192.0.2.1", 0),
        ("a/", "192.0.2.1", 10),
        ("a/login", "192.0.2.2", 3),
        ("a/login", "2001:db8::1", 3),
        ("a/login", "2001:db8::2", 0),
        ("a/login", "2001:db8:0:1::1", 3),
        ("a/login", "127.0.0.2", 3),
        ("a/login", "192.0.2.8", 10),
        ("a/login", "192.0.2.9", 10),
        // The refused request does not count for `max-requests`.
        ("b/", "192.0.2.1", 4),
        ("b/", "192.0.2.2", 2),
    ] {
        assert_eq!(admitted(target, client), expected, "{target} {client}");
    }
    assert!(proxy.metrics().contains("hsm_proxy_refused_requests_total{status=\"429\"} 9\n"));
    assert!(proxy.metrics().contains("hsm_proxy_rate_limit_evictions_total 0\n"));

    proxy.configure("", &config("new"));
    proxy.program.as_ref().unwrap().signal(Signal::HUP);
    wait::eventually("the proxy has reloaded", || proxy.get("a/", &[]).ends_with("new"));
    let refusal = proxy.get("a/login", &["X-Forwarded-For: 192.0.2.1"]);
    assert!(refusal.starts_with("HTTP/1.1 429") && values(&refusal, "retry-after").len() == 1);
}

#[test]
fn limits_have_keys_zones_and_overrides() {
    let zone = |burst: u32| {
        format!("{{ rate = '1/h', burst = {burst}, key = '$http_x_key', zone = 'z' }}")
    };
    let proxy = Proxy::with(
        &(format!("{TRUSTED}\n[site-defaults]\nrate-limits = [{{ rate = '2/h' }}]")
            + &site("a", &format!("rate-limits = [{}]", zone(1)))
            + &site("b", &format!("rate-limits = [{}, {{ rate = '5/h' }}]", zone(3)))
            + &site("c", "")
            + &route("c", "/inherits", "body = 'x'")
            + &route("c", "/free", "rate-limits = []")
            + &route("c", "/secure", "plain = 'redirect'")
            + &site("d", "")),
    );
    assert_eq!(proxy.status("c/secure", &[]), 301, "a redirect to HTTPS is not counted");
    for (target, headers, expected) in [
        ("a/", &["X-Key: 1"][..], 2),
        ("a/", &["X-Key: 1", "X-Forwarded-For: 192.0.2.1"], 0),
        ("a/", &["X-Key: 2"], 2),
        ("a/", &[], 10),
        // The zone has counted two of four. The refused request counts for neither limit.
        ("b/", &["X-Key: 1"], 2),
        ("b/", &["X-Key: 3"], 3),
        ("b/", &["X-Key: 3", "X-Forwarded-For: 192.0.2.1"], 1),
        ("c/inherits", &[], 2),
        ("c/", &[], 0),
        ("c/free", &[], 10),
        ("d/", &[], 2),
    ] {
        assert_eq!(proxy.admitted(target, headers), expected, "{target} {headers:?}");
    }
}

#[test]
fn only_the_last_forwarded_address_counts() {
    let proxy = Proxy::with(
        &("accept-forwarded-from = ['0.0.0.0/0']\nforwarded-address = 'last'\n\
           [limits]\nrequests-per-ip = '1/h'\nexempt = ['203.0.113.7']"
            .to_owned()
            + &site("a", "body = '$remote_addr'")),
    );
    assert!(proxy.get("a/", &["X-Forwarded-For: 10.6.6.6, 203.0.113.9"]).ends_with("203.0.113.9"));
    assert_eq!(proxy.admitted("a/", &["X-Forwarded-For: 10.6.6.7, 203.0.113.9"]), 0);
    assert_eq!(proxy.admitted("a/", &["X-Forwarded-For: 203.0.113.7, 203.0.113.8"]), 1);
    assert_eq!(proxy.admitted("a/", &["X-Forwarded-For: 203.0.113.7"]), 10);
}

#[test]
fn appended_headers_keep_those_of_the_upstream() {
    const NAME: &str = "Content-Security-Policy";
    let to = format!("to = 'http://{}'", upstream());
    let proxy = Proxy::with(
        &(format!("[site-defaults]\nappend-headers = ['{NAME}: $host', 'Cache-Control: public']")
            + &site("a", &to)
            + &route("a", "/own", &format!("append-headers = ['{NAME}: 1', '{NAME}: 2']"))
            + &route("a", "/none", &format!("append-headers = ['{NAME}:']"))
            + &route("a", "/replaced", &format!("add-headers = ['{NAME}: 1']"))
            + &route("a", "/removed", &format!("remove-headers = ['{NAME}']"))
            + &route("a", "/error", "to = 'respond:404'")
            + &site("b", &format!("{to}\nadd-headers = ['{NAME}: 1']"))),
    );
    for (target, expected) in [
        ("a/", &["app", "a"][..]),
        ("a/own", &["app", "1", "2"]),
        ("a/none", &["app"]),
        ("a/replaced", &["1"]),
        ("a/removed", &[]),
        ("a/error", &["a"]),
        ("b/", &["1"]),
    ] {
        let response = proxy.get(target, &[]);
        assert_eq!(values(&response, NAME), expected, "{target}");
        assert_eq!(values(&response, "cache-control").is_empty(), target == "a/error");
    }
}

#[test]
fn a_site_or_route_sets_the_host_header() {
    let [first, second] = [upstream(), upstream()].map(|address| address.to_string());
    let proxy = Proxy::with(
        &(format!(
            "[site-defaults]\nhost-header = '$proxy_host'\n\
             [[upstream]]\nname = 'app'\nservers = ['http://{first}']\nhost-header = 'own'"
        ) + &site("a", &format!("to = 'http://{first}'"))
            + &route("a", "/second", &format!("to = 'http://{second}'"))
            + &route("a", "/fixed", "host-header = 'app.internal:81'")
            + &route("a", "/port", "host-header = '$host:443'")
            + &route("a", "/header", "host-header = '$http_x_host'")
            + &route("a", "/off", "host-header = 'off'")
            + &route("a", "/strip", "host-header = '$host'\nstrip-prefix = true")
            + &route("a", "/group", "to = 'app'")),
    );
    for (target, expected) in [
        ("a/", &*first),
        ("a/second", &*second),
        ("a/fixed", "app.internal:81"),
        ("a/port", "a:443"),
        ("a/header", "a"),
        ("a/off", "a"),
        ("a/group", "own"),
    ] {
        assert_eq!(values(&proxy.get(target, &["X-Host: x/y"]), "x-host"), [expected], "{target}");
    }
    for target in ["a/fixed", "a/strip/"] {
        assert_eq!(values(&proxy.get(target, &[]), "location"), ["http://a/next"], "{target}");
    }
}

#[test]
fn sha_passwords_and_access_defaults_apply() {
    // From `openssl passwd` and Python's hashlib.
    let hashes = [
        "$5$a+b$c0rxjnNu7D.DvtFcvSbwTgi3AuugsnjcgFkYdY3RWBD",
        "$5$rounds=1000$0123456789abcdef$LGbfS96m4DUIJDdnn6WXH.qQv543lfqASs4s955jkN0",
        "$6$a+b$zIdEVfnerzpI4q1/BioAgMvzwwKBYm5d0fuqzBp.QmsxCWWiOHGyipGNE.iSAy5HN3xyneQ.Au3orNaDq\
         TD9S.",
        "$6$rounds=1000$0123456789abcdef$WuCoI8CW9e8wXWzVv7An/aQozAw5cO9LBcmTC6KPyyVbe3QRb3JtVqatY\
         g60QcdKA3pnm1Y7mKEomZQaspLJn0",
        "{SHA}bGkQtTTkOUsshX+8+f+zizTHrUw=",
        "{SSHA}B2T0gAODExABntaLl3hX0BrLxWRzYWx0",
    ];
    let mut proxy = Proxy::new();
    let lines: Vec<_> = hashes.iter().zip(0..).map(|(hash, n)| format!("{n}:{hash}\n")).collect();
    proxy.write("users", lines.concat() + "slow:" + &hashes[1].replace("=1000", "=999999999"));
    let users = proxy.directory.path().join("users");
    proxy.configure(
        "",
        &(format!("[site-defaults]\nbasic-auth = {users:?}\nallow = ['192.0.2.1']")
            + "\nfallback = '/index.html'\nbody = 'default'"
            + &site("a", "deny = []")
            + &site("b", "basic-auth = 'off'")
            + &site("c", "basic-auth = 'off'\ndeny = []")
            + &site("d", "to = 'respond:204'")),
    );
    let report = run(&mut proxy.command("check")).success();
    assert!(report.contains("users:7 is ignored: SHA-crypt may have at most"), "{report}");
    proxy.start();
    for (user, hash) in hashes.iter().enumerate() {
        for (password, expected) in [("pä:ss", 200), ("pä:sx", 401)] {
            let token = data_encoding::BASE64.encode(format!("{user}:{password}").as_bytes());
            let status = proxy.status("a/", &[&format!("Authorization: Basic {token}")]);
            assert_eq!(status, expected, "{hash}");
        }
    }
    assert_eq!(proxy.status("b/", &[]), 403);
    assert!(proxy.get("c/", &[]).ends_with("default"));
}

#[test]
fn included_files_are_watched() {
    let mut proxy = Proxy::new();
    let root = format!("to = 'files:{}'", proxy.directory.path().display());
    let main = "[site-defaults]\nbody = 'default'".to_owned() + &site("files", &root);
    proxy.configure("include = 'sites/*.toml'", &main);
    let text = format!("\u{feff}{}", site("a", "").replace('\n', "\r\n"));
    proxy.write("sites/a.toml", text.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<_>>());
    proxy.write("sites/b.toml", text.replace("'a'", "'b'"));
    proxy.write("sites/.hidden.toml", "invalid");
    proxy.write("sites/b.toml~", "invalid");
    proxy.start();
    assert!(proxy.get("a/", &[]).ends_with("default") && proxy.status("b/", &[]) == 200);
    assert_eq!(proxy.status("files/sites/b.toml~", &[]), 200);
    assert_eq!(proxy.status("files/sites/b.toml", &[]), 404, "it may contain secrets");

    let failed = |count: usize| {
        let line = format!("hsm_proxy_reloads_total{{result=\"failed\"}} {count}\n");
        wait::eventually("the reload fails", || proxy.metrics().contains(&line));
    };
    proxy.write("sites/c.toml", "invalid");
    failed(1);
    proxy.write("sites/c.toml", site("c", ""));
    wait::eventually("the fixed file is loaded", || proxy.status("c/", &[]) == 200);
    proxy.write("sites/b.toml", "");
    failed(2);
    assert_eq!(proxy.status("b/", &[]), 200);
    fs::remove_file(proxy.directory.path().join("sites/b.toml")).unwrap();
    wait::eventually("the site is removed", || proxy.status("b/", &[]) == 421);
}

#[test]
fn errors_name_the_file_and_line() {
    let proxy = Proxy::new();
    let assert_error = |expected: &[&str]| {
        let output = proxy.check();
        assert_eq!(output.code, Some(64), "{expected:?}");
        assert!(expected.iter().all(|text| output.stderr.contains(text)), "{}", output.stderr);
    };
    let limits = |keys: &str| site("c", &format!("rate-limits = [{{ rate = '1/s', {keys} }}]"));
    proxy.configure("include = ['./*.toml', 'sites/*.toml', 'sites/a.toml']", &site("main", ""));
    proxy.write("sites/a.toml", site("a", "rate-limits = [{ rate = '2/s', zone = 'z' }]"));
    assert_eq!(proxy.check().code, Some(0));
    let mut relative = Command::new(binary("hsm-proxy"));
    relative.args(["check", "--syntax-only", "--config", "proxy.toml"]);
    assert_eq!(run(relative.current_dir(proxy.directory.path())).code, Some(0));
    let stream = "\n[[stream]]\nlisten = ['[::1]:1']\nhost = 's'\ncert = '/c'\nto = 'tcp://b:1'\n\
                  client-auth = 'require'";
    for (text, expected) in [
        (site("c", "compres = []"), &["sites/b.toml:6:1: unknown key"][..]),
        (site("a", ""), &["sites/b.toml:2:1: host a belongs to site 2", "sites/a.toml:2)"]),
        (route("c", "/", ""), &["sites/b.toml:2:1: route / of c"]),
        (stream.to_owned(), &["sites/b.toml:2:1: client-auth needs"]),
        ("\ninclude = 'x'".to_owned(), &["sites/b.toml:2:1: move `include`"]),
        ("[limits]".to_owned(), &["sites/b.toml:1:2: move `limits`"]),
        (limits("zone = 'z'"), &["sites/b.toml:2:1: rate-limits: zone \"z\""]),
        (limits("key = '$binary_remote_addr'"), &["sites/b.toml:6:", "is not a key"]),
        (limits("burst = -1"), &["sites/b.toml:6:", "from 0 to 1000000"]),
        (site("c", "host-header = '$hots'"), &["sites/b.toml:6:", "not a valid host"]),
    ] {
        proxy.write("sites/b.toml", text);
        assert_error(expected);
    }
    for (pattern, expected) in [
        ("missing/*.toml", "proxy.toml:1:11: include: can't list the directory"),
        ("sites/missing.toml", "sites/missing.toml: can't be read"),
        ("*/a.toml", "only the file name may have wildcards"),
    ] {
        proxy.configure(&format!("include = '{pattern}'"), "");
        assert_error(&[expected]);
    }
}
