//! Follows "Moving a site over" in docs/from-nginx.md from an nginx that starts at boot.

use hsm_e2e::{Machine, tool, wait};

use crate::recovery::TYPED;
use crate::setup::{ANSWERS, PROXY, SETUP, await_served, machine, read, self_signed, write};

const PAGE: &str = include_str!("../../../../docs/from-nginx.md");
const LOG: &str = "/var/log/hsm-proxy/access.log";
const NGINX: &str = "pid /run/nginx.pid; events {} http {
    access_log /var/log/nginx/access.log;
    server { listen 80; return 301 https://$host$request_uri; }
    server {
        listen 443 ssl; server_name www.example.org;
        ssl_certificate /etc/www.pem; ssl_certificate_key /etc/www.key;
        location / { proxy_pass http://127.0.0.1:3000; } } }";

#[test]
#[ignore = "needs privileged, systemd, iproute2, python3, nginx, nftables, logrotate"]
fn a_migrated_site_keeps_its_ports_after_a_reboot_and_its_log_is_rotated() {
    tool::require_all(["nginx", "nft", "logrotate"]);
    let machine = &machine();
    self_signed(machine, "www", "www.example.org");
    write(machine, "/etc/nginx/nginx.conf", NGINX);
    let package = "mkdir /var/log/nginx /var/lib/nginx && \
                   cp /lib/systemd/system/nginx.service /etc/systemd/system && \
                   systemctl enable nginx";
    machine.run(package).success();
    machine.reboot();
    await_ports(machine, "nginx");

    let answers = "nginx = '/etc/nginx/nginx.conf'\nadmin-password-file = '/root/admin'\n\
                   listen = ['0.0.0.0:8443']\nredirect-listen = ['0.0.0.0:8080']\n";
    write(machine, ANSWERS, answers);
    let setup = format!("umask 077; echo {TYPED} >/root/admin; {SETUP} 2>&1");
    let report = machine.run(&setup).success();
    println!("{report}");
    assert!(report.contains("continue at step 4"));
    // The blocks are indented below their steps.
    let page = PAGE.replace("\n   ", "\n");
    let trust = [("curl", "curl --cacert /etc/www.pem")];
    machine.follow_doc_section(&[&page], "## Moving a site over", &trust);
    wait::eventually("nginx exits", || machine.run("test ! -e /run/nginx.pid").code == Some(0));
    write(machine, PROXY, &read(machine, PROXY).replace(":8443", ":443").replace(":8080", ":80"));
    await_ports(machine, "hsm-proxy");
    machine.run("nft delete table inet move").success();

    // nginx's key file still exists, so nothing else would keep it from starting.
    machine.check_after_reboots(|| {
        assert_eq!(machine.run("systemctl is-active nginx").stdout, "inactive\n");
        await_ports(machine, "hsm-proxy");
        await_served(machine, "/etc/www.pem", "www.example.org");
    });

    machine.run("logrotate --force --state /run/rotated /etc/logrotate.d/hsm-proxy").success();
    wait::eventually("both logs have requests", || {
        await_served(machine, "/etc/www.pem", "www.example.org");
        machine.run(&format!("grep GET {LOG}.1 && grep GET {LOG}")).code == Some(0)
    });
}

#[track_caller]
fn await_ports(machine: &Machine, program: &str) {
    for port in [80, 443] {
        wait::eventually(&format!("{program} listens on port {port}"), || {
            machine.run(&format!("ss -Hltnp 'sport = :{port}'")).stdout.contains(program)
        });
    }
}
