//! A device that is too slow for its clients, or does not answer at all.

use std::thread;

use hsm_e2e::{Program, wait};
use hsm_hosts::device::TestDevice;

use crate::cluster::{DEVICE_SITE, DeviceCluster, SOFTWARE_SITE};

#[test]
#[ignore = "needs softhsm"]
fn an_overloaded_device_refuses_the_excess_and_wastes_no_signatures() {
    let device = TestDevice::test_token();
    let mut cluster = DeviceCluster::serving(&device, "");
    cluster.start_link(&device.settings_with("sessions = 1\nmax-wait = '300ms'"));
    // After its own test signature, the proxy asks for none but those of handshakes.
    wait::eventually("the site is served", || cluster.connect(DEVICE_SITE).is_ok());
    device.faults("C_Sign delay 200");
    let before = device.calls("C_Sign");
    let mut served = 0;
    let mut refused = 0;
    wait::eventually("handshakes are both served and refused", || {
        let outcomes: Vec<_> = thread::scope(|scope| {
            let clients = [(); 24].map(|()| scope.spawn(|| cluster.connect(DEVICE_SITE).is_ok()));
            cluster.connect(SOFTWARE_SITE).unwrap();
            clients.into_iter().map(|client| client.join().unwrap()).collect()
        });
        served += outcomes.iter().filter(|is_served| **is_served).count();
        refused += outcomes.iter().filter(|is_served| !**is_served).count();
        served >= 10 && refused >= 10
    });
    // Each refused handshake has asked eight times, and each served one may have been hedged.
    let signatures = device.calls("C_Sign") - before;
    assert!(signatures <= served + 3, "{signatures} signatures for {served} handshakes");

    device.faults("");
    wait::eventually("the site is served again", || cluster.connect(DEVICE_SITE).is_ok());
}

#[test]
#[ignore = "needs softhsm"]
fn a_burst_that_takes_longer_than_max_wait_is_served_whole() {
    let device = TestDevice::test_token();
    let mut cluster = DeviceCluster::serving(&device, "");
    cluster.start_link(&device.settings_with("sessions = 1\nmax-wait = '3s'"));
    wait::eventually("the site is served", || cluster.connect(DEVICE_SITE).is_ok());
    device.faults("C_Sign delay 60");
    thread::scope(|scope| {
        for _ in 0..120 {
            scope.spawn(|| cluster.connect(DEVICE_SITE).unwrap());
        }
    });
}

#[test]
#[ignore = "needs softhsm"]
fn a_blocked_device_holds_up_neither_open_connections_nor_software_keys() {
    let device = TestDevice::test_token();
    let cluster = DeviceCluster::serving(&device, "sessions = 2");
    let mut open = cluster.connect(DEVICE_SITE).unwrap();
    device.faults("C_Sign hold");
    let before = device.calls("C_Sign");
    thread::scope(|scope| {
        let blocked = [(); 8].map(|()| scope.spawn(|| cluster.connect(DEVICE_SITE)));
        wait::eventually("the device is blocked", || device.calls("C_Sign") > before);
        open.request().unwrap();
        cluster.connect(SOFTWARE_SITE).unwrap();
        assert!(!blocked.iter().any(thread::ScopedJoinHandle::is_finished));
        device.faults("");
        for client in blocked {
            client.join().unwrap().unwrap();
        }
    });
}

#[test]
#[ignore = "needs softhsm"]
fn a_signature_is_audited_even_if_its_client_has_disconnected() {
    let device = TestDevice::test_token();
    let cluster = DeviceCluster::start(&device.settings_with(""), "");
    let engines = &cluster.engines;
    engines.as_user("alice", "device bind main --owner web --usage sign").success();
    let generate = "key generate-asymmetric-pair ec --curve p256 --usage sign --label signer";
    engines.as_user("web", generate).success();
    let records = || {
        let log = engines.hsm("audit export --dir state/audit --format jsonl").success();
        log.matches("device main").count()
    };
    let recorded = records();
    let calls = device.calls("C_Sign");

    device.faults("C_Sign hold");
    let sign = "--user web --password-file web crypto sign --key signer --data-file root.pem";
    let mut client = Program::start(&mut engines.hsm_at(&[0], sign));
    wait::eventually("the device is signing", || device.calls("C_Sign") > calls);
    client.kill();
    // The engine has handled the disconnect before it answers a later client.
    hsm_e2e::run(&mut engines.hsm_at(&[0], "cluster info")).success();
    device.faults("");
    wait::eventually("the signature is in the audit log", || records() > recorded);
}
