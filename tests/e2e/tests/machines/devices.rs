//! Failover between machines for a key in a device.

use hsm_e2e::{Load, StandaloneProxy, wait};
use hsm_hosts::device::{DeviceLink, TOKEN, TestDevice, link_settings};

use crate::loopback::{Etcd, Node};

const HOST: &str = "www.example";

/// Restarts a machine's engine with the device `main`, and waits until its link has opened it.
fn attach(node: &mut Node, settings: &str) -> DeviceLink {
    node.stop_engines();
    node.configure_engines("[[device]]\nname = 'main'");
    node.start_engines();
    let link = DeviceLink::start(&node.path(""), "main", &node.path("run"), settings);
    wait::eventually("the device is up", || node.hsm("cluster info").stdout.contains("main is up"));
    link
}

fn signatures(node: &Node) -> u64 {
    let info = node.hsm("--output json cluster info").json();
    info["data"]["engines"][0]["devices"][0]["signatures"].as_u64().unwrap()
}

#[test]
#[ignore = "needs etcd, softhsm"]
fn no_handshake_is_lost_if_one_machine_lacks_the_device_or_its_device_hangs() {
    let device = TestDevice::test_token();
    let etcd = Etcd::start(&[]);
    let [mut first, mut second] = Node::cluster(&etcd);
    // The second machine reaches the same token without the test token's faults.
    let uri = format!("pkcs11:token={TOKEN}?module-path=/usr/lib/softhsm/libsofthsm2.so");
    let direct = link_settings(&uri, &format!("pin-file = {:?}", device.pin_file()), &device.env());
    let _second_link = attach(&mut second, &direct);
    second.admin("device bind main --owner web");
    for line in [
        "key generate-asymmetric-pair ec --curve p384 --label root".to_owned(),
        "cert ca-init --key root --cn root --out root.pem".to_owned(),
        "key generate-asymmetric-pair ec --curve p256 --usage tls-server --label www".to_owned(),
        format!("cert csr --key www --dns {HOST} --out www.csr"),
        format!("cert issue --issuer root.pem --issuer-key root --csr www.csr --out {HOST}.pem"),
    ] {
        // On a busy machine etcd may time out, and the change may have been made nevertheless.
        wait::eventually(&line, || {
            let output = second.hsm(&format!("--user web --peer {line}"));
            output.code == Some(0) || output.stderr.contains("has a key with this label")
        });
    }
    let mut proxy = StandaloneProxy::new(&second.path(""));
    let engines = [&first, &second].map(|node| node.path("run/engine-0.sock"));
    proxy.start(&engines, &second.path("password"), &proxy.site(HOST));
    let ca = second.path("root.pem");
    wait::eventually("the site is served", || proxy.connect(HOST, &ca).is_ok());
    let load = Load::paced(proxy.tls, HOST, &ca);
    load.await_progress();

    let timeouts = "call-timeout = '1s'\nmax-wait = '1s'\nrestart-wait = '1s'";
    let first_link = attach(&mut first, &device.settings_with(timeouts));
    wait::eventually("the first machine signs too", || signatures(&first) > 10);
    let child = first_link.child_pid();
    device.faults("C_Sign hang");
    wait::eventually("a call has hung until its deadline", || !wait::is_running(child));
    load.await_progress();
    load.end();
}
