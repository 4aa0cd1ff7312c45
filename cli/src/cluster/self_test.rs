//! `hsm cluster self-test`: runs the cryptographic self-tests on all engines.

use core::slice;

use keycore_client::blocking::Client;
use keycore_client::{Endpoint, Error};
use keycore_wire::{SelfTest, SelfTestReport};
use serde_json::{Value, json};

use super::{error_reason, no_engine_error};
use crate::connection::{Connection, query_all};
use crate::error::CliError;
use crate::output::{Output, timestamp};

/// Runs the tests of all engines. Fails if a test failed, or if no engine can be reached.
pub(super) fn run(connection: &Connection) -> Result<Output, CliError> {
    let endpoints = connection.endpoints()?;
    let timeout = connection.timeout();
    let reports = query_all(&endpoints, |endpoint| {
        Client::connect(slice::from_ref(endpoint), timeout)?.call(&SelfTest)
    });
    let results = || endpoints.iter().zip(&reports);
    let failed: Vec<_> =
        results().filter_map(|(endpoint, report)| failure(endpoint, report)).collect();
    if !failed.is_empty() {
        return Err(CliError::SelfTest(failed));
    }
    if reports.iter().all(Result::is_err) {
        return Err(no_engine_error(reports));
    }
    let text: String = results().map(|(endpoint, report)| line(endpoint, report)).collect();
    let engines: Vec<_> = results().map(|(endpoint, report)| to_json(endpoint, report)).collect();
    Ok(Output::new(text, json!({ "engines": engines })))
}

fn failure(endpoint: &Endpoint, report: &Result<SelfTestReport, Error>) -> Option<String> {
    let test = report.as_ref().ok()?.failed.as_ref()?;
    Some(format!("{endpoint}: {test}"))
}

fn line(endpoint: &Endpoint, report: &Result<SelfTestReport, Error>) -> String {
    match report {
        Ok(report) => {
            let module = if report.fips { ", FIPS module" } else { "" };
            let count = report.tests.len();
            let time = timestamp(report.ran_at);
            let mut text = format!(
                "{endpoint}: {count} self-tests passed at {time}; {}{module}\n",
                report.library
            );
            for test in &report.tests {
                text.push_str(&format!("  {}  ({})\n", test.name, test.source));
            }
            text
        }
        Err(error) => format!("unreachable: {endpoint}: {}\n", error_reason(error)),
    }
}

fn to_json(endpoint: &Endpoint, report: &Result<SelfTestReport, Error>) -> Value {
    let mut json_value = match report {
        Ok(report) => json!({
            "ran_at": timestamp(report.ran_at),
            "library": report.library,
            "fips": report.fips,
            "failed": report.failed,
            "tests": report.tests.iter().map(|test| {
                json!({ "name": test.name, "source": test.source, "passed": test.passed })
            }).collect::<Vec<_>>(),
        }),
        Err(error) => json!({ "error": error_reason(error) }),
    };
    json_value["engine"] = endpoint.to_string().into();
    json_value
}
