//! Extracts what the operator must know from the proxy's check report and log.

use hsm_certs::DnsName;
use keycore_service::proxy_output::{
    ADDRESS_IN_USE, LAST_ORDER_FAILED, NO_CERTIFICATE_YET, NO_INTERMEDIATES, ORDER_FAILED,
    ORDER_SUCCEEDED, SITE_ERROR, SITE_WARNING, WARNING,
};

/// The start of the name of each private CA that setup creates.
pub(super) const CA_NAME: &str = "hsm-proxy CA";

/// Returns the warnings in the output of `hsm-proxy check`, except those that setup itself causes.
pub(super) fn warnings(report: &str) -> Vec<String> {
    let mut warnings = Vec::new();
    let mut site = "";
    let mut lines = report.lines().peekable();
    while let Some(line) = lines.next() {
        // The warnings about a site are indented below its line.
        if let Some(warning) = line.strip_prefix(SITE_WARNING) {
            if !is_expected(warning) {
                warnings.push(format!("{site}: {warning}"));
            }
        } else if let Some(text) = line.strip_prefix(WARNING) {
            if lines.peek().is_some_and(|next| next.starts_with(' ')) {
                site = text.split_once(": ").map_or(text, |(hosts, _)| hosts);
            } else if !is_expected(text) {
                warnings.push(text.to_owned());
            }
        }
    }
    warnings
}

/// Whether `hsm-proxy check` has failed only because of orders, which setup waits for itself.
pub(super) fn has_only_failed_orders(report: &str) -> bool {
    let mut errors = report.lines().filter(|line| line.starts_with(SITE_ERROR)).peekable();
    errors.peek().is_some() && errors.all(|error| error.ends_with(LAST_ORDER_FAILED))
}

fn is_expected(warning: &str) -> bool {
    // Either the proxy itself holds these ports, or starting it will report the conflict.
    warning.contains(ADDRESS_IN_USE)
        // Setup waits for the order, and reports its outcome.
        || warning.contains(NO_CERTIFICATE_YET)
        // The private CA is a root, which clients trust directly.
        || (warning.contains(NO_INTERMEDIATES) && warning.contains(CA_NAME))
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
        let chain = |issuer| {
            format!("        warning: the file contains no intermediate certificates: \"{issuer}\"")
        };
        let report = [
            "warning a.example: P-256, 364 days left, key proven",
            &chain("CN=hsm-proxy CA 1f"),
            "ok      b.example: P-256, 80 days left, key proven",
            "warning c.example, d.example: P-256, 3 days left, key proven",
            "        warning: it expires soon",
            &chain("CN=R11"),
            "warning e.example",
            "        warning: there is no certificate yet: it will be ordered",
            "warning 0.0.0.0:443 is in use now",
            "warning acme.directory: connection refused",
        ]
        .join("\n");
        assert_eq!(
            warnings(&report),
            [
                "c.example, d.example: it expires soon",
                "c.example, d.example: the file contains no intermediate certificates: \"CN=R11\"",
                "acme.directory: connection refused",
            ]
        );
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
