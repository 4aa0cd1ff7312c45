//! Devices with few sessions, and logins that expire.

use std::fs;

use hsm_hosts::device::TestDevice;
use keycore_wire::KeyAlgorithm::P256;

use crate::fixture::{Setup, await_calls, ck};

fn open_sessions(device: &TestDevice) -> Vec<fs::DirEntry> {
    fs::read_dir(device.path("sessions")).unwrap().map(Result::unwrap).collect()
}

#[test]
#[ignore = "needs softhsm"]
fn sessions_are_kept_while_idle_and_closed_at_the_end() {
    let mut setup = Setup::start("C_OpenSession read-write", "probe-interval = '100ms'");
    let key = setup.engine.generate(1, P256);
    for _ in 0..20 {
        setup.engine.sign(&key).unwrap();
    }
    await_calls(&setup.device, "C_GenerateRandom", setup.device.calls("C_GenerateRandom") + 2);
    let counts = ["C_OpenSession", "C_Login", "C_CloseSession"];
    assert_eq!(counts.map(|function| setup.device.calls(function)), [8, 1, 0]);
    let device = setup.stop();
    assert_eq!(["C_CloseSession", "C_Finalize"].map(|function| device.calls(function)), [8, 1]);
}

#[test]
#[ignore = "needs softhsm"]
fn sessions_that_a_crash_leaked_are_regained_when_they_expire() {
    let limit = format!("C_OpenSession limit 10 {}", ck::CKR_SESSION_COUNT);
    let mut setup = Setup::start(&limit, "probe-interval = '100ms'");
    let key = setup.engine.generate(1, P256);
    setup.link.kill_child();
    setup.engine.await_status(|status| status.sessions == 2);
    setup.engine.sign(&key).unwrap();

    setup.link.kill_child();
    setup.link.await_log("C_OpenSession returned CKR_SESSION_COUNT");
    let mut leaked = open_sessions(&setup.device).into_iter();
    fs::remove_file(leaked.next().unwrap().path()).unwrap();
    setup.engine.sign(&key).unwrap();
    setup.engine.await_status(|status| status.sessions == 1);
    leaked.for_each(|session| fs::remove_file(session.path()).unwrap());
    setup.engine.await_status(|status| status.sessions == 8);
    setup.await_restarts(2);
}

#[test]
#[ignore = "needs softhsm"]
fn the_announced_and_the_real_session_limit_both_apply() {
    let real = format!("C_OpenSession limit 3 {}", ck::CKR_ARGUMENTS_BAD);
    for (announced, expected) in [(2, 2), (16, 3)] {
        let mut setup = Setup::start(&format!("{real}\nC_GetTokenInfo sessions {announced}"), "");
        assert_eq!(setup.engine.await_ready().sessions, expected);
        let key = setup.engine.generate(1, P256);
        setup.engine.sign(&key).unwrap();
        assert_eq!(setup.restarts(), 0);
    }
}

#[test]
#[ignore = "needs softhsm"]
fn an_expired_login_is_renewed_without_a_request() {
    let mut setup = Setup::start("", "probe-interval = '100ms'");
    let key = setup.engine.generate(1, P256);
    setup.device.faults(&format!("C_GenerateRandom poison {} once", ck::CKR_DEVICE_ERROR));
    await_calls(&setup.device, "C_Login", 2);
    assert_eq!(setup.device.calls("C_Finalize"), 1);
    setup.engine.sign(&key).unwrap();
    assert_eq!(setup.device.calls("C_SignInit"), 1);
}

#[test]
#[ignore = "needs softhsm"]
fn a_token_without_random_numbers_or_a_fresh_login_works() {
    let faults = format!("C_Login already\nC_GenerateRandom fail {}", ck::CKR_RANDOM_NO_RNG);
    let mut setup = Setup::start(&faults, "probe-interval = '100ms'");
    let key = setup.engine.generate(1, P256);
    // Two reports of the status are several probes apart.
    setup.engine.await_ready();
    setup.engine.await_ready();
    setup.engine.sign(&key).unwrap();
    assert_eq!(setup.restarts(), 0);
}

#[test]
#[ignore = "needs softhsm"]
fn all_sessions_sign_at_once() {
    let mut setup = Setup::start("C_Sign hold", "sessions = 4");
    let key = setup.engine.generate(1, P256);
    let messages = ["a", "b", "c", "d", "e"];
    let ids = messages.map(|message| setup.engine.submit(key.request(message)));
    await_calls(&setup.device, "C_Sign", 4);
    setup.device.faults("");
    for (id, message) in ids.into_iter().zip(messages) {
        assert!(key.verifies(message, &setup.engine.answer(id).unwrap()));
    }
}
