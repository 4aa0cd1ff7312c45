//! The input that `hsm-proxy import nginx` accepts, and what it reports and writes.

use std::fs;
use std::path::Path;
use std::process::Command;

use hsm_e2e::{CommandOutput, binary, run, self_signed_for, tool};
use serde_json::Value;
use toml::Table;

const TLS: &str = "listen 443 ssl; ssl_certificate /a.pem; ssl_certificate_key /a.key;";
const PASS: &str = "location / { proxy_pass http://127.0.0.1:3000; }";

struct Imported {
    code: Option<i32>,
    json: Value,
    text: String,
    config: Table,
}

impl Imported {
    fn new(text: &str) -> Self {
        Self::in_directory(tempfile::tempdir().unwrap().path(), text)
    }

    fn in_directory(directory: &Path, text: &str) -> Self {
        let output = import(directory, text, "--json nginx.conf");
        let json: Value = serde_json::from_str(&output.stdout).expect(&output.stderr);
        let text = json["configuration"].as_str().unwrap().to_owned();
        Self { code: output.code, config: text.parse().unwrap(), json, text }
    }

    /// Returns the first host and the status of each site.
    fn states(&self) -> Vec<String> {
        let sites = self.json["sites"].as_array().unwrap().iter();
        let text = |value: &Value| value.as_str().unwrap_or("-").to_owned();
        sites.map(|site| text(&site["hosts"][0]) + " " + &text(&site["status"])).collect()
    }

    /// Asserts that the table at a path like `site.0` has the `expected` keys.
    #[track_caller]
    fn assert_keys(&self, path: &str, expected: &str) {
        let table = match path.split_once('.') {
            Some((name, index)) => &self.config[name][index.parse::<usize>().unwrap()],
            None => &self.config[path],
        };
        for (key, value) in expected.parse::<Table>().unwrap() {
            assert_eq!(table.get(&key), Some(&value), "{path}: {key}\n{}", self.text);
        }
    }
}

/// Writes `nginx.conf`, and runs the importer with these arguments of a shell.
fn import(directory: &Path, text: &str, arguments: &str) -> CommandOutput {
    fs::write(directory.join("nginx.conf"), text).unwrap();
    let mut command = Command::new("sh");
    command.args(["-c", &format!("exec \"$0\" import nginx {arguments}")]);
    run(command.arg(binary("hsm-proxy")).current_dir(directory))
}

fn server(names: &str, directives: &str) -> String {
    format!("server {{ {TLS} server_name {names}; {directives} }}\n")
}

#[test]
fn a_stock_configuration_exits_with_0() {
    let imported = Imported::new(&format!(
        r#"user www-data; events {{ worker_connections 768; }}
        http {{
            include /nowhere/mime.types; ssl_protocols TLSv1 TLSv1.1 TLSv1.2 TLSv1.3; gzip on;
            log_format main '$remote_addr - $remote_user [$time_local] "$request" '
                '$status $body_bytes_sent "$http_referer" "$http_user_agent"';
            access_log /var/log/nginx/access.log main;
            server {{ listen 80 default_server; root /var/www/html; server_name _;
                      location / {{ try_files $uri $uri/ =404; }} }}
            {}
        }}"#,
        server(
            "a.example",
            &format!(
                "ssl_certificate /a.pem; ssl_ciphers HIGH; ssl_stapling on; modsecurity off;
                 ssl_conf_command Options KTLS; auth_delay 1s; early_hints 1; {PASS}
                 location = /favicon.ico {{ log_not_found off; access_log off; }}
                 location = /app {{ root /a; default_type application/json; }}"
            )
        )
    ));
    assert_eq!(imported.code, Some(0), "{}", imported.text);
    assert_eq!(imported.states(), ["a.example works", "* works"]);
    imported.assert_keys("log", "access = '/var/log/hsm-proxy/access.log'\nformat = 'combined'");
    imported.assert_keys("site.0", "cert = '/a.pem'\nto = 'http://127.0.0.1:3000'");
    assert!(imported.text.contains("*: application/json"), "{}", imported.text);
}

#[test]
fn each_imported_site_keeps_its_log() {
    let logs = ["access_log /srv/a.log;", "access_log off;", "access_log /var/log/nginx/c/d;", ""];
    let servers =
        logs.iter().enumerate().map(|(n, log)| server(&format!("a{n}"), &format!("{log} {PASS}")));
    let imported = Imported::new(&servers.collect::<String>());
    imported.assert_keys("log", "access = '/srv/a.log'");
    imported.assert_keys("site.1", "access-log = 'off'");
    imported.assert_keys("site.2", "access-log = '/var/log/hsm-proxy/c-d.log'");
    imported.assert_keys("site.3", "access-log = '/var/log/hsm-proxy/access.log'");

    let plain = format!("server {{ server_name a; {} {PASS} }}", logs[0]);
    let merged = Imported::new(&format!("{plain}{}", server("a", &format!("{} {PASS}", logs[1]))));
    assert!(merged.text.contains("turns its `access-log` off"), "{}", merged.text);
}

#[test]
fn the_report_starts_with_the_state_of_each_site() {
    let directory = tempfile::tempdir().unwrap();
    fs::write(directory.path().join("users"), "ann:abJnggxhB/yWI\n").unwrap();
    let cases = [
        (PASS, "works"),
        ("limit_rate 1k;", "differs"),
        ("sub_filter a b;", "needs-work"),
        ("location /a { fastcgi_pass a:1; }", "needs-work"),
        ("location / { proxy_pass https://127.0.0.1:3000; }", "needs-work"),
        ("resolver 127.0.0.1:5353; location / { set $u a; proxy_pass http://$u:1; }", "needs-work"),
        ("auth_basic a; auth_basic_user_file users; root /a;", "needs-work"),
        ("include /nowhere/*.conf;", "needs-work"),
        ("include /nowhere/options-ssl-nginx.conf;", "differs"),
        ("root /home/a/www;", "needs-work"),
        ("location / { proxy_pass http://unix:/tmp/a.sock; }", "needs-work"),
        ("root /a; default_type text/html;", "differs"),
        ("root /a; error_page 405 =200 $uri;", "needs-work"),
        ("location / { proxy_pass http://a; proxy_set_header A $http_x_real_ip; }", "differs"),
        (
            "root /a; location / { add_header Access-Control-Allow-Origin *; try_files $uri @a; } \
             location @a { proxy_pass http://a; }",
            "needs-work",
        ),
    ];
    let servers = cases.iter().enumerate().map(|(n, case)| server(&format!("a{n}"), case.0));
    let text: String = servers.collect();
    let imported = Imported::in_directory(directory.path(), &text);
    let states = cases.iter().enumerate().map(|(n, case)| format!("a{n} {}", case.1));
    assert_eq!(imported.states(), states.collect::<Vec<_>>(), "{}", imported.text);
    assert!(imported.text.contains("certbot --nginx"), "{}", imported.text);

    let output = import(directory.path(), &text, "nginx.conf");
    let expected = "a0: works\na1: works, with differences in limit_rate (nginx.conf:2)\n\
                    a2: needs work on sub_filter (nginx.conf:3)\n";
    assert!(output.stderr.starts_with(expected), "{}", output.stderr);
    assert!(output.stderr.contains("conf:3: needs work: sub_filter"), "{}", output.stderr);
    assert_eq!(output.code, Some(3));
    let mut notes = imported.json["notes"].as_array().unwrap().iter();
    let note = notes.find(|note| note["directive"] == "sub_filter").unwrap();
    assert!(note["severity"] == "ignored" && note["needs_work"] == true, "{note}");
}

#[test]
fn a_tried_file_is_reported_if_its_route_differs() {
    let policy = "add_header Content-Security-Policy a;";
    let cases = [
        (policy, "$uri.html", r"~ \.html$ { add_header X-A 1; }", "needs-work"),
        ("", "$uri.html", r"~ \.html$ { expires 1y; }", "needs-work"),
        ("", "$uri.html", r"~ \.html$ { deny all; }", "needs-work"),
        (policy, "/app.html", "= /app.html { }", "needs-work"),
        ("", "$uri.html", r"~ \.html$ { expires epoch; }", "differs"),
        ("", "$uri.html", "= /404.html { deny all; }", "differs"),
        (policy, "$uri.html", r"~ \.html$ { add_header Content-Security-Policy a; }", "works"),
        (policy, "$uri.html", r"~ \.css$ { expires 1y; }", "works"),
        (policy, "$uri.html", r"~ /\. { deny all; }", "works"),
        (policy, "$uri/index.html", "/assets/ { expires 1y; }", "works"),
    ];
    let servers = cases.iter().enumerate().map(|(n, (own, file, other, _))| {
        let first = format!("location / {{ {own} try_files $uri {file} =404; }}");
        server(&format!("a{n}"), &format!("root /a; {first} location {other}"))
    });
    let imported = Imported::new(&servers.collect::<String>());
    let states = cases.iter().enumerate().map(|(n, case)| format!("a{n} {}", case.3));
    assert_eq!(imported.states(), states.collect::<Vec<_>>(), "{}", imported.text);
}

#[test]
fn only_a_location_that_names_a_dotfile_serves_them() {
    for (location, expected) in [
        ("/.hidden/ { }", true),
        (r"~ /\.hidden/ { }", true),
        ("= /b { alias /b/.c; }", true),
        (r"~ /\.well-known { }", false),
        ("/b/ { root /b/.c; }", false),
    ] {
        let imported = Imported::new(&server("a", &format!("root /a; location {location}")));
        assert_eq!(imported.text.contains("dotfiles = true"), expected, "{}", imported.text);
        assert_eq!(imported.config["site"][0].get("dotfiles"), None, "{}", imported.text);
    }
}

#[test]
fn a_site_that_sends_its_host_to_another_port_needs_work() {
    let host = "proxy_set_header Host $host;";
    let pass = |to: &str| format!("location / {{ proxy_pass http://{to}; }}");
    let sites = [
        server("a", &format!("{host} {}", pass("127.0.0.1:8080"))),
        server("b", &format!("{host} {}", pass("own"))),
        server("c", &pass("127.0.0.1:8080")),
        server("d", &format!("{host} {PASS}")),
    ];
    let imported = Imported::new(&format!(
        "http {{ upstream own {{ server localhost:8080; }}
         server {{ listen 8080; root /a; }} {} }}",
        sites.concat()
    ));
    let states = ["a needs-work", "b needs-work", "c works", "d works"];
    assert_eq!(imported.states()[..4], states, "{}", imported.text);
}

#[test]
fn a_header_that_follows_the_media_type_is_named() {
    let imported = Imported::new(&format!(
        "http {{ types {{ text/html html; }}
         map $sent_http_content_type $a {{ ~html DENY; }} {} }}",
        server("a", "root /a; add_header X-Frame-Options $a;")
    ));
    let expected =
        "X-Frame-Options follows the path's extension, so errors and directory redirects";
    assert!(imported.text.contains(expected), "{}", imported.text);
}

#[test]
fn no_server_loses_its_requests_silently() {
    let redirect = "return 301 https://$host$request_uri;";
    let health = "location /health { return 200; }";
    let plain = |rest: &str| format!("server {{ listen 80; {rest} }}");
    let cases: [(String, &[&str]); 7] = [
        (
            plain(&format!("server_name a.example; {health} location / {{ {redirect} }}")),
            &["* works"],
        ),
        (plain(&format!("{health} location /s {{ stub_status; }}")), &["* differs"]),
        (plain(&format!("location = / {{ return 404; }} {PASS}")), &["* works"]),
        (plain("root /a; location / { limit_except GET { deny all; } }"), &["* works"]),
        (server("localhost", PASS).replace("443", "8443"), &["localhost differs"]),
        (
            plain("server_name localhost; root /a;") + "\n" + &plain("server_name *.b; root /b;"),
            &["localhost differs", "*.b differs"],
        ),
        (
            "map $http_x_forwarded_proto $a { http 1; }".to_owned()
                + &plain(&format!("if ($a) {{ {redirect} }} {PASS}")),
            &["* needs-work"],
        ),
    ];
    for (other, expected) in cases {
        let imported = Imported::new(&format!("http {{ {}{other} }}", server("a.example", PASS)));
        assert_eq!(imported.states()[1..], *expected, "{other}\n{}", imported.text);
    }
}

#[test]
fn every_directive_of_nginx_is_classified() {
    // From the index at nginx.org, without those that occur only in blocks like `upstream`.
    let names = include_str!("directives.txt").split_whitespace().chain(["invented"]);
    let locations: String = names.map(|name| format!("location /{name} {{ {name} a; }}")).collect();
    let imported = Imported::new(&server("a.example", &locations));
    let notes = imported.json["notes"].as_array().unwrap().iter();
    let unknown = notes.filter(|note| note["reason"].as_str().unwrap().contains("it is unknown"));
    let unknown: Vec<_> = unknown.map(|note| note["directive"].as_str().unwrap()).collect();
    assert_eq!(unknown, ["invented"]);
}

#[test]
fn no_rule_vanishes_from_a_dump_or_a_copied_tree() {
    let directory = tempfile::tempdir().unwrap();
    let directory = directory.path();
    let site = server("a.example", &format!("include /etc/nginx/default.d/*.conf; {PASS}"));
    let main = format!("events {{}} http {{ {site} }}\n");
    let rule = "location /admin/ { deny all; }\n";
    let has_rule = |output: CommandOutput| {
        assert!(output.stdout.contains("\"/admin/\""), "{}{}", output.stdout, output.stderr);
        assert_eq!(output.code, Some(0), "{}", output.stderr);
    };
    let dump = format!(
        "nginx: the configuration file /etc/nginx/nginx.conf syntax is ok\n\
         # configuration file /etc/nginx/nginx.conf:\n{main}\n\
         # configuration file /etc/nginx/default.d/a.conf:\n{rule}\n"
    );
    has_rule(import(directory, &dump, "nginx.conf"));
    has_rule(import(directory, &dump, "- < nginx.conf"));
    for broken in [dump.replace("*.conf", "*.other"), format!("{main}{rule}")] {
        assert_eq!(import(directory, &broken, "nginx.conf").code, Some(64), "{broken}");
    }
    assert_eq!(import(directory, &format!("{main} rtmp {{}}"), "nginx.conf").code, Some(2));

    fs::create_dir(directory.join("default.d")).unwrap();
    std::os::unix::fs::symlink("/etc/nginx/rule", directory.join("default.d/a.conf")).unwrap();
    fs::write(directory.join("rule"), rule).unwrap();
    has_rule(import(directory, &main, "--conf-dir . nginx.conf"));
}

#[test]
fn patterns_get_their_names_from_the_certificate() {
    let directory = tempfile::tempdir().unwrap();
    let names =
        "DNS:*.a.example,DNS:app.b.example,DNS:n1.b.example,DNS:c.example,DNS:a.b.d,IP:192.0.2.1";
    let (key, chain) = self_signed_for(names, &tool::require("openssl"), directory.path(), "a");
    let both = [fs::read(key).unwrap(), fs::read(chain).unwrap()].concat();
    fs::write(directory.path().join("both.pem"), both).unwrap();
    let text =
        ["_", "app.*", r"~^n\d", "192.0.2.1 192.0.2.2 *.d"].map(|name| server(name, PASS)).concat();
    let text = text.replace("/a.pem", "both.pem").replace("/a.key", "both.pem");
    let imported = Imported::in_directory(directory.path(), &text);
    imported.assert_keys("site.0", "host = 'c.example'");
    imported.assert_keys("site.1", "host = ['app.a.example', 'app.b.example']");
    imported.assert_keys("site.2", "host = 'n1.b.example'");
    imported.assert_keys("site.3", "host = ['192.0.2.1', '*.d', 'a.b.d']");

    // The proxy rejects a certificate file with a key.
    let printed = import(directory.path(), &text, "nginx.conf").stdout;
    assert!(printed.contains("cert = \"/etc/hsm-proxy/c.example.pem\""), "{printed}");
    let command = printed.lines().find_map(|line| line.strip_prefix("#   sed")).unwrap();
    let command = format!("sed{}", command.replace("/etc/hsm-proxy/", ""));
    run(Command::new("sh").args(["-c", &command]).current_dir(directory.path())).success();
    let copy = fs::read_to_string(directory.path().join("c.example.pem")).unwrap();
    assert!(copy.contains("END CERTIFICATE") && !copy.contains("KEY"), "{copy}");
}

#[test]
fn shared_values_are_written_once() {
    let site = |name: &str, rest: &str| server(name, &format!("{PASS} {rest}"));
    let imported = Imported::new(&format!(
        "http {{ keepalive_timeout 5; add_header X-A 1 always; {}{}{} }}",
        site("a.example", "listen [::]:443 ssl;"),
        site("b.example", "location /a { proxy_pass http://b; add_header X-B 1 always; }"),
        site("c.example", "proxy_set_header Host $host;"),
    ));
    imported.assert_keys(
        "site-defaults",
        "append-headers = ['X-A: 1']\nbody-bytes = '1MiB'\ntunnel-idle = '1m'",
    );
    imported.assert_keys("proxy", "listen = ['0.0.0.0:443', '[::]:443']");
    imported.assert_keys("site.1", "listen = ['0.0.0.0:443']\nhost-header = '$proxy_host'");
    imported.assert_keys("route.0", "append-headers = ['X-A:', 'X-B: 1']");
    assert_eq!(imported.text.matches("X-A: 1").count(), 1, "{}", imported.text);
    assert!(!imported.config.contains_key("upstream"), "{}", imported.text);
}

#[test]
fn streams_are_terminated_or_passed_through() {
    let imported = Imported::new(&format!(
        "http {{ {} }}
         stream {{
             upstream db {{ server 10.0.0.1:6379; server 10.0.0.2:6379; }}
             map $ssl_preread_server_name $to {{ b.example 10.0.0.3:443; default 127.0.0.1:8443; }}
             server {{ listen 6380 ssl; server_name db.example; ssl_certificate /b.pem;
                       allow 10.0.0.0/8; deny all; proxy_pass db; }}
             server {{ listen 443; ssl_preread on; proxy_pass $to; }}
             server {{ listen 22; proxy_pass 10.0.0.4:22; }}
         }}",
        server("a.example", PASS).replace("443", "127.0.0.1:8443")
    ));
    let states = ["a.example works", "db.example works", "b.example works", "- needs-work"];
    assert_eq!(imported.states(), states, "{}", imported.text);
    imported.assert_keys("stream.0", "to = 'db'\nallow = ['10.0.0.0/8']\ndefault = true");
    imported.assert_keys("upstream.0", "servers = ['tcp://10.0.0.1:6379', 'tcp://10.0.0.2:6379']");
    imported.assert_keys("passthrough.0", "host = 'b.example'\nto = 'tcp://10.0.0.3:443'");
    imported.assert_keys("proxy", "listen = ['0.0.0.0:443', '127.0.0.1:8443']");
    assert_eq!(imported.config["site"][0].get("listen"), None);
}
