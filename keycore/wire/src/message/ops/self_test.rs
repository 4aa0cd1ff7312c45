//! The `SelfTest` operation.

use serde::{Deserialize, Serialize};

use crate::message::description::describe_without_details;
use crate::session::UnixMillis;

/// Runs the engine's self-tests again, and returns the results. Requires no login: an engine with a
/// failed self-test refuses logins, but can still be asked which test failed.
///
/// They run at most once in [`SELF_TEST_PAUSE_SECS`] seconds. A request in between gets the last
/// report.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct SelfTest;

/// Minimum interval between two requested runs, in seconds.
pub const SELF_TEST_PAUSE_SECS: u64 = 10;

/// Results of the self-tests.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SelfTestReport {
    /// When they ran.
    pub ran_at: UnixMillis,
    /// The cryptographic library, with its version.
    pub library: String,
    /// Whether the library is the FIPS 140-3 module.
    pub fips: bool,
    /// The test that failed and stopped this engine. It is one of those below, or a conditional
    /// test (pairwise consistency of a new key, health of the random generator). The engine does
    /// nothing else until it is restarted.
    pub failed: Option<String>,
    /// The tests of that run, in order.
    pub tests: Vec<SelfTestOutcome>,
}

/// One self-test.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SelfTestOutcome {
    /// The name of the test.
    pub name: String,
    /// The source of the known answer.
    pub source: String,
    /// Whether the result matched the known answer.
    pub passed: bool,
}

describe_without_details! {
    SelfTest => SelfTestReport;
}
