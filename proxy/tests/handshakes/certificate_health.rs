//! Unusable certificates don't replace a good one, and are reported in logs, metrics and the status
//! page.

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use hsm_proxy::Config;
use serde_json::Value;

use super::support::{Client, Signing, TEST_TIMEOUT, TestProxy, config};

const A: &str = "a.example";
const B: &str = "b.example";

const DAY: Duration = Duration::from_hours(24);

fn json(proxy: &TestProxy, path: &str) -> (bool, Value) {
    let response = proxy.admin(path);
    let (head, body) = response.split_once("\r\n\r\n").unwrap();
    (head.starts_with("HTTP/1.1 200"), serde_json::from_str(body).unwrap())
}

/// Whether new clients of the site get the renewed certificate instead of the first one.
fn is_renewed(proxy: &TestProxy, host: &str) -> bool {
    let connection = Client::new(proxy).connect(host).unwrap();
    let served = connection.certificate();
    let renewed = served == proxy.certificate(&format!("{host} renewed"));
    assert!(renewed || served == proxy.certificate(host));
    renewed
}

fn await_renewal(proxy: &TestProxy, host: &str) {
    let start = Instant::now();
    while !is_renewed(proxy, host) {
        assert!(start.elapsed() < TEST_TIMEOUT, "{}", proxy.admin("/readyz"));
        std::thread::sleep(Duration::from_millis(50)); // picked up without a reload
    }
}

#[test]
fn certificate_is_held_back_until_its_key_is_imported() {
    let mut proxy = TestProxy::start(config(&[&[A], &[B]]), Signing::Immediate);
    let key = proxy.renew_with(A, SystemTime::now() + 90 * DAY, true);
    proxy.reload(&proxy.config()).unwrap();
    assert!(!is_renewed(&proxy, A));
    assert!(proxy.metrics().contains("hsm_proxy_stale_certificates 1\n"), "{}", proxy.metrics());
    assert!(proxy.metrics().contains("hsm_proxy_failing_sites 0\n"), "{}", proxy.metrics());
    let (is_ready, report) = json(&proxy, "/readyz");
    assert!(is_ready, "the previous certificate is still served: {report}");
    let problem = &report["problems"][0];
    assert_eq!((&problem["site"], &problem["problem"]), (&A.into(), &"stale".into()), "{report}");
    assert!(problem["text"].as_str().unwrap().contains("hsm key import"), "{report}");
    let status = json(&proxy, "/status.json").1;
    assert_eq!(status["sites"][0]["problem"], "stale", "{status}");

    // The proxy must notice the imported key without a reload.
    proxy.import(&key);
    await_renewal(&proxy, A);
    proxy.wait_for_metric("hsm_proxy_stale_certificates 0\n");
}

#[test]
fn expired_certificate_does_not_replace_a_valid_one() {
    let mut proxy = TestProxy::start(config(&[&[A]]), Signing::Immediate);
    proxy.renew_with(A, SystemTime::now() - DAY, false);
    proxy.reload(&proxy.config()).unwrap();
    assert!(!is_renewed(&proxy, A));
    let report = json(&proxy, "/readyz").1;
    assert!(report["problems"][0]["text"].as_str().unwrap().contains("expired on"), "{report}");
    proxy.renew_with(A, SystemTime::now() + 90 * DAY, false);
    proxy.reload(&proxy.config()).unwrap();
    assert!(is_renewed(&proxy, A));
}

#[test]
fn key_check_is_retried_when_engines_are_unreachable() {
    let mut proxy = TestProxy::start(config(&[&[A]]), Signing::Immediate);
    proxy.set_engines_reachable(false);
    proxy.renew_with(A, SystemTime::now() + 90 * DAY, false);
    proxy.reload(&proxy.config()).unwrap();
    assert!(!is_renewed(&proxy, A));
    assert!(
        json(&proxy, "/readyz").1["problems"][0]["text"]
            .as_str()
            .unwrap()
            .contains("nobody is there")
    );
    proxy.set_engines_reachable(true);
    await_renewal(&proxy, A);
}

#[test]
fn missing_key_is_reported_and_affects_only_its_site() {
    let proxy = TestProxy::start(config(&[&[A], &[B]]), Signing::Immediate);
    proxy.wait_for_metric("hsm_proxy_failing_sites 0\n");
    proxy.remove_key(&proxy.public_key(A));
    // A refused signature makes the proxy check the key at once.
    Client::new(&proxy).connect(A).map(drop).unwrap_err();
    proxy.wait_for_metric("hsm_proxy_failing_sites 1\n");
    let problem = format!("hsm_proxy_site_problem{{site=\"{A}\",problem=\"no-key\"}} 1\n");
    assert!(proxy.metrics().contains(&problem), "{}", proxy.metrics());
    let (is_ready, report) = json(&proxy, "/readyz");
    assert!(is_ready && report["ready"] == true, "the other site is still served: {report}");
    assert_eq!((&report["failing-sites"], &report["problems"][0]["site"]), (&1.into(), &A.into()));
    let status = json(&proxy, "/status.json").1;
    assert_eq!(
        (&status["failing-sites"], &status["sites"][0]["name"], &status["sites"][0]["problem"]),
        (&1.into(), &A.into(), &"no-key".into()),
        "{status}"
    );

    proxy.remove_key(&proxy.public_key(B));
    Client::new(&proxy).connect(B).map(drop).unwrap_err();
    proxy.wait_for_metric("hsm_proxy_failing_sites 2\n");
    let (is_ready, report) = json(&proxy, "/readyz");
    assert!(!is_ready && report["ready"] == false, "no handshake can be signed: {report}");
    proxy.import(&proxy.public_key(A));
    proxy.wait_for_metric("hsm_proxy_failing_sites 1\n");
    assert!(json(&proxy, "/readyz").0);
}

#[test]
fn key_deletion_before_expiry_is_reported_as_the_expiry() {
    let mut proxy = TestProxy::start(config(&[&[A]]), Signing::Immediate);
    let key = proxy.renew_with(A, SystemTime::now() + 90 * DAY, false);
    let until = SystemTime::now() + 30 * DAY;
    proxy.retire(&key, until);
    proxy.reload(&proxy.config()).unwrap();
    let seconds = until.duration_since(UNIX_EPOCH).unwrap().as_secs();
    let metric =
        format!("hsm_proxy_certificate_expiry_timestamp_seconds{{site=\"{A}\"}} {seconds}\n");
    proxy.wait_for_metric(&metric);
    let site = &json(&proxy, "/status.json").1["sites"][0];
    assert_eq!((&site["problem"], &site["days-left"]), (&"key-ends".into(), &29.into()), "{site}");
}

#[test]
fn upstream_client_certificate_is_monitored() {
    let mut proxy = TestProxy::start(config(&[&[A]]), Signing::Immediate);
    let directory = tempfile::tempdir().unwrap();
    let client_cert = directory.path().join("shown.pem");
    let site = proxy.config().sites[0].cert.files()[0].clone();
    std::fs::copy(&site, &client_cert).unwrap();
    let upstream = format!(
        "[[upstream]]\nname = \"inner\"\nservers = [\"https://127.0.0.1:1\"]\ntls-ca = {site:?}\n\
         client-cert = {client_cert:?}\n"
    );
    let settings =
        Config { upstreams: Config::parse(&upstream).unwrap().upstreams, ..proxy.config() };
    proxy.reload(&settings).unwrap();
    proxy
        .wait_for_metric("hsm_proxy_certificate_expiry_timestamp_seconds{site=\"upstream inner\"}");

    let key = proxy.renew_with(A, SystemTime::now() + 90 * DAY, true);
    std::fs::copy(&site, &client_cert).unwrap();
    proxy.reload(&settings).unwrap();
    let problem = "hsm_proxy_site_problem{site=\"upstream inner\",problem=\"stale\"} 1\n";
    assert!(proxy.metrics().contains(problem), "{}", proxy.metrics());
    let status = json(&proxy, "/status.json").1;
    assert!(
        status["sites"].as_array().unwrap().iter().any(|row| row["name"] == "upstream inner"),
        "{status}"
    );
    proxy.import(&key);
    proxy.wait_for_metric("hsm_proxy_stale_certificates 0\n");
}
