//! Runs sslyze in its own Python virtual environment.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::deployment::Deployment;
use super::{Finding, Severity, Target};
use crate::error::Error;
use crate::tools::pypi;

/// The package from PyPI.
const VERSION: &str = "sslyze==7.1.0";

/// The id of the finding that all groups beyond those of the guidelines use ML-KEM.
pub(super) const MORE_ML_KEM: &str = "mozilla ml_kem_groups";

pub(super) struct Sslyze {
    program: PathBuf,
    reports: PathBuf,
}

impl Sslyze {
    /// Installs sslyze below `directory`, unless it is there already. If that fails, prints the
    /// reason and returns `None`.
    pub(super) fn ensure_installed(directory: &Path) -> Result<Option<Self>, Error> {
        let environment = directory.join("sslyze");
        let program = environment.join("bin/sslyze");
        if !program.is_file() {
            println!("xtask: installing {VERSION} into {}", environment.display());
            if let Err(error) = pypi::install_into(&environment, &[VERSION]) {
                println!("xtask: sslyze is skipped, it can't be installed: {error}");
                return Ok(None);
            }
        }
        Ok(Some(Self { program, reports: directory.to_owned() }))
    }

    /// Runs the scan, which also compares the proxy with Mozilla's guidelines. The report stays in
    /// the directory.
    pub(super) fn scan(
        &self,
        deployment: &Deployment,
        target: Target,
    ) -> Result<Vec<Finding>, Error> {
        let file = super::report_file(&self.reports, &format!("sslyze-{}.json", target.name()))?;
        let mut command = Command::new(&self.program);
        command.arg("--json_out").arg(&file).arg("--certinfo_ca_file").arg(deployment.ca());
        // The guidelines imply some checks; these are additional.
        command.args(["--early_data", "--fallback", "--reneg", "--tls_config", target.preset()]);
        command.arg(deployment.server(target)).stdin(Stdio::null());
        // sslyze also exits with an error if the guidelines are not met, so rely on its output.
        let output = command.output().map_err(|source| Error::Start {
            program: self.program.display().to_string(),
            source,
        })?;
        let text = String::from_utf8_lossy(&output.stdout);
        let json = std::fs::read_to_string(&file).map_err(Error::file(&file))?;
        let mut findings = parse(&json)?;
        findings.extend(guidelines(&text)?);
        Ok(findings)
    }
}

/// The checks: scan command, field of its result, the failure condition, and the severity.
const CHECKS: [(&str, &str, FailureCondition, Severity); 13] = [
    (
        "ssl_2_0_cipher_suites",
        "is_tls_version_supported",
        FailureCondition::Equals(true),
        Severity::Critical,
    ),
    (
        "ssl_3_0_cipher_suites",
        "is_tls_version_supported",
        FailureCondition::Equals(true),
        Severity::High,
    ),
    (
        "tls_1_0_cipher_suites",
        "is_tls_version_supported",
        FailureCondition::Equals(true),
        Severity::Medium,
    ),
    (
        "tls_1_1_cipher_suites",
        "is_tls_version_supported",
        FailureCondition::Equals(true),
        Severity::Medium,
    ),
    (
        "tls_1_3_cipher_suites",
        "is_tls_version_supported",
        FailureCondition::Equals(false),
        Severity::Medium,
    ),
    (
        "heartbleed",
        "is_vulnerable_to_heartbleed",
        FailureCondition::Equals(true),
        Severity::Critical,
    ),
    (
        "openssl_ccs_injection",
        "is_vulnerable_to_ccs_injection",
        FailureCondition::Equals(true),
        Severity::High,
    ),
    ("robot", "robot_result", FailureCondition::StartsWith("VULNERABLE"), Severity::High),
    ("tls_compression", "supports_compression", FailureCondition::Equals(true), Severity::High),
    (
        "session_renegotiation",
        "is_vulnerable_to_client_renegotiation_dos",
        FailureCondition::Equals(true),
        Severity::Medium,
    ),
    ("tls_1_3_early_data", "supports_early_data", FailureCondition::Equals(true), Severity::Medium),
    (
        "session_renegotiation",
        "supports_secure_renegotiation",
        FailureCondition::Equals(false),
        Severity::Low,
    ),
    ("tls_fallback_scsv", "supports_fallback_scsv", FailureCondition::Equals(false), Severity::Low),
];

/// The result values for which a check fails.
#[derive(Clone, Copy)]
enum FailureCondition {
    Equals(bool),
    StartsWith(&'static str),
}

impl FailureCondition {
    /// Returns whether this value fails the check, or `None` if it has the wrong type.
    fn matches(self, value: &Value) -> Option<bool> {
        match self {
            Self::Equals(bad) => Some(value.as_bool()? == bad),
            Self::StartsWith(bad) => Some(value.as_str()?.starts_with(bad)),
        }
    }
}

/// The part of the JSON that is needed. The rest must be skipped: it contains the numbers of an RSA
/// key, which are too large for any type here.
#[derive(Deserialize)]
struct Output {
    server_scan_results: Vec<ServerScan>,
}

#[derive(Deserialize)]
struct ServerScan {
    scan_status: String,
    scan_result: Option<Commands>,
}

/// The result of each of sslyze's scan commands.
#[derive(Default, Deserialize, Serialize)]
#[serde(default)]
struct Commands {
    ssl_2_0_cipher_suites: Value,
    ssl_3_0_cipher_suites: Value,
    tls_1_0_cipher_suites: Value,
    tls_1_1_cipher_suites: Value,
    tls_1_3_cipher_suites: Value,
    heartbleed: Value,
    openssl_ccs_injection: Value,
    robot: Value,
    tls_compression: Value,
    session_renegotiation: Value,
    tls_1_3_early_data: Value,
    tls_fallback_scsv: Value,
}

/// Reads the JSON. Fails if a check was not made or its result is not where it is expected.
fn parse(text: &str) -> Result<Vec<Finding>, Error> {
    let invalid = |reason: &str| Error::ScanReport(format!("sslyze: {reason}"));
    let output: Output = serde_json::from_str(text).map_err(|error| invalid(&error.to_string()))?;
    let scan = output.server_scan_results.into_iter().next().ok_or_else(|| invalid("no server"))?;
    let Some(result) = scan.scan_result.filter(|_| scan.scan_status == "COMPLETED") else {
        return Err(invalid(&format!("the scan is not completed: {}", scan.scan_status)));
    };
    let result = serde_json::to_value(result).map_err(|error| invalid(&error.to_string()))?;
    let checks = CHECKS.iter().map(|(command, field, bad, severity)| {
        let value = &result[command]["result"][field];
        let failed =
            bad.matches(value).ok_or_else(|| invalid(&format!("no {field} of {command}")))?;
        let severity = if failed { *severity } else { Severity::Ok };
        Ok(Finding { id: (*command).to_owned(), severity, finding: format!("{field}: {value}") })
    });
    checks.collect()
}

/// Reads the comparison with Mozilla's guidelines: one line if they are met, or one for each
/// violation.
fn guidelines(text: &str) -> Result<Vec<Finding>, Error> {
    let invalid = || Error::ScanReport("sslyze: no result for Mozilla's guidelines".to_owned());
    let (_, verdict) = text.split_once("COMPLIANCE AGAINST").ok_or_else(invalid)?;
    if verdict.contains(": OK - Compliant") {
        let finding = "met".to_owned();
        return Ok(vec![Finding { id: "mozilla".to_owned(), severity: Severity::Ok, finding }]);
    }
    let violations =
        verdict.lines().filter_map(|line| line.trim().strip_prefix("* ")?.split_once(": "));
    let findings: Vec<_> = violations
        .map(|(id, finding)| Finding {
            id: if id == "tls_curves" && names_only_ml_kem(finding) {
                MORE_ML_KEM.to_owned()
            } else {
                format!("mozilla {id}")
            },
            severity: Severity::Medium,
            finding: finding.to_owned(),
        })
        .collect();
    if findings.is_empty() { Err(invalid()) } else { Ok(findings) }
}

/// The finding has each group's name in single quotes.
fn names_only_ml_kem(finding: &str) -> bool {
    let names: Vec<_> = finding.split('\'').skip(1).step_by(2).collect();
    !names.is_empty() && names.iter().all(|name| name.contains("MLKEM"))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a scan without findings.
    fn clean_scan() -> Value {
        let mut scan = serde_json::json!({ "scan_status": "COMPLETED", "scan_result": {} });
        for (command, field, bad, _) in CHECKS {
            scan["scan_result"][command]["result"][field] = match bad {
                FailureCondition::Equals(bad) => (!bad).into(),
                FailureCondition::StartsWith(_) => "NOT_VULNERABLE_NO_ORACLE".into(),
            };
        }
        serde_json::json!({ "server_scan_results": [scan] })
    }

    #[test]
    fn each_bad_value_is_reported_and_a_missing_check_is_an_error() {
        let findings = parse(&clean_scan().to_string()).unwrap();
        assert!(findings.iter().all(|finding| finding.severity == Severity::Ok));
        for (index, (command, field, bad, severity)) in CHECKS.iter().enumerate() {
            let mut json = clean_scan();
            let value =
                &mut json["server_scan_results"][0]["scan_result"][command]["result"][field];
            *value = match bad {
                FailureCondition::Equals(bad) => (*bad).into(),
                FailureCondition::StartsWith(bad) => format!("{bad}_WEAK_ORACLE").into(),
            };
            assert_eq!(parse(&json.to_string()).unwrap()[index].severity, *severity, "{command}");
            json["server_scan_results"][0]["scan_result"][command] = Value::Null;
            assert!(matches!(parse(&json.to_string()), Err(Error::ScanReport(_))), "{command}");
        }
        let mut json = clean_scan();
        json["server_scan_results"][0]["scan_status"] = "ERROR_NO_CONNECTIVITY".into();
        assert!(parse(&json.to_string()).is_err());
    }

    #[test]
    fn numbers_of_an_rsa_key_are_skipped() {
        let key = format!(r#""scan_result":{{"certificate_info":{{"n":{}}},"#, "9".repeat(617));
        let json = clean_scan().to_string().replace(r#""scan_result":{"#, &key);
        assert_eq!(parse(&json).unwrap().len(), CHECKS.len());
    }

    #[test]
    fn guideline_violations_are_reported_individually() {
        let verdict =
            |text: &str| guidelines(&format!(" COMPLIANCE AGAINST TLS CONFIGURATION\n\n{text}"));
        assert_eq!(
            verdict("    localhost:1: OK - Compliant.\n").unwrap()[0].severity,
            Severity::Ok
        );
        let text = "    localhost:1: FAILED - Not compliant.\n        * tls_versions: TLSv1 is \
                    offered.\n        * ciphers: one: two\n";
        let findings = verdict(text).unwrap();
        assert_eq!(findings.len(), 2);
        assert_eq!((&*findings[1].id, &*findings[1].finding), ("mozilla ciphers", "one: two"));
        assert!(verdict("    localhost:1: ERROR - Scan did not run successfully.\n").is_err());
        assert!(guidelines("nothing").is_err());
        for (groups, id) in
            [("'MLKEM1024'", MORE_ML_KEM), ("'MLKEM1024', 'secp192r1'", "mozilla tls_curves")]
        {
            let text = format!("* tls_curves: TLS curves {{{groups}}} are supported.");
            assert_eq!(verdict(&text).unwrap()[0].id, id);
        }
    }
}
