//! Follows the manual's ACME recipes under the shipped units, with Pebble and Knot.

use std::time::Duration;

use hsm_e2e::{Machine, tool, wait};
use serde_json::json;

use crate::setup::{PROXY, assert_served, machine, read, self_signed, serve, write};

const PAGES: [&str; 2] =
    [include_str!("../../../../docs/acme.md"), include_str!("../../../../docs/pkcs11.md")];
const TIMEOUT: Duration = Duration::from_secs(120);
const DIRECTORY: &str = "https://localhost:14000/dir";

/// A TSIG key that may change the whole zone, like a provider's token.
const TOKEN: &str = "dG9rZW4gb2YgdGhlIHdob2xlIHpvbmUu";

/// Starts Knot for example.org, and Pebble, with its root in `root`. Returns keys of `[acme]`.
fn start_ca(machine: &Machine) -> String {
    tool::require_all(["knotd", "kdig", "pebble"]);
    self_signed(machine, "acme", "localhost");
    let zone = "$TTL 1\n@ SOA ns admin 1 1 1 600 1\n@ NS ns\n@ TXT kept\n* A 127.0.0.1\n";
    write(machine, "/etc/example.org.zone", zone);
    let knot = format!(
        "server:\n  rundir: /run\n  listen: 127.0.0.1@53\ndatabase:\n  storage: /run\n\
         key:\n- id: all\n  algorithm: hmac-sha256\n  secret: {TOKEN}\n\
         acl:\n- id: all\n  key: all\n  action: update\n\
         zone:\n- domain: example.org\n  storage: /etc\n  acl: all\n"
    );
    write(machine, "/etc/knot.conf", &knot);
    serve(machine, "knotd -c /etc/knot.conf", 53);
    let pebble = json!({ "pebble": {
        "listenAddress": "127.0.0.1:14000", "managementListenAddress": "127.0.0.1:15000",
        "certificate": "/etc/acme.pem", "privateKey": "/etc/acme.key",
        "tlsPort": 443, "httpPort": 80,
    }});
    write(machine, "/etc/pebble.json", &pebble.to_string());
    let pebble = "env PEBBLE_VA_NOSLEEP=1 PEBBLE_AUTHZREUSE=0 \
                  pebble -config /etc/pebble.json -dnsserver 127.0.0.1:53";
    serve(machine, pebble, 14000);
    await_success(
        machine,
        "curl -fsS --cacert /etc/acme.pem https://localhost:15000/roots/0 >root",
    );
    format!(
        "directory = '{DIRECTORY}'\nca = '/etc/acme.pem'\nretry = '1s'\n\
         dns-resolvers = ['127.0.0.1']\n"
    )
}

#[track_caller]
fn await_success(machine: &Machine, line: &str) {
    wait::until(line, TIMEOUT, || {
        std::thread::sleep(Duration::from_millis(200));
        (machine.run(line).code == Some(0)).then_some(())
    });
}

fn visit(host: &str) -> String {
    format!("curl -sS --cacert root --connect-to ::127.0.0.1 https://{host}/")
}

/// Prints the services' log if the test fails.
struct LogOnFailure<'a>(&'a Machine);

impl Drop for LogOnFailure<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("{}", self.0.log());
        }
    }
}

#[test]
#[ignore = "needs privileged, systemd, iproute2, python3, pebble, knot, lexicon"]
fn a_site_leaves_certbot_and_gets_a_wildcard_without_the_dns_token() {
    tool::require("lexicon");
    let machine = &machine();
    let _log = LogOnFailure(machine);
    leave_certbot(machine);

    let acme = start_ca(machine);
    let ddns = [
        ("cloudflare", "ddns"),
        ("CLOUDFLARE", "DDNS"),
        ("YOUR_API_TOKEN", &format!("hmac-sha256:all:{TOKEN}")),
        ("ZONE_ID=YOUR_ZONE_ID", "DDNS_SERVER=127.0.0.1"),
    ];
    machine.follow_doc_section(&PAGES, "### The DNS helper", &ddns);
    let acme = format!("[acme]\n{acme}dns-program = 'unix:/run/hsm-acme-dns.sock'\n");
    let site = "[[site]]\nhost = '*.example.org'\ncert = 'acme'\nto = 'respond:200'\n";
    write(machine, PROXY, &(read(machine, PROXY).replace("[acme]\n", &acme) + site));
    for host in ["www.example.org", "any.example.org"] {
        await_success(machine, &visit(host));
    }
    let query =
        |question: &str| machine.run(&format!("kdig +short @127.0.0.1 {question}")).success();
    assert_eq!(query("TXT _acme-challenge.example.org"), "");

    let serial = query("SOA example.org");
    let client = "import socket, sys; s = socket.socket(socket.AF_UNIX); \
                  s.connect('/run/hsm-acme-dns.sock'); s.send(sys.stdin.buffer.read()); \
                  print(s.makefile().read())";
    let request = |user: &str, line: &str| {
        machine.run(&format!("echo {line} | runuser -u {user} -- /usr/bin/python3 -c \"{client}\""))
    };
    let value = "-".repeat(43);
    for line in [
        &format!("present example.org. {value}"),
        &format!("present _acme-challenge.other.example.org. {value}"),
        "cleanup example.org. kept",
        "present _acme-challenge.example.org. text",
    ] {
        assert!(request("hsm-proxy", line).success().contains(" is not "), "{line}");
    }
    let allowed = format!("present _acme-challenge.example.org. {value}");
    assert!(request("nobody", &allowed).stderr.contains("Permission denied"));
    assert_eq!(query("SOA example.org"), serial);
    machine.run("sed -i 's/lexicon ddns/& --zone example.org/' /etc/hsm-acme-dns.env").success();
    assert_eq!(request("hsm-proxy", &allowed).success().trim(), "ok");
    assert!(query("TXT _acme-challenge.example.org").contains(&value));

    // This hook shows who has the token, and prints it as a provider's error message might.
    write(
        machine,
        "/etc/hook",
        "#!/bin/sh\necho uid=$(id -u) $LEXICON_DDNS_AUTH_TOKEN >&2; exit 1",
    );
    machine
        .run(
            "chmod 755 /etc/hook; sed -i 's,lexicon ddns,program /etc/hook,' /etc/hsm-acme-dns.env",
        )
        .success();
    let reply = request("hsm-proxy", &allowed).success();
    assert!(reply.contains("the change failed") && !reply.contains(TOKEN), "{reply}");
    let log = machine.log();
    let uid = log.lines().find(|it| it.contains(TOKEN)).unwrap().split_once("uid=").unwrap().1;
    let proxy_uid = machine.run("id -u hsm-proxy").success();
    assert!(!["0", proxy_uid.trim()].contains(&uid.split(' ').next().unwrap()), "{uid}");
    let denied = machine.run("runuser -u hsm-proxy cat /etc/hsm-acme-dns.env");
    assert!(denied.stderr.contains("Permission denied"), "{denied:?}");
}

/// Imports a site with certbot's files, while its CA is down.
fn leave_certbot(machine: &Machine) {
    machine.run("mkdir -p /etc/nginx /etc/letsencrypt/live/www /etc/letsencrypt/renewal").success();
    self_signed(machine, "letsencrypt/live/www/site", "www.example.org");
    write(
        machine,
        "/etc/letsencrypt/renewal/www.conf",
        &format!("authenticator = nginx\nserver = {DIRECTORY}\n"),
    );
    let nginx = "events {} http { access_log off; server {
        listen 127.0.0.1:443 ssl; server_name www.example.org;
        ssl_certificate /etc/letsencrypt/live/www/site.pem;
        ssl_certificate_key /etc/letsencrypt/live/www/site.key;
        location / { proxy_pass http://127.0.0.1:3000; } } }";
    write(machine, "/etc/nginx/nginx.conf", nginx);
    let import = |option: &str| {
        machine.run(&format!("hsm-proxy import nginx {option} /etc/nginx/nginx.conf")).stdout
    };
    assert!(import("").contains("www.example.org: needs work"));
    let imported = import("--acme");
    assert!(imported.contains("www.example.org: works"), "{imported}");
    let dialogue = [
        ("Import these sites", "yes"),
        ("renew certbot's", "yes"),
        ("Name of the admin", ""),
        ("New password of admin", "correct horse"),
        ("Once more", "correct horse"),
    ];
    machine
        .run_interactive("timeout --foreground 300 hsm setup --timeout 100", &dialogue)
        .success();
    assert_served(machine, "/etc/letsencrypt/live/www/site.pem", "www.example.org:443");

    // The importer's own commands install the same certificate.
    machine.run("systemctl stop hsm-proxy; rm -r /var/lib/hsm-proxy").success();
    let commands = imported.lines().filter_map(|line| line.strip_prefix("#   "));
    for command in commands.filter(|line| line.contains("/var/lib/")) {
        machine.run(command).success();
    }
    machine.run("cp /etc/letsencrypt/live/www/site.pem root; systemctl start hsm-proxy").success();
    await_success(machine, &visit("www.example.org"));
}

#[test]
#[ignore = "manual: a minute of load; needs privileged, systemd, iproute2, pebble, knot, nginx, \
            apache2, pkcs11-provider, wrk"]
fn nginx_and_apache_renew_under_load_without_a_key_file() {
    tool::require_all(["nginx", "apache2", "wrk", "ossl-modules/pkcs11.so"]);
    let forwarding = |name: &str| {
        PAGES[1].split_once(&format!("* {name}: `")).unwrap().1.split('`').next().unwrap()
    };
    // wrk would resume its sessions.
    let nginx = format!(
        "ssl_session_tickets off; server {{ listen 80; server_name www.example.org; {} }}",
        forwarding("nginx")
    );
    renew_under_load("nginx", "### nginx", "/etc/nginx/conf.d/acme.conf", &nginx);
    let apache = format!(
        "SSLSessionTickets off\nSSLSessionCache none\nProxyPreserveHost On\n{}\n",
        forwarding("Apache")
    );
    renew_under_load("apache2", "### Apache", "/etc/apache2/conf-enabled/acme.conf", &apache);
}

fn renew_under_load(service: &str, heading: &str, file: &str, settings: &str) {
    let machine = &Machine::with_pkcs11_library();
    let _log = LogOnFailure(machine);
    let acme = format!("[acme]\n{}", start_ca(machine));
    machine.follow_doc_section(&PAGES, "## OpenSSL", &[]);
    machine.follow_doc_section(&PAGES, "## Web servers", &[]);
    write(machine, file, settings);
    let install = format!(
        "set -e; install -t /usr/local/bin target/shipped/hsm-proxy
         mkdir -p /etc/hsm-proxy /var/log/{service} /var/lib/{service}; a2enmod ssl proxy_http
         cp /lib/systemd/system/{service}.service /etc/systemd/system; systemctl start {service}"
    );
    machine.run(&install).success();
    machine.follow_doc_section(
        &PAGES,
        "### Automatic renewal",
        &[("[acme]\n", &acme), ("nginx", service)],
    );
    await_success(machine, "test -s /etc/ssl/www.pem && ! systemctl list-jobs | grep www-");
    machine.follow_doc_section(&PAGES, heading, &[]);
    await_success(machine, &visit("www.example.org"));

    let wrk = "wrk -t1 -c4 -d10m --timeout 60s -H 'Connection: close' https://127.0.0.1/";
    machine.run(&format!("setsid {wrk} >wrk.log 2>&1 & echo $! >wrk.pid")).success();
    let is_served = "openssl x509 -in /var/lib/hsm-proxy/acme/www.example.org.pem >new &&
        openssl s_client -connect 127.0.0.1:443 </dev/null | openssl x509 | cmp - new";
    for _ in 0..3 {
        std::thread::sleep(Duration::from_secs(2));
        machine.run("hsm-proxy renew www.example.org").success();
        await_success(machine, is_served);
    }
    machine.run("sleep 2; kill -INT $(cat wrk.pid)").success();
    await_success(machine, "grep Transfer wrk.log");
    let report = machine.run("cat wrk.log").success();
    println!("{service}: {report}");
    assert!(!report.contains("Socket errors") && !report.contains(" 0 requests"));
    assert!(read(machine, "/etc/ssl/www.key").starts_with("-----BEGIN PKCS#11 PROVIDER URI"));
    machine.run("! grep -r 'PRIVATE KEY' /etc/ssl/www.* /etc/hsm* /var/lib/hsm-proxy").success();

    // The key reference follows a rotation.
    machine
        .run("hsm-proxy acme revoke --reason key-compromise /etc/ssl/www.pem | grep rotated")
        .success();
    await_success(machine, is_served);
}
