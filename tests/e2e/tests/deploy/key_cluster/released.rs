//! The files that 0.7.0 has left on a key machine still work, and can be converted.
//!
//! The programs of that release made `released/key-machine-0.7.0.tar.gz` for keys1.example.org,
//! with a P-256 trust anchor that is valid from 2024 to 2043. The users `admin` and `ca` have the
//! password `TYPED`. The archive contains:
//!
//! * `machine.tar`: the configuration and state, in which `hsm-engine` has the uid 60901
//! * the join files of `web1`, `unused` and `web2`, of which the last was removed
//! * `saved.tar.gz`, the configuration from before that removal
//! * `backup.age`, from after that removal, and its `identity.txt`

use hsm_e2e::{Machine, wait};

use super::ANSWERS as TYPED_ANSWERS;
use super::anchor::{REMOTE, connect};
use super::network::{AS_ADMIN, Network, assert_no_loss, hand_over, serves};
use crate::acme::{LogOnFailure, await_success};
use crate::internal_certificates::old_keys;
use crate::key_machine::{add_proxy, copy, data, follow_block};
use crate::recovery::TYPED;
use crate::setup::{ANSWERS, PROXY, SETUP, assert_fails, read, write};

const ARCHIVE: &str =
    concat!(env!("CARGO_MANIFEST_DIR"), "/tests/released/key-machine-0.7.0.tar.gz");

#[test]
#[ignore = "slow; needs privileged, systemd, iproute2, etcd"]
fn a_key_machine_is_imported_and_gets_a_new_anchor_under_load() {
    let network = &Network::new();
    let web1 = &network.web1;
    let keys = &network.boot_keys(1);
    let _logs = [keys, web1].map(LogOnFailure);
    start_released_machine(keys);

    // Until the import, a web machine needs the password in its join file.
    copy(keys, "web1.join web2.join", web1);
    join(web1, "web1.join");
    assert!(read(web1, PROXY).contains("password-file"));
    // A copy of an older directory brings the removed machine's file back.
    keys.run("cd /etc/hsm-engine/clients; cp web2.removed web2.restored").success();

    assert_no_loss(&[web1], || {
        let imported = keys.run(&format!("{SETUP} --output json --engines-only"));
        assert_eq!(data(imported)["proxies"], serde_json::json!(["unused", "web1"]));
        assert_fails(&web1.run(&format!("{SETUP} --join web2.join")), 69, "does not admit");
        // The proxy still sends the old password.
        let change = "user change-password web --new-password-file /root/admin.password";
        keys.run(&format!("hsm --user admin {AS_ADMIN} {change}")).success();
        connect(web1, REMOTE, 1).success();
        delete_password(web1);
        replace_anchor(keys, web1);
        replace_own_ca(keys, web1);
    });
}

#[test]
#[ignore = "slow; needs privileged, systemd, iproute2, etcd"]
fn a_backup_needs_the_saved_directory_and_keeps_a_removed_machine_out() {
    let network = &Network::new();
    let web = &network.web1;
    let keys = &network.boot_keys(1);
    let _logs = [keys, web].map(LogOnFailure);
    unpack(keys);

    let restore = format!(
        "hsm {AS_ADMIN} setup --timeout 100 --engines-only --restore backup.age \
         --identity identity.txt"
    );
    assert_fails(&keys.run(&restore), 2, "add --saved");
    let output = keys.run(&format!("{restore} --saved saved.tar.gz"));
    assert!(output.stderr.contains("web2 was removed, and stays out"), "{output:?}");
    assert!(output.success().ends_with("admitted web machines: unused, web1\n"));

    copy(keys, "unused.join web2.join", web);
    assert_fails(&web.run("hsm setup --join web2.join"), 69, "does not admit");
    join(web, "unused.join");
    assert!(!read(web, PROXY).contains("password-file"));
}

fn unpack(keys: &Machine) {
    keys.run(&format!("tar -xzf '{ARCHIVE}'")).success();
}

/// Has setup start the current engines with the files of the archive. A file with an invalid name
/// stops it before the import.
fn start_released_machine(keys: &Machine) {
    unpack(keys);
    keys.run("useradd --system --user-group --uid 60901 hsm-engine && tar -C / -xf machine.tar")
        .success();
    let answers = "address = 'keys1.example.org'\nadmin-password-file = '/root/admin.password'\n";
    write(keys, ANSWERS, answers);
    let misnamed = format!("/etc/hsm-engine/clients/{}.pem", "x".repeat(100));
    keys.run(&format!("cp -p /etc/hsm-engine/clients/web1.pem {misnamed}")).success();
    assert_fails(&keys.run(&format!("{SETUP} --engines-only")), 1, "rename the file");
    keys.run(&format!("rm {misnamed}")).success();
    await_success(keys, "test $(ss -Htln '( sport = :2223 or sport = :2224 )' | wc -l) -ge 2");
}

/// Sets up a site with setup's CA, which the machine's visitors then trust.
fn join(web: &Machine, file: &str) {
    web.run(&format!("umask 077; echo '{TYPED}' >/root/ca.password")).success();
    let answers = "host = 'www.example.org'\nto = 'respond:200'\ncertificate = 'own-ca'\n\
                   ca-password-file = '/root/ca.password'\n";
    write(web, ANSWERS, answers);
    web.run(&format!("{SETUP} --join {file} && cp /etc/hsm-proxy/ca.pem /etc/site.pem")).success();
    wait::eventually("the site is served", || serves(web));
}

/// Deletes a web machine's password as setup says.
fn delete_password(web: &Machine) {
    let output = web.run(SETUP);
    assert!(output.stderr.contains("delete any `password-file`"), "{output:?}");
    write(web, PROXY, &read(web, PROXY).replace("password-file", "# password-file"));
    hand_over(web);
    web.run(&format!("rm {REMOTE}/password")).success();
}

/// Follows docs/older-data.md, after which the checks no longer name the anchor's keys.
fn replace_anchor(keys: &Machine, web: &Machine) {
    let names_old_keys = || {
        let reports = [(keys, "engine"), (web, "proxy")].map(|(machine, program)| {
            old_keys(&machine.run(&format!("hsm-{program} check 2>&1")).success())
        });
        ["the cluster's key", "the trust anchor", "`tls-ca`", "`tls-certificate`"]
            .map(|name| reports.concat().contains(name))
    };
    assert_eq!(names_old_keys(), [true; 4]);
    web.run(&format!("cp -r {REMOTE} old")).success();

    let advance = || keys.run(&format!("{SETUP} --engines-only"));
    let output = advance();
    assert!(output.stderr.contains("P-256 trust anchor, for unused, web1."), "{output:?}");
    connect(web, "old", 1).success();
    keys.run("hsm setup --remove-proxy unused && rm web1.join").success();
    add_proxy(keys, "web1", web);
    web.run(&format!("{SETUP} --join web1.join")).success();
    let output = advance();
    assert!(output.stderr.contains("trust anchor is replaced"), "{output:?}");

    connect(web, REMOTE, 1).success();
    assert_fails(&connect(web, "old", 1), 69, "--tls-ca");
    assert_eq!(names_old_keys(), [false; 4]);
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
