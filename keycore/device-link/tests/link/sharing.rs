//! Tokens whose files another process uses at the same time.

use std::fs::{self, File};
use std::process::Command;

use hsm_hosts::device::{DeviceLink, TestDevice};
use hsm_hosts::{Program, tool, wait};
use keycore_link::device::{Failure, Request};
use keycore_wire::KeyAlgorithm::P256;

use crate::fixture::{Setup, await_calls, check, ck, reference};
use crate::keys::{generate_with_tool, tool as run_tool};

/// Keeps a read transaction open until shortly after a writer has created its journal.
const READER: &str = "
import os, sqlite3, time
store = sqlite3.connect('tpm2_pkcs11.sqlite3')
store.executescript('BEGIN; SELECT * FROM tokens')
open('reading', 'w')
while not os.path.exists('tpm2_pkcs11.sqlite3-journal'):
    time.sleep(0.01)
time.sleep(0.2)
";

#[test]
#[ignore = "needs swtpm, opensc, python3"]
fn a_tpm_generates_a_key_while_another_process_reads_its_store() {
    let mut setup = Setup::with_device(TestDevice::tpm(), "");
    setup.engine.await_ready();
    let store = setup.device.path("store");
    let _reader = Program::start(
        Command::new(tool::require("python3")).args(["-c", READER]).current_dir(&store),
    );
    wait::eventually("the store is being read", || store.join("reading").exists());
    let key = setup.engine.generate(1, P256);
    setup.engine.sign(&key).unwrap();
}

#[test]
#[ignore = "needs swtpm, opensc"]
fn destroying_a_key_that_another_process_has_removed_from_a_tpm_spares_newer_keys() {
    let mut setup = Setup::with_device(TestDevice::tpm(), "");
    for number in 1..=4 {
        setup.engine.generate(number, P256);
        // The library knows the old key because it has generated it, or from its start.
        if number > 2 {
            setup = Setup::with_device(setup.stop(), "");
            setup.engine.await_ready();
        }
        for kind in ["pubkey", "privkey"] {
            run_tool(&setup.device, &format!("--delete-object --type {kind} --label key-{number}"));
        }
        if number % 2 == 0 {
            generate_with_tool(&setup.device, &format!("--id 0{number} --label new-{number}"));
        } else {
            setup.engine.generate(number + 10, P256);
        }
        let before = run_tool(&setup.device, "--list-objects");
        assert_eq!(before.matches("Private Key Object").count(), usize::from(number));
        let result = setup.engine.call(Request::Destroy { key: reference(number) });
        assert_eq!(run_tool(&setup.device, "--list-objects"), before, "case {number}");
        assert!(matches!(result, Err(Failure::NotFound(_))), "case {number}: {result:?}");
    }
}

/// SoftHSM hides its token while another process logs in.
#[test]
#[ignore = "needs softhsm"]
fn a_command_finds_a_token_that_was_hidden_at_its_start() {
    let device = TestDevice::test_token();
    let directory = device.path("");
    let config = DeviceLink::configure(&directory, "main", &directory, &device.settings());
    fs::rename(device.path("tokens"), device.path("hidden")).unwrap();
    fs::create_dir(device.path("tokens")).unwrap();
    device.faults("C_GetSlotList hold");
    let mut check = Program::start(DeviceLink::command("check", &config).args(["--seconds", "0"]));
    await_calls(&device, "C_GetSlotList", 1);
    fs::rename(device.path("hidden"), device.path("tokens")).unwrap();
    // The next attempt sees only a part of the token's file.
    device.faults(&format!("C_Login fail {} once", ck::CKR_USER_PIN_NOT_INITIALIZED));
    assert_eq!(check.wait(wait::DEFAULT_TIMEOUT), Some(0));
}

#[test]
#[ignore = "needs softhsm, swtpm, opensc"]
fn concurrent_commands_create_one_token_and_one_unseal_key() {
    let softhsm = TestDevice::softhsm();
    fs::remove_dir_all(softhsm.path("tokens")).unwrap();
    fs::create_dir(softhsm.path("tokens")).unwrap();
    for device in [softhsm, TestDevice::blank_tpm()] {
        let directory = device.path("");
        let config = DeviceLink::configure(&directory, "main", &directory, &device.settings());
        fs::write(device.path("secret"), "00\n").unwrap();
        let cluster = format!("--cluster={}", "ab".repeat(16));
        for (name, option) in [("init-token", None), ("wrap-unseal", Some(&cluster))] {
            let programs = [(); 2].map(|()| {
                let secret = File::open(device.path("secret")).unwrap();
                Program::start(DeviceLink::command(name, &config).args(option).stdin(secret))
            });
            let codes = programs.map(|mut program| program.wait(wait::DEFAULT_TIMEOUT));
            assert_eq!(codes, [Some(0); 2], "{name}");
        }
        let objects = run_tool(&device, "--list-objects");
        let keys =
            ["Private Key Object", "Secret Key Object"].map(|it| objects.matches(it).count());
        assert_eq!(keys[0] + keys[1], 1, "{objects}");
    }
}

#[test]
#[ignore = "needs swtpm"]
fn a_damaged_tpm_store_is_reported() {
    let device = TestDevice::blank_tpm();
    let directory = device.path("");
    let config = DeviceLink::configure(&directory, "main", &directory, &device.settings());
    fs::write(device.path("store/tpm2_pkcs11.sqlite3"), [1; 4096]).unwrap();
    let output = check(&config, &[]);
    assert!(output.code == Some(70) && output.stderr.contains("not a database"), "{output:?}");
}
