use crate::config::{Config, HostPattern, SiteSettings};

const PROXY: &str = "[proxy]\nlisten = ['0.0.0.0:443', '10.0.0.1:8443']\n\
                     redirect-listen = ['0.0.0.0:80']\n[acme]\nterms-agreed = true\n";

/// Returns a table with these keys, and with defaults for the required ones that are missing.
fn table(name: &str, keys: &str) -> String {
    let to = if name == "site" { "to = 'http://b'" } else { "to = 'tcp://b:143'" };
    let listen = if name == "site" { "listen = []" } else { "listen = ['0.0.0.0:993']" };
    let is_missing = |line: &&str| {
        let key = line.split(' ').next();
        !keys.lines().any(|given| given.split(' ').next() == key)
    };
    let defaults = ["host = 'a.example'", "cert = '/c'", to, listen].into_iter().filter(is_missing);
    format!("[[{name}]]\n{}\n{keys}\n", defaults.collect::<Vec<_>>().join("\n"))
}

fn stream(keys: &str) -> String {
    table("stream", keys)
}

fn site(keys: &str) -> String {
    table("site", keys)
}

#[test]
fn errors_name_their_table() {
    let upstream = |server: &str| format!("[[upstream]]\nname = 'u'\nservers = ['{server}']\n");
    let passthrough = "[[passthrough]]\nhost = 'a.example'\nto = 'tcp://b:1'\n".to_owned();
    let route = |keys: &str| format!("[[route]]\nsite = 'a.example'\npath = '/a'\n{keys}");
    let none = String::new;
    for (before, faulty, expected) in [
        (none(), stream("listen = []"), "listen is empty"),
        (none(), stream("listen = ['0.0.0.0:80']"), "a listener without TLS"),
        (none(), stream("alpn = ['']"), "1 to 255 bytes"),
        (none(), stream("alpn = ['acme-tls/1']"), "answers ACME challenges"),
        (none(), stream("alpn = ['x']\nprotocol = 'postgresql'"), "remove alpn"),
        (none(), stream("cert = '/certs/'\ndefault = true"), "a single certificate"),
        (none(), stream("to = 'u'"), "no [[upstream]] named u"),
        (site(""), stream("client-auth = 'require'"), "needs client-ca"),
        (site(""), stream("listen = ['0.0.0.0:443']"), "is served on 0.0.0.0:443 already"),
        (stream(""), stream(""), "is served on 0.0.0.0:993 already"),
        (stream("default = true"), stream("host = 'b.example'\ndefault = true"), "default = true"),
        (stream("listen = ['0.0.0.0:443']"), passthrough, "passed through or served"),
        (upstream("http://b"), stream("to = 'u'"), "is an HTTP server"),
        (upstream("tls://b:1"), site("to = 'u'"), "tls://b:1 is a server for a [[stream]]"),
        (none(), site("to = 'tcp://b:1'"), "a server for a [[stream]]"),
        (none(), site("forward-auth = 'tcp://b:1/auth'"), "a server for a [[stream]]"),
        (site(""), route("to = 'tcp://b:1'"), "a server for a [[stream]]"),
        (stream(""), route("to = 'http://b'"), "no [[site]] has this host"),
        (stream(""), site("listen = ['0.0.0.0:993']"), "not an address of [proxy]"),
        (site("cert = 'acme'"), stream("cert = 'acme'\nacme.profile = 'x'"), "same acme keys"),
    ] {
        let before = format!("{PROXY}{before}");
        let error = Config::parse(&format!("{before}{faulty}")).unwrap_err();
        assert!(error.to_string().contains(expected), "{faulty}: {error}");
        assert_eq!(error.line(), Some(before.lines().count() + 1), "{faulty}: {error}");
    }
    for to in ["127.0.0.1:143", "tcp://b", "http://b", "files:/srv", "tcp://b:1/path"] {
        let error = Config::parse(&stream(&format!("to = '{to}'"))).unwrap_err();
        assert!(error.to_string().contains("write tcp://10.0.0.5:1883"), "{error}");
    }
    let default_site = format!("[tls]\ndefault-site = 'a.example'\n{}", stream(""));
    assert!(Config::parse(&default_site).is_err(), "a stream is not a default site");
}

#[test]
fn a_host_may_be_a_site_and_several_streams() {
    let text = [
        PROXY.to_owned(),
        site("cert = 'acme'\nlisten = ['0.0.0.0:443', '0.0.0.0:80']"),
        "[[route]]\nsite = 'a.example'\npath = '/a'\nto = 'http://c'\n".to_owned(),
        stream("cert = 'acme'\nhost = ['a.example', 'imap.example']"),
        stream("cert = 'acme'\nlisten = ['10.0.0.1:8443', '0.0.0.0:465']"),
        stream("listen = ['10.0.0.2:8443']\nto = 'unix:/run/a.sock'"),
    ];
    let config = Config::parse(&text.concat()).unwrap();
    let names: Vec<_> = config.sites.iter().map(SiteSettings::name).collect();
    assert_eq!(names, ["a.example", "a.example:993", "a.example:8443", "a.example:8443@10.0.0.2"]);
    let routes: Vec<_> = config.sites_with_routes().map(|(_, routes)| routes.len()).collect();
    assert_eq!(routes, [1, 0, 0, 0]);
    let ports: Vec<_> = config.listeners().map(|(address, _)| address.port()).collect();
    assert_eq!(ports, [443, 8443, 80, 993, 465, 8443]);

    // One order has the hosts of all that share its file.
    let orders = config.acme_sites();
    let [order] = &orders[..] else { panic!("{orders:?}") };
    let hosts: Vec<_> = order.host.iter().map(HostPattern::as_str).collect();
    assert_eq!(hosts, ["a.example", "imap.example"]);
    assert_eq!(config.certificate_files(&config.sites[2]), config.certificate_files(order));
}

#[test]
fn streams_need_no_other_listener() {
    let config = Config::parse(&format!("[proxy]\nlisten = []\n{}", stream(""))).unwrap();
    assert_eq!(config.listeners().count(), 1);
}
