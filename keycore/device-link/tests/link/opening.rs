//! Finding a library and its token.

use std::fs;

use hsm_hosts::device::{DeviceLink, TestDevice};

use crate::fixture::{Setup, check};

#[test]
#[ignore = "needs softhsm"]
fn a_token_with_a_blank_clock_opens() {
    Setup::start("C_GetTokenInfo blank-clock", "").engine.await_ready();
}

#[test]
#[ignore = "needs softhsm"]
fn module_name_may_be_the_whole_file_name() {
    let device = TestDevice::softhsm();
    let directory = device.path("");
    let config = DeviceLink::configure(&directory, "main", &directory, &device.settings());
    let settings = fs::read_to_string(&config).unwrap();
    let path = format!("module-path={}", device.module().display());
    for (name, expected) in [
        ("softhsm2", "no private key"),
        ("libsofthsm2.so", "no private key"),
        ("libabsent.so.1", "there is no libabsent.so.1 in"),
    ] {
        fs::write(&config, settings.replace(&path, &format!("module-name={name}"))).unwrap();
        let output = check(&config, &["--key", "pkcs11:object=none"]);
        assert!(format!("{}{}", output.stdout, output.stderr).contains(expected), "{output:?}");
    }
}
