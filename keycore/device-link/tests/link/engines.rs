//! The link's connections to the replicas.

use hsm_hosts::device::{DeviceLink, link_settings};
use keycore_link::device::{FromEngine, FromLink};
use keycore_wire::KeyAlgorithm::P256;

use crate::fixture::{Engine, Setup, await_calls};

fn settings_without_device(lines: &str) -> String {
    link_settings("pkcs11:?module-name=no-such-library", lines, &[])
}

#[test]
#[ignore = "needs softhsm"]
fn equal_requests_of_several_replicas_share_one_signature() {
    let mut setup = Setup::start("C_Sign hold", "");
    let key = setup.engine.generate(1, P256);
    let mut second = Engine::accept(&setup.device.path(""), 1);
    let first_id = setup.engine.submit(key.request("hedged"));
    let second_id = second.submit(key.request("hedged"));
    // Once this later request is in the device, the link has also read the hedge.
    let other_id = second.submit(key.request("other"));
    await_calls(&setup.device, "C_Sign", 2);
    setup.device.faults("");
    let answer = setup.engine.answer(first_id).unwrap();
    assert_eq!(second.answer(second_id).unwrap(), answer);
    assert!(key.verifies("other", &second.answer(other_id).unwrap()));
    assert_eq!(setup.device.calls("C_Sign"), 2);
}

#[test]
fn the_link_reconnects_after_a_rejection_and_a_restart() {
    let directory = tempfile::tempdir().unwrap();
    let directory = directory.path();
    let settings = settings_without_device("restart-wait = '0s'");
    let link = DeviceLink::start(directory, "main", directory, &settings);
    let mut engine = Engine::accept_silently(directory, 0);
    assert!(matches!(engine.receive(), Some(FromLink::Hello { .. })));
    engine.send(&FromEngine::Rejected("no such\ndevice".into()));
    link.await_log("the engine rejects the link: no such\u{fffd}device");
    for _restart in 0..2 {
        Engine::accept(directory, 0).await_problem("no-such-library");
    }
}

#[test]
fn a_socket_of_another_user_gets_no_service() {
    let directory = tempfile::tempdir().unwrap();
    let uid = rustix::process::geteuid().as_raw() + 1;
    let settings = settings_without_device(&format!("engine-uid = {uid}"));
    let link = DeviceLink::start(directory.path(), "main", directory.path(), &settings);
    assert_eq!(Engine::accept_silently(directory.path(), 0).receive(), None);
    link.await_log(&format!("not {uid}: set engine-uid"));
}
