//! Certificates for IP addresses (RFC 8738).

use std::process::Command;

use hsm_e2e::{Authority, AuthorityOptions, AuthorityTools, Stack, binary, run, wait};

use super::{ProxyProcess, TIMEOUT};

#[test]
#[ignore = "needs pebble"]
fn addresses_get_certificates_with_either_challenge() {
    let stack = Stack::start();
    let directory = tempfile::tempdir().unwrap();
    let mut proxy = ProxyProcess::new(directory.path());
    let options = AuthorityOptions { bad_nonces: 0, ..proxy.options() };
    let mut authority = Authority::prepare(AuthorityTools::find(), directory.path(), options);
    authority.start();
    let site = |hosts: &str, keys: &str| {
        format!("[[site]]\nhost = [{hosts}]\ncert = 'acme'\nto = 'respond:200'\n{keys}\n")
    };
    let tables = [
        authority.settings(),
        site("'127.0.0.1', 'mixed.example'", ""),
        site("'127.0.0.2'", "acme.challenge = 'http-01'"),
        site("'::1'", ""),
    ];
    proxy.configure(&stack, "respond:200", &tables.concat());
    let file = directory.path().join("proxy.toml");
    let [tls, plain] = [proxy.tls.port(), proxy.plain.port()];
    let text = std::fs::read_to_string(&file)
        .unwrap()
        .replace(&format!(":{tls}\"]"), &format!(":{tls}\", '127.0.0.2:{tls}', '[::1]:{tls}']"))
        .replace(&format!(":{plain}\"]"), &format!(":{plain}\", '127.0.0.2:{plain}']"));
    std::fs::write(&file, text).unwrap();
    proxy.start();

    let root = authority.root();
    for host in ["127.0.0.1", "127.0.0.2", "[::1]"] {
        let mut curl = Command::new(&proxy.curl);
        curl.args(["--silent", "--fail", "--max-time", "60", "--noproxy", "*", "--cacert"]);
        curl.arg(&root).arg(format!("https://{host}:{tls}/"));
        wait::until("the address is served with its certificate", TIMEOUT, || {
            (run(&mut curl).code == Some(0)).then_some(())
        });
    }
    run(&mut proxy.curl("mixed.example", &root)).success();
    let mut check = Command::new(binary("hsm-proxy"));
    let report = run(check.args(["check", "--config"]).arg(&file)).success();
    assert!(
        report.lines().any(|line| line.contains(" ::1: ") && line.ends_with("key proven")),
        "{report}"
    );
    let mut renew = Command::new(binary("hsm-proxy"));
    let outcome = run(renew.args(["renew", "127.0.0.2", "--config"]).arg(&file)).success();
    assert!(outcome.contains("127.0.0.2: renewed until"), "{outcome}");
}
