//! `hsm-engine check` names the keys that are no longer recommended, until they are replaced.

use hsm_e2e::{Installation, InstallationOptions, binary, run, tool, wait};
use rustix::process::Signal;

use super::lists::{hsm, shell, with_root};
use crate::approvers;

#[test]
#[ignore = "slow"]
fn the_engines_report_ends_empty_after_its_remedies() {
    let mut cluster = with_root("");
    let check = |cluster: &Installation| {
        let arguments = ["check", "--config", "engine.toml"];
        run(&mut cluster.command(&binary("hsm-engine"), &arguments)).success()
    };
    approvers::create(&cluster, "ann", "admin");
    cluster.json("ann", "user change-mfa register --key ann.pem");
    hsm(&cluster, "--user ca key generate-asymmetric-pair ec --curve p256 --label unused");
    let report = check(&cluster);
    for text in [
        ": the CA key ca of ca (p256). See \"Replace a CA's key\"",
        ": the approval key of ann (ed25519). Register",
        ": the second factor of ann (ed25519). Register",
    ] {
        assert!(report.contains(text), "{text} is not in {report}");
    }
    cluster.stop_engines(Signal::TERM);
    assert!(check(&cluster).contains("were not checked: the engines are not running"));
    cluster.start_engines();
    let warns = || {
        let info = cluster.hsm("cluster info");
        (info.stdout + &info.stderr).contains("a private CA has a P-256")
    };
    wait::until("the engines warn", std::time::Duration::from_mins(1), || warns().then_some(()));

    shell(
        &cluster,
        "hsm --user ca key generate-asymmetric-pair ec --curve p384 --label new
         hsm --user ca cert ca-init --key new --cn New --out new.pem
         hsm --user ca key delete ca --abandon-certificates --yes
         openssl genpkey -algorithm EC -pkeyopt ec_paramgen_curve:P-384 -out strong.pem",
    );
    cluster.with_password("ann", "login --mfa-key ann.pem").success();
    cluster.json("ann", "user change-quorum token-sign register --key strong.pem");
    cluster.json("ann", "user change-mfa register --key strong.pem");
    let report = check(&cluster);
    assert!(!report.contains("recommended") && !report.contains("cluster's keys"), "{report}");
}

#[test]
fn an_old_trust_anchor_is_named() {
    let cluster = Installation::start(InstallationOptions::default());
    cluster.hsm("cluster init").success();
    cluster.certify(&tool::require("openssl"));
    let mut check = cluster.command(&binary("hsm-engine"), &["check", "--config", "engine.toml"]);
    wait::eventually("the anchor is named", || {
        run(&mut check)
            .success()
            .contains("the trust anchor (p256). See \"Replace the trust anchor")
    });
}
