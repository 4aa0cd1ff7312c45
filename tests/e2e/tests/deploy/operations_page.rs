//! Runs the commands of docs/operations.md in the order of the page, those of docs/upgrade.md, and
//! those of docs/cluster.md that change the unseal secret, on a machine whose systemd has the
//! shipped units.

use std::path::Path;
use std::time::Duration;

use hsm_e2e::{CommandOutput, Machine, wait};

use crate::setup::await_served;

const DOC_PAGES: [&str; 3] = [
    include_str!("../../../../docs/operations.md"),
    include_str!("../../../../docs/upgrade.md"),
    include_str!("../../../../docs/cluster.md"),
];

fn follow_doc_section(machine: &Machine, heading: &str, replacements: &[(&str, &str)]) -> String {
    machine.follow_doc_section(&DOC_PAGES, heading, replacements)
}

/// Fetches the site's page from the machine itself.
fn page(machine: &Machine) -> CommandOutput {
    machine.run(
        "curl --silent --show-error --max-time 30 --cacert ca.crt \
         --resolve www.example.org:443:127.0.0.1 https://www.example.org/",
    )
}

#[track_caller]
fn assert_served(machine: &Machine) {
    let response = page(machine);
    assert_eq!(response.stdout, "a page\n", "{}\n{}", response.stderr, machine.log());
}

#[test]
#[ignore = "needs privileged, systemd, iproute2, python3"]
fn the_documented_commands_work_in_order() {
    let machine = Machine::boot();
    follow_doc_section(&machine, "## 1. Programs and users", &[("cargo xtask release", "")]);
    let uid = machine.run("id -u hsm-proxy").success();
    follow_doc_section(&machine, "## 2. The engines", &[("990", uid.trim())]);
    machine.await_engines();
    follow_doc_section(&machine, "## 3. The cluster and its users", &[]);
    follow_doc_section(&machine, "## 4. A key and its certificate", &[]);

    // "Send www.csr to your CA".
    machine
        .run(
            "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout ca.key \
             -out ca.crt \
             -days 30 -subj /CN=CA && openssl x509 -req -in www.csr -CA ca.crt -CAkey ca.key -days \
             90 \
             -copy_extensions copy -out /etc/hsm-proxy/www.example.org.pem",
        )
        .success();
    machine.run(
        "echo a page > index.html; setsid python3 -m http.server 3000 --bind 127.0.0.1 >/dev/null \
         2>&1 &",
    );
    wait::until("the web server listens", Duration::from_secs(60), || {
        (machine.run("curl --silent --max-time 5 http://127.0.0.1:3000/").stdout == "a page\n")
            .then_some(())
    });
    let transcript =
        follow_doc_section(&machine, "## 5. The proxy", &[("ok      www.example.org", "")]);
    assert!(transcript.contains("89 days left, key proven"), "{transcript}");
    assert_served(&machine);
    machine.reboot();
    await_served(&machine, "ca.crt", "www.example.org");

    let main_process = || machine.run("systemctl show --property MainPID hsm-proxy").success();
    let old = main_process();
    follow_doc_section(&machine, "## The proxy", &[]);
    wait::until("another process takes over", Duration::from_secs(60), || {
        (main_process() != old).then_some(())
    });
    assert_served(&machine);
    follow_doc_section(&machine, "### Sockets held by systemd", &[]);
    assert_served(&machine);
    follow_doc_section(&machine, "## The engines", &[]);
    wait::until("the engines are replaced", Duration::from_secs(60), || {
        machine.log().contains("all engines run the new program").then_some(())
    });
    follow_doc_section(&machine, "### By a restart", &[]);
    machine.await_engines();
    assert_served(&machine);

    follow_doc_section(&machine, "## Another unseal secret", &[]);
    let log = follow_doc_section(&machine, "## 6. The audit log", &[]);
    assert!(log.contains("www"), "{log}");
    machine.reboot();
    await_served(&machine, "ca.crt", "www.example.org");
    machine.run("systemctl is-active hsm-proxy.socket").success();

    machine.run("systemctl stop hsm-proxy.socket hsm-proxy hsm-engine").success();
    let file = Path::new("/etc/hsm-engine/engine.toml");
    let configuration = machine.read(file).unwrap();
    machine.write(file, &format!("unseal-file = \"/etc/hsm-engine/unseal\"\n{configuration}"));
    // The user that runs this test may not be allowed to raise limits.
    follow_doc_section(
        &machine,
        "## Without systemd",
        &[("--memlock=unlimited ", ""), ("--nofile=65536 ", "")],
    );
    wait::until("the site is served without systemd", Duration::from_secs(60), || {
        (page(&machine).stdout == "a page\n").then_some(())
    });
}
