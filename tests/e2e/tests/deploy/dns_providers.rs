//! Runs the current lexicon under the shipped unit, against mocks of DNS providers.

use std::process::Command;

use hsm_e2e::{Machine, run, tool};

use crate::acme::{LogOnFailure, TOKEN, await_success, start_ca, visit};
use crate::setup::{
    ANSWERS, PROXY, SETUP, documented_answers, machine, read, self_signed, serve, write,
};

const PAGE: &str = include_str!("../../../../docs/acme.md");

/// Dummy credentials, and settings that send every request to the mock.
const ENVIRONMENT: &str = "\
LEXICON_ROUTE53_AUTH_ACCESS_KEY=dummy-key
LEXICON_ROUTE53_AUTH_ACCESS_SECRET=dummy-secret
LEXICON_NAMECHEAP_AUTH_TOKEN=dummy-token/+=
AWS_EC2_METADATA_DISABLED=true
HTTPS_PROXY=http://127.0.0.1:8053
REQUESTS_CA_BUNDLE=/etc/provider.pem
";

#[test]
#[ignore = "manual: downloads the current lexicon; needs privileged, systemd, iproute2, python3, \
            pebble, knot"]
fn the_current_lexicon_reports_refusals_and_serves_concurrent_orders() {
    tool::require("knsupdate");
    let machine = &machine();
    let _log = LogOnFailure(machine);
    install_lexicon(machine);
    let acme = start_ca(machine);
    self_signed(machine, "provider", "api.namecheap.com,DNS:route53.amazonaws.com");
    write(machine, "/etc/mock.py", include_str!("dns_providers/mock.py"));
    serve(machine, &format!("python3 /etc/mock.py hmac-sha256:all:{TOKEN}"), 8053);
    write(machine, ANSWERS, &documented_answers());
    machine.run(SETUP).success();
    machine.follow_doc_section(&[PAGE], "### The DNS helper", &[]);
    let select = |provider: &str, more: &str| {
        let text = format!("ARGUMENTS=--lexicon {provider} **.example.org\n{ENVIRONMENT}{more}");
        write(machine, "/etc/hsm-acme-dns.env", &text);
    };
    let base = format!(
        "{}\n[acme]\n{}terms-agreed = true\nchallenge = 'dns-01'\ndns-timeout = '1h'\n\
         dns-program = 'unix:/run/hsm-acme-dns.sock'\n",
        read(machine, PROXY),
        acme.replace("'1s'", "'1h'")
    );
    let site =
        |host: &str| format!("[[site]]\nhost = '{host}'\ncert = 'acme'\nto = 'respond:200'\n");
    let await_log =
        |text: &str| await_success(machine, &format!("grep '{text}' /run/services.log"));

    select("namecheap", "");
    let hosts: Vec<_> = (0..8).map(|number| format!("site{number}.example.org")).collect();
    let sites: String = hosts.iter().map(|host| site(host)).collect();
    write(machine, PROXY, &format!("{base}{sites}"));
    for host in &hosts {
        await_log(&format!("cleanup _acme-challenge.{host}: ok"));
        await_success(machine, &visit(host));
    }
    let log = machine.log();
    assert!(!log.contains("no new certificate") && log.contains("the zone has 3 records"));
    assert!(log.rsplit_once("the zone has ").unwrap().1.starts_with('0'));

    select("route53", "");
    write(machine, PROXY, &format!("{base}{}", site("example.org")));
    await_log("no new certificate.*the change failed");
    await_log("lexicon create: .*AccessDenied.*ACCESS_KEY may only read");
    let cleanup = format!("cleanup _acme-challenge.example.org. {}", "x".repeat(43));
    let client = format!(
        "python3 -c \"import socket; s = socket.socket(socket.AF_UNIX); \
         s.connect('/run/hsm-acme-dns.sock'); s.send(b'{cleanup}\\n'); print(s.makefile().read())\""
    );
    assert!(machine.run(&client).success().contains("the change failed"));
    await_log("lexicon delete: .*AccessDenied");

    // This error quotes a URL with the token.
    select("namecheap", "REQUESTS_CA_BUNDLE=/etc/acme.pem\n");
    assert!(machine.run(&client).success().contains("the change failed"));
    await_log("ApiKey=.LEXICON_NAMECHEAP_AUTH_TOKEN.*CERTIFICATE_VERIFY_FAILED");

    for (provider, reason) in [("route35", "invalid choice"), ("oci", "install dns-lexicon.oci")] {
        select(provider, "");
        let report = machine.run("hsm-proxy check").stdout;
        assert!(report.contains(&format!("lexicon {provider} is missing or unusable")), "{report}");
        await_log(reason);
    }
    let log = machine.log();
    println!("{log}");
    assert!(!log.contains("dummy-"));
}

/// Follows the manual. The machine has no network, so its pip uses wheels from the host.
fn install_lexicon(machine: &Machine) {
    let directory = tempfile::tempdir().unwrap();
    let wheels = directory.path();
    run(Command::new("/usr/bin/python3").args(["-m", "venv"]).arg(wheels)).success();
    let download = ["download", "--quiet", "dns-lexicon[route53]", "--dest"];
    run(Command::new(wheels.join("bin/pip")).args(download).arg(wheels)).success();
    let settings = format!("[global]\nno-index = true\nfind-links = {}\n", wheels.display());
    write(machine, "/etc/pip.conf", &settings);
    machine.follow_doc_section(&[PAGE], "### Install lexicon", &[("apt install python3-venv", "")]);
}
