//! Reads the numbers of served and failed requests from a load generator's report.

use std::collections::BTreeMap;
use std::fmt;

use regex::Regex;
use serde::Deserialize;

use super::cell::Tool;

#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct Counts {
    pub(super) served: u64,
    pub(super) failed: u64,
}

impl Counts {
    fn add_responses(&mut self, status: u64, count: u64) {
        match status {
            200 => self.served += count,
            _ => self.failed += count,
        }
    }
}

impl fmt::Display for Counts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "served {}, failed {}", self.served, self.failed)
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct OhaReport {
    status_code_distribution: BTreeMap<u64, u64>,
    error_distribution: BTreeMap<String, u64>,
}

/// Returns `None` if the report has an unknown format.
pub(super) fn parse(tool: Tool, report: &str) -> Option<Counts> {
    match tool {
        Tool::Ab => ab(report),
        Tool::H2load => {
            let [total, served] = numbers(r"^requests: (\d+) total, .* (\d+) succeeded,", report)?;
            Some(Counts { served, failed: total.checked_sub(served)? })
        }
        Tool::Hey => hey(report),
        Tool::K6 | Tool::Wrk => {
            let [served, failed] = numbers(r"^served (\d+), failed (\d+)$", report)?;
            Some(Counts { served, failed })
        }
        Tool::Oha => oha(report),
    }
}

fn ab(report: &str) -> Option<Counts> {
    let [length] = numbers(r"^Document Length: +(\d+) bytes$", report)?;
    let [complete] = numbers(r"^Complete requests: +(\d+)$", report)?;
    let [mut failed] = numbers(r"^Failed requests: +(\d+)$", report)?;
    // ab expects the length of the first response, even if the connection closed without one.
    if length == 0 {
        return Some(Counts { served: 0, failed: complete });
    }
    if report.contains("Non-2xx") {
        let [other_status] = numbers(r"^Non-2xx responses: +(\d+)$", report)?;
        // Most of them also have another length, and are then counted already.
        failed = failed.max(other_status);
    }
    Some(Counts { served: complete.saturating_sub(failed), failed })
}

/// The report ends with the statuses and the errors. Every line of both must be understood.
fn hey(report: &str) -> Option<Counts> {
    let (_, rest) = report.split_once("Status code distribution:")?;
    let (statuses, errors) = rest.split_once("Error distribution:").unwrap_or((rest, ""));
    let mut counts = Counts::default();
    for line in statuses.lines().filter(|line| !line.is_empty()) {
        let [status, count] = numbers(r"^ +\[(\d+)\]\t(\d+) responses$", line)?;
        counts.add_responses(status, count);
    }
    // There can be thousands of lines, too many to compile a pattern for each.
    for line in errors.lines().filter(|line| !line.is_empty()) {
        let (count, _message) = line.trim_start().strip_prefix('[')?.split_once(']')?;
        counts.failed += count.parse::<u64>().ok()?;
    }
    Some(counts)
}

fn oha(report: &str) -> Option<Counts> {
    let report: OhaReport = serde_json::from_str(report).ok()?;
    let mut counts = Counts { served: 0, failed: report.error_distribution.values().sum() };
    for (status, count) in report.status_code_distribution {
        counts.add_responses(status, count);
    }
    Some(counts)
}

/// Returns the groups of the first line that matches.
fn numbers<const COUNT: usize>(pattern: &str, text: &str) -> Option<[u64; COUNT]> {
    let (_, groups) = Regex::new(&format!("(?m){pattern}")).unwrap().captures(text)?.extract();
    Some(groups.map(|digits| digits.parse().unwrap()))
}

#[cfg(test)]
mod tests {
    use super::*;

    const AB: &str = "Document Length:        5 bytes\n\nComplete requests:      10\n\
                      Failed requests:        3\n";
    const HEY: &str = "Status code distribution:\n  [200]\t7 responses\n  [503]\t1 responses\n\n\
                       Error distribution:\n  [2]\tGet \"https://localhost/\": EOF\n\n";
    const H2LOAD: &str = "requests: 10 total, 8 started, 7 done, 7 succeeded, 3 failed, 3 errored";
    const OHA: &str = r#"{"statusCodeDistribution": {"200": 7, "503": 1},
                          "errorDistribution": {"timeout": 2}}"#;

    #[test]
    fn failures_are_counted_and_an_unknown_format_is_an_error() {
        for (tool, report, keyword) in [
            (Tool::Ab, AB, "Failed"),
            (Tool::H2load, H2LOAD, "succeeded"),
            (Tool::Hey, HEY, "Error"),
            (Tool::Oha, OHA, "error"),
            (Tool::Wrk, "Transfer/sec: 1.59MB\nserved 7, failed 3\n", "failed"),
        ] {
            assert_eq!(parse(tool, report), Some(Counts { served: 7, failed: 3 }), "{report}");
            assert_eq!(parse(tool, &report.replace(keyword, "other")), None, "{report}");
            assert_eq!(parse(tool, ""), None);
        }
    }

    #[test]
    fn an_empty_response_to_ab_is_a_failure() {
        let report = AB.replace("5 bytes", "0 bytes");
        assert_eq!(parse(Tool::Ab, &report), Some(Counts { served: 0, failed: 10 }));
    }
}
