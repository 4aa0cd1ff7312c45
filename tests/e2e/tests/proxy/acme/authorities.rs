//! One proxy with several CAs, in a private network namespace. Port 443 is closed, so Caddy (which
//! has step-ca's code) and Vault fail TLS-ALPN-01, and leave the authorization pending.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;

use hsm_e2e::{Authority, AuthorityTools, Program, Stack, address, run, tool, wait};
use hsm_hosts::{Host, Network};
use serde_json::json;

use super::{HOST, ProxyProcess, TIMEOUT};

/// A CA besides Pebble. It uses Pebble's HTTPS certificate and name server.
struct OtherCa {
    host: &'static str,
    directory: &'static str,
    root: PathBuf,
    _program: Program,
}

fn serve(command: &mut Command, home: &Path, port: u16) -> Program {
    let log = File::create(home.join(format!("{port}.log"))).unwrap();
    command.current_dir(home).env_clear().env("HOME", home);
    let program = Program::start(command.stdout(log.try_clone().unwrap()).stderr(log));
    address::await_port("the server", ([127, 0, 0, 1], port).into());
    program
}

fn caddy(home: &Path, resolver: &str) -> OtherCa {
    let settings = json!({
        "admin": { "disabled": true },
        "storage": { "module": "file_system", "root": home.join("caddy") },
        "apps": {
            "pki": { "certificate_authorities": { "local": { "install_trust": false } } },
            "tls": { "certificates": {
                "load_files": [{ "certificate": "acme.pem", "key": "acme.key" }],
            } },
            "http": { "servers": { "ca": {
                "listen": ["127.0.0.1:9000"],
                "automatic_https": { "disable": true },
                "tls_connection_policies": [{}],
                "routes": [{ "handle": [{ "handler": "acme_server", "resolvers": [resolver] }] }],
            } } },
        },
    });
    fs::write(home.join("caddy.json"), settings.to_string()).unwrap();
    // Caddy uses `resolvers` only for some challenges.
    fs::write(home.join("hosts"), "127.0.0.1 localhost step.example\n").unwrap();
    let mut command = Command::new("unshare");
    command.args(["--mount", "sh", "-c", "mount --bind hosts /etc/hosts && exec \"$@\"", "sh"]);
    command.arg(tool::from_environment("caddy", "caddy"));
    OtherCa {
        host: "step.example",
        directory: "https://localhost:9000/acme/local/directory",
        root: home.join("caddy/pki/authorities/local/root.crt"),
        _program: serve(command.args(["run", "--config", "caddy.json"]), home, 9000),
    }
}

fn vault(environment: &str, home: &Path, resolver: &str) -> OtherCa {
    let listener = json!({
        "address": "127.0.0.1:9001", "tls_cert_file": "acme.pem", "tls_key_file": "acme.key",
    });
    fs::write(home.join("vault.json"), json!({ "listener": { "tcp": listener } }).to_string())
        .unwrap();
    let mut command = Command::new(tool::from_environment(environment, "vault"));
    command.args(["server", "-dev", "-dev-root-token-id=root", "-config=vault.json"]);
    let program = serve(&mut command, home, 8200);
    let post = |path: &str, body: serde_json::Value| {
        let mut curl = Command::new(tool::require("curl"));
        curl.args(["-sS", "--fail-with-body", "--noproxy", "*", "-H", "X-Vault-Token: root", "-d"]);
        run(curl.arg(body.to_string()).arg(format!("127.0.0.1:8200/v1/{path}")))
    };
    let headers = ["Replay-Nonce", "Link", "Location"];
    let config = json!({ "max_lease_ttl": "9000h", "allowed_response_headers": headers });
    wait::eventually("Vault is unsealed", || {
        post("sys/mounts/pki", json!({ "type": "pki", "config": config })).code == Some(0)
    });
    let root = home.join("vault-root.pem");
    let reply = post("pki/root/generate/internal", json!({ "common_name": "V", "ttl": "8000h" }));
    fs::write(&root, reply.json()["data"]["certificate"].as_str().unwrap()).unwrap();
    post("pki/config/cluster", json!({ "path": "https://localhost:9001/v1/pki" })).success();
    post("pki/config/acme", json!({ "enabled": true, "dns_resolver": resolver })).success();
    OtherCa {
        host: "vault.example",
        directory: "https://localhost:9001/v1/pki/acme/directory",
        root,
        _program: program,
    }
}

/// Starts tinyproxy, and lets only its user connect to the CAs.
fn close_network(home: &Path, pebble: u16) -> Program {
    let [tinyproxy, nft] = tool::require_all(["tinyproxy", "nft"]);
    let rules = format!(
        "add table inet t; add chain inet t out {{ type filter hook output priority 0; }}; \
         add rule inet t out tcp dport {{ {pebble}, 9000, 9001 }} skuid 0 reject with tcp reset"
    );
    run(Command::new(nft).arg(rules)).success();
    fs::write(home.join("tinyproxy.conf"), "User nobody\nListen 127.0.0.1\nPort 3128\n").unwrap();
    serve(Command::new(tinyproxy).args(["-d", "-c", "tinyproxy.conf"]), home, 3128)
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Route {
    Direct,
    HttpProxy,
}

fn order_renew_and_revoke(others: &[fn(&Path, &str) -> OtherCa], route: Route) {
    tool::require_all(["ip", "nft"]);
    tool::require_privileged();
    let network = Network::create();
    let directory = tempfile::tempdir().unwrap();
    let home = directory.path();
    let host = Host::boot(&network, 1, &home.join("host"));
    host.enter_network();
    let stack = Stack::start();
    let mut proxy = ProxyProcess::new(home);
    proxy.plain = ([0, 0, 0, 0], 80).into();
    let mut options = proxy.options();
    options.bad_nonces = 0;
    let mut pebble = Authority::prepare(AuthorityTools::find(), home, options);
    pebble.start();
    // Vault validates no loopback address.
    pebble.set_address("vault.example.", Some(&host.address().to_string()));
    let others: Vec<_> =
        others.iter().map(|it| it(home, &pebble.name_server().0.to_string())).collect();
    let mut acme = pebble.settings();
    let _tinyproxy = (route == Route::HttpProxy).then(|| {
        let tinyproxy = close_network(home, pebble.address().port());
        proxy.configure(&stack, "respond:200", &acme);
        assert!(proxy.command(&["acme", "account"]).stderr.contains("can't be reached"));
        acme += "http-proxy = 'http://127.0.0.1:3128'\n";
        tinyproxy
    });
    // With an existing key, the proxy first asks the other CAs for an account that they lack.
    proxy.configure(&stack, "respond:200", &acme);
    proxy.command(&["acme", "account"]).success();
    let mut sites = vec![(HOST, pebble.root())];
    for OtherCa { host, directory, root, .. } in &others {
        acme += &format!(
            "[[site]]\nhost = '{host}'\ncert = 'acme'\nto = 'respond:200'\n\
             acme = {{ directory = '{directory}', ca = {:?} }}\n",
            home.join("acme.pem")
        );
        sites.push((host, root.clone()));
    }
    proxy.configure(&stack, "respond:200", &acme);
    proxy.start();
    let await_new = |old: &[String]| {
        Vec::from_iter(sites.iter().map(|(host, root)| {
            wait::until(host, TIMEOUT, || {
                let output = run(proxy.curl(host, root).args(["-w", "%{certs}"]));
                (output.code == Some(0) && !old.contains(&output.stdout)).then_some(output.stdout)
            })
        }))
    };
    let first = await_new(&[]);
    for OtherCa { host, .. } in &others {
        assert!(proxy.log().contains(&format!("could not validate {host}: ")));
    }
    let accounts = proxy.command(&["acme", "account"]).success();
    assert_eq!(accounts.matches("(restricted)").count(), sites.len(), "{accounts}");
    println!("{route:?}:\n{accounts}{}", proxy.command(&["renew", "--all"]).success());
    let second = await_new(&first);
    for (host, _) in &sites {
        let old = home.join("old.pem");
        fs::copy(home.join(format!("acme/{host}.pem")), &old).unwrap();
        for expected in [&format!("is revoked\n{host}: renewed"), "was already revoked"] {
            let output = proxy.command(&["acme", "revoke", old.to_str().unwrap()]).success();
            print!("{output}");
            assert!(output.contains(expected));
        }
    }
    await_new(&second);
}

#[test]
#[ignore = "needs privileged, iproute2, nftables, pebble, caddy, tinyproxy"]
fn two_cas_are_reached_through_an_http_proxy() {
    order_renew_and_revoke(&[caddy], Route::HttpProxy);
}

#[test]
#[ignore = "manual: Vault is a large download; needs privileged, iproute2, nftables, pebble, \
            caddy, vault, tinyproxy"]
fn one_proxy_orders_renews_and_revokes_at_three_cas() {
    for route in [Route::Direct, Route::HttpProxy] {
        order_renew_and_revoke(&[caddy, |home, dns| vault("vault", home, dns)], route);
    }
}

#[test]
#[ignore = "manual: Vault is a large download; needs privileged, iproute2, nftables, pebble, \
            vault-1.19"]
fn an_older_vault_works_as_a_second_ca() {
    order_renew_and_revoke(&[|home, dns| vault("vault-1.19", home, dns)], Route::Direct);
}
