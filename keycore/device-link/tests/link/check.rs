//! The `check` and `init-token` commands with each kind of device.

use std::path::{Path, PathBuf};

use hsm_e2e::KmsDevice;
use hsm_hosts::device::{DeviceLink, TestDevice};
use hsm_hosts::{CommandOutput, run};
use serde_json::Value;

fn configure(device: &TestDevice, lines: &str) -> PathBuf {
    let directory = device.path("");
    DeviceLink::configure(&directory, "main", &directory, &device.settings_with(lines))
}

pub(crate) fn check(config: &Path, arguments: &[&str]) -> CommandOutput {
    run(DeviceLink::command("check", config).args(["--seconds", "0"]).args(arguments))
}

/// Returns the schemes whose signatures verified.
fn working_schemes(report: &Value) -> Vec<&str> {
    let keys = report["keys"].as_array().unwrap().iter();
    let schemes = keys.flat_map(|key| key["schemes"].as_array().unwrap());
    let working = schemes.filter(|scheme| scheme["error"].is_null());
    working.map(|scheme| scheme["scheme"].as_str().unwrap()).collect()
}

#[test]
#[ignore = "needs softhsm, opensc"]
fn softhsm_signs_with_every_scheme_and_keeps_no_temporary_key() {
    let device = TestDevice::softhsm();
    let mut command = DeviceLink::command("check", &configure(&device, "sessions = 3"));
    let report = run(command.args(["--json", "--seconds", "1"])).json();
    assert_eq!(working_schemes(&report).len(), 9, "{report}");
    let rates = report["rates"].as_array().unwrap().iter();
    assert_eq!(rates.map(|rate| &rate["sessions"]).collect::<Vec<_>>(), [1, 2, 3]);
    assert!(report["rate"].as_f64().unwrap() > 0.0);
    assert_eq!(device.tool(&["--list-objects"]).success(), "");
}

#[test]
#[ignore = "needs softhsm, p11-kit"]
fn a_network_hsm_signs_with_every_scheme() {
    let device = TestDevice::p11_kit();
    let config = configure(&device, "");
    let report = check(&config, &["--json"]).json();
    assert_eq!(working_schemes(&report).len(), 9, "{report}");
    device.stop();
    let down = check(&config, &[]);
    assert_eq!(down.code, Some(70));
    assert!(down.stderr.contains("can't open the device"), "{}", down.stderr);
}

#[test]
#[ignore = "needs swtpm"]
fn a_new_tpm_gets_a_token_and_signs() {
    let device = TestDevice::blank_tpm();
    let config = configure(&device, "");
    assert!(check(&config, &[]).stderr.contains("no initialized token"));
    for _repeated in 0..2 {
        assert!(
            run(&mut DeviceLink::command("init-token", &config)).success().contains("is ready")
        );
    }
    let report = check(&config, &["--json"]).json();
    // tpm2-pkcs11 1.9 can't use the P-521 keys that it generates.
    let schemes = working_schemes(&report).into_iter().filter(|scheme| !scheme.contains("521"));
    assert_eq!(schemes.count(), 8, "{report}");
}

#[test]
fn kms_is_reachable() {
    let device = KmsDevice::start();
    let directory = tempfile::tempdir().unwrap();
    let config =
        DeviceLink::configure(directory.path(), "main", directory.path(), &device.settings());
    check(&config, &[]).success();
}
