//! nginx, Apache and HAProxy under load, while engines die, workers die and settings are reloaded.

use std::time::Duration;

use hsm_e2e::{Machine, tool, wait};

use super::{DOC_PAGES, create_ca, install, sign_csr};

const LOAD: &str = "--connect 127.0.0.1:443 --server-name www.example.org --ca ca.pem \
                    --concurrency 16 --timeout 60s";

const HSM: &str = "hsm --user www --password-file /etc/hsm/www.password";

/// Generates an unrestricted signing key, which OpenSSL's engine needs, and its certificate.
fn generate_signing_key(machine: &Machine) {
    let generate = format!(
        "{HSM} key generate-asymmetric-pair rsa --label site && {HSM} cert csr --key site --dns \
         www.example.org --out site.csr"
    );
    machine.run(&generate).success();
    sign_csr(machine, "site.csr", "/etc/ssl/site.pem");
}

/// Reboots, and waits until the server completes handshakes.
fn reboot(machine: &Machine) {
    machine.reboot();
    machine.await_engines();
    let handshake = format!("target/release/hsm-loadtest handshakes --count 1 {LOAD}");
    wait::eventually("the server has started", || machine.run(&handshake).code == Some(0));
}

/// No handshake may fail while engines are killed.
#[track_caller]
fn kill_engines(machine: &Machine) {
    let limits = "--max-latency 60s --max-restart 60s";
    let drill = |engine| format!("drill --state-dir drill --kill {engine} --count 150 {limits}");
    // A worker stays with its engine until that fails, so all may be using engine 1.
    let first = machine.run(&format!("target/release/hsm-loadtest {} {LOAD}", drill(0)));
    let was_unused = first.stderr.contains("signed none");
    assert!(was_unused || first.code == Some(0), "{first:?}");
    load(machine, &drill(1));
    if was_unused {
        load(machine, &drill(0));
    }
}

/// Like [`kill_engines`], then also kills a worker. The server's main process must survive.
///
/// The worker is killed between two load runs, because its connections would fail with any token.
#[track_caller]
fn kill_engines_and_worker(machine: &Machine, service: &str) {
    let main = || machine.run(&format!("systemctl show -P MainPID {service}")).success();
    let before = main();
    kill_engines(machine);
    machine.run(&format!("kill -KILL $(pgrep -P {} | head -n 1)", before.trim())).success();
    load(machine, "handshakes --count 50 --tls 1.2");
    assert_eq!(main(), before, "{service} was restarted");
}

#[track_caller]
fn load(machine: &Machine, arguments: &str) {
    let output = machine.run(&format!("target/release/hsm-loadtest {arguments} {LOAD}"));
    let log = "cat /run/services.log /var/log/*/error.log | tail -n 30";
    assert_eq!(output.code, Some(0), "{arguments}: {}\n{}", output.stdout, machine.run(log).stdout);
}

/// No handshake may fail during repeated reloads. Without the pause, workers that are starting
/// would starve those that serve requests.
#[track_caller]
fn reload(machine: &Machine, service: &str) {
    let line = format!(
        "target/release/hsm-loadtest handshakes --count 150 {LOAD} & load=$!; while kill -0 $load; \
         do systemctl reload {service} || exit 1; sleep 0.5; done; wait $load"
    );
    machine.run(&line).success();
}

/// After a password change, nginx's workers must not lock the account with the old password, and a
/// reload restores the site.
#[track_caller]
fn change_password(machine: &Machine) {
    let workers = "sed -i 's/^worker_processes .*/worker_processes 8;/' /etc/nginx/nginx.conf";
    machine.run(&format!("{workers} && systemctl restart nginx")).success();
    load(machine, "handshakes --count 50");
    let change = "(umask 077; head -c 24 /dev/urandom | base64 > /etc/hsm/www.password) && hsm \
                  --user admin user change-password www --new-password-file /etc/hsm/www.password";
    machine.run(change).success();
    let handshakes =
        || machine.run(&format!("target/release/hsm-loadtest handshakes --count 64 {LOAD}")).code;
    // The session ended with the old password.
    assert_ne!(handshakes(), Some(0));
    machine.run("systemctl reload nginx").success();
    wait::until("the new workers sign", Duration::from_secs(60), || {
        (handshakes() == Some(0)).then_some(())
    });
}

/// Asserts that the key signs handshakes, according to the audit log, and nothing else.
#[track_caller]
fn assert_bound_to_tls(machine: &Machine) {
    let log = "hsm audit tail --dir /var/lib/hsm-engine/audit --count 100";
    let log = machine.run(log).success();
    assert!(log.contains("TlsSign"), "{log}");
    let sign = "openssl dgst -sha256 -sign /etc/ssl/www.key -out www.sig www.csr";
    let refused = machine.run(&format!("OPENSSL_CONF=/etc/ssl/hsm.cnf {sign}"));
    assert!(
        refused.code != Some(0) && refused.stderr.contains("the engine refused"),
        "{refused:?}"
    );
}

#[test]
#[ignore = "needs privileged, systemd, iproute2, procps, nginx, pkcs11-engine, pkcs11-provider"]
fn nginx_loses_no_handshake() {
    tool::require("nginx");
    nginx(&prepare());
}

#[test]
#[ignore = "variant of nginx_loses_no_handshake; needs privileged, systemd, iproute2, procps, \
            apache2, haproxy, pkcs11-engine, pkcs11-provider, jemalloc"]
fn apache_and_haproxy_lose_no_handshake() {
    tool::require_all(["apache2", "haproxy"]);
    let machine = prepare();
    apache(&machine);
    haproxy(&machine);
}

/// Boots a machine with both of OpenSSL's modules, and a key and a certificate for each.
fn prepare() -> Machine {
    tool::require_all(["openssl", "engines-3/pkcs11.so", "ossl-modules/pkcs11.so"]);
    let machine = Machine::with_pkcs11_library();
    machine.follow_doc_section(&DOC_PAGES, "## OpenSSL", &[]);
    machine.follow_doc_section(&DOC_PAGES, "### OpenSSL's engine", &[]);
    machine.follow_doc_section(&DOC_PAGES, "## With a CSR", &[]);
    create_ca(&machine);
    sign_csr(&machine, "www.csr", "/etc/ssl/www.pem");
    generate_signing_key(&machine);
    machine.run("mkdir drill && ln -s /run/hsm-engine drill/run").success();
    machine
}

fn nginx(machine: &Machine) {
    install(machine, "nginx", "mkdir -p /var/log/nginx /var/lib/nginx");
    machine.follow_doc_section(&DOC_PAGES, "### nginx", &[]);
    reboot(machine);
    kill_engines_and_worker(machine, "nginx");
    reload(machine, "nginx");
    assert_bound_to_tls(machine);
    change_password(machine);

    let by_engine = "sed -i 's/hsm.cnf/hsm-engine.cnf/' /etc/systemd/system/nginx.service.d/* && \
                     sed -i -e 's/www.pem/site.pem/' -e \
                     's|/etc/ssl/www.key|\"engine:pkcs11:pkcs11:token=www;object=site\"|' \
                     /etc/nginx/conf.d/www.conf && systemctl daemon-reload && systemctl restart \
                     nginx";
    machine.run(by_engine).success();
    kill_engines_and_worker(machine, "nginx");
    reload(machine, "nginx");
    machine.run("systemctl disable --now nginx").success();
}

fn apache(machine: &Machine) {
    install(machine, "apache2", "mkdir /var/log/apache2");
    machine.follow_doc_section(&DOC_PAGES, "### Apache", &[]);
    reboot(machine);
    kill_engines_and_worker(machine, "apache2");
    reload(machine, "apache2");

    let by_engine = "sed -i 's/hsm.cnf/hsm-engine.cnf/' /etc/apache2/envvars && sed -i -e \
                     's/www.pem/site.pem/' \
                     -e 's|/etc/ssl/www.key|\"pkcs11:token=www;object=site\"|' \
                     /etc/apache2/sites-available/www.conf && a2dismod mpm_event && a2enmod \
                     mpm_prefork && systemctl restart apache2";
    machine.run(by_engine).success();
    kill_engines_and_worker(machine, "apache2");
    reload(machine, "apache2");
    machine.run("systemctl disable --now apache2").success();
}

fn haproxy(machine: &Machine) {
    install(machine, "haproxy", "mkdir /var/lib/haproxy && install -d -o haproxy /run/haproxy");
    // Debian 13's HAProxy links jemalloc.
    let jemalloc = tool::require("libjemalloc.so.2");
    let preload = format!("echo LD_PRELOAD={} >> /etc/default/haproxy", jemalloc.display());
    machine.run(&preload).success();
    machine.follow_doc_section(&DOC_PAGES, "### HAProxy", &[]);
    reboot(machine);
    machine.run("grep -q jemalloc /proc/$(systemctl show -P MainPID haproxy)/maps").success();
    kill_engines(machine);
    load(machine, "handshakes --count 50 --tls 1.2");
}
