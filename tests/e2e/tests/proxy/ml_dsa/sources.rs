//! ML-DSA certificates from the cluster, a directory and ACME, and rotation of their keys.

use std::fs;
use std::process::Command;

use hsm_e2e::{Program, address, binary, self_signed, tool, wait};
use serde_json::json;

use super::{Fixture, issuer_options};
use crate::testbed::source_path;

#[test]
fn cluster_sites_and_directories_serve_ml_dsa_across_a_rotation() {
    let mut fixture = Fixture::start();
    fixture.ca("root", "87", None);
    fixture.generate("ca", "first", "87", "sign");
    let init = "cert ca-init --key first --cn first --path-length 1 --days 3000 --out first.pem";
    fixture.hsm("ca", &format!("{init} {}", issuer_options("root"))).success();
    fixture.ca("second", "87", Some("first"));
    fixture.server("site", "87", "second");
    let add = |fixture: &Fixture| {
        fixture.hsm("web", "site add stored.example.org --replace --cert site.pem")
    };
    let refused = add(&fixture);
    assert!(refused.stderr.contains("the limit is 16384: use a shorter chain"), "{refused:?}");

    let directory = fixture.engines.path("certs/");
    fs::create_dir(&directory).unwrap();
    fs::copy(fixture.pem("site"), directory.join("file.example.org.pem")).unwrap();
    fixture.issue("issue", "site", "first");
    add(&fixture).success();
    fixture.serve(&format!(
        "[[site]]\nhost = 'stored.example.org'\ncert = 'cluster'\nto = 'respond:200'\n\
         [[site]]\nhost = '*'\ncert = {directory:?}\nto = 'respond:200'\n"
    ));
    let connect = |host| fixture.proxy.connect(host, &fixture.pem("root"));
    fixture.hsm("web", "key rotate site").success();
    for host in ["stored.example.org", "file.example.org"] {
        connect(host).unwrap();
    }

    // Only the rotated key's chain leads to this root.
    fixture.ca("new-root", "44", None);
    fixture.certify("site", "new-root", "--dns stored.example.org");
    add(&fixture).success();
    wait::eventually("the new key signs", || {
        fixture.proxy.connect("stored.example.org", &fixture.pem("new-root")).is_ok()
    });
}

/// Pebble has no ML-DSA, so a script passes the request to `hsm cert issue`.
#[test]
#[ignore = "needs python3"]
fn acme_orders_an_ml_dsa_certificate() {
    let mut fixture = Fixture::start();
    fixture.ca("root", "65", None);
    // The script uses this session.
    fixture.engines.with_password("ca", "login").success();
    let directory = fixture.engines.path("");
    let (_, certificate) = self_signed(&tool::require("openssl"), &directory, "acme");
    let [server] = address::free();
    let mut script = Command::new(tool::require("python3"));
    script.arg(source_path("ml_dsa/acme_server.py")).arg(server.port().to_string());
    script.arg(binary("hsm")).arg("--engine").arg(fixture.engines.socket(0));
    script.current_dir(&directory).env("XDG_RUNTIME_DIR", &directory);
    let _server = Program::start(&mut script);
    address::await_port("the ACME server", server);
    fixture.serve(&format!(
        "[acme]\ndirectory = 'https://localhost:{}/directory'\nca = {certificate:?}\n\
         state-dir = {:?}\nterms-agreed = true\nchallenge = 'tls-alpn-01'\n\
         key-type = 'ml-dsa-65'\n\
         [[site]]\nhost = 'www.example.org'\ncert = 'acme'\nto = 'respond:200'\n",
        server.port(),
        directory.join("acme-state"),
    ));
    wait::eventually("the site has its certificate", || {
        fixture.proxy.connect("www.example.org", &fixture.pem("root")).is_ok()
    });
    fixture.await_logged(&json!({"signature": "mldsa65"}));
}
