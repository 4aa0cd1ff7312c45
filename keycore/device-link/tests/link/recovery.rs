//! Libraries that crash, hang, leak or keep stale state, and devices that come and go.

use std::fs;

use hsm_hosts::device::{DeviceLink, TestDevice};
use hsm_hosts::{Program, wait};
use keycore_link::device::{Failure, FromEngine};
use keycore_wire::KeyAlgorithm::P256;

use crate::fixture::{Engine, Setup, await_calls, ck};

#[test]
#[ignore = "needs softhsm"]
fn a_call_that_hangs_fails_at_the_deadline_and_its_child_is_replaced() {
    let mut setup = Setup::start("", "");
    let key = setup.engine.generate(1, P256);
    let mut setup = Setup::with_device(setup.stop(), "call-timeout = '300ms'");
    let child = setup.link.child_pid();
    setup.device.faults("C_Sign hang\nC_Finalize hang");
    let Err(Failure::Unavailable(reason)) = setup.engine.sign(&key) else { panic!() };
    assert_eq!(reason, "the device did not answer within 300ms");
    wait::eventually("the child is killed", || !wait::is_running(child));
    setup.device.faults("");
    wait::eventually("the device signs", || setup.engine.sign(&key).is_ok());
}

#[test]
#[ignore = "needs softhsm"]
fn a_start_that_hangs_is_reported_and_repeated() {
    let mut setup = Setup::start(
        "C_Initialize hang",
        "start-timeout = '200ms'\ncall-timeout = '1s'\nrestart-wait = '0s'",
    );
    setup.engine.await_problem("the library did not start within 200ms");
    await_calls(&setup.device, "C_Initialize", 2);
}

#[test]
#[ignore = "needs softhsm"]
fn a_library_in_a_broken_state_is_replaced_without_losing_the_request() {
    let mut setup = Setup::start("", "");
    let key = setup.engine.generate(1, P256);
    let faults = [
        format!("C_Sign poison {} once", ck::CKR_GENERAL_ERROR),
        format!("C_SignInit poison {} once", ck::CKR_OPERATION_ACTIVE),
        format!("C_SignInit poison {} once", ck::CKR_KEY_HANDLE_INVALID),
        format!("C_Sign poison {} once\nC_Finalize crash", ck::CKR_DEVICE_ERROR),
        "C_Sign crash once".to_owned(),
    ];
    for (earlier, fault) in faults.iter().enumerate() {
        setup.device.faults(fault);
        setup.engine.sign(&key).unwrap();
        setup.await_restarts(earlier + 1);
    }
    setup.engine.await_status(|status| status.restarts == 5);
    setup.link.await_log("C_SignInit returned CKR_OPERATION_ACTIVE");
}

#[test]
#[ignore = "needs softhsm"]
fn a_request_that_crashes_every_child_is_tried_twice() {
    let mut setup = Setup::start("C_Sign crash", "");
    let key = setup.engine.generate(1, P256);
    assert!(matches!(setup.engine.sign(&key), Err(Failure::Unavailable(_))));
    assert_eq!(setup.device.calls("C_Sign"), 2);
    setup.device.faults("");
    setup.engine.sign(&key).unwrap();
}

#[test]
#[ignore = "needs softhsm"]
fn killing_the_child_loses_neither_running_nor_queued_requests() {
    let mut setup = Setup::start("C_Sign hold", "sessions = 2");
    let key = setup.engine.generate(1, P256);
    let messages = ["a", "b", "c", "d"];
    let ids = messages.map(|message| setup.engine.submit(key.request(message)));
    await_calls(&setup.device, "C_Sign", 2);
    setup.link.kill_child();
    setup.device.faults("");
    for (id, message) in ids.into_iter().zip(messages) {
        assert!(key.verifies(message, &setup.engine.answer(id).unwrap()));
    }
}

#[test]
#[ignore = "needs softhsm"]
fn a_library_that_leaks_is_replaced() {
    let mut setup = Setup::start("C_Sign leak 64 once", "max-memory-mib = 64");
    let key = setup.engine.generate(1, P256);
    setup.engine.sign(&key).unwrap();
    setup.link.await_log("more memory than max-memory-mib");
    setup.engine.sign(&key).unwrap();
}

fn requests_survive_a_restart(device: TestDevice) {
    let mut setup = Setup::with_device(device, "");
    let key = setup.engine.generate(1, P256);
    setup.engine.sign(&key).unwrap();
    // First with stale sessions, then with a request that arrives while the device is down.
    setup.device.stop();
    setup.device.start();
    setup.engine.sign(&key).unwrap();
    setup.device.stop();
    let id = setup.engine.submit(key.request("while down"));
    setup.link.await_log("can't open the device");
    setup.device.start();
    assert!(key.verifies("while down", &setup.engine.answer(id).unwrap()));
    setup.await_restarts(2);
}

#[test]
#[ignore = "needs softhsm"]
fn requests_survive_a_restart_of_a_token() {
    requests_survive_a_restart(TestDevice::test_token());
}

#[test]
#[ignore = "variant of requests_survive_a_restart_of_a_token; needs softhsm, p11-kit"]
fn requests_survive_a_restart_of_a_network_hsm() {
    requests_survive_a_restart(TestDevice::p11_kit());
}

#[test]
#[ignore = "variant of requests_survive_a_restart_of_a_token; needs swtpm, opensc"]
fn requests_survive_a_restart_of_a_tpm() {
    requests_survive_a_restart(TestDevice::tpm());
}

#[test]
#[ignore = "needs softhsm"]
fn a_wrong_signature_is_not_served_again() {
    let mut setup = Setup::start("", "");
    let key = setup.engine.generate(1, P256);
    let other = setup.engine.generate(2, P256);
    setup.device.faults("C_SignInit other-key once");
    assert!(other.verifies("a", &setup.engine.call(key.request("a")).unwrap()));
    setup.engine.send(&FromEngine::WrongSignature(key.reference.clone()));
    assert!(key.verifies("a", &setup.engine.call(key.request("a")).unwrap()));
    assert_eq!(setup.device.calls("C_Login"), 2);
}

#[test]
#[ignore = "needs softhsm"]
fn a_token_that_appears_later_is_found() {
    let device = TestDevice::test_token();
    device.stop();
    let mut setup = Setup::with_device(device, "restart-wait = '0s'");
    setup.engine.await_problem("no initialized token");
    assert!(matches!(setup.engine.describe("pkcs11:id=%01"), Err(Failure::Unavailable(_))));
    await_calls(&setup.device, "C_Initialize", 3);
    assert_eq!(setup.link.log().matches("can't open the device").count(), 1);
    setup.device.start();
    setup.engine.await_ready();
    setup.engine.generate(1, P256);
}

#[test]
#[ignore = "needs softhsm, root"]
fn only_the_child_loads_the_library_and_gets_only_its_variables() {
    hsm_hosts::tool::require_root();
    let device = TestDevice::test_token();
    let directory = device.path("");
    let config = DeviceLink::configure(&directory, "main", &directory, &device.settings());
    let mut command = DeviceLink::command("run", &config);
    let mut link = Program::start(command.env("HSM_TEST_PRIVATE", "1"));
    Engine::accept(&directory, 0).await_ready();
    assert_eq!(device.calls("inherited"), 0);

    // The test token names each session after its process.
    let session =
        fs::read_dir(device.path("sessions")).unwrap().next().unwrap().unwrap().file_name();
    let child: i32 = session.to_str().unwrap().split('-').next().unwrap().parse().unwrap();
    let has_library =
        |pid: i32| fs::read_to_string(format!("/proc/{pid}/maps")).unwrap().contains("softhsm");
    assert_eq!([link.pid().as_raw_pid(), child].map(has_library), [false, true]);
    assert_eq!(fs::read(format!("/proc/{child}/cmdline")).unwrap(), b"hsm-device-link\0child\0");

    // Even a child that ignores its closed socket does not outlive the parent.
    device.faults("C_Finalize hang");
    link.kill();
    wait::eventually("the child exits", || !wait::is_running(child));
}
