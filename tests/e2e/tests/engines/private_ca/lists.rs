//! Revocations survive imports, lost records, growth and commands on the CA's key.

use std::fs;

use hsm_e2e::{Installation, InstallationOptions, tool};
use serde_json::{Value, json};

use super::{ISSUER, VERIFY, approve, cluster, commands, field, is_revoked, under_an_offline_root};
use crate::approvers;

const PUBLISH: &str = "cert crl $CA --out ca.crl --force";

#[track_caller]
pub(super) fn shell(cluster: &Installation, script: &str) -> String {
    cluster.shell(&format!("set -e; CA='{ISSUER}'; {script}")).success()
}

#[track_caller]
pub(super) fn hsm(cluster: &Installation, line: &str) -> Value {
    let output = shell(cluster, &format!("hsm --output json {line}"));
    serde_json::from_str::<Value>(&output).unwrap()["data"].take()
}

#[track_caller]
pub(super) fn assert_refused(cluster: &Installation, line: &str, text: &str) {
    let output = cluster.hsm(&line.replace("$CA", ISSUER));
    assert!(output.code != Some(0) && output.stderr.contains(text), "{line}: {output:?}");
}

/// Replaces `ca.crl`, and returns the numbers of all, added and removed entries.
#[track_caller]
fn publish(cluster: &Installation) -> [u64; 3] {
    let list = hsm(cluster, PUBLISH);
    ["revoked", "added", "removed"].map(|name| list[name].as_u64().unwrap())
}

/// Returns OpenSSL's description of a list's entries.
fn entries(cluster: &Installation, file: &str) -> String {
    let text = shell(cluster, &format!("openssl crl -in {file} -noout -text > text; cat text"));
    let entries = text.split_once("Revoked Certificates:").unwrap().1;
    entries.split_once("Signature Algorithm").unwrap().0.to_owned()
}

/// Creates an Ed25519 CA with OpenSSL, and its list `old.crl` with a number of 128 bits.
fn outside_ca(cluster: &Installation, revocations: usize) {
    let reasons = ["", ",superseded", ",keyTime,20240101000000Z"].iter().cycle();
    let row =
        |(n, reason)| format!("R\t490101000000Z\t250101000000Z{reason}\t40{n:038X}\tx\t/CN=x\n");
    let index: String = (0..revocations).zip(reasons).map(row).collect();
    fs::write(cluster.path("index"), index).unwrap();
    fs::write(cluster.path("ca.cnf"), "[old]\ndatabase=index\ncrlnumber=number\n").unwrap();
    shell(
        cluster,
        "echo AA0000000000000000000000000000FF > number
         openssl req -x509 -newkey ed25519 -nodes -subj /CN=Old -keyout ca.key -out ca.pem
         openssl ca -config ca.cnf -name old -gencrl -crldays 1 -md default -keyfile ca.key \
           -cert ca.pem -out old.crl",
    );
}

#[test]
#[ignore = "needs easy-rsa"]
fn an_easy_rsa_ca_moves_in_with_its_revocations() {
    let cluster = &cluster();
    cluster.with_password("ca", "login").success();
    let program = tool::require("/usr/share/easy-rsa/easyrsa");
    std::os::unix::fs::symlink(program, cluster.path("easyrsa")).unwrap();
    shell(
        cluster,
        "export EASYRSA_BATCH=1
         ./easyrsa init-pki; ./easyrsa build-ca nopass; cp pki/ca.crt root.pem
         for name in ann ben; do ./easyrsa build-client-full $name nopass; done
         cp pki/issued/*.crt .; ./easyrsa revoke ann keyCompromise",
    );
    let steps = commands("## Move a CA in");
    let run = |line: &String| shell(cluster, &format!("{line} 2>&1"));
    assert!(steps.iter().map(run).collect::<String>().contains("this list may be incomplete"));
    assert_eq!(entries(cluster, "clients.crl"), entries(cluster, "pki/crl.pem"));
    let options = "-crl_check -CRLfile clients.crl";
    let revoked = || ["ann.crt", "ben.crt"].map(|file| is_revoked(cluster, options, file));
    assert_eq!(revoked(), [true, false]);
    hsm(cluster, "cert ca-init --key clients --renew root.pem --days 5000 --out root.pem --force");
    assert_eq!(revoked(), [true, false]);
    assert_refused(cluster, "key delete clients --yes", "--abandon-certificates");

    hsm(cluster, "cert revoke --file pki/issued/ben.crt --issuer root.pem --issuer-key clients");
    assert!(!run(steps.last().unwrap()).contains("warning"));
    assert_eq!(revoked(), [true, true]);
}

#[test]
fn an_ed25519_ca_lists_ten_thousand_revocations() {
    let cluster = &cluster();
    cluster.with_password("ca", "login").success();
    outside_ca(cluster, 10_000);
    shell(cluster, "openssl crl -in old.crl -outform DER -out old.der");
    hsm(cluster, "key import --label ca --file ca.key");
    assert_eq!(hsm(cluster, "cert import-crl $CA --file old.der")["imported"], 10_000);
    assert_eq!(publish(cluster), [10_000, 10_000, 0]);
    assert!(entries(cluster, "ca.crl") == entries(cluster, "old.crl"));
    let text = shell(cluster, "openssl crl -in ca.crl -CAfile ca.pem -noout -crlnumber 2>&1");
    assert!(
        text.contains("verify OK") && text.contains("AA000000000000000000000000000100"),
        "{text}"
    );
}

#[test]
fn approvers_see_a_long_list_with_the_entries_of_the_replaced_file() {
    let cluster = &cluster();
    for name in ["qa", "security"] {
        approvers::create(cluster, name, "crypto-user");
    }
    cluster.with_password("ca", "login").success();
    outside_ca(cluster, 1500);
    hsm(
        cluster,
        "--user ca key import --label ca --file ca.key --share-with qa,security \
         --quorum-usage 2 --quorum-management 2",
    );
    let before = entries(cluster, "old.crl");
    let line = format!("hsm --user ca cert crl {ISSUER} --out old.crl --force");
    let token = approve(cluster, &line);
    assert_eq!(
        [field(&token, "operation: "), field(&token, "entries: ")],
        ["SignUploaded", "1500"]
    );
    assert!(token.contains("reason: KeyCompromise, invalid-since: 2024-01-01T"), "{token}");
    shell(cluster, &line);
    assert!(entries(cluster, "old.crl") == before);
    assert!(field(&token, "removed-entries: ").starts_with("UNKNOWN"));

    let serial = format!("40{:038x}", 1400);
    hsm(cluster, &format!("--user ca cert unrevoke $CA --serial {serial}"));
    let token = approve(cluster, &line);
    assert_eq!([field(&token, "removed-entries: "), field(&token, "REMOVED: ")], ["1", &serial]);
    shell(cluster, &line);
}

#[test]
fn no_approved_list_removes_an_entry_unseen() {
    let cluster = &cluster();
    for name in ["qa", "security"] {
        approvers::create(cluster, name, "crypto-user");
    }
    cluster.with_password("ca", "login").success();
    outside_ca(cluster, 0);
    hsm(
        cluster,
        "--user ca key import --label ca --file ca.key --share-with qa,security \
         --quorum-usage 2",
    );
    let propose = |line: &str| {
        let token = approve(cluster, line);
        field(&token, "removed-entries: ").to_owned()
    };
    let [early, full, late] =
        [1, 2, 3].map(|days| format!("hsm --user ca cert crl {ISSUER} --days {days}"));
    propose(&early);
    hsm(cluster, "--user ca cert revoke $CA --serial 01 --unknown");
    propose(&full);
    shell(cluster, &full);
    forget_ca(cluster);
    let refused = cluster.shell(&early);
    assert!(refused.stderr.contains("its token does not show"), "{refused:?}");
    assert_eq!(propose(&late), "1");
    shell(cluster, &late);
    assert_eq!(propose(&full), "0");

    let renew = "hsm --user ca cert ca-init --key ca --renew ca.pem";
    approve(cluster, renew);
    shell(cluster, renew);
}

#[test]
fn a_renewed_ca_keeps_what_another_program_gave_it() {
    let cluster = &under_an_offline_root();
    hsm(cluster, "key import --label root --file root.key");
    assert!(shell(cluster, "hsm cert ca-init --key root --cn Root 2>&1").contains("--renew"));
    assert_refused(cluster, "cert ca-init --key ca --renew ca.pem", "not a root");
    assert_refused(cluster, "cert ca-init --key ca --renew root.pem", "public keys differ");
    publish(cluster);
    for (name, options) in [("root", ""), ("ca", "--issuer root.pem --issuer-key root")] {
        let show = format!("openssl x509 -in {name}.pem -noout");
        let content = format!("{show} -text -certopt no_serial,no_validity,no_sigdump");
        let before = shell(cluster, &content);
        let files = format!("--renew {name}.pem --out {name}.pem --force");
        hsm(cluster, &format!("cert ca-init --key {name} {files} {options}"));
        assert_eq!(shell(cluster, &content), before);
        shell(cluster, &format!("{show} -checkend {}", 1800 * 86_400));
        assert!(!is_revoked(cluster, VERIFY, "0.pem"));
    }
}

#[test]
fn importing_an_empty_list_protects_the_key() {
    let cluster = &cluster();
    cluster.with_password("ca", "login").success();
    outside_ca(cluster, 0);
    hsm(cluster, "key import --label ca --file ca.key");
    hsm(cluster, "cert import-crl $CA --file old.crl");
    assert_refused(cluster, "key delete ca --yes", "--abandon-certificates");
}

#[test]
fn revocations_take_no_room_from_other_users() {
    let cluster = &with_root("max-objects = 4\nmax-user-objects = 2\n");
    let create = |label| format!("object create --label {label} --file ca.pem");
    // The record that guards the CA's key is the user's first object.
    for label in ["b", "revoked:c", "crl:d"] {
        hsm(cluster, &create(label));
    }
    assert_refused(cluster, &create("revoked:e"), "limit for revocations");
    for label in ["a", "b", "revoked:c", "crl:d"] {
        cluster.json("web", &create(label));
    }
}

#[test]
#[ignore = "needs pypi"]
fn pkilint_finds_nothing_in_revocation_lists() {
    let lint = tool::from_environment("pypi", "lint_crl");
    let cluster = &under_an_offline_root();
    let reasons = "unspecified key-compromise affiliation-changed superseded \
                   cessation-of-operation certificate-hold privilege-withdrawn ca-compromise";
    for count in [0, 8] {
        for (n, reason) in reasons.split(' ').take(count).enumerate() {
            hsm(cluster, &format!("cert revoke $CA --serial f{n} --unknown --reason {reason}"));
        }
        assert_eq!(publish(cluster)[0], count as u64);
        let line = format!("{} lint -t CRL -p PKIX -s INFO ca.crl", lint.display());
        assert_eq!(shell(cluster, &line).trim(), "");
    }
}

#[test]
fn a_revocation_is_undone_only_on_purpose() {
    let cluster = &under_an_offline_root();
    let revoke = || hsm(cluster, "cert revoke $CA --file 0.pem");
    let serial = revoke()["serial"].clone();
    assert_eq!(publish(cluster), [1, 1, 0]);
    let objects = shell(cluster, "hsm object list");
    let label = objects.split('"').find(|it| it.starts_with("revoked:")).unwrap();
    assert_refused(cluster, &format!("object delete {label} --yes"), "cert unrevoke");
    hsm(cluster, &format!("object delete {label} --yes --forget-revocations"));
    assert_eq!(publish(cluster), [1, 0, 0]);
    assert!(is_revoked(cluster, VERIFY, "0.pem"));

    shell(cluster, &format!("cp ca.crl old.crl; hsm cert unrevoke $CA --serial 00:{serial}"));
    assert_eq!(hsm(cluster, "cert import-crl $CA --file old.crl")["undone"], 1);
    assert_eq!(publish(cluster), [0, 0, 1]);
    // OpenSSL chooses a list by its date.
    assert!(!is_revoked(cluster, &format!("-CRLfile old.crl {VERIFY}"), "0.pem"));
    let first = revoke();
    hsm(cluster, &format!("cert revoke $CA --serial {serial} --reason key-compromise"));
    let repeated = revoke();
    assert!(
        repeated["reason"] == "key-compromise" && repeated["revoked_at"] == first["revoked_at"]
    );
    assert_eq!(publish(cluster), [1, 1, 0]);
    for (action, count) in [("RevokeCertificate", 4), ("UnrevokeCertificate", 1)] {
        let export =
            format!("hsm audit export --dir state/audit --format jsonl --operation {action}");
        assert_eq!(shell(cluster, &export).matches(serial.as_str().unwrap()).count(), count);
    }

    shell(cluster, "sed -i 3d ca.crl");
    assert_refused(cluster, PUBLISH, "could drop revocations");
    assert_refused(cluster, "cert unrevoke $CA --serial 01", "no record");
    assert_refused(cluster, "cert revoke $CA --unknown --serial 0x1", "not hexadecimal");
    assert_refused(cluster, &format!("cert revoke $CA --unknown --serial 8{:039}", 0), "20 bytes");
}

#[test]
fn a_later_compromise_replaces_a_hold() {
    let cluster = &cluster();
    cluster.with_password("ca", "login").success();
    outside_ca(cluster, 0);
    hsm(cluster, "key import --label ca --file ca.key");
    let import = |reason: &str| {
        let row =
            |serial| format!("R\t490101000000Z\t250101000000Z,{reason}\t{serial}\tx\t/CN=x\n");
        fs::write(cluster.path("index"), ["03", "04"].map(row).concat()).unwrap();
        shell(
            cluster,
            "openssl ca -config ca.cnf -name old -gencrl -crldays 1 -md default -keyfile ca.key \
             -cert ca.pem -out old.crl",
        );
        hsm(cluster, "cert import-crl $CA --file old.crl")["imported"].clone()
    };
    let compromised = || {
        publish(cluster);
        entries(cluster, "ca.crl").matches("Key Compromise").count()
    };
    assert_eq!(import("certificateHold"), 2);
    hsm(cluster, "cert unrevoke $CA --serial 04");
    assert_eq!(import("cessationOfOperation"), 2);
    assert_eq!(import("keyCompromise"), 2);
    assert_eq!(import("keyTime,20241201000000Z"), 2, "it adds an invalidity date");
    for reason in ["certificateHold", "cessationOfOperation", "keyCompromise"] {
        assert_eq!(import(reason), 0, "{reason}");
    }
    assert_eq!(compromised(), 2);
    hsm(cluster, "cert revoke $CA --serial 03 --reason superseded");
    assert_eq!(compromised(), 2);
    hsm(cluster, "cert unrevoke $CA --serial 03");
    assert_eq!(compromised(), 1);

    // The published compromise is graver than the hold that is undone.
    hsm(cluster, "cert revoke $CA --serial 04 --reason certificate-hold");
    let undo = format!("hsm cert unrevoke $CA --serial 04 2>&1; hsm {PUBLISH} 2>&1");
    let output = shell(cluster, &undo);
    assert!(output.contains("repeat both") && output.contains("stay revoked: 04"), "{output}");
    assert!(shell(cluster, &undo).contains("0 revoked"));
}

#[test]
fn a_list_keeps_its_link_and_its_encoding() {
    let cluster = &with_root("");
    hsm(cluster, ISSUE);
    shell(cluster, "mkdir www; ln -s www/current ca.crl; ln -s list www/current");
    publish(cluster);
    assert!(!is_revoked(cluster, "-crl_check -CRLfile www/list", "ann.pem"));
    shell(cluster, "openssl crl -in www/list -outform DER -out der; mv der www/list");
    hsm(cluster, "cert revoke $CA --file ann.pem");
    shell(cluster, &format!("umask 077; hsm {PUBLISH}; test -L ca.crl; test -L www/current"));
    assert_eq!(shell(cluster, "stat -c %a www/list"), "644\n");
    shell(cluster, "openssl asn1parse -inform DER -in www/list -noout");
    shell(cluster, "openssl crl -inform DER -in www/list -out list.pem");
    assert!(is_revoked(cluster, "-crl_check -CRLfile list.pem", "ann.pem"));

    // A secret also follows the link, and the target is no longer public.
    hsm(cluster, "key generate-symmetric aes --label aes --usage encrypt");
    hsm(cluster, "crypto encrypt --key aes --data-file ca.pem --out encrypted");
    hsm(cluster, "crypto decrypt --key aes --data-file encrypted --out ca.crl --force");
    assert_eq!(shell(cluster, "cmp ca.pem www/list; test -L ca.crl; stat -c %a www/list"), "600\n");
}

#[test]
fn a_replaced_certificate_or_list_keeps_its_owner_and_mode() {
    let cluster = &with_root("");
    hsm(cluster, ISSUE);
    shell(cluster, &format!("umask 077; hsm {PUBLISH}"));
    assert_eq!(shell(cluster, "stat -c %a ca.crl"), "644\n");
    // Only root can give a file away.
    shell(cluster, "chmod 644 ann.pem; chmod 640 ca.crl; chown 1:2 ann.pem ca.crl || true");
    let stat = "stat -c '%a %u %g' ann.pem ca.crl";
    let before = shell(cluster, stat);
    let certificate = shell(cluster, "cat ann.pem");
    shell(cluster, &format!("umask 077; hsm {ISSUE}; hsm {PUBLISH}"));
    assert_eq!(shell(cluster, stat), before);
    assert_ne!(shell(cluster, "cat ann.pem"), certificate);
}

#[test]
fn concurrent_revocations_and_lists_all_succeed() {
    const PAIRS: u16 = 24;
    let cluster = &with_root("");
    std::thread::scope(|scope| {
        for n in 1..=PAIRS {
            scope.spawn(move || {
                for line in [&format!("cert revoke $CA --serial {n} --unknown"), PUBLISH] {
                    let mut command = cluster.hsm_at(&[n % 2], &line.replace("$CA", ISSUER));
                    hsm_e2e::run(&mut command).success();
                }
            });
        }
    });
    assert_eq!(entries(cluster, "ca.crl").matches("Serial Number").count(), usize::from(PAIRS));
}

/// Creates a root with the key `ca`, and a client's request.
pub(super) fn with_root(configuration: &str) -> Installation {
    let cluster = Installation::start(InstallationOptions { configuration, ..Default::default() });
    cluster.initialize();
    cluster.with_password("ca", "login").success();
    shell(
        &cluster,
        "hsm key generate-asymmetric-pair ec --curve p256 --label ca
         hsm cert ca-init --key ca --cn 'A root' --out ca.pem; cp ca.pem root.pem
         hsm cert client-request --cn ann --key-out ann.key --out ann.csr",
    );
    cluster
}

pub(super) const ISSUE: &str = "cert issue-client $CA --csr ann.csr --out ann.pem --force";

#[test]
fn records_and_lists_belong_to_a_name_and_a_key() {
    let cluster = &with_root("");
    hsm(cluster, ISSUE);
    hsm(cluster, "cert revoke $CA --serial 1 --unknown");
    publish(cluster);
    let slow_clock = format!("{VERIFY} -attime $(($(date +%s) - 600))");
    assert!(!is_revoked(cluster, &slow_clock, "ann.pem"));
    hsm(cluster, "key generate-asymmetric-pair ec --curve p256 --label new");
    for (key, name, known) in [("new", "A root", 0), ("ca", "Other", 0), ("ca", "a ROOT", 2)] {
        hsm(cluster, &format!("cert ca-init --key {key} --cn '{name}' --out other.pem --force"));
        let other = format!("--issuer other.pem --issuer-key {key}");
        let listed = hsm(cluster, &format!("cert list {other}"));
        assert_eq!(listed["certificates"].as_array().unwrap().len(), known);
        for command in ["import-crl --file ca.crl", "crl --out ca.crl --force"] {
            let output = cluster.hsm(&format!("cert {command} {other}"));
            assert_eq!(output.code, Some(if known == 0 { 65 } else { 0 }), "{output:?}");
        }
    }

    let key = hsm(cluster, "key share ca --with web");
    let shared = format!("--issuer ca.pem --issuer-key id:{}", key["id"].as_str().unwrap());
    assert_eq!(cluster.json("web", &ISSUE.replace("$CA", &shared))["recorded"], false);
}

#[test]
fn the_key_of_a_ca_in_use_is_only_abandoned_explicitly() {
    let cluster = &with_root("");
    let commands = [
        "rotate",
        "rotate --keep",
        "delete --yes",
        "schedule-deletion",
        "set-attribute --off sign",
    ];
    for (n, command) in commands.iter().enumerate() {
        hsm(cluster, &format!("key generate-asymmetric-pair ed25519 --label k{n}"));
        hsm(cluster, &format!("cert ca-init --key k{n} --cn Root --out k{n}.pem"));
        hsm(cluster, &ISSUE.replace("$CA", &format!("--issuer k{n}.pem --issuer-key k{n}")));
        assert_refused(cluster, &format!("key {command} k{n}"), "--abandon-certificates");
        hsm(cluster, &format!("key {command} k{n} --abandon-certificates"));
    }
    // The first key could be enabled again, but the second has nothing left to lose.
    assert_refused(cluster, "key delete k3 --yes", "--abandon-certificates");
    hsm(cluster, "key delete k4 --yes");
    // Earlier releases left only records of certificates.
    forget_ca(cluster);
    add_released_record(cluster, "issued", "01", EXPIRED);
    hsm(cluster, "key delete ca --yes");
}

/// Deletes all records, as if no `hsm` had used the CA yet.
pub(super) fn forget_ca(cluster: &Installation) {
    for object in hsm(cluster, "--user ca object list")["objects"].as_array().unwrap() {
        let id = &object["id"];
        hsm(cluster, &format!("--user ca object delete {id} --yes --forget-revocations"));
    }
}

const EXPIRED: u64 = 1_600_000_000_000;
const UNEXPIRED: u64 = 4_000_000_000_000;

/// Stores a record of the key `ca` in the format of 0.4.0.
fn add_released_record(cluster: &Installation, kind: &str, serial: &str, not_after: u64) {
    let revoked_at = (kind == "revoked").then_some(1_500_000_000_000_u64);
    let record = json!({
        "names": [], "not_after": not_after, "revoked_at": revoked_at, "serial": serial,
        "subject": "CN=old",
    });
    fs::write(cluster.path("record"), record.to_string()).unwrap();
    let script = format!(
        "id={kind}:$(hsm key public ca | openssl pkey -pubin -outform DER | sha256sum | cut -c-32)
         hsm object create --class data --file record --label $id:{serial} \
           --id $(printf $id | od -An -v -tx1 | tr -d ' \\n')"
    );
    shell(cluster, &script);
}

#[test]
fn released_ca_records_still_open() {
    let cluster = &with_root("");
    forget_ca(cluster);
    add_released_record(cluster, "issued", "01", UNEXPIRED);
    assert_refused(cluster, "key rotate ca", "--abandon-certificates");
    add_released_record(cluster, "revoked", "02", UNEXPIRED);
    add_released_record(cluster, "revoked", "03", EXPIRED);
    assert_eq!(publish(cluster), [1, 1, 0]);
    assert!(entries(cluster, "ca.crl").contains("Serial Number: 02"));
    assert_eq!(hsm(cluster, "cert revoke $CA --serial 01")["subject"], "CN=old");
    assert_eq!(hsm(cluster, "cert unrevoke $CA --serial 02")["state"], "valid");
    assert_eq!(publish(cluster), [1, 1, 1]);
}

#[test]
fn issuing_leaves_room_for_revocations_and_other_users() {
    let cluster = &with_root("max-objects = 4\n");
    for serial in ["01", "02"] {
        add_released_record(cluster, "issued", serial, EXPIRED);
    }
    for is_recorded in [true, true, false] {
        assert_eq!(hsm(cluster, ISSUE)["recorded"], is_recorded);
    }
    cluster.json("web", "object create --label root --file ca.pem");
    assert_refused(cluster, "object create --label root --file ca.pem", "which is the limit");
    hsm(cluster, "cert revoke $CA --file ann.pem");
    publish(cluster);
    assert!(is_revoked(cluster, VERIFY, "ann.pem"));
    hsm(cluster, "cert revoke $CA --serial 01 --unknown");
    hsm(cluster, "cert revoke $CA --serial 02 --unknown");
    hsm(cluster, "cert revoke $CA --serial 03 --unknown");
    assert_refused(cluster, "cert revoke $CA --serial 04 --unknown", "limit for revocations");
    assert_eq!(publish(cluster), [4, 3, 0]);
    cluster.json("web", "object create --label revoked:other --file ca.pem");
}
