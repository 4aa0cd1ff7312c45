//! The keys that wrap the unseal secret. A key must never both unseal and sign.

use std::fs::{self, File};
use std::path::Path;

use hsm_e2e::KmsDevice;
use hsm_hosts::CommandOutput;
use hsm_hosts::device::{DeviceLink, TestDevice};
use keycore_wire::KeyAlgorithm::Rsa2048;

use crate::fixture::{ck, connect, refusal};
use crate::keys::tool;

/// `keys` are the names of the default unseal key, and of the signing key with the reference 1.
fn wraps_only_with_a_key_that_cannot_sign(
    directory: &Path,
    settings: &str,
    keys: [&str; 2],
    method: &str,
) {
    let [unseal_key, signing_key] = keys;
    let (link, mut engine) = connect(directory, settings);
    engine.generate(1, Rsa2048);
    fs::write(directory.join("secret"), "00112233\n").unwrap();
    let wrap = |arguments: &[&str]| {
        let mut command = DeviceLink::command("wrap-unseal", link.config());
        command.args(["--cluster", &"ab".repeat(16)]).args(arguments);
        command.stdin(File::open(directory.join("secret")).unwrap()).output().unwrap()
    };
    // The second time finds the key; a second one would make its name ambiguous.
    for _repeated in 0..2 {
        let output = wrap(&[]);
        assert!(String::from_utf8_lossy(&output.stdout).contains(method), "{output:?}");
    }
    assert!(refusal(engine.describe(unseal_key)).contains("a key that unseals can't be adopted"));
    let refused = wrap(&["--key", signing_key]);
    let error = String::from_utf8_lossy(&refused.stderr);
    assert!(error.contains("the key may sign") || error.contains("InvalidKeyUsage"), "{error}");
    assert!(refused.stdout.is_empty());
}

fn with_rsa(device: &TestDevice, bits: u16, method: &str) {
    let keys = [&format!("pkcs11:object=hsm-unseal-rsa{bits}"), "pkcs11:object=key-1"];
    wraps_only_with_a_key_that_cannot_sign(&device.path(""), &device.settings(), keys, method);
}

fn run_link(device: &TestDevice, name: &str, arguments: &[&str]) -> CommandOutput {
    let directory = device.path("");
    let config = DeviceLink::configure(&directory, "main", &directory, &device.settings());
    fs::write(device.path("secret"), "6869\n").unwrap();
    let mut command = DeviceLink::command(name, &config);
    command.args(arguments).stdin(File::open(device.path("secret")).unwrap());
    let output = command.output().unwrap();
    let [stdout, stderr] = [output.stdout, output.stderr].map(|it| String::from_utf8(it).unwrap());
    CommandOutput { code: output.status.code(), stdout, stderr }
}

fn wrap(device: &TestDevice) -> CommandOutput {
    run_link(device, "wrap-unseal", &["--cluster", &"ab".repeat(16)])
}

fn open(device: &TestDevice, file: &str) -> CommandOutput {
    fs::write(device.path("main.unseal"), file).unwrap();
    run_link(device, "unwrap-unseal", &[])
}

fn without_aes() -> String {
    format!("C_GenerateKey fail {}", ck::CKR_MECHANISM_INVALID)
}

#[test]
#[ignore = "needs softhsm, opensc"]
fn an_aes_key_is_added_beside_an_old_key_whose_files_still_open() {
    let device = TestDevice::test_token();
    let no_large_rsa = format!("C_GenerateKeyPair fail {} key=rsa", ck::CKR_KEY_SIZE_RANGE);
    device.faults(&format!("{}\n{no_large_rsa}", without_aes()));
    let old = wrap(&device).success();
    assert!(old.contains("object=hsm-unseal;") && old.contains("rsa-oaep-sha1"), "{old}");

    device.faults("");
    let new = wrap(&device).success();
    assert!(new.contains("object=hsm-unseal-aes;") && new.contains("aes-cbc"), "{new}");
    for file in [&old, &new, &wrap(&device).success()] {
        assert_eq!(open(&device, file).success(), "hi\n");
        let report = run_link(&device, "check", &["--seconds", "0"]).success();
        assert_eq!(report.contains("no longer recommended"), *file == old, "{report}");
    }
    let keys = tool(&device, "--list-objects --type secrkey");
    assert_eq!(keys.matches("AES length 32").count(), 1, "{keys}");
    assert!(keys.contains("encrypt, decrypt\n") && keys.contains("never extractable"), "{keys}");

    // The token itself can't tell that this is another key.
    tool(&device, "--delete-object --type secrkey --label hsm-unseal-aes");
    wrap(&device).success();
    assert!(open(&device, &new).stderr.contains("does not decrypt the unseal file"));
}

#[test]
#[ignore = "needs softhsm, opensc"]
fn an_extractable_or_short_aes_key_is_refused() {
    let device = TestDevice::test_token();
    for (label, options, problem) in [
        ("open", "AES:32 --extractable --id 77", "the AES key is extractable"),
        ("short", "AES:16 --id 78", "fewer than 256 bits"),
    ] {
        tool(&device, &format!("--keygen --label {label} --key-type {options}"));
        let key = format!("pkcs11:object={label}");
        let arguments = ["--cluster", &"ab".repeat(16), "--key", &key];
        let output = run_link(&device, "wrap-unseal", &arguments);
        assert!(output.stderr.contains(problem) && output.stdout.is_empty(), "{output:?}");
    }
}

#[test]
#[ignore = "needs softhsm, opensc"]
fn a_failing_device_gets_no_weaker_key() {
    let device = TestDevice::test_token();
    let failure = ck::CKR_DEVICE_ERROR;
    let general = ck::CKR_GENERAL_ERROR;
    for (rules, name) in [
        (format!("C_GenerateKey fail {failure} once"), "CKR_DEVICE_ERROR"),
        (format!("{}\nC_GenerateKeyPair fail {failure} once", without_aes()), "CKR_DEVICE_ERROR"),
        (format!("C_GenerateKey fail {general} once"), "CKR_GENERAL_ERROR"),
        (format!("C_DecryptInit fail {general} key=aes"), "CKR_GENERAL_ERROR"),
    ] {
        device.faults(&rules);
        assert!(wrap(&device).stderr.contains(name), "{rules}");
        assert_eq!(tool(&device, "--list-objects"), "");
    }
}

#[test]
#[ignore = "needs softhsm, opensc"]
fn an_aes_key_that_the_token_does_not_let_decrypt_is_destroyed() {
    let device = TestDevice::test_token();
    device.faults(&format!("C_DecryptInit fail {} key=aes", ck::CKR_FUNCTION_REJECTED));
    assert!(wrap(&device).success().contains("hsm-unseal-rsa4096"));
    assert_eq!(tool(&device, "--list-objects --type secrkey"), "");
}

#[test]
#[ignore = "needs softhsm"]
fn a_token_whose_rsa_keys_all_sign_wraps_with_the_links_own_key() {
    let device = TestDevice::test_token();
    device.faults(&format!("{}\nC_GetAttributeValue claim {} 1", without_aes(), ck::CKA_SIGN));
    with_rsa(&device, 4096, "rsa-oaep-sha1");
}

/// tpm2-pkcs11 lacks `C_GenerateKey`, and swtpm RSA-4096.
#[test]
#[ignore = "needs swtpm, opensc"]
fn a_tpm_wraps_with_its_largest_rsa_key() {
    with_rsa(&TestDevice::tpm(), 3072, "rsa-oaep-sha256");
}

#[test]
fn kms_wraps_with_a_symmetric_key() {
    let device = KmsDevice::start();
    let directory = tempfile::tempdir().unwrap();
    let keys = ["alias/hsm-unseal", &format!("alias/hsm-{}", "01".repeat(16))];
    wraps_only_with_a_key_that_cannot_sign(directory.path(), &device.settings(), keys, "aws-kms");
}
