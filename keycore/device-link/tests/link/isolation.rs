//! One key, or one request, must not affect the other keys of a device.

use hsm_hosts::device::TestDevice;
use keycore_link::device::{Answer, Failure, Request};
use keycore_wire::KeyAlgorithm::P256;

use crate::fixture::{Key, Setup, await_calls, ck, reference};

/// Starts a link with a healthy key, and with `key-2` for the faults. Both have signed.
fn with_two_keys(faults: &str, settings: &str) -> (Setup, [Key; 2]) {
    let mut setup = Setup::start(faults, settings);
    let keys = [1, 2].map(|number| setup.engine.generate(number, P256));
    keys.iter().for_each(|key| setup.engine.sign(key).unwrap());
    (setup, keys)
}

/// Sends a request that needs a new child, and signs with `healthy` while that opens the device.
#[track_caller]
fn sign_during_restart(
    setup: &mut Setup,
    healthy: &Key,
    faults: &str,
    request: Request,
) -> Result<Answer, Failure> {
    let starts = setup.device.calls("C_Initialize");
    setup.device.faults(&format!("C_Initialize hold\n{faults}"));
    let id = setup.engine.submit(request);
    await_calls(&setup.device, "C_Initialize", starts + 1);
    for _ in 0..3 {
        setup.engine.sign(healthy).unwrap();
    }
    setup.device.faults(faults);
    setup.engine.answer(id)
}

#[test]
#[ignore = "needs softhsm"]
fn a_failing_key_causes_three_restarts_during_which_the_others_sign() {
    let (mut setup, [healthy, bad]) = with_two_keys("", "");
    let fail = |code| format!("C_Sign fail {code} key=key-2");
    for code in [ck::CKR_FUNCTION_FAILED, ck::CKR_DEVICE_ERROR, ck::CKR_SESSION_HANDLE_INVALID] {
        let result = sign_during_restart(&mut setup, &healthy, &fail(code), bad.request("a"));
        assert!(matches!(result, Err(Failure::Unavailable(_))), "{result:?}");
    }
    for _ in 0..10 {
        setup.engine.sign(&bad).unwrap_err();
    }
    let status = setup.engine.await_status(|status| status.restarts == 3);
    assert_eq!((status.problem, status.signing_problem), (None, None));
    setup.engine.sign(&healthy).unwrap();
    setup.device.faults("");
    setup.engine.sign(&bad).unwrap();
}

#[test]
#[ignore = "needs softhsm"]
fn searching_for_a_key_does_not_interrupt_signing() {
    // The first child has all sessions of the device.
    let limit = format!("C_OpenSession limit 2 {}", ck::CKR_SESSION_COUNT);
    let (mut setup, [healthy, _]) = with_two_keys(&limit, "");
    let removed = Key::new(Answer::Key { key: reference(3), spki: None, extractable: None }, P256);
    let typo = Request::Describe { uri: "pkcs11:object=tpyo".into() };
    for (earlier, request) in (0..).zip([removed.request("a"), typo]) {
        let result = sign_during_restart(&mut setup, &healthy, &limit, request);
        assert!(matches!(result, Err(Failure::NotFound(_))), "{result:?}");
        setup.engine.await_status(|it| it.restarts == earlier + 1 && it.sessions == 2);
    }
}

#[test]
#[ignore = "needs softhsm"]
fn a_device_with_one_session_is_restarted_only_if_no_key_signs() {
    let limit = format!("C_OpenSession limit 1 {}", ck::CKR_SESSION_COUNT);
    let (mut setup, [healthy, bad]) = with_two_keys(&limit, "");
    assert!(matches!(setup.engine.describe("pkcs11:object=tpyo"), Err(Failure::NotFound(_))));
    let failed = ck::CKR_FUNCTION_FAILED;
    setup.device.faults(&format!("{limit}\nC_Sign fail {failed} key=key-2"));
    setup.engine.sign(&bad).unwrap_err();
    // It waits until the second child has failed.
    setup.engine.describe("pkcs11:object=key-1").unwrap();
    setup.engine.sign(&healthy).unwrap();
    assert_eq!(setup.device.calls("C_Login"), 1);

    setup.device.faults(&format!("{limit}\nC_Sign fail {failed}"));
    setup.engine.sign(&healthy).unwrap_err();
    assert_eq!(setup.device.calls("C_Login"), 2);
}

#[test]
#[ignore = "needs softhsm"]
fn a_key_that_crashes_the_library_is_refused_and_the_others_lose_nothing() {
    let (mut setup, [healthy, bad]) = with_two_keys("", "");
    setup.device.faults("C_SignInit crash key=key-2");
    for message in ["a", "b", "c", "d", "e", "f"] {
        let ids = [&healthy, &bad].map(|key| setup.engine.submit(key.request(message)));
        assert!(healthy.verifies(message, &setup.engine.answer(ids[0]).unwrap()));
        setup.engine.answer(ids[1]).unwrap_err();
    }
    let refusal = setup.engine.sign(&bad).unwrap_err().to_string();
    assert!(refusal.contains("only once a minute"), "{refusal}");
    // A crash while both keys are in use is nobody's fault.
    assert!(setup.device.calls("C_Login") <= 6);
}

#[test]
#[ignore = "needs softhsm"]
fn a_failed_generation_restarts_nothing() {
    let (mut setup, [healthy, _]) = with_two_keys("", "");
    setup.device.faults(&format!("C_GenerateKeyPair fail {}", ck::CKR_FUNCTION_FAILED));
    setup.engine.call(Request::Generate { key: reference(3), algorithm: P256 }).unwrap_err();
    // It would wait for a new child.
    setup.engine.describe("pkcs11:object=key-1").unwrap();
    setup.engine.sign(&healthy).unwrap();
    assert_eq!(setup.device.calls("C_Initialize"), 1);
}

#[test]
#[ignore = "needs softhsm"]
fn a_device_is_up_only_once_it_is_open_and_while_it_signs() {
    let mut setup = Setup::start("C_Initialize hold", "probe-interval = '100ms'");
    let status = setup.engine.await_status(|_| true);
    assert_eq!(status.signing_problem.unwrap(), "the library is starting");
    setup.device.faults("");
    let key = setup.engine.generate(1, P256);
    // The first failures come before any signature.
    for code in [ck::CKR_DEVICE_ERROR, ck::CKR_DEVICE_MEMORY, ck::CKR_FUNCTION_REJECTED] {
        setup.device.faults(&format!("C_Sign fail {code}"));
        for _ in 0..3 {
            setup.engine.sign(&key).unwrap_err();
        }
        let status = setup.engine.await_status(|status| status.signing_problem.is_some());
        assert!(status.signing_problem.unwrap().starts_with("every signature fails: "));
        assert_eq!(status.problem, None, "another key must still get its chance");
        setup.device.faults("");
        setup.engine.await_status(|status| status.signing_problem.is_none());
    }
}

#[test]
#[ignore = "needs swtpm, opensc"]
fn destroyed_keys_do_not_fill_a_small_tpm() {
    let mut setup = Setup::with_device(TestDevice::small_tpm(), "");
    for number in 1..=4 {
        let key = setup.engine.generate(number, P256);
        setup.engine.sign(&key).unwrap();
        setup.engine.call(Request::Destroy { key: key.reference }).unwrap();
    }
    assert_eq!(setup.restarts(), 0);
}
