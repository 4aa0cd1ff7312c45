//! Upgrades an installation of 0.7.0, and follows the list in docs/post-quantum.md under load.
//! `tests/engines/earlier_release.rs` says how to build the old programs.

use hsm_e2e::{Machine, wait};

use super::ANSWERS as TYPED_ANSWERS;
use super::anchor::{replace_with_interruptions, restore_from_the_middle};
use super::network::{Network, assert_no_loss, serves};
use super::upgrade::{
    delete_password, install, set_up_old_key_machine, upgrade_engines, upgrade_proxy,
};
use crate::acme::{LogOnFailure, await_success, start_ca};
use crate::key_machine::{add_proxy, copy, follow_block};
use crate::setup::{ANSWERS, SETUP, write};

const STEPS: &str =
    concat!(env!("CARGO_MANIFEST_DIR"), "/tests/deploy/key_cluster/post_quantum.sh");

const SITE: &str = "host = 'www.example.org'\nto = 'respond:200'\n";

#[test]
#[ignore = "manual: set HSM_OLD_BIN_DIR to the programs of 0.7.0; \
            needs privileged, systemd, iproute2, etcd, pebble, knot"]
fn an_installation_of_the_previous_release_is_migrated_under_load() {
    let network = &Network::new();
    let web1 = &network.web1;
    let web2 = &network.boot_web(2);
    let [keys1, keys4] = &[1, 4].map(|number| network.boot_keys(number));
    let _logs = [keys1, keys4, web1, web2].map(LogOnFailure);
    let webs = &[web1, web2];
    install_previous_release(keys1, web1, web2);
    let orders = || web1.log().matches("Added order").count();
    assert_eq!(orders(), 1);

    assert_no_loss(webs, || {
        step(keys1, "backup");
        upgrade_engines(keys1);
        // Without the admin's password, the anchor stays as it is.
        keys1.run("hsm setup --engines-only").success();
        for web in webs {
            upgrade_proxy(web);
            delete_password(web);
        }
        assert_names_everything(keys1, web1, web2);

        // Steps 1 and 3. No device unseals these engines.
        restart_engines(keys1, webs);
        step(keys1, "recipients");
        replace_with_interruptions(&[keys1], web1, web2);
        // The running proxies must connect again.
        restart_engines(keys1, webs);
    });

    // The only key machine is lost, so the sites are down until the restore.
    network.power_off(keys1, 1);
    restore_from_the_middle(keys1, keys4, web1, web2);

    // Steps 4 to 9.
    assert_no_loss(webs, || {
        step(web1, "account");
        println!("orders before the renewal: {}", orders());
        assert_eq!(orders(), 1);
        step(web1, "renewal");
        replace_own_ca(keys4, web2);
        for name in ["new-approver", "audit-key", "backup"] {
            step(keys4, name);
        }
        // The engines' warning about the CA ends with their next poll.
        wait::eventually("the report is empty", || reports(keys4, web1, web2) == ["", "", ""]);

        // Setup still works, and renews with the new keys.
        keys4.run(&format!("{SETUP} --engines-only")).success();
        web1.run(SETUP).success();
        web2.run(&format!("rm /etc/hsm-proxy/www.example.org.pem && {SETUP}")).success();
        web2.run("hsm-proxy reload").success();
        let last = reports(keys4, web1, web2);
        println!("the report at the end: {last:?}");
        assert_eq!(last, ["", "", ""]);
    });
    println!("orders at the end: {}", orders());
    assert_eq!(orders(), 2);
}

/// Sets up a site with ACME on web1, and one with setup's CA on web2. Each machine's visitors trust
/// its `/etc/site.pem`.
fn install_previous_release(keys: &Machine, web1: &Machine, web2: &Machine) {
    let old = &std::env::var("HSM_OLD_BIN_DIR").expect("$HSM_OLD_BIN_DIR");
    install(keys, old, "hsm hsm-engine hsm-store-link");
    let ca_password = "ca-password-file = '/root/ca.password'\n";
    keys.run("cp -p /root/admin.password /root/ca.password").success();
    copy(keys, "/root/ca.password", web2);
    set_up_old_key_machine(keys, ca_password);
    keys.run("systemctl restart hsm-engine").success();
    await_success(keys, "hsm cluster info");
    step(keys, "old-approver");

    let acme = format!("certificate = 'acme'\n[acme]\nterms-agreed = true\n{}", start_ca(web1));
    let own_ca = format!("certificate = 'own-ca'\n{ca_password}");
    for (name, web, answers, root) in
        [("web1", web1, acme, "root"), ("web2", web2, own_ca, "/etc/hsm-proxy/ca.pem")]
    {
        install(web, old, "hsm hsm-proxy");
        add_proxy(keys, name, web);
        write(web, ANSWERS, &format!("{SITE}{answers}"));
        web.run(&format!("{SETUP} --join {name}.join && cp {root} /etc/site.pem")).success();
        wait::eventually("the site is served", || serves(web));
    }
}

#[track_caller]
fn step(machine: &Machine, name: &str) {
    println!("{}", machine.run(&format!("sh {STEPS} {name}")).success());
}

/// Restarts the engines while the proxies pause, as docs/upgrade.md says.
fn restart_engines(keys: &Machine, webs: &[&Machine]) {
    let signal = |name: &str| {
        for web in webs {
            web.run(&format!("systemctl kill --kill-who=main -s {name} hsm-proxy")).success();
        }
    };
    signal("STOP");
    keys.run("sleep 0.5; systemctl restart hsm-engine").success();
    await_success(keys, "hsm cluster info");
    signal("CONT");
}

/// Returns the lines of each machine's check that name old keys.
fn reports(keys: &Machine, web1: &Machine, web2: &Machine) -> [String; 3] {
    [(keys, "engine"), (web1, "proxy"), (web2, "proxy")].map(|(machine, program)| {
        let output = machine.run(&format!("hsm-{program} check 2>&1")).success();
        assert!(!output.contains("keys were not checked"), "{output}");
        output.split_inclusive('\n').filter(|it| it.contains("no longer recommended")).collect()
    })
}

fn assert_names_everything(keys: &Machine, web1: &Machine, web2: &Machine) {
    let [keys, web1, web2] = &reports(keys, web1, web2);
    println!("keys:\n{keys}web1:\n{web1}web2:\n{web2}");
    for (report, name) in [
        (keys, "X25519"),
        (keys, "the cluster's key"),
        (keys, "the trust anchor"),
        (keys, "the CA key site-ca of ca"),
        (keys, "the approval key of admin"),
        (web1, "the ACME account key"),
        (web2, "the CA \"CN=hsm-proxy CA"),
    ] {
        assert!(report.contains(name), "{name}");
    }
    for name in ["www.example.org (p256)", "`tls-ca`", "`tls-certificate`"] {
        assert!(web1.contains(name) && web2.contains(name), "{name}");
    }
}

/// Follows docs/setup.md. The visitors trust both CAs only while it says so.
fn replace_own_ca(keys: &Machine, web: &Machine) {
    let page = keys.run("cat docs/setup.md").success();
    let (_, section) = page.split_once("\n### Replace the private CA\n").unwrap();
    let mut blocks = section.split("```console\n").skip(1);
    let mut follow_next_block = || {
        let (block, _) = blocks.next().unwrap().split_once("```").unwrap();
        follow_block(block, &[("keys", keys), ("web", web)], TYPED_ANSWERS);
    };
    let trust = |files: &str| {
        web.run(&format!("cat {files} >/etc/next.pem && mv /etc/next.pem /etc/site.pem")).success();
    };
    follow_next_block();
    copy(keys, "ca.pem", web);
    trust("/etc/site.pem ca.pem");
    follow_next_block();
    trust("ca.pem");
    follow_next_block();
    assert!(serves(web));
}
