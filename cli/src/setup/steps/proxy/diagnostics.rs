//! Extracts what the operator must know from the proxy's JSON reports.

use hsm_certs::DnsName;
use serde::Deserialize;
use serde_json::Value;

/// The output of `hsm-proxy check --json`.
#[derive(Deserialize)]
struct CheckReport {
    findings: Vec<Finding>,
}

#[derive(Deserialize)]
struct Finding {
    kind: String,
    heading: Option<String>,
    message: String,
    running: bool,
}

/// Returns the warnings of `hsm-proxy check --json`, except those that setup itself handles.
pub(crate) fn warnings(report: &str) -> serde_json::Result<Vec<String>> {
    // Starting the proxy reports a conflict of ports, and setup waits for the orders.
    const EXPECTED: [&str; 3] = ["address-in-use", "order-pending", "order-failed"];
    let findings = serde_json::from_str::<CheckReport>(report)?.findings.into_iter();
    // The running proxy does not have this configuration yet.
    let unexpected = findings.filter(|it| !it.running && !EXPECTED.contains(&it.kind.as_str()));
    let line = |it: Finding| match it.heading {
        Some(heading) => format!("{heading}: {}", it.message),
        None => it.message,
    };
    Ok(unexpected.map(line).collect())
}

/// Returns why the last order for one of `hosts` failed, from `hsm-proxy certificates --json`.
pub(crate) fn order_failure<'a>(listing: &'a Value, hosts: &[DnsName]) -> Option<&'a str> {
    let rows = listing["certificates"].as_array()?.iter();
    rows.filter(|row| hosts.iter().any(|host| row["site"] == host.as_str()))
        .find_map(|row| row["renewal"]["reason"].as_str())
}

/// Whether a CAA record excludes the account from one of `hosts`.
/// `report` is the output of `hsm-proxy check --json`.
pub(crate) fn is_excluded_by_caa(report: &Value, hosts: &[DnsName]) -> bool {
    report["findings"].as_array().into_iter().flatten().any(|it| {
        it["error"] == true
            && it["kind"] == "renewal-failing"
            && hosts.iter().any(|host| it["subject"] == format!("CAA: {host}"))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_unexpected_warnings_are_reported() {
        let report = r#"{"findings": [
            {"kind": "expires-soon", "heading": "a, b", "message": "soon", "running": false},
            {"kind": "order-pending", "heading": "c", "message": "none yet", "running": false},
            {"kind": "address-in-use", "heading": null, "message": "in use", "running": false},
            {"kind": "no-key", "heading": "d", "message": "no key", "running": true},
            {"kind": "advice", "heading": null, "message": "refused", "running": false}
        ]}"#;
        assert_eq!(warnings(report).unwrap(), ["a, b: soon", "refused"]);
        assert!(warnings("ok      a.example").is_err());
    }

    #[test]
    fn only_the_failures_of_the_site_count() {
        let report = serde_json::json!({
            "certificates": [
                {"site": "b.example", "renewal": {"state": "due"}},
                {"site": "a.example", "renewal": {"state": "failing", "reason": "refused"}},
            ],
            "findings": [
                {"subject": "CAA: b.example", "kind": "renewal-failing", "error": false},
                {"subject": "CAA: a.example", "kind": "renewal-failing", "error": true},
            ],
        });
        for (host, reason) in [("a.example", Some("refused")), ("b.example", None)] {
            let hosts = [host.parse().unwrap()];
            assert_eq!(order_failure(&report, &hosts), reason);
            assert_eq!(is_excluded_by_caa(&report, &hosts), reason.is_some());
        }
    }
}
