//! Upgrades a key machine and two web machines of 0.7.0, and grows them to a cluster.
//! `tests/engines/earlier_release.rs` says how to build the old programs.

use hsm_e2e::{CommandOutput, Machine, wait};

use super::network::{
    AS_ADMIN, Network, add_machine, assert_no_loss, await_discovery, join_command,
    join_web_machine, serves,
};
use crate::acme::LogOnFailure;
use crate::key_machine::{add_proxy, copy, data};
use crate::setup::{ANSWERS, ENGINE, PROXY, SETUP, assert_fails, read, write};

pub(super) fn install(machine: &Machine, directory: &str, programs: &str) {
    machine.run(&format!("cd {directory}; install -t /usr/local/bin {programs}")).success();
}

/// Runs the first setup of 0.7.0, which does not configure backups, and adds them.
pub(super) fn set_up_old_key_machine(keys: &Machine, more_answers: &str) {
    let created = keys.run("hsm backup keygen --out identity.txt").success();
    let recipient = created.split('"').find(|word| word.starts_with("age1")).unwrap();
    let answers = "address = 'keys1.example.org'\nadmin-password-file = '/root/admin.password'\n";
    write(keys, ANSWERS, &format!("{answers}{more_answers}"));
    keys.run(&format!("{SETUP} --engines-only")).success();
    let backups = "[backup]\ndirectory = '/var/lib/hsm-engine/backups'\n";
    write(keys, ENGINE, &format!("{}{backups}recipients = ['{recipient}']\n", read(keys, ENGINE)));
}

/// Replaces the running engines as docs/upgrade.md says.
pub(super) fn upgrade_engines(keys: &Machine) {
    install(keys, "target/release", "hsm hsm-engine hsm-store-link");
    keys.run("systemctl kill -s USR2 --kill-who=main hsm-engine").success();
    wait::eventually("the upgrade", || keys.log().contains("all engines run the new program"));
}

/// Replaces the running proxy as docs/upgrade.md says.
pub(super) fn upgrade_proxy(web: &Machine) {
    install(web, "target/release", "hsm hsm-proxy");
    hand_over(web);
}

pub(super) fn hand_over(web: &Machine) {
    let main_pid = || web.run("systemctl show --value -p MainPID hsm-proxy").success();
    let before = main_pid();
    web.run("systemctl kill -s USR2 --kill-who=main hsm-proxy").success();
    wait::eventually("the new proxy serves", || main_pid() != before);
}

/// Deletes an upgraded web machine's password as setup says.
pub(super) fn delete_password(web: &Machine) {
    let output = web.run(SETUP);
    assert!(output.stderr.contains("delete any `password-file`"), "{output:?}");
    write(web, PROXY, &read(web, PROXY).replace("password-file", "# password-file"));
    hand_over(web);
    web.run("rm /etc/hsm-proxy/remote/password").success();
    wait::eventually("the site is served", || serves(web));
}

fn list_keys(web: &Machine, number: u8, port: u16, login: &str) -> CommandOutput {
    web.run(&format!(
        "cd /etc/hsm-proxy/remote; hsm --engine tcp://keys{number}.example.org:{port} \
         --tls-name hsm.internal --tls-ca trust-anchor.pem --tls-certificate client.pem \
         --tls-key client.key --timeout 1 --user web {login} key list"
    ))
}

fn assert_refused(web: &Machine, numbers: &[u8]) {
    for &number in numbers {
        for port in [2223, 2224] {
            let output = list_keys(web, number, port, "--password-file password");
            assert_fails(&output, 69, "CertificateRevoked");
        }
    }
    assert!(!serves(web));
}

#[test]
#[ignore = "manual: set HSM_OLD_BIN_DIR to the programs of 0.7.0; \
            needs privileged, systemd, iproute2, etcd"]
fn a_key_machine_of_the_previous_release_is_converted_and_grows_under_load() {
    let old = &std::env::var("HSM_OLD_BIN_DIR").expect("$HSM_OLD_BIN_DIR");
    let network = &Network::new();
    let web1 = &network.web1;
    let web2 = &network.boot_web(2);
    let [keys1, keys2, keys3] = &[1, 2, 3].map(|number| network.boot_keys(number));
    let _logs = [keys1, keys2, keys3, web1].map(LogOnFailure);
    install(keys1, old, "hsm hsm-engine hsm-store-link");
    for web in [web1, web2] {
        install(web, old, "hsm hsm-proxy");
    }
    set_up_old_key_machine(keys1, "");
    join_web_machine(keys1, "web1", web1);
    join_web_machine(keys1, "web2", web2);
    keys1.run("hsm setup --add-proxy unused --out unused.join").success();
    keys1.run("tar -czf saved.tar.gz --exclude='/etc/hsm-engine/unseal*' /etc/hsm*").success();
    keys1.run("hsm setup --remove-proxy web2").success();
    keys1.run(&format!("hsm --user admin {AS_ADMIN} backup create")).success();
    keys1.run("cp $(ls /var/lib/hsm-engine/backups/hsm-*.age | tail -1) backup.age").success();
    // An ordinary copy of an older directory brings the removed machine's file back.
    keys1.run("cd /etc/hsm-engine/clients; cp web2.removed web2.restored").success();

    assert_no_loss(&[web1], || {
        upgrade_engines(keys1);
        assert!(keys1.run(&format!("{SETUP} --engines-only")).stderr.contains("need no rollback"));
        // This run begins the anchor's replacement, so the cluster grows with two anchors.
        let converted = data(keys1.run(&format!("{SETUP} --output json --engines-only")));
        assert!(converted["warnings"].to_string().contains("trust anchor, for unused, web1."));
        assert_eq!(converted["proxies"], serde_json::json!(["unused", "web1"]));
        assert_refused(web2, &[1]);
        for (number, keys) in [(2, keys2), (3, keys3)] {
            add_machine(keys1, number, keys);
            keys.run(&join_command(number)).success();
        }
        await_discovery(web1, 3);
        assert_refused(web2, &[1, 2, 3]);
        // The old proxy still sends the old password.
        let change = "user change-password web --new-password-file /root/admin.password";
        keys3.run(&format!("hsm --user admin {AS_ADMIN} {change}")).success();

        upgrade_proxy(web1);
        keys2.run("hsm setup --remove-proxy unused").success();
    });
    delete_password(web1);

    // A machine that was off admits a removed web machine at no moment.
    list_keys(web1, 3, 2223, "--peer").success();
    network.power_off(keys3, 3);
    wait::eventually("web1 is removed", || {
        keys1.run("hsm setup --remove-proxy web1").stderr.contains("NOT locked out everywhere")
    });
    network.power_on(keys3, 3);
    wait::eventually("keys3 refuses web1", || {
        let output = list_keys(web1, 3, 2223, "--peer");
        assert_ne!(output.code, Some(0));
        output.stderr.contains("this machine was removed")
    });

    // The old backup is newer than the removal, but its saved configuration is older.
    for (keys, number) in [(keys1, 1), (keys2, 2), (keys3, 3)] {
        network.power_off(keys, number);
    }
    let restored = &network.boot_keys(4);
    let _log = LogOnFailure(restored);
    copy(keys1, "backup.age saved.tar.gz identity.txt unused.join", restored);
    let restore = format!("hsm {AS_ADMIN} setup --engines-only --restore backup.age");
    let restore = format!("{restore} --identity identity.txt");
    assert_fails(&restored.run(&restore), 2, "add --saved");
    let output = restored.run(&format!("{restore} --saved saved.tar.gz"));
    assert!(output.stderr.contains("web2 was removed, and stays out"), "{output:?}");
    assert!(output.success().ends_with("admitted web machines: unused, web1\n"));
    assert_refused(web2, &[4]);

    // A join file of 0.7.0 still works, and so does a new one in its place.
    restored.run("sed -i s/keys1/keys4/g unused.join /etc/hsm-engine/setup.toml").success();
    let web3 = &network.boot_web(3);
    copy(restored, "unused.join", web3);
    copy(web1, ANSWERS, web3);
    web3.run(&format!("{SETUP} --join unused.join")).success();
    add_proxy(restored, "web3", web3);
    web3.run(&format!("{SETUP} --join web3.join")).success();
    assert!(serves(web3));
}
