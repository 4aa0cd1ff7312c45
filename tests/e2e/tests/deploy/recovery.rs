//! Follows the manual from a forgotten password, and from a lost machine, back to normal operation.

use hsm_e2e::page::{self, Step};
use hsm_e2e::{Machine, wait};
use serde_json::json;

use crate::setup::{
    ANSWERS, ENGINE, PROXY, SETUP, assert_fails, assert_served, await_served, documented_answers,
    machine, read, write,
};

pub(crate) const BACKUP_PAGE: &str = include_str!("../../../../docs/backup.md");
const OPERATIONS_PAGE: &str = include_str!("../../../../docs/operations.md");
const RESTORE: &str = "## Restore a backup";
const ADMIN: &str = "hsm --user admin --password-file /root/hsm-admin.password";
const OWN_CA: &str = "/etc/hsm-proxy/ca.pem";
const SITE: &str = "www.example.org:443";

/// The password that [`Machine::follow_doc_section`] types.
pub(crate) const TYPED: &str = "correct horse battery staple";

/// The documented restore, with the files of [`save`].
pub(crate) const RESTORE_COMMAND: &str = "hsm setup --timeout 100 --restore /etc/saved/backup.age \
    --saved /etc/saved/hsm-config.tar.gz --identity /etc/saved/identity.txt";

/// Configures backups on `old` as the manual says, and copies what it says to save into
/// `/etc/saved` on `new`. `more` are further paths for the archive.
pub(crate) fn save(old: &Machine, more: &str, new: &Machine) {
    old.run("mkdir /etc/saved").success();
    let paths = format!("/var/lib/hsm-proxy {more})");
    let replacements = [
        ("identity.txt", "/etc/saved/identity.txt"),
        ("hsm-config", "/etc/saved/hsm-config"),
        ("hsm-audit", "/root/hsm-audit"),
        ("hsm --user admin", ADMIN),
        ("hsm-….age", "$(ls /var/lib/hsm-engine/backups | grep '^hsm-.*age$' | tail -1)"),
        ("/var/lib/hsm-proxy)", &paths),
    ];
    old.follow_doc_section(&[BACKUP_PAGE], "## Configure backups", &replacements);
    wait::eventually("the engines are unsealed", || {
        old.run("hsm --output json cluster info").stdout.matches("\"active\"").count() >= 2
    });
    for heading in ["## Create a backup", "## What to save"] {
        old.follow_doc_section(&[BACKUP_PAGE], heading, &replacements);
    }
    let pack = "cp $(ls /var/lib/hsm-engine/backups/hsm-*.age | tail -1) /etc/saved/backup.age && \
                cp /root/hsm-admin.password /etc/saved && tar -C /etc -c saved | base64";
    write(new, "/etc/saved.txt", &old.run(pack).success());
    new.run("base64 -d /etc/saved.txt | tar -C /etc -x").success();
}

#[test]
#[ignore = "needs privileged, systemd, iproute2, python3"]
fn a_forgotten_password_and_a_lost_second_factor_are_recovered() {
    let machine = machine();
    write(&machine, ANSWERS, &documented_answers());
    let setup = machine.run(SETUP);
    assert!(setup.stderr.contains("hsm-engine reset-admin admin"), "{setup:?}");
    setup.success();
    let register = format!(
        "umask 077; openssl genpkey -algorithm ed25519 -out /root/mfa.pem && \
         {ADMIN} user change-mfa register --key /root/mfa.pem && \
         {ADMIN} login --mfa-key /root/mfa.pem"
    );
    machine.run(&register).success();
    let as_admin = "hsm --user admin session list";
    machine.run(as_admin).success();
    let guesses = machine.run(&format!(
        "umask 077; for n in 1 2 3 4 5 6 ''; do \
         echo {TYPED}$n >/root/hsm-admin.password; {ADMIN} login; done"
    ));
    assert!(guesses.stderr.contains("too many wrong passwords"), "{guesses:?}");

    // Neither the socket nor the store is enough, and neither is the secret without the store.
    let reset = "hsm-engine reset-admin admin --new-password-file /root/hsm-admin.password";
    let wrong = format!("echo this is not the secret | {reset} --unseal-file -");
    assert_fails(&machine.run(&wrong), 70, "does not open this cluster");
    let as_proxy = "runuser -u hsm-proxy -- hsm-engine reset-admin admin --unseal-file - \
                    </etc/hsm-engine/unseal";
    assert_fails(&machine.run(as_proxy), 70, "run this as that user or as root");
    assert_fails(&machine.run("hsm-engine reset-admin web"), 70, "the admins are: admin");
    machine.run(as_admin).success();

    let pids = || machine.run("cat /run/hsm-engine/*.pid").success();
    let before = pids();
    assert!(machine.run(reset).success().contains("still need the second factor"));
    assert_fails(&machine.run(&format!("{ADMIN} login")), 77, "second factor");
    assert_eq!(machine.run(as_admin).code, Some(77));
    let options = [("reset-admin admin", "reset-admin admin --remove-second-factor")];
    machine.follow_doc_section(&[OPERATIONS_PAGE], "## A forgotten password", &options);
    assert_eq!(pids(), before);
    assert_served(&machine, OWN_CA, SITE);
    let leftovers = "find /var/lib/hsm-engine ! -user hsm-engine -o -name 'admin-reset*' -size +0";
    assert_eq!(machine.run(leftovers).success(), "");

    let verified = machine.run(&format!("{ADMIN} audit verify --live")).success();
    assert_eq!(verified.matches("AdminReset").count(), 2, "{verified}");
    assert!(verified.contains("every finished change has a recorded outcome"), "{verified}");

    machine.run("systemctl stop hsm-engine").success();
    assert_fails(&machine.run(reset), 70, "nothing was changed");
}

/// Replaces the machine's cluster while its proxy runs. The same uid needs no password.
fn restore_in_place_with_custodians(machine: &Machine) {
    machine.run("systemctl stop hsm-engine; mv /var/lib/hsm-engine /var/lib/replaced").success();
    write(machine, ENGINE, &format!("unseal = 'custodians'\n{}", read(machine, ENGINE)));
    let restore = RESTORE_COMMAND.replace("--saved /etc/saved/hsm-config.tar.gz", "");
    assert_fails(&machine.run(&restore), 1, "the custodians need new shares");
    machine.await_engines();
    let manual = "hsm backup restore /etc/saved/backup.age --identity /etc/saved/identity.txt \
                  --custodians 2/3 --share-out /root/unseal";
    machine.run(manual).success();
    wait::eventually("both engines are sealed", || {
        machine.run("hsm --output json cluster info").stdout.matches("\"sealed\"").count() >= 2
    });
    assert_fails(&machine.run(&restore), 1, "the engines are sealed");
    let shares =
        [1, 3].map(|number| machine.run(&format!("cat /root/unseal-{number}.share")).success());
    machine
        .run("for n in 1 2; do hsm cluster unseal --share-file /root/unseal-$n.share; done")
        .success();
    machine.run(&restore).success();
    assert_served(machine, OWN_CA, SITE);

    let dialogue = [
        ("Share 1 of 2", shares[0].trim()),
        ("Share 2 of 2", shares[1].trim()),
        ("New password of admin", TYPED),
        ("Once more", TYPED),
    ];
    machine.run_interactive("hsm-engine reset-admin admin", &dialogue).success();
}

#[test]
#[ignore = "needs privileged, systemd, iproute2, python3"]
fn a_blank_machine_serves_the_site_after_the_documented_restore() {
    let old = machine();
    write(&old, ANSWERS, &documented_answers());
    old.run(&format!("umask 077; echo {TYPED} >/root/hsm-admin.password; {SETUP}")).success();
    let files = "install -o hsm-proxy -m 600 /dev/null /var/lib/hsm-proxy/state && \
                 install -g hsm-proxy -m 640 /dev/null /etc/hsm-proxy/users";
    old.run(files).success();
    let new = machine();
    save(&old, "", &new);
    let old_uid = old.run("id -u hsm-proxy").success();
    let old_secret = read(&old, "/etc/hsm-engine/unseal");

    let archive = old.run("tar -tf /etc/saved/hsm-config.tar.gz").success();
    assert!(!archive.contains("unseal"), "{archive}");

    // The original is not restored over, not even with its own backup.
    old.run("rm /etc/hsm-proxy/users").success();
    assert_fails(&old.run(RESTORE_COMMAND), 1, "never replaces a cluster");
    old.run("test ! -e /etc/hsm-proxy/users").success();
    restore_in_place_with_custodians(&old);
    drop(old);

    new.run("hsm backup keygen --out /root/other.txt").success();
    let wrong = RESTORE_COMMAND.replace("/etc/saved/identity.txt", "/root/other.txt");
    assert_fails(&new.run(&wrong), 65, "not encrypted to this identity");
    new.run("! id hsm-engine && rm /usr/local/bin/hsm*").success();
    new.run(&format!("useradd --system --uid {} other", old_uid.trim())).success();

    let steps = page::steps(&[BACKUP_PAGE], RESTORE);
    assert!(steps.len() <= 5 && steps.iter().all(|step| matches!(step, Step::Command(_))));
    new.run("cp -p /etc/saved/identity.txt /root").success();
    let transcript = new.follow_doc_section(
        &[BACKUP_PAGE],
        RESTORE,
        &[
            ("hsm-….age", "/etc/saved/backup.age --timeout 100"),
            ("hsm-config", "/etc/saved/hsm-config"),
            ("identity.txt", "/root/identity.txt"),
            ("curl", &format!("curl -sS --cacert {OWN_CA}")),
        ],
    );
    assert!(transcript.ends_with("serving https://www.example.org/\na page\n"), "{transcript}");
    let uid = new.run("id -u hsm-proxy").success();
    assert_ne!(uid, old_uid);
    let allowed = format!("\nallow-uids = [{}] # hsm-proxy\n", uid.trim());
    assert!(read(&new, ENGINE).contains(&allowed));
    assert_ne!(read(&new, "/etc/hsm-engine/unseal"), old_secret);
    let owners = new.run("stat -c '%U:%G %a' /var/lib/hsm-proxy/state /etc/hsm-proxy/users");
    assert_eq!(owners.success(), "hsm-proxy:hsm-proxy 600\nroot:hsm-proxy 640\n");
    new.reboot();
    await_served(&new, OWN_CA, SITE);
    wait::eventually("backups continue", || {
        new.run("ls /var/lib/hsm-engine/backups/hsm-*.age").code == Some(0)
    });

    // A second run changes nothing, and reports a site that does not work.
    let again = new.run(&format!("{RESTORE_COMMAND} --output json")).json();
    assert_eq!((&again["data"]["made"], &again["error_code"]), (&json!([]), &json!(0)), "{again}");
    let broken = "[[site]]\nhost = 'shop.example.org'\nto = 'http://127.0.0.1:3000'\n\
                  cert = 'acme'\n[acme]\nterms-agreed = true\n\
                  directory = 'https://127.0.0.1:1/dir'\n";
    write(&new, PROXY, &(read(&new, PROXY) + broken));
    let partly = new.run(&RESTORE_COMMAND.replace("100", "3"));
    assert_fails(&partly, 1, "hsm-proxy.toml differs from the saved file, and was kept");
    let expected = "serving https://www.example.org/\nNOT serving shop.example.org: ";
    assert!(partly.stdout.starts_with(expected), "{partly:?}");
}
