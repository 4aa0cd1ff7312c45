//! An intruder has the password of a CA's user. The operator follows the manual and the report.

use std::fs;

use hsm_e2e::wait;

use super::{Deployment, HOSTS, commands};

const CA: &str = "--issuer clients.pem --issuer-key clients";

/// The clients that the intruder admits: with a record, through a new intermediate, from the root
/// without a record, and by undoing a revocation.
const INTRUDERS: [&str; 4] = ["eve", "mallory", "trudy", "ann"];
const HONEST: [&str; 2] = ["ben", "cat"];

/// Checks that the proxy and OpenSSL agree about these clients.
#[track_caller]
fn assert_admitted(deployment: &Deployment, trust: [&str; 2], names: &[&str], expected: bool) {
    let [ca, lists] = trust;
    for name in names {
        let verified = deployment.cluster.shell(&format!(
            "openssl verify -purpose sslclient -crl_check_all -CAfile {ca} -CRLfile {lists} \
             -untrusted {name}.pem {name}.pem"
        ));
        assert_eq!(verified.code == Some(0), expected, "{name}: {verified:?}");
        let client = deployment.client(&format!("{name}.pem"), &format!("{name}.key"));
        assert_eq!(deployment.connect(&client, HOSTS[0]).is_served(), expected, "{name}");
    }
}

/// The last command plants a damaged record, with the id `crl:state`.
fn break_in(deployment: &Deployment) {
    let script = format!(
        "set -e; root='--issuer root.pem --issuer-key root'
         hsm cert issue-client --csr eve.csr {CA} --out eve.pem
         hsm key generate-asymmetric-pair ec --curve p256 --label planted
         hsm cert ca-init --key planted --cn Planted $root --out planted.pem
         planted='--issuer planted.pem --issuer-key planted'
         hsm cert issue-client --csr mallory.csr $planted --out mallory.pem
         hsm cert crl $planted --out planted.crl
         hsm cert issue-client --csr trudy.csr $root --out trudy.pem
         serial() {{ openssl x509 -in $1 -noout -serial | cut -d= -f2; }}
         record=$(hsm object list | grep -i $(serial trudy.pem) | cut -d'\"' -f2)
         hsm object delete $record --yes
         hsm cert unrevoke --serial $(serial ann.pem) {CA}
         hsm cert crl {CA} --out clients.crl --force
         cat root.crl clients.crl planted.crl >lists
         hsm object create --class data --label notes --id 63726c3a7374617465 --file eve.csr"
    );
    deployment.cluster.shell(&script).success();
}

#[test]
fn the_printed_recovery_steps_lock_an_intruder_out_of_a_ca() {
    let mut deployment = Deployment::with_intermediate();
    let script = format!(
        "set -e
         for name in ben cat eve mallory trudy; do
           hsm cert client-request --cn $name --key-out $name.key --out $name.csr
         done
         for name in ann ben cat; do
           hsm cert issue-client --csr $name.csr {CA} --out $name.pem
         done
         hsm cert revoke --file ann.pem --reason key-compromise {CA}
         hsm cert crl {CA} --out clients.crl --force
         mkdir etc"
    );
    deployment.cluster.shell(&script).success();
    let now = || deployment.cluster.shell("date -u +%FT%TZ").success().trim().to_owned();
    let before = now();
    wait::eventually("the next second", || now() != before);
    let since = now();
    break_in(&deployment);
    deployment.configure(&["root.pem"], &["lists"]);
    assert_admitted(&deployment, ["root.pem", "lists"], &INTRUDERS, true);
    let returning = deployment.client("eve.pem", "eve.key");
    let mut open = deployment.connect(&returning, HOSTS[0]);
    assert!(open.is_served());

    let mut report = String::new();
    for line in commands("## Recover a CA after a break-in") {
        let line = line.replace("--user admin", "--user alice --password-file alice");
        report = deployment.cluster.shell(&line.replace("2026-11-25", &since)).success();
    }
    let (recent, older) = report.split_once("Older or undated").unwrap();
    let has_line = |words: [&str; 2]| recent.lines().any(|it| words.iter().all(|w| it.contains(w)));
    assert!(has_line(["a CA issued", "CN=eve"]) && has_line(["UNDONE", "CN=ann"]), "{report}");
    assert!(!report.contains(" delete "), "{report}");

    // The operator recognizes nothing that is recent, and follows the steps at the end.
    let removals = recent.lines().filter_map(|line| line.trim().strip_prefix("remove: "));
    let steps = older.split_once("This user has a CA").unwrap().1.lines();
    let steps = steps.filter_map(|line| line.strip_prefix("       "));
    deployment.cluster.shell("hsm login --user=ca --password-file new-password").success();
    let evidence = deployment.cluster.shell(&format!("hsm cert list {CA}")).success();
    let mut settings = Vec::new();
    for line in removals.chain(steps) {
        let line = line.replace("/etc/hsm-proxy/", "etc/");
        if let Some((_, file)) = line.split_once(" = ") {
            settings.push(file.trim_matches('"').to_owned());
        } else if line == "hsm-proxy reload" {
            deployment.configure(&[&settings[0]], &[&settings[1]]);
        } else if line.contains("CLIENT") {
            for name in HONEST {
                deployment.cluster.shell(&line.replace("CLIENT", name)).success();
                let [new, old] = ["new.pem", "pem"].map(|end| format!("{name}.{end}"));
                fs::rename(deployment.cluster.path(&new), deployment.cluster.path(&old)).unwrap();
            }
        } else {
            deployment.cluster.shell(&line).success();
        }
    }

    let trust = [settings[0].as_str(), settings[1].as_str()];
    assert_admitted(&deployment, trust, &INTRUDERS, false);
    assert_admitted(&deployment, trust, &HONEST, true);
    assert!(!open.is_served() && !deployment.connect(&returning, HOSTS[0]).is_served());
    assert_eq!(deployment.cluster.shell(&format!("hsm cert list {CA}")).success(), evidence);
    assert_eq!(deployment.findings(), [""; 0]);
}
