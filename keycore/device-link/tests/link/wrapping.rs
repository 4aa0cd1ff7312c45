//! The keys that wrap the unseal secret. A key must never both unseal and sign.

use std::fs::{self, File};
use std::path::Path;

use hsm_e2e::KmsDevice;
use hsm_hosts::device::{DeviceLink, TestDevice};
use keycore_wire::KeyAlgorithm::Rsa2048;

use crate::fixture::{ck, connect, refusal};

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

fn with_token(device: &TestDevice, method: &str) {
    let keys = ["pkcs11:object=hsm-unseal", "pkcs11:object=key-1"];
    wraps_only_with_a_key_that_cannot_sign(&device.path(""), &device.settings(), keys, method);
}

#[test]
#[ignore = "needs softhsm"]
fn softhsm_wraps_with_sha1() {
    with_token(&TestDevice::softhsm(), "rsa-oaep-sha1");
}

#[test]
#[ignore = "needs softhsm"]
fn a_token_whose_rsa_keys_all_sign_wraps_with_the_links_own_key() {
    let device = TestDevice::test_token();
    device.faults(&format!("C_GetAttributeValue claim {} 1", ck::CKA_SIGN));
    with_token(&device, "rsa-oaep-sha1");
}

#[test]
#[ignore = "needs swtpm, opensc"]
fn a_tpm_wraps_with_sha256() {
    with_token(&TestDevice::tpm(), "rsa-oaep-sha256");
}

#[test]
fn kms_wraps_with_a_symmetric_key() {
    let device = KmsDevice::start();
    let directory = tempfile::tempdir().unwrap();
    let keys = ["alias/hsm-unseal", &format!("alias/hsm-{}", "01".repeat(16))];
    wraps_only_with_a_key_that_cannot_sign(directory.path(), &device.settings(), keys, "aws-kms");
}
