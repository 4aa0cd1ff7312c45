//! Finding a library and its token.

use std::fs;

use hsm_hosts::device::{DeviceLink, TestDevice, link_settings};

use crate::fixture::{Setup, check};

#[test]
#[ignore = "needs softhsm"]
fn a_token_with_a_blank_clock_opens() {
    Setup::start("C_GetTokenInfo blank-clock", "").engine.await_ready();
}

#[test]
#[ignore = "needs softhsm"]
fn a_uri_may_have_a_file_name_padding_and_init_args() {
    let device = TestDevice::softhsm();
    let directory = device.path("");
    let config = DeviceLink::configure(&directory, "main", &directory, &device.settings());
    let settings = fs::read_to_string(&config).unwrap();
    let path = format!("module-path={}", device.module().display());
    // The padding is as in the URIs that `p11tool` prints for a TPM.
    let key = ["--key", "pkcs11:token=dev%00%00%20;object=none"];
    for (name, expected) in [
        ("softhsm2", "no private key"),
        ("libsofthsm2.so", "no private key"),
        ("softhsm2&init-args=a", "CKR_ARGUMENTS_BAD"),
        ("softhsm2&init-args=a%00", "must not contain %00"),
        ("libabsent.so.1", "there is no libabsent.so.1 in"),
    ] {
        fs::write(&config, settings.replace(&path, &format!("module-name={name}"))).unwrap();
        let output = check(&config, &key);
        assert!(format!("{}{}", output.stdout, output.stderr).contains(expected), "{output:?}");
    }
}

#[test]
fn a_link_without_a_device_and_an_unseal_file_fails_its_check() {
    let directory = tempfile::tempdir().unwrap();
    let settings = link_settings("none", "unwrap-program = ['/bin/false']", &[]);
    let config = DeviceLink::configure(directory.path(), "main", directory.path(), &settings);
    let output = check(&config, &[]);
    assert!(output.code != Some(0) && output.stderr.contains("neither sign nor"), "{output:?}");
    assert!(output.stdout.contains("only unseals"), "{output:?}");
}
