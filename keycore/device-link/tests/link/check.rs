//! The `check` and `init-token` commands with each kind of device.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use hsm_hosts::device::{DeviceLink, TOKEN, TestDevice};
use hsm_hosts::{run, tool};
use serde_json::Value;

use crate::fixture::check;

fn configure(device: &TestDevice, lines: &str) -> PathBuf {
    let directory = device.path("");
    DeviceLink::configure(&directory, "main", &directory, &device.settings_with(lines))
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
#[ignore = "variant of softhsm_signs_with_every_scheme; needs softhsm, p11-kit"]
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
#[ignore = "needs swtpm, opensc"]
fn a_token_whose_creation_was_interrupted_is_reported() {
    let device = TestDevice::blank_tpm();
    let mut create = Command::new(tool::require("pkcs11-tool"));
    create.envs(device.env()).arg("--module").arg(device.module());
    create.args(["--slot-index", "0", "--init-token", "--label", TOKEN, "--so-pin", "lost-pin"]);
    run(&mut create).success();
    let config = configure(&device, "");
    // Setup runs both commands.
    let errors =
        run(&mut DeviceLink::command("init-token", &config)).stderr + &check(&config, &[]).stderr;
    assert!(errors.contains("the token has no user PIN"), "{errors}");
}

#[test]
#[ignore = "needs softhsm, opensc"]
fn listed_keys_must_sign_and_have_their_public_key() {
    let device = TestDevice::test_token();
    let config = configure(&device, "");
    device.tool(&["--keypairgen", "--key-type", "EC:prime256v1", "--id", "01"]).success();
    assert!(
        check(&config, &["--key", "pkcs11:id=%01"]).success().contains("(p256): usable for TLS")
    );

    let list = device.path("keys");
    fs::write(&list, format!("\u{feff}pkcs11:id=%01 {}\r\npkcs11:id=%02\r\n", "0".repeat(64)))
        .unwrap();
    let failed = check(&config, &["--keys", list.to_str().unwrap()]);
    assert_eq!(
        (failed.code, &*failed.stderr),
        (Some(70), "hsm-device-link: 2 of 2 keys can't sign\n")
    );
    assert!(failed.stdout.contains("another key") && failed.stdout.contains("no private key"));

    device.faults("C_Sign corrupt");
    let failed = check(&config, &["--key", "pkcs11:id=%01"]);
    assert_eq!(failed.code, Some(70));
    assert!(failed.stdout.contains("does not verify"), "{}", failed.stdout);
}

#[test]
#[ignore = "needs softhsm, opensc"]
fn a_long_pss_salt_makes_a_key_unusable_for_tls() {
    let device = TestDevice::test_token();
    device.tool(&["--keypairgen", "--key-type", "rsa:2048", "--id", "01"]).success();
    device.faults("C_SignInit long-salt");
    let report = check(&configure(&device, ""), &["--json", "--key", "pkcs11:id=%01"]).json();
    assert_eq!(
        working_schemes(&report),
        ["rsa_pkcs1_sha256", "rsa_pkcs1_sha384", "rsa_pkcs1_sha512"]
    );
    let key = &report["keys"][0];
    assert_eq!(key["tls"], false);
    assert!(key["schemes"][0]["error"].as_str().unwrap().contains("use ECDSA"), "{key}");
}

#[test]
#[ignore = "needs softhsm"]
fn a_uri_must_match_exactly_one_token() {
    let device = TestDevice::softhsm();
    let error = |uri: &str| {
        let directory = device.path("");
        let settings = device.settings().replace(&device.uri(), uri);
        let output = check(&DeviceLink::configure(&directory, "main", &directory, &settings), &[]);
        assert_eq!(output.code, Some(70));
        output.stderr
    };
    let other = error("pkcs11:token=other?module-name=softhsm2");
    assert!(
        other.contains("no token matches the URI; the library has pkcs11:token=dev;serial="),
        "{other}"
    );
    assert!(error("pkcs11:?module-name=no-such-library").contains("use module-path"));
    let missing = format!("pkcs11:?module-path={}", device.path("missing.so").display());
    assert!(error(&missing).contains("can't load the PKCS#11 library"));

    let config = configure(&device, "");
    fs::write(&config, fs::read_to_string(&config).unwrap().replace("token=dev", "token=two"))
        .unwrap();
    run(&mut DeviceLink::command("init-token", &config)).success();
    let both = error("pkcs11:?module-name=softhsm2");
    assert!(
        both.contains("several tokens") && both.contains("=dev;") && both.contains("=two;"),
        "{both}"
    );
}

#[test]
fn the_syntax_check_opens_no_device() {
    let directory = tempfile::tempdir().unwrap();
    let code = |settings| {
        let config = DeviceLink::configure(directory.path(), "main", directory.path(), settings);
        run(DeviceLink::command("check", &config).arg("--syntax-only")).code
    };
    assert_eq!(code("uri = 'pkcs11:?module-name=no-such-library'"), Some(0));
    assert_eq!(code("uri = 'pkcs11:?module-name=no-such-library&pin-value=1'"), Some(64));
}
