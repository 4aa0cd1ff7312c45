//! The status page and its JSON.

mod routes;

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use serde_json::Value;

use super::support::{Client, Signing, TestProxy, config, get};

const A: &str = "a.example";

fn report(proxy: &TestProxy, query: &str) -> Value {
    let response = proxy.admin(&format!("/status.json{query}"));
    let (head, body) = response.split_once("\r\n\r\n").unwrap();
    assert!(head.starts_with("HTTP/1.1 200"), "{head}");
    let head = head.to_lowercase();
    assert!(
        head.contains("content-type: application/json") && head.contains("cache-control: no-store"),
        "{head}"
    );
    serde_json::from_str(body).unwrap()
}

/// Returns the sum of a field over all samples.
fn total(report: &Value, field: &str) -> u64 {
    let index = report["fields"].as_array().unwrap().iter().position(|name| name == field).unwrap();
    report["samples"].as_array().unwrap().iter().filter_map(|sample| sample[index].as_u64()).sum()
}

/// Waits until the sum of a field reaches `count`, and returns the report.
fn wait_for(proxy: &TestProxy, field: &str, count: u64) -> Value {
    let start = Instant::now();
    loop {
        let report = report(proxy, "");
        if total(&report, field) == count {
            return report;
        }
        assert!(start.elapsed() < Duration::from_secs(20), "not {count} of {field}: {report:#}");
        std::thread::sleep(Duration::from_millis(50)); // a sample comes each second
    }
}

/// Returns the names of the fields in the manual's tables.
fn documented(heading: &str) -> BTreeSet<String> {
    let manual =
        std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/monitoring.md"))
            .unwrap();
    let (_, section) = manual.split_once(heading).unwrap();
    let names = section
        .lines()
        .take_while(|line| !line.starts_with("## "))
        .filter(|line| line.starts_with("| `"))
        .filter_map(|line| line.split('|').nth(1));
    names.flat_map(|names| names.split('`').skip(1).step_by(2)).map(str::to_owned).collect()
}

/// Collects the names of all members of all objects.
fn add_names(value: &Value, to: &mut BTreeSet<String>) {
    match value {
        // The members of these objects are labels of metrics.
        Value::Object(members) => members.iter().for_each(|(name, value)| {
            to.insert(name.clone());
            if name != "handshakes" {
                add_names(value, to);
            }
        }),
        Value::Array(values) => values.iter().for_each(|value| add_names(value, to)),
        _ => {}
    }
}

#[test]
fn report_has_state_and_history_and_every_field_is_documented() {
    let proxy = TestProxy::start(config(&[&[A, "b.example"]]), Signing::Immediate);
    // Waits for the first sample, so that everything after it is counted.
    let start = Instant::now();
    while report(&proxy, "")["samples"].as_array().unwrap().is_empty() {
        assert!(start.elapsed() < Duration::from_secs(20));
        std::thread::sleep(Duration::from_millis(20)); // a sample comes each second
    }
    let client = Client::new(&proxy);
    for _ in 0..2 {
        get(&mut client.connect(A).unwrap(), A);
    }
    let _ = Client::new(&proxy).connect("nobody.example");
    wait_for(&proxy, "failed", 1);
    wait_for(&proxy, "requests", 2);
    let report = wait_for(&proxy, "resumed", 1);
    assert_eq!(total(&report, "full"), 1, "{report:#}");
    assert!(
        total(&report, "signature-p50-us") > 0 && total(&report, "signature-p99-us") > 0,
        "{report:#}"
    );
    assert_eq!(report["totals"]["handshakes"]["unknown-site"], 1);
    assert_eq!(report["totals"]["requests"], 2);
    let site = &report["sites"][0];
    assert_eq!((&site["name"], &site["hosts"][1]), (&A.into(), &"b.example".into()));
    assert_eq!((&site["requests"], &report["site-count"]), (&2.into(), &1.into()));
    assert!(site["days-left"].as_i64().unwrap() > 0, "{site}");
    assert_eq!(
        (&report["ready"], &report["draining"], &report["workers"]),
        (&true.into(), &false.into(), &2.into())
    );
    assert_eq!(
        (&report["servers"][0]["url"], &report["servers"][0]["up"]),
        (&"http://127.0.0.1:1".into(), &true.into())
    );

    let mut names = BTreeSet::new();
    add_names(&report, &mut names);
    for field in report["fields"].as_array().unwrap() {
        names.insert(field.as_str().unwrap().to_owned());
    }
    let missing: Vec<_> = names.difference(&documented("## /status.json")).cloned().collect();
    assert!(missing.is_empty(), "{missing:?} are not in the manual");
}

#[test]
fn since_returns_only_newer_samples() {
    let proxy = TestProxy::start(config(&[&[A]]), Signing::Immediate);
    let start = Instant::now();
    let seen = loop {
        let report = report(&proxy, "");
        if let [.., _, last] = &report["samples"].as_array().unwrap()[..] {
            break last[0].as_u64().unwrap();
        }
        assert!(start.elapsed() < Duration::from_secs(20));
        std::thread::sleep(Duration::from_millis(50)); // a sample comes each second
    };
    for later in report(&proxy, &format!("?since={seen}"))["samples"].as_array().unwrap() {
        assert!(later[0].as_u64().unwrap() > seen);
    }
    assert!(
        report(&proxy, &format!("?since={}", u64::MAX))["samples"].as_array().unwrap().is_empty()
    );
    for nonsense in
        ["?since=", "?since=-1", "?since=99999999999999999999999", "?other=1&since", "?%ff"]
    {
        assert!(report(&proxy, nonsense)["samples"].as_array().unwrap().len() >= 2, "{nonsense}");
    }
}

#[test]
fn page_is_complete_and_has_a_strict_csp() {
    let proxy = TestProxy::start(config(&[&[A]]), Signing::Immediate);
    for path in ["/", "/status"] {
        let page = proxy.admin(path);
        let (head, body) = page.split_once("\r\n\r\n").unwrap();
        let head = head.to_lowercase();
        assert!(
            head.starts_with("http/1.1 200") && head.contains("content-type: text/html"),
            "{head}"
        );
        assert!(head.contains("content-security-policy: default-src 'none';"), "{head}");
        assert!(
            head.contains("frame-ancestors 'none'") && !head.contains("unsafe-inline"),
            "{head}"
        );
        assert!(head.contains("x-content-type-options: nosniff"), "{head}");
        assert!(body.starts_with("<!doctype html>") && body.trim_end().ends_with("</html>"));
    }
}

#[test]
fn host_check_prevents_dns_rebinding() {
    let mut settings = config(&[&[A]]);
    settings.proxy.admin_hosts = vec!["proxy.internal".parse().unwrap()];
    let proxy = TestProxy::start(settings, Signing::Immediate);
    for (host, status) in [
        ("127.0.0.1", 200),
        ("127.0.0.1:9443", 200),
        ("[::1]:9443", 200),
        ("LocalHost:9443", 200),
        ("Proxy.internal", 200),
        ("rebound.example", 421),
        ("rebound.example:9443", 421),
        ("127.0.0.1.rebound.example", 421),
        ("other.proxy.internal", 421),
        ("a@b@c", 421),
    ] {
        for path in ["/", "/status.json", "/routes.json", "/metrics"] {
            let response = proxy.admin_with_host(host, path);
            assert!(
                response.starts_with(&format!("HTTP/1.1 {status}")),
                "{host} {path}: {response}"
            );
        }
        let alive = proxy.admin_with_host(host, "/healthz");
        assert!(alive.starts_with("HTTP/1.1 200"), "{host}: {alive}");
    }
}
