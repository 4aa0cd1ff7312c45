//! Handshakes while the link's child dies, the device restarts, or its signatures are wrong.

use hsm_e2e::{Load, sample_or_full};
use hsm_hosts::device::TestDevice;

use crate::cluster::{DEVICE_SITE, DeviceCluster};

/// Kills the child and restarts the device while clients make full handshakes. None may fail.
fn no_handshake_is_lost(device: &TestDevice) {
    let cluster = DeviceCluster::serving(device, "");
    let link = cluster.link.as_ref().unwrap();
    let load = Load::with_full_handshakes(cluster.proxy.tls, DEVICE_SITE, &cluster.ca());
    load.await_requests(10);
    for _ in 0..3 {
        link.kill_child();
        load.await_requests(10);
    }
    device.stop();
    link.await_log("can't open the device");
    device.start();
    load.await_requests(10);
    load.end();
}

#[test]
#[ignore = "needs softhsm"]
fn no_handshake_is_lost_with_a_token() {
    let device = TestDevice::test_token();
    // So that the child dies in the middle of signatures.
    device.faults("C_Sign delay 20");
    no_handshake_is_lost(&device);
}

#[test]
#[ignore = "variant of no_handshake_is_lost_with_a_token; needs softhsm, p11-kit"]
fn no_handshake_is_lost_with_a_network_hsm() {
    no_handshake_is_lost(&TestDevice::p11_kit());
}

#[test]
#[ignore = "variant of no_handshake_is_lost_with_a_token; needs swtpm, opensc"]
fn no_handshake_is_lost_with_a_tpm() {
    no_handshake_is_lost(&TestDevice::tpm());
}

#[test]
#[ignore = "slow; needs swtpm, opensc"]
fn a_tpm_that_loads_three_keys_serves_more_sites() {
    let device = TestDevice::small_tpm();
    let mut cluster = DeviceCluster::start(&device.settings(), "");
    cluster.bind();
    let hosts: Vec<_> =
        (0..sample_or_full(6, 20)).map(|number| format!("site-{number}.example")).collect();
    hosts.iter().for_each(|host| cluster.add_site(host));
    cluster.start_proxy(&hosts.iter().map(|host| cluster.proxy.site(host)).collect::<String>());
    for host in hosts.iter().chain(hosts.iter().rev()) {
        cluster.connect(host).unwrap();
    }
    let log = cluster.link.as_ref().unwrap().log();
    assert!(!log.contains("restarting the library"), "{log}");
}

#[test]
#[ignore = "needs softhsm"]
fn a_wrong_signature_reaches_no_client() {
    let device = TestDevice::test_token();
    let cluster = DeviceCluster::serving(&device, "");
    cluster.add_site("other.example");
    cluster.connect(DEVICE_SITE).unwrap();
    for fault in ["C_SignInit other-key once", "C_Sign corrupt once"] {
        let logins = device.calls("C_Login");
        device.faults(fault);
        cluster.connect(DEVICE_SITE).unwrap();
        // If the request was hedged, each replica's report may cause a restart.
        assert!(device.calls("C_Login") > logins, "{fault}");
    }
    device.faults("C_Sign corrupt");
    // The device is restarted, so the refusal is temporary and has no alert.
    let error = cluster.connect(DEVICE_SITE).err().unwrap().to_string();
    assert!(error.contains("end of file"), "{error}");
}

#[test]
#[ignore = "needs softhsm"]
fn an_rsa_key_without_valid_pss_is_refused_for_tls() {
    const CKM_RSA_PKCS_PSS: u8 = 0x0d;
    const CKM_SHA256_RSA_PKCS_PSS: u8 = 0x43;
    let device = TestDevice::test_token();
    let cluster = DeviceCluster::start(&device.settings(), "");
    cluster.bind();
    let generate =
        "key generate-asymmetric-pair rsa --modulus-size-bits 2048 --usage tls-server --label www";
    let no_pss = format!(
        "C_SignInit refuse {CKM_RSA_PKCS_PSS}\nC_SignInit refuse {CKM_SHA256_RSA_PKCS_PSS}"
    );
    for fault in ["C_SignInit long-salt", &no_pss] {
        device.faults(fault);
        let refused = cluster.engines.as_user("web", generate);
        assert!(refused.code != Some(0) && refused.stderr.contains("P-256"), "{refused:?}");
    }
    device.faults(&format!("C_SignInit refuse {CKM_RSA_PKCS_PSS}"));
    cluster.engines.as_user("web", generate).success();
}
