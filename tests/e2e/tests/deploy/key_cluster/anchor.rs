//! Replaces the P-256 trust anchor of two key machines while their web machines serve.

use hsm_e2e::{CommandOutput, Machine, wait};

use super::network::{
    AS_ADMIN, Network, add_machine, assert_no_loss, await_discovery, hand_over, join_command,
    join_web_machine, serves,
};
use super::repeat_with_kills;
use crate::acme::LogOnFailure;
use crate::key_machine::{add_proxy, copy};
use crate::setup::{ANSWERS, ENGINE, PROXY, SETUP, assert_fails, read, write};

const ANCHOR: &str = "/etc/hsm-engine/trust-anchor.pem";
pub(super) const REMOTE: &str = "/etc/hsm-proxy/remote";

/// Makes a new connection to keysN with the files in `directory`.
pub(super) fn connect(web: &Machine, directory: &str, number: u8) -> CommandOutput {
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
#[ignore = "variant of gets_a_new_anchor_under_load; \
            slow; needs privileged, systemd, iproute2, etcd"]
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

    // Both machines are in the state that an interrupted upgrade leaves: nothing else is missing.
    for (keys, setup) in [(keys1, SETUP), (keys2, "hsm setup")] {
        let output = keys.run(&format!("{setup} --engines-only"));
        assert!(output.stderr.contains("need no rollback"), "{output:?}");
        assert!(!output.stderr.contains("replacing"), "{output:?}");
    }

    // Without the admin's password, setup only says what is left.
    let output = keys2.run("hsm setup --engines-only");
    assert!(output.code == Some(0) && output.stderr.contains("NOT replaced yet"), "{output:?}");

    assert_no_loss(&[web1, web2], || {
        replace_with_interruptions(&[keys1, keys2], web1, web2);
        // The running proxies must connect again.
        keys1.run("systemctl restart hsm-engine").success();
        keys1.await_engines();
        keys2.run("systemctl restart hsm-engine").success();
        keys2.await_engines();
        // systemd has not started the process that this restart stops.
        hand_over(web2);
        web2.run("systemctl restart hsm-proxy").success();
    });

    network.power_off(keys1, 1);
    network.power_off(keys2, 2);
    let restored = &network.boot_keys(4);
    let _log = LogOnFailure(restored);
    restore_from_the_middle(keys1, restored, web1, web2);
}

/// Replaces the anchor of keys1, keys2 and so on, and kills setup after each step. Leaves
/// `backup.age` on keys1, from when web1 had its new certificate and web2 did not.
fn replace_with_interruptions(keys: &[&Machine], web1: &Machine, web2: &Machine) {
    let first = keys[0];
    let last = keys[keys.len() - 1];
    let numbers = || (1..).take(keys.len());
    let old_anchor = read(first, ANCHOR);
    first.run("rm web1.join web2.join").success();
    web2.run(&format!("cp -r {REMOTE} old")).success();
    let advance = &format!("{SETUP} --engines-only");
    let assert_both_connect = || {
        for number in numbers() {
            connect(web1, REMOTE, number).success();
            connect(web2, REMOTE, number).success();
        }
    };
    assert!(repeat_with_kills(first, advance, "admitted web machines", assert_both_connect) > 1);
    assert!(first.run(advance).stderr.contains("P-256 trust anchor, for web1, web2."));

    // Every key machine knows the new anchor, and a lost join file can be made again.
    last.run("hsm setup --add-proxy web1 --out lost.join").success();
    add_proxy(last, "web1", web1);
    assert!(read(last, ANCHOR) == read(first, ANCHOR) && read(first, ANCHOR) != old_anchor);
    assert!(first.run(advance).stderr.contains("for web1, web2."), "a file is not enough");
    let join = &format!("{SETUP} --join web1.join");
    // On a busy machine, a run may complete further steps before the signal arrives.
    assert!(repeat_with_kills(web1, join, "https://www.example.org", || {}) > 1);
    assert_both_connect();
    copy(last, "lost.join", web1);
    assert_fails(&web1.run(&format!("{SETUP} --join lost.join")), 69, "does not admit");
    assert_fails(&first.run("hsm setup --add-proxy web1 --out x"), 1, "already admitted");
    assert!(first.run(advance).stderr.contains("P-256 trust anchor, for web2."));
    first.run(&format!("hsm --user admin {AS_ADMIN} backup create")).success();
    first.run("cp $(ls /var/lib/hsm-engine/backups/hsm-*.age | tail -1) backup.age").success();

    add_proxy(first, "web2", web2);
    web2.run(&format!("{SETUP} --join web2.join")).success();
    connect(web2, "old", 1).success();
    repeat_with_kills(first, advance, "admitted web machines", assert_both_connect);
    assert!(!first.run(advance).stderr.contains("P-256"));
    for number in numbers() {
        assert_fails(&connect(web2, "old", number), 69, "--tls-ca");
    }
}

/// Restores the backup of [`replace_with_interruptions`] on keys4, moves the web machines there,
/// and completes the replacement again.
fn restore_from_the_middle(keys1: &Machine, keys4: &Machine, web1: &Machine, web2: &Machine) {
    copy(keys1, "backup.age identity.txt", keys4);
    let recipient = keys1.run(&format!("grep -o 'age1[a-z0-9]*' {ENGINE}")).success();
    let answers = format!(
        "address = 'keys4.example.org'\nadmin-password-file = '/root/admin.password'\n\
         backup-recipient = '{}'\n",
        recipient.trim()
    );
    write(keys4, ANSWERS, &answers);
    let advance = &format!("{SETUP} --engines-only");
    keys4.run(&format!("{advance} --restore backup.age --identity identity.txt")).success();
    connect(web1, REMOTE, 4).success();
    connect(web2, "old", 4).success();
    // The backup lacks the certificate that web2 got later.
    assert_fails(&connect(web2, REMOTE, 4), 69, "removed");
    add_proxy(keys4, "web2", web2);
    for web in [web1, web2] {
        web.run(&format!("sed -i s/keys1/keys4/g {PROXY} && systemctl restart hsm-proxy"))
            .success();
    }
    web2.run(&format!("{SETUP} --join web2.join")).success();
    assert!(keys4.run(advance).stderr.contains("trust anchor is replaced"));
    assert_fails(&connect(web2, "old", 4), 69, "--tls-ca");
    wait::eventually("both serve", || serves(web1) && serves(web2));
}
