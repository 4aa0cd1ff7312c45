//! Replaces the P-256 trust anchor of two key machines while their web machines serve.

use hsm_e2e::{CommandOutput, Machine, wait};

use super::network::{
    AS_ADMIN, Network, add_machine, assert_no_loss, await_discovery, join_command,
    join_web_machine, serves,
};
use super::repeat_with_kills;
use crate::acme::LogOnFailure;
use crate::key_machine::{add_proxy, copy};
use crate::setup::{SETUP, assert_fails, read};

const ANCHOR: &str = "/etc/hsm-engine/trust-anchor.pem";
const REMOTE: &str = "/etc/hsm-proxy/remote";

/// Makes a new connection to keysN with the files in `directory`.
fn connect(web: &Machine, directory: &str, number: u8) -> CommandOutput {
    web.run(&format!(
        "cd {directory}; hsm --engine tcp://keys{number}.example.org:2223 --tls-name hsm.internal \
         --tls-ca trust-anchor.pem --tls-certificate client.pem --tls-key client.key --timeout 5 \
         --user web --peer key list"
    ))
}

/// Gives a new key machine the keys that 0.7.0 has made.
fn install_p256_anchor(keys: &Machine) {
    let script = format!(
        "set -e; admin() {{ hsm --user admin {AS_ADMIN} \"$@\"; }}
         ca() {{ runuser -u hsm-engine -- hsm --user trust-anchor --peer cert \"$@\"; }}
         cd /run; ca trust-anchor --label old --curve p256 --cn Old >old.pem
         admin cluster csr --dns hsm.internal --key-type p256 >old.csr
         ca issue --csr old.csr --issuer old.pem --issuer-key old --days 30 >old.crt
         admin cluster set-certificate --signed-certificate old.crt --trust-anchor old.pem"
    );
    keys.run(&script).success();
}

#[test]
#[ignore = "slow; needs privileged, systemd, iproute2, etcd"]
fn the_anchor_is_replaced_under_load_with_interruptions_and_a_restore() {
    let network = &Network::new();
    let web1 = &network.web1;
    let keys1 = &network.boot_first_key_machine();
    install_p256_anchor(keys1);
    join_web_machine(keys1, "web1", web1);
    let web2 = &network.second_web_machine(keys1);
    let keys2 = &network.boot_keys(2);
    let _logs = [keys1, keys2, web1, web2].map(LogOnFailure);
    add_machine(keys1, 2, keys2);
    keys2.run(&join_command(2)).success();
    await_discovery(web1, 2);
    let old_anchor = read(keys1, ANCHOR);
    keys1.run("rm web1.join web2.join").success();
    web2.run(&format!("cp -r {REMOTE} old")).success();

    // Without the admin's password, setup only says what is left.
    let output = keys2.run("hsm setup --engines-only");
    assert!(output.code == Some(0) && output.stderr.contains("NOT replaced yet"), "{output:?}");

    let advance = &format!("{SETUP} --engines-only");
    let assert_both_connect = || {
        for (web, number) in [(web1, 1), (web1, 2), (web2, 1), (web2, 2)] {
            connect(web, REMOTE, number).success();
        }
    };
    assert_no_loss(&[web1, web2], || {
        assert!(
            repeat_with_kills(keys1, advance, "admitted web machines", assert_both_connect) > 1
        );
        assert!(keys1.run(advance).stderr.contains("P-256 trust anchor, for web1, web2."));

        // The other key machine knows the new anchor, and a lost join file can be made again.
        keys2.run("hsm setup --add-proxy web1 --out lost.join").success();
        add_proxy(keys2, "web1", web1);
        assert!(read(keys2, ANCHOR) == read(keys1, ANCHOR) && read(keys1, ANCHOR) != old_anchor);
        assert!(keys1.run(advance).stderr.contains("for web1, web2."), "a file is not enough");
        let join = &format!("{SETUP} --join web1.join");
        assert!(repeat_with_kills(web1, join, "https://www.example.org", || {}) > 3);
        assert_both_connect();
        copy(keys2, "lost.join", web1);
        assert_fails(&web1.run(&format!("{SETUP} --join lost.join")), 69, "does not admit");
        assert_fails(&keys1.run("hsm setup --add-proxy web1 --out x"), 1, "already admitted");
        assert!(keys1.run(advance).stderr.contains("P-256 trust anchor, for web2."));
        keys1.run(&format!("hsm --user admin {AS_ADMIN} backup create")).success();
        keys1.run("cp $(ls /var/lib/hsm-engine/backups/hsm-*.age | tail -1) backup.age").success();

        add_proxy(keys1, "web2", web2);
        web2.run(&format!("{SETUP} --join web2.join")).success();
        connect(web2, "old", 1).success();
        repeat_with_kills(keys1, advance, "admitted web machines", assert_both_connect);
        assert!(!keys1.run(advance).stderr.contains("P-256"));
        for number in [1, 2] {
            assert_fails(&connect(web2, "old", number), 69, "--tls-ca");
        }
        // The running proxies must connect again.
        keys1.run("systemctl restart hsm-engine").success();
        keys1.await_engines();
        keys2.run("systemctl restart hsm-engine").success();
    });

    network.power_off(keys1, 1);
    network.power_off(keys2, 2);
    let restored = &network.boot_keys(4);
    let _log = LogOnFailure(restored);
    copy(keys1, "backup.age identity.txt", restored);
    restored.run("echo \"address = 'keys4.example.org'\" >answers.toml").success();
    let restore = "--engines-only --answers answers.toml --restore backup.age";
    restored.run(&format!("hsm {AS_ADMIN} setup {restore} --identity identity.txt")).success();
    connect(web1, REMOTE, 4).success();
    connect(web2, "old", 4).success();
    // The backup lacks the certificate that web2 got later.
    assert_fails(&connect(web2, REMOTE, 4), 69, "removed");
    add_proxy(restored, "web2", web2);
    web2.run("sed -i s/keys1/keys4/g /etc/hsm-proxy/hsm-proxy.toml && systemctl restart hsm-proxy")
        .success();
    web2.run(&format!("{SETUP} --join web2.join")).success();
    wait::eventually("web2 serves", || serves(web2));
}
