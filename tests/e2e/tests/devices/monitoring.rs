//! How a device and its outage appear to operators.

use hsm_e2e::{Browser, binary, run, wait};
use hsm_hosts::device::{DeviceLink, TestDevice, link_settings};
use serde_json::Value;

use crate::cluster::{DEVICE_SITE, DeviceCluster, SOFTWARE_SITE};

const DISCONNECTED: &str = "its hsm-device-link is not connected";

/// Waits until the sum of a device metric over both engines satisfies a condition.
#[track_caller]
fn await_metric(cluster: &DeviceCluster, name: &str, is_expected: impl Fn(f64) -> bool) {
    wait::eventually(name, || {
        let page = cluster.proxy.page("/metrics");
        let series = page.lines().filter(|line| {
            line.starts_with(&format!("hsm_proxy_device_{name}{{"))
                && line.contains("device=\"main\"")
        });
        let values: Vec<f64> =
            series.map(|line| line.rsplit_once(' ').unwrap().1.parse().unwrap()).collect();
        values.len() == 2 && is_expected(values.iter().sum())
    });
}

#[test]
#[ignore = "needs softhsm"]
fn metrics_status_check_and_cluster_info_show_a_device_and_its_outage() {
    let device = TestDevice::test_token();
    let mut cluster = DeviceCluster::serving(&device, "");
    let report = cluster.proxy.check().success();
    assert!(report.contains("ok      device main: ") && report.contains("SoftHSM"), "{report}");
    device.faults("C_Sign corrupt once");
    wait::eventually("a wrong signature is counted", || {
        cluster.connect(DEVICE_SITE).unwrap();
        cluster.engines.hsm("cluster info").success().contains("wrong signatures were discarded")
    });
    await_metric(&cluster, "up", |sum| sum >= 2.0);
    for name in ["signatures_total", "wrong_signatures_total", "restarts_total", "seconds"] {
        await_metric(&cluster, name, |sum| sum > 0.0);
    }
    await_metric(&cluster, "queue", |sum| sum < 1.0);

    cluster.link = None;
    cluster.await_state("down");
    cluster.connect(DEVICE_SITE).unwrap_err();
    cluster.connect(SOFTWARE_SITE).unwrap();
    await_metric(&cluster, "up", |sum| sum < 1.0);
    await_metric(&cluster, "refused_total", |sum| sum > 0.0);
    let info = cluster.engines.hsm("cluster info").success();
    assert!(info.contains(&format!("device main is down: {DISCONNECTED}")), "{info}");
    wait::eventually("the proxy is ready, and reports the device", || {
        let status: Value = serde_json::from_str(&cluster.proxy.page("/status.json")).unwrap();
        let readiness = cluster.proxy.page("/readyz");
        status["devices"][0]["problem"] == DISCONNECTED
            && readiness.contains("\"ready\":true")
            && readiness.contains("\"problem\":\"device\"")
    });
    let report = cluster.proxy.check();
    assert_ne!(report.code, Some(0));
    for expected in ["in a device that can't sign now", "warning device main", "key proven"] {
        assert!(report.stdout.contains(expected), "{expected}: {}", report.stdout);
    }
}

#[test]
#[ignore = "needs softhsm"]
fn a_dead_device_does_not_keep_other_keys_unproven() {
    let device = TestDevice::softhsm();
    let mut cluster = DeviceCluster::start(&device.settings(), "");
    cluster.add_site(SOFTWARE_SITE);
    cluster.engines.as_user("web", &*format!("key delete {SOFTWARE_SITE} --yes")).success();
    cluster.bind();
    let hosts = ["a.example", "b.example", "c.example", SOFTWARE_SITE];
    hosts[..3].iter().for_each(|host| cluster.add_site(host));
    cluster.link = None;
    cluster.await_state("down");
    cluster.start_proxy(&hosts.map(|host| cluster.proxy.site(host)).concat());
    wait::eventually("the missing software key is reported", || {
        cluster.proxy.page("/readyz").contains("\"problem\":\"no-key\"")
    });
    assert!(cluster.proxy.page("/readyz").contains("\"failing-sites\":1,"));
}

#[test]
#[ignore = "needs softhsm"]
fn readiness_follows_the_device_of_all_keys_and_rarely_uses_it() {
    let device = TestDevice::softhsm();
    let mut cluster = DeviceCluster::start(&device.settings(), "");
    cluster.bind();
    cluster.add_site(DEVICE_SITE);
    cluster.start_proxy(&cluster.proxy.site(DEVICE_SITE));
    let await_ready = |cluster: &DeviceCluster, ready: bool| {
        let text = format!("\"ready\":{ready}");
        wait::eventually(&text, || cluster.proxy.page("/readyz").contains(&text));
    };
    await_metric(&cluster, "up", |sum| sum >= 2.0);
    // Returns the number of the proxy's requests, and of the device's signatures.
    let counts = || {
        let status: Value = serde_json::from_str(&cluster.proxy.page("/status.json")).unwrap();
        let info = cluster.engines.hsm("--output json cluster info").json();
        let signatures = |index: usize| &info["data"]["engines"][index]["devices"][0]["signatures"];
        let signatures = signatures(0).as_u64().unwrap() + signatures(1).as_u64().unwrap();
        (status["totals"]["signatures"].as_u64().unwrap(), signatures)
    };
    // Soon after the start, a probe and the check of the certificates each make a signature.
    wait::eventually("three probes in a row leave the device alone", || {
        let before = counts();
        wait::eventually("three more probes", || counts().0 >= before.0 + 3);
        counts().1 == before.1
    });

    cluster.link = None;
    await_ready(&cluster, false);
    assert!(cluster.proxy.page("/readyz").contains("in a device that can't sign now"));
    cluster.start_link(&device.settings());
    await_ready(&cluster, true);
}

#[test]
#[ignore = "needs softhsm"]
fn a_device_that_fails_every_signature_is_down_until_it_signs() {
    const CKR_FUNCTION_REJECTED: u16 = 0x200;
    let device = TestDevice::test_token();
    let cluster = DeviceCluster::serving(&device, "probe-interval = '100ms'");
    cluster.connect(DEVICE_SITE).unwrap();
    device.faults(&format!("C_Sign fail {CKR_FUNCTION_REJECTED}"));
    wait::eventually("/readyz reports the device", || {
        cluster.connect(DEVICE_SITE).unwrap_err();
        let readiness = cluster.proxy.page("/readyz");
        readiness.contains("\"problem\":\"device\"") && readiness.contains("CKR_FUNCTION_REJECTED")
    });
    // The condition of the alert DeviceDown.
    await_metric(&cluster, "up", |sum| sum < 1.0);
    cluster.await_state("down");

    // The engines still pass on requests, since a new key may be the remedy.
    let generations = device.calls("C_GenerateKeyPair");
    let generate = "key generate-asymmetric-pair ec --curve p256 --usage tls-server --label new";
    cluster.engines.as_user("web", generate);
    assert!(device.calls("C_GenerateKeyPair") > generations);

    device.faults("");
    cluster.await_state("up");
    wait::eventually("the site is served", || cluster.connect(DEVICE_SITE).is_ok());
}

#[test]
fn a_device_that_only_unseals_is_not_bound() {
    let settings = link_settings("none", "unwrap-program = ['/bin/false']", &[]);
    let cluster = DeviceCluster::start(&settings, "");
    let info = cluster.engines.hsm("cluster info").success();
    assert!(info.contains("it can't sign"), "{info}");
    let refused = cluster.engines.as_user("alice", "device bind main --owner web");
    assert!(refused.code != Some(0) && refused.stderr.contains("only unseals"), "{refused:?}");
}

#[test]
#[ignore = "needs softhsm, chromium"]
fn the_status_page_has_a_card_for_devices() {
    let device = TestDevice::softhsm();
    let mut cluster = DeviceCluster::serving(&device, "");
    cluster.link = None;
    await_metric(&cluster, "up", |sum| sum < 1.0);
    let url = format!("http://{}/", cluster.proxy.admin);
    let document = Browser::find().document("1180,1300", &url);
    for expected in [">Serving, but no engine can use device main<", ">main at engine-1<"] {
        assert!(document.contains(expected), "{expected}: {document}");
    }
}

#[test]
#[ignore = "needs softhsm"]
fn a_drill_spares_the_only_engine_that_has_the_device() {
    let device = TestDevice::test_token();
    let mut cluster = DeviceCluster::serving(&device, "");
    cluster.link = None;
    cluster.await_state("down");
    let engines = &cluster.engines;
    let sockets = engines.path("only-0");
    std::fs::create_dir(&sockets).unwrap();
    std::fs::hard_link(engines.path("run/device-0.sock"), sockets.join("device-0.sock")).unwrap();
    let _link = DeviceLink::start(&engines.path(""), "main", &sockets, &device.settings_with(""));
    wait::eventually("engine 0 has the device", || cluster.connect(DEVICE_SITE).is_ok());

    let drill = |engine| {
        let mut command = engines.command(&binary("hsm-proxy"), &["drill", "--kill", engine]);
        command.args(["--config", "proxy.toml", "--server-name", SOFTWARE_SITE, "--yes"]);
        command.args(["--ca", "root.pem", "--for", "1s", "--max-restart", "60s"]);
        run(command.args(["--around", "500ms", "--rate", "20", "--max-latency", "30s"]))
    };
    let refused = drill("0");
    assert!(refused.stderr.contains("engine-1.sock: it can't use the device main"), "{refused:?}");
    drill("1").success();
}
