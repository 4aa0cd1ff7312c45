//! Runs the translation of servers with and without TLS.

use std::fs;
use std::process::Command;

use hsm_e2e::{ProxyProcess, address, binary, run};
use toml::Table;

use crate::testbed::{self, Request, Testbed, USERS};

const CHALLENGE: &str = "/.well-known/acme-challenge/token";

const SERVERS: &str = r#"
server {
    listen {plain}; server_name a.example.org b.example.org;
    location /.well-known/acme-challenge/ { root {dir}/acme; }
    location / { return 301 https://$host$request_uri; }
}
server {
    listen {tls} ssl; server_name a.example.org b.example.org; root {dir}/www;
    auth_basic a; auth_basic_user_file {dir}/users;
    location ~ /\. { return 403; }
    location /open { auth_basic off; }
}
server {
    listen {plain}; listen {tls} ssl; server_name both.example.org;
    location / { return 201; }
    location /admin { if ($scheme = http) { return 403; } return 202; }
}
server { listen {plain}; server_name old.example.org; return 301 https://a.example.org/new; }
server { listen {tls} ssl; server_name old.example.org; location /a { return 203; } }
server { listen {plain} default_server; return 204; }
server { listen {private} ssl; server_name private.example.org; return 205; }
"#;

#[test]
fn each_host_keeps_its_addresses_and_its_plain_http() {
    let testbed = Testbed::start();
    let directory = tempfile::tempdir().unwrap();
    let directory = directory.path();
    testbed::write_files(directory, &[format!("acme{CHALLENGE}"), "www/open".to_owned()]);
    fs::write(directory.join("users"), USERS).unwrap();
    let [plain, private] = address::free();
    let proxy =
        ProxyProcess::start_with(&testbed.stack, directory, "respond:404", |default, tls| {
            let servers = [("{tls}", tls), ("{plain}", plain), ("{private}", private)]
                .iter()
                .fold(SERVERS.to_owned(), |text, (name, it)| text.replace(name, &it.to_string()))
                .replace("{dir}", directory.to_str().unwrap());
            let file = directory.join("nginx.conf");
            let certificate = testbed.certificate.display();
            let text =
                format!("http {{ access_log off; ssl_certificate {certificate}; {servers} }}");
            fs::write(&file, text).unwrap();
            let output = run(Command::new(binary("hsm-proxy")).args(["import", "nginx"]).arg(file));
            // The default server does not get the name of the private site.
            assert_eq!(output.code, Some(2), "{}", output.stderr);
            let mut config: Table = output.stdout.parse().unwrap();
            config.insert("hsm".into(), default.parse::<Table>().unwrap()["hsm"].clone());
            testbed::set(&mut config, "proxy", "workers", 1);
            config.to_string()
        });
    let tls = proxy.address;
    for (address, host, path, expected) in [
        (plain, "b", CHALLENGE, "200"),
        (plain, "a", "/x", "301 https://a.example.org/x"),
        (tls, "a", CHALLENGE, "403"),
        (tls, "a", "/", "401"),
        (tls, "a", "/open", "200"),
        (plain, "both", "/", "201"),
        (tls, "both", "/", "201"),
        (plain, "both", "/admin", "403"),
        (tls, "both", "/admin", "202"),
        (plain, "old", "/a", "301 https://a.example.org/new"),
        (tls, "old", "/a", "203"),
        (plain, "unknown", "/", "204"),
        (private, "private", "/", "205"),
        (tls, "private", "/", "421"),
    ] {
        let client = testbed.client(address);
        let mut client = if address == plain { client.without_tls() } else { client };
        let request = Request::new("GET", &format!("{host}.example.org"), path);
        let response = client.send(&request).unwrap();
        let answer = [Some(response.status()), response.header("location")];
        let answer = answer.into_iter().flatten().collect::<Vec<_>>().join(" ");
        assert_eq!(answer, expected, "{address} {host} {path}");
    }
}
