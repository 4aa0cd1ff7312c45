//! Extracts what the operator must know from the proxy's check report and log.

use hsm_certs::DnsName;
use keycore_service::proxy_output::{ORDER_FAILED, ORDER_SUCCEEDED};
use serde::Deserialize;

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
pub(super) fn warnings(report: &str) -> serde_json::Result<Vec<String>> {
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

/// Returns the reason why the latest ACME order for one of `hosts` failed, if it did.
pub(super) fn order_failure<'a>(log: &'a str, hosts: &[DnsName]) -> Option<&'a str> {
    let fields: Vec<_> = hosts.iter().map(|host| format!(" site=\"{host}\"")).collect();
    let latest = log.lines().rfind(|line| {
        (line.contains(ORDER_SUCCEEDED) || line.contains(ORDER_FAILED))
            && fields.iter().any(|field| line.contains(field))
    })?;
    let (_, rest) = latest.split_once(ORDER_FAILED)?.1.split_once(" error=")?;
    Some(rest.rsplit_once(" failures=").map_or(rest, |(reason, _)| reason))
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
    fn only_the_latest_order_of_the_site_counts() {
        let hosts = ["a.example".parse().unwrap()];
        let failure = |site, reason| {
            format!(
                "ERROR no new certificate site=\"{site}\" error={reason} failures=1 retry_in=5\n"
            )
        };
        let mut log = failure("a.example", "old") + &failure("a.example", "no A record");
        log += &(failure("b.a.example", "other") + &"INFO reloaded\n".repeat(50));
        assert_eq!(order_failure(&log, &hosts), Some("no A record"));
        log += "INFO obtained a new certificate site=\"a.example\"\n";
        assert_eq!(order_failure(&log, &hosts), None);
    }
}
