//! Runs testssl.sh.

use std::path::Path;
use std::process::{Command, Stdio};

use super::deployment::Deployment;
use super::{Finding, Target};
use crate::error::Error;

/// The lowest exit status that means a failed scan; lower ones count the findings.
const MIN_ERROR_STATUS: i32 = 242;

/// Runs the scan, which takes minutes. The report stays in the directory `reports`.
pub(super) fn scan(
    program: &Path,
    reports: &Path,
    deployment: &Deployment,
    target: Target,
) -> Result<Vec<Finding>, Error> {
    let file = super::report_file(reports, &format!("testssl-{}.json", target.name()))?;
    let mut command = Command::new(program);
    command.arg("--jsonfile").arg(&file).arg("--add-ca").arg(deployment.ca());
    command.args([
        "--warnings",
        "off",
        "--color",
        "0",
        "--quiet",
        "--ip",
        "127.0.0.1",
        "--nodns",
        "none",
    ]);
    command.arg(deployment.server(target)).stdin(Stdio::null()).stdout(Stdio::null());
    let status = command
        .status()
        .map_err(|source| Error::Start { program: program.display().to_string(), source })?;
    if status.code().is_none_or(|code| code >= MIN_ERROR_STATUS) {
        return Err(Error::Failed { what: format!("testssl.sh of {}", target.name()), status });
    }
    parse(&std::fs::read_to_string(&file).map_err(Error::file(&file))?)
}

/// Reads the flat JSON. Fails if the scan was not completed.
fn parse(text: &str) -> Result<Vec<Finding>, Error> {
    let findings: Vec<Finding> = serde_json::from_str(text)
        .map_err(|error| Error::ScanReport(format!("testssl.sh: {error}")))?;
    let seconds =
        findings.iter().find(|finding| finding.id == "scanTime").map(|time| &time.finding);
    if seconds.is_none_or(|seconds| seconds.parse::<u32>().is_err()) {
        return Err(Error::ScanReport("testssl.sh: the scan was interrupted".to_owned()));
    }
    Ok(findings)
}

#[cfg(test)]
mod tests {
    use super::super::Severity;
    use super::*;

    #[test]
    fn a_complete_scan_is_parsed_and_a_partial_one_is_an_error() {
        let item = |id: &str, severity: &str, finding: &str| {
            serde_json::json!({
                "id": id, "ip": "localhost/127.0.0.1", "port": "443",
                "severity": severity, "finding": finding,
            })
        };
        let suite = item("TLS1", "OK", "not offered");
        let complete = serde_json::json!([suite, item("scanTime", "INFO", "249")]).to_string();
        let findings = parse(&complete).unwrap();
        assert_eq!((findings.len(), findings[0].severity), (2, Severity::Ok));
        for partial in [
            serde_json::json!([suite]),
            serde_json::json!([suite, item("scanTime", "WARN", "Scan interrupted")]),
            serde_json::json!([item("TLS1", "AWFUL", "offered"), item("scanTime", "INFO", "249")]),
        ] {
            assert!(matches!(parse(&partial.to_string()), Err(Error::ScanReport(_))), "{partial}");
        }
    }
}
