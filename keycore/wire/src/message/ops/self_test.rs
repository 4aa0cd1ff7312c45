use serde::{Deserialize, Serialize};

use crate::message::words::plain;
use crate::session::UnixMillis;

/// Runs the engine's self-tests again, and returns the results. Needs no login: an engine with a
/// failed self-test refuses logins, but can still be asked which test failed.
///
/// They run at most once in [`SELF_TEST_PAUSE_SECS`] seconds. A request in between gets the last
/// report.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct SelfTest;

/// Least time between two runs that were asked for, in seconds.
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
    /// The test that failed and stopped this engine. It is one of those below, or one that runs
    /// when it is needed (pairwise consistency of a new key, health of the random generator). The
    /// engine does nothing else until it is restarted.
    pub failed: Option<String>,
    /// Each test that ran at that time, in its order.
    pub tests: Vec<SelfTestOutcome>,
}

/// One self-test.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SelfTestOutcome {
    /// What was tested.
    pub name: String,
    /// The source of the known answer.
    pub source: String,
    /// Whether the result was the known answer.
    pub passed: bool,
}

plain! {
    SelfTest => SelfTestReport;
}
