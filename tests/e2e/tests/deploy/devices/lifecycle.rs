//! One suite for five devices: setup, serve, adopt, rotate, renew, prune and unseal.
//!
//! Each device has a script beside this file, with these functions:
//!
//! * `prepare` creates the token.
//! * `set_up COMMAND…` runs the command with the options for the device.
//! * `generate` makes a key with the vendor's tool, and prints its name.
//! * `count` prints the number of keys that the vendor's tool finds.

use std::fs;

use hsm_e2e::{Machine, tool, wait};
use serde_json::{Value, json};

use super::{
    ADMIN, RECOVERY, WEB, await_state, create_token, prepare, start_resource_manager, start_tpm,
};
use crate::setup::{ANSWERS, PROXY, SETUP, machine, read, serve, write};

const SCRIPTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/deploy/devices");

/// Setup generates the key of the first, and the second gets an adopted key.
const HOSTS: [&str; 2] = ["www.example.org", "shop.example.org"];

#[test]
#[ignore = "variant of lifecycle::an_adopted_key_is_served; \
            needs privileged, systemd, iproute2, python3, pebble, softhsm, opensc"]
fn softhsm() {
    tool::require("pkcs11-tool");
    let machine = prepare(machine());
    create_token(&machine);
    run_suite(&machine, "softhsm", "p256");
}

#[test]
#[ignore = "manual: takes too long for CI; needs privileged, systemd, iproute2, python3, pebble, \
            opencryptoki, opensc, pykcs11"]
fn opencryptoki() {
    tool::require_all(["pkcsslotd", "pkcs11-tool"]);
    tool::python(&["PyKCS11"]);
    // The software token of version 3.8 has no elliptic curves.
    run_suite(&prepare(machine()), "opencryptoki", "rsa-2048");
}

#[test]
#[ignore = "manual: takes too long for CI; needs privileged, systemd, iproute2, python3, pebble, \
            nss"]
fn nss() {
    tool::require("certutil");
    run_suite(&prepare(machine()), "nss", "p256");
}

#[test]
#[ignore = "manual: takes too long for CI; needs privileged, systemd, iproute2, python3, pebble, \
            swtpm, opensc, gnutls"]
fn a_tpm_that_loads_three_keys() {
    tool::require_all(["pkcs11-tool", "p11tool"]);
    let machine = prepare(machine());
    start_tpm(&machine);
    start_resource_manager(&machine);
    run_suite(&machine, "tpm", "p256");
}

#[test]
#[ignore = "manual: takes too long for CI; needs privileged, systemd, iproute2, python3, pebble, \
            kms-clients"]
fn moto() {
    let machine = prepare(machine());
    // The machine may hide the directory of this Python.
    let python = tool::from_environment("pypi-kms", "python");
    let _server = machine.start_in_network(&python, &[&format!("{SCRIPTS}/kms_server.py")]);
    wait::eventually("moto listens", || {
        !machine.run("ss -Hltn 'sport = :4599'").success().is_empty()
    });
    run_suite(&machine, "moto", "p256");
}

fn run_suite(machine: &Machine, device: &str, key_type: &str) {
    let script = fs::read_to_string(format!("{SCRIPTS}/{device}.sh")).unwrap();
    write(machine, "/etc/device.sh", &script);
    let _log = LogOnPanic(machine);
    let run = |line: &str| {
        let output = machine.run(&format!("set -e; . /etc/device.sh; {line}"));
        assert_eq!(output.code, Some(0), "{line}\n{output:?}");
        output.stdout.trim().to_owned()
    };
    let data = |user: &str, line: &str| {
        let reply = run(&format!("{user} --timeout 100 --output json {line}"));
        serde_json::from_str::<Value>(&reply).unwrap()["data"].take()
    };
    let label = |host: &str| format!("hsm-proxy-acme-{host}-{key_type}");
    let pin_current_key = |host: &str| run(&format!("{WEB} key public {} >{host}", label(host)));

    run("prepare");
    start_authority(machine, key_type);
    run(&format!("set_up {SETUP} --unseal device {RECOVERY}"));
    assert_eq!(run("count"), "2", "the site's key and the unseal key");

    let key = run("generate");
    let options = format!("--owner web --usage tls-server --label {}", label(HOSTS[1]));
    data(ADMIN, &format!("device adopt main '{key}' {options}"));
    let site = format!("[[site]]\nhost = '{}'\ncert = 'acme'\nto = 'respond:200'\n", HOSTS[1]);
    write(machine, PROXY, &(read(machine, PROXY) + &site));
    run("systemctl reload hsm-proxy");
    for host in HOSTS {
        pin_current_key(host);
        await_served(machine, host);
    }

    let old = HOSTS.map(|host| data(WEB, &format!("key info {}", label(host))));
    for host in HOSTS {
        assert_eq!(data(WEB, &format!("key rotate {}", label(host)))["origin"], "device");
        run(&fetch(host));
        run(&format!("hsm-proxy renew {host}"));
        pin_current_key(host);
        await_served(machine, host);
    }
    // A small TPM can't load all these keys at once.
    let listed = data(ADMIN, "device list --check");
    let states = listed["keys"].as_array().unwrap().iter().map(|key| &key["state"]);
    assert!(states.eq([&json!("verified"); 4]), "{listed}");
    assert_eq!(run("count"), "5");

    for key in old {
        assert_eq!(key["origin"], "device");
        data(WEB, &format!("key delete id:{} --yes --wait", key["id"].as_str().unwrap()));
    }
    assert_eq!(data(ADMIN, "device prune main --yes")["destroyed"], 1);
    assert_eq!(run("count"), "4", "the adopted key is spared");

    run("test ! -e /etc/hsm-engine/unseal; systemctl restart hsm-device-link@main hsm-engine");
    await_state(machine, "active");
    for host in HOSTS {
        await_served(machine, host);
    }
}

struct LogOnPanic<'a>(&'a Machine);

impl Drop for LogOnPanic<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("{}", self.0.log());
        }
    }
}

/// Starts pebble, and writes answers for it. It validates nothing, because that needs no device.
fn start_authority(machine: &Machine, key_type: &str) {
    tool::require("pebble");
    let certify = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes \
                   -keyout /etc/acme.key -out /etc/acme.pem -subj /CN=localhost \
                   -addext subjectAltName=DNS:localhost -addext basicConstraints=CA:FALSE";
    machine.run(certify).success();
    let authority = json!({ "pebble": {
        "listenAddress": "127.0.0.1:14000", "managementListenAddress": "127.0.0.1:15000",
        "certificate": "/etc/acme.pem", "privateKey": "/etc/acme.key",
    }});
    write(machine, "/etc/pebble.json", &authority.to_string());
    let pebble = "env PEBBLE_VA_NOSLEEP=1 PEBBLE_VA_ALWAYS_VALID=1 PEBBLE_WFE_NONCEREJECT=0 \
                  pebble -config /etc/pebble.json -dnsserver 127.0.0.1:8053";
    serve(machine, pebble, 14000);
    let root = "curl -sSf --cacert /etc/acme.pem https://localhost:15000/roots/0 >root";
    wait::eventually("pebble has a root", || machine.run(root).code == Some(0));
    let answers = format!(
        "host = '{}'\nto = 'http://127.0.0.1:3000'\ncertificate = 'acme'\n\
         admin-password-file = '/root/hsm-admin.password'\n\
         [acme]\nterms-agreed = true\nretry = '1s'\nkey-type = '{key_type}'\n\
         directory = 'https://localhost:14000/dir'\nca = '/etc/acme.pem'\n",
        HOSTS[0]
    );
    write(machine, ANSWERS, &answers);
}

/// Returns a command that succeeds if the site is served with the public key in the file `host`.
fn fetch(host: &str) -> String {
    let address = format!("--resolve {host}:443:127.0.0.1 https://{host}/");
    format!("curl -sSf --cacert root --pinnedpubkey {host} {address}")
}

#[track_caller]
fn await_served(machine: &Machine, host: &str) {
    wait::eventually(&format!("{host} is served"), || machine.run(&fetch(host)).code == Some(0));
}
