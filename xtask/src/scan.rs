//! `cargo xtask scan`: checks the proxy's TLS configuration with third-party scanners.
//!
//! Engines and proxies are started as an operator would start them. Each scanner checks one proxy
//! at a time, as it would from the Internet. A finding of medium severity or worse fails the task,
//! unless [`ALLOWED`] explains it.

mod deployment;
mod sslyze;
mod testssl;

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use clap::{Args, ValueEnum};
use serde::Deserialize;

use crate::cargo::Workspace;
use crate::error::Error;
use crate::tools;
use deployment::Deployment;
use sslyze::Sslyze;

/// Scans the TLS of a proxy with testssl.sh and sslyze. Takes five minutes or more.
#[derive(Args)]
pub(crate) struct Scan {
    /// Scan only these targets.
    #[arg(long, value_enum, value_name = "TARGET")]
    target: Vec<Target>,
    /// Use only this scanner.
    #[arg(long, value_enum, value_name = "SCANNER")]
    scanner: Option<Scanner>,
    /// Scan the programs of this directory instead of building them.
    #[arg(long, value_name = "DIR")]
    programs: Option<PathBuf>,
}

/// A proxy with one site.
#[derive(Clone, Copy, Debug, Eq, PartialEq, ValueEnum)]
enum Target {
    /// `preset = "intermediate"`, ECDSA on P-256.
    Ecdsa,
    /// `preset = "intermediate"`, RSA of 2,048 bits.
    Rsa,
    /// `preset = "modern"`, ECDSA on P-256.
    Modern,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq, ValueEnum)]
enum Scanner {
    /// testssl.sh, from Debian.
    Testssl,
    /// sslyze, from PyPI.
    Sslyze,
}

/// The severity of a finding, in the terms of testssl.sh.
#[derive(Clone, Copy, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd)]
#[serde(rename_all = "UPPERCASE")]
enum Severity {
    Debug,
    Ok,
    Info,
    /// The check could not be made.
    Warn,
    Low,
    Medium,
    High,
    Critical,
    /// The scan was aborted.
    Fatal,
}

/// One result of a scanner.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq)]
struct Finding {
    id: String,
    severity: Severity,
    finding: String,
}

/// The findings of one scanner for one target.
struct Report {
    target: Target,
    scanner: Scanner,
    findings: Vec<Finding>,
}

/// Findings that are not faults of the proxy: the scanner, the beginning of the `id`, and the
/// reason.
const ALLOWED: [(Scanner, &str, &str); 1] =
    [(Scanner::Sslyze, sslyze::MORE_ML_KEM, "the guidelines list only X25519MLKEM768")];

/// The packages that a scan needs.
const PACKAGES: [&str; 3] = ["hsm-proxy", "hsm-engine", "hsm-cli"];

impl Scan {
    pub(crate) fn run(&self) -> Result<(), Error> {
        let workspace = Workspace::find()?;
        let programs = match &self.programs {
            Some(programs) => programs.clone(),
            None => workspace.build_with_profile("release", &PACKAGES)?,
        };
        let is_selected = |scanner| self.scanner.is_none_or(|only| only == scanner);
        let testssl = if is_selected(Scanner::Testssl) { Some(tools::testssl()?) } else { None };
        let sslyze = if is_selected(Scanner::Sslyze) {
            Sslyze::ensure_installed(&workspace.scan())?
        } else {
            None
        };

        let deployment = Deployment::start(&programs)?;
        let mut reports = Vec::new();
        for target in Target::value_variants() {
            if !self.target.is_empty() && !self.target.contains(target) {
                continue;
            }
            if let Some(program) = &testssl {
                println!("xtask: testssl.sh is scanning {}; this takes minutes", target.name());
                let findings = testssl::scan(program, &workspace.scan(), &deployment, *target)?;
                reports.push(Report { target: *target, scanner: Scanner::Testssl, findings });
            }
            if let Some(sslyze) = &sslyze {
                println!("xtask: sslyze is scanning {}", target.name());
                let findings = sslyze.scan(&deployment, *target)?;
                reports.push(Report { target: *target, scanner: Scanner::Sslyze, findings });
            }
        }
        drop(deployment);
        evaluate(&reports)
    }
}

/// Prints the findings. Fails if one of them is not explained.
fn evaluate(reports: &[Report]) -> Result<(), Error> {
    println!(
        "\n{:<8} {:<8} {:>7} {:>4} {:>4} {:>4}",
        "target", "scanner", "results", "low", "warn", "bad"
    );
    for report in reports {
        let count = |severities: &[Severity]| {
            report.findings.iter().filter(|finding| severities.contains(&finding.severity)).count()
        };
        println!(
            "{:<8} {:<8} {:>7} {:>4} {:>4} {:>4}",
            report.target.name(),
            report.scanner.name(),
            report.findings.len(),
            count(&[Severity::Low]),
            count(&[Severity::Warn]),
            report.serious_findings().count(),
        );
    }
    println!();
    let mut unexplained = 0;
    for report in reports {
        let notable = report.findings.iter().filter(|finding| finding.severity >= Severity::Warn);
        for Finding { id, severity, finding } in notable {
            let target = report.target.name();
            let scanner = report.scanner.name();
            let allowed = allowed(report.scanner, id);
            unexplained += usize::from(*severity >= Severity::Medium && allowed.is_none());
            let reason = allowed.map(|reason| format!(" [allowed: {reason}]")).unwrap_or_default();
            println!("{target} {scanner} {severity:?} {id}: {finding}{reason}");
        }
    }
    if unexplained == 0 { Ok(()) } else { Err(Error::Findings(unexplained)) }
}

/// The path for a report. Removes an existing one, because scanners don't replace it.
fn report_file(directory: &Path, name: &str) -> Result<PathBuf, Error> {
    std::fs::create_dir_all(directory).map_err(Error::file(directory))?;
    let file = directory.join(name);
    match std::fs::remove_file(&file) {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(Error::file(&file)(error)),
        _ => Ok(file),
    }
}

/// Returns the reason from [`ALLOWED`], if the finding is listed there.
fn allowed(scanner: Scanner, id: &str) -> Option<&'static str> {
    let line =
        ALLOWED.iter().find(|(source, prefix, _)| *source == scanner && id.starts_with(prefix));
    line.map(|(_, _, reason)| *reason)
}

impl Report {
    /// The findings of medium severity or worse.
    fn serious_findings(&self) -> impl Iterator<Item = &Finding> {
        self.findings.iter().filter(|finding| finding.severity >= Severity::Medium)
    }
}

impl Target {
    fn name(self) -> &'static str {
        match self {
            Self::Ecdsa => "ecdsa",
            Self::Rsa => "rsa",
            Self::Modern => "modern",
        }
    }

    /// The value of `tls.preset`, which is also the name of Mozilla's guideline.
    fn preset(self) -> &'static str {
        match self {
            Self::Ecdsa | Self::Rsa => "intermediate",
            Self::Modern => "modern",
        }
    }
}

impl Scanner {
    fn name(self) -> &'static str {
        match self {
            Self::Testssl => "testssl",
            Self::Sslyze => "sslyze",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report(severity: Severity) -> Report {
        let finding =
            Finding { id: "SWEET32".to_owned(), severity, finding: "VULNERABLE".to_owned() };
        Report { target: Target::Ecdsa, scanner: Scanner::Testssl, findings: vec![finding] }
    }

    #[test]
    fn only_medium_or_worse_findings_fail() {
        for severity in [Severity::Ok, Severity::Info, Severity::Warn, Severity::Low] {
            assert!(evaluate(&[report(severity)]).is_ok(), "{severity:?}");
        }
        for severity in [Severity::Medium, Severity::High, Severity::Critical, Severity::Fatal] {
            assert!(matches!(
                evaluate(&[report(Severity::Ok), report(severity)]),
                Err(Error::Findings(1))
            ));
        }
    }
}
