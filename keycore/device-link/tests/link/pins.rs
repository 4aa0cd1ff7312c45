//! Wrong PINs, locked devices, and keys that need a login of their own.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use hsm_hosts::device::{DeviceLink, PIN, TestDevice, link_settings};
use hsm_hosts::{run, write_private};
use keycore_link::device::Failure;
use keycore_wire::KeyAlgorithm::P256;

use crate::fixture::{Key, Setup, await_calls, check, ck, connect, refusal};

const NOT_REPEATED: &str = "is not repeated";

/// Replaces the file in one step, so that the link never reads a part of it.
fn set_pin(device: &TestDevice, pin: &str) {
    write_private(&device.path("pin.new"), pin);
    fs::rename(device.path("pin.new"), device.pin_file()).unwrap();
}

/// Fixes the salt of the link's record, so that the short fingerprints never collide by chance.
fn fix_salt(device: &TestDevice) {
    let record = format!(r#"{{"salt":{:?},"accepted":null,"failed":[]}}"#, [0; 16]);
    write_private(&device.path("main.login"), &record);
}

fn with_wrong_pin(device: TestDevice, settings: &str) -> Setup {
    fix_salt(&device);
    set_pin(&device, "wrong-314159");
    Setup::with_device(device, settings)
}

fn retry_pin(link: &DeviceLink) {
    assert!(
        run(&mut DeviceLink::command("retry-pin", link.config())).success().contains("once more")
    );
}

#[test]
#[ignore = "needs softhsm"]
fn a_wrong_pin_is_tried_once_whatever_restarts() {
    let mut setup = with_wrong_pin(TestDevice::test_token(), "probe-interval = '100ms'");
    setup.engine.await_problem(NOT_REPEATED);
    await_calls(&setup.device, "C_Initialize", 2);
    // systemd writes a credential again at each start.
    set_pin(&setup.device, "wrong-314159\r\n");
    let mut setup = Setup::with_device(setup.stop(), "");
    setup.engine.await_problem(NOT_REPEATED);
    assert!(check(setup.link.config(), &[]).stderr.contains(NOT_REPEATED));
    assert_eq!(setup.device.calls("C_Login"), 1);

    retry_pin(&setup.link);
    setup.engine.await_problem("CKR_PIN_INCORRECT");
    assert_eq!(setup.device.calls("C_Login"), 2);

    set_pin(&setup.device, &format!("\u{feff}{PIN}\r\n"));
    setup.engine.await_ready();
    assert_eq!(setup.device.calls("C_Login"), 3);
    let written = setup.link.log() + &fs::read_to_string(setup.device.path("main.login")).unwrap();
    assert!(!written.contains("wrong-314159") && !written.contains(PIN), "{written}");
}

#[test]
#[ignore = "needs softhsm"]
fn a_crash_during_the_login_uses_up_only_an_unproven_pin() {
    let mut setup = Setup::start("C_Login crash once", "");
    setup.engine.await_problem(NOT_REPEATED);
    assert_eq!(setup.device.calls("C_Login"), 1);
    retry_pin(&setup.link);
    setup.engine.await_ready();
    let key = setup.engine.generate(1, P256);
    setup.device.faults("C_Login crash once");
    setup.link.kill_child();
    setup.engine.sign(&key).unwrap();
    assert_eq!(setup.device.calls("C_Login"), 4);
}

#[test]
#[ignore = "needs softhsm"]
fn no_login_is_attempted_when_it_is_risky() {
    let device = TestDevice::test_token();
    let directory = device.path("");
    let config = DeviceLink::configure(&directory, "main", &directory, &device.settings());
    let assert_error = |text: &str| {
        let error = check(&config, &[]).stderr;
        assert!(error.contains(text), "{error}");
    };
    device.faults(&format!("C_GetTokenInfo flags {}", ck::CKF_USER_PIN_FINAL_TRY));
    assert_error("one more wrong PIN would lock the device");
    device.faults(&format!("C_GetTokenInfo flags {}", ck::CKF_USER_PIN_LOCKED));
    assert_error("the device is locked");
    device.faults("");
    fs::create_dir(device.path("main.login")).unwrap();
    assert_error("it can't be recorded in");
    fs::remove_dir(device.path("main.login")).unwrap();
    fs::set_permissions(device.pin_file(), fs::Permissions::from_mode(0o644)).unwrap();
    assert_error("chmod 600");
    set_pin(&device, "\n");
    assert_error("is empty");
    assert_eq!(device.calls("C_Login"), 0);
}

#[test]
#[ignore = "needs swtpm, opensc"]
fn a_wrong_pin_does_not_lock_a_tpm() {
    let mut setup = with_wrong_pin(TestDevice::tpm(), "");
    setup.engine.await_problem(NOT_REPEATED);
    // The third failed login would lock it.
    for _ in 0..3 {
        assert_eq!(check(setup.link.config(), &[]).code, Some(70));
    }
    set_pin(&setup.device, PIN);
    assert!(setup.engine.await_ready().is_machine_bound);
    let properties = setup.device.tpm2(&["getcap", "properties-variable"]).success();
    assert!(properties.contains("TPM2_PT_LOCKOUT_COUNTER: 0x1\n"), "{properties}");
}

#[test]
#[ignore = "needs swtpm, opensc"]
fn a_tpm_that_power_cuts_have_locked_is_used_once_it_is_unlocked() {
    let device = TestDevice::tpm();
    for _ in 0..3 {
        device.tool(&["--list-objects"]).success();
        device.stop();
        device.start();
    }
    let mut setup = Setup::with_device(device, "probe-interval = '100ms'");
    setup.engine.await_problem("the device is locked");
    setup.device.tpm2(&["dictionarylockout", "--clear-lockout"]).success();
    setup.engine.await_ready();
}

#[test]
#[ignore = "needs softhsm, opensc"]
fn a_key_gets_its_own_login_only_if_it_asks_for_one() {
    let device = TestDevice::test_token();
    device
        .tool(&["--keypairgen", "--key-type", "EC:prime256v1", "--id", "01", "--always-auth"])
        .success();
    let mut setup = Setup::with_device(device, "sessions = 1");
    let guarded = Key::new(setup.engine.describe("pkcs11:id=%01").unwrap(), P256);
    let ordinary = setup.engine.generate(2, P256);
    for key in [&guarded, &ordinary, &guarded] {
        setup.engine.sign(key).unwrap();
    }
    assert_eq!(setup.device.calls("C_Login:key"), 2);

    // As if the key had a PIN of its own.
    setup.device.faults(&format!("C_Login:key fail {}", ck::CKR_PIN_INCORRECT));
    for _ in 0..3 {
        assert!(refusal(setup.engine.sign(&guarded)).contains(NOT_REPEATED));
        setup.engine.sign(&ordinary).unwrap();
    }
    assert_eq!(setup.device.calls("C_Login:key"), 3);
    setup.device.faults("");
    retry_pin(&setup.link);
    setup.engine.sign(&guarded).unwrap();
}

#[test]
#[ignore = "needs softhsm"]
fn a_token_may_fail_the_login_that_its_key_asks_for() {
    let faults = format!(
        "C_GetAttributeValue claim {} 1\nC_Login:key fail {}",
        ck::CKA_ALWAYS_AUTHENTICATE,
        ck::CKR_FUNCTION_FAILED
    );
    let mut setup = Setup::start(&faults, "");
    let key = setup.engine.generate(1, P256);
    setup.engine.sign(&key).unwrap();
    setup.engine.sign(&key).unwrap();
    assert_eq!((setup.device.calls("C_Login:key"), setup.restarts()), (2, 0));

    // A crash during a signature must not count as a wrong PIN.
    setup.device.faults(&format!("{faults}\nC_Sign crash once"));
    setup.engine.sign(&key).unwrap();
    setup.await_restarts(1);
}

#[test]
#[ignore = "needs softhsm"]
fn a_changed_pin_is_tried_twice_if_the_library_reports_a_vendor_code() {
    let mut setup = Setup::start("", "probe-interval = '100ms'");
    setup.engine.generate(1, P256);
    setup.device.faults("C_Login fail 0x80000001");
    setup.link.kill_child();
    setup.engine.await_problem(NOT_REPEATED);
    assert_eq!(setup.device.calls("C_Login"), 3);
    setup.device.faults("");
    retry_pin(&setup.link);
    setup.engine.await_ready();
}

#[test]
#[ignore = "needs softhsm"]
fn an_outage_does_not_mark_the_right_pin_as_wrong() {
    let fail = |code| format!("C_Login fail {code}");
    // The PIN is not proven yet, but this code says nothing about it.
    let mut setup = Setup::start(&fail(ck::CKR_SESSION_COUNT), "probe-interval = '100ms'");
    await_calls(&setup.device, "C_Login", 3);
    setup.device.faults("");
    let key = setup.engine.generate(1, P256);
    for code in [ck::CKR_SESSION_COUNT, ck::CKR_FUNCTION_FAILED, ck::CKR_GENERAL_ERROR] {
        let logins = setup.device.calls("C_Login");
        setup.device.faults(&fail(code));
        setup.link.kill_child();
        await_calls(&setup.device, "C_Login", logins + 3);
        setup.device.faults("");
        setup.engine.sign(&key).unwrap();
    }

    // A token that counts the failures must not be locked.
    let logins = setup.device.calls("C_Login");
    let counted = format!("C_GetTokenInfo flags {}", ck::CKF_USER_PIN_COUNT_LOW);
    setup.device.faults(&format!("{counted}\n{}", fail(ck::CKR_FUNCTION_FAILED)));
    setup.link.kill_child();
    setup.engine.await_problem(NOT_REPEATED);
    assert_eq!(setup.device.calls("C_Login"), logins + 1);
}

#[test]
#[ignore = "needs softhsm"]
fn a_login_without_a_verdict_is_not_repeated_at_once() {
    let mut setup = Setup::start("", "probe-interval = '1h'");
    let key = setup.engine.generate(1, P256);
    setup.device.faults(&format!("C_Login fail {} once", ck::CKR_GENERAL_ERROR));
    setup.link.kill_child();
    setup.link.await_log("the link pauses");
    assert_eq!(setup.device.calls("C_Login"), 2);
    retry_pin(&setup.link);
    setup.engine.sign(&key).unwrap();
}

#[test]
#[ignore = "needs softhsm"]
fn a_token_with_a_keypad_needs_no_pin() {
    let device = TestDevice::test_token();
    let flags = ck::CKF_PROTECTED_AUTHENTICATION_PATH;
    device.faults(&format!("C_GetTokenInfo flags {flags}\nC_Login keypad"));
    set_pin(&device, "");
    for settings in [device.settings(), link_settings(&device.uri(), "", &device.env())] {
        let (_link, mut engine) = connect(&device.path(""), &settings);
        let key = engine.generate(1, P256);
        engine.sign(&key).unwrap();
    }
}

#[test]
#[ignore = "needs softhsm, opensc"]
fn a_typo_after_a_change_of_the_pin_keeps_the_working_login() {
    let device = TestDevice::test_token();
    fix_salt(&device);
    let mut setup = Setup::with_device(device, "");
    let key = setup.engine.generate(1, P256);
    setup.device.faults(&format!("C_Login fail {}", ck::CKR_PIN_INCORRECT));
    assert!(matches!(setup.engine.describe("pkcs11:object=tpyo"), Err(Failure::NotFound(_))));
    setup.engine.sign(&key).unwrap();
    let status = setup.engine.await_status(|it| it.warnings.concat().contains(NOT_REPEATED));
    assert_eq!((status.problem, status.restarts), (None, 0));

    setup.device.tool(&["--change-pin", "--new-pin", "changed"]).success();
    setup.device.faults("");
    set_pin(&setup.device, "changed");
    setup.engine.await_status(|status| status.warnings.is_empty() && status.restarts == 1);
    setup.engine.sign(&key).unwrap();
}

#[test]
#[ignore = "needs softhsm, opensc, p11-kit"]
fn a_key_with_its_own_login_is_refused_through_p11_kit() {
    let device = TestDevice::p11_kit();
    device
        .tool(&["--keypairgen", "--key-type", "EC:prime256v1", "--id", "01", "--always-auth"])
        .success();
    let mut setup = Setup::with_device(device, "");
    let key = Key::new(setup.engine.describe("pkcs11:id=%01").unwrap(), P256);
    assert!(refusal(setup.engine.sign(&key)).contains("use the vendor's library"));
    assert_eq!(setup.restarts(), 0);
}

#[test]
#[ignore = "needs softhsm"]
fn the_last_good_pin_outlasts_a_damaged_file() {
    let mut setup = Setup::start("", "");
    let key = setup.engine.generate(1, P256);
    let file = setup.device.pin_file();
    for is_missing in [false, true] {
        match is_missing {
            true => fs::remove_file(&file).unwrap(),
            false => set_pin(&setup.device, ""),
        }
        setup.engine.await_status(|status| status.warnings.concat().contains("last good version"));
        setup.link.kill_child();
        // Another message each time, because the link caches signatures.
        setup.engine.call(key.request(&is_missing.to_string())).unwrap();
        set_pin(&setup.device, PIN);
        setup.engine.await_status(|status| status.warnings.is_empty());
    }
}
