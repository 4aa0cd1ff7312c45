//! The errors of tasks.

use std::io;
use std::path::PathBuf;
use std::process::{ExitCode, ExitStatus};
use std::time::Duration;

/// The reason why a task failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("{program} can't be started: {source}")]
    Start { program: String, source: io::Error },
    #[error("{what} failed ({status}); its messages are above")]
    Failed { what: String, status: ExitStatus },
    #[error("`cargo metadata` gave no {0}")]
    Metadata(&'static str),
    #[error("{}: {source}", path.display())]
    File { path: PathBuf, source: io::Error },
    #[error("{0} is not installed, and this needs it (Debian: apt install {0})")]
    MissingTool(&'static str),
    #[error("{} is missing; it is in the component llvm-tools of the toolchain: rustup component \
             add llvm-tools", .0.display())]
    MissingLlvmTool(PathBuf),
    #[error("the toolchain has no standard library for {0}: rustup target add {0}")]
    MissingTarget(&'static str),
    #[error("hsm-proxy left no profile in {}; to build without one: cargo build \
             --release", .0.display())]
    NoProfile(PathBuf),
    #[error("{name} did not serve on {address} within {limit:?}; its output: {log}")]
    NotReady { name: String, address: String, limit: Duration, log: String },
    #[error("{name} exited unexpectedly ({status}); its output: {log}")]
    Exited { name: String, status: ExitStatus, log: String },
    #[error("{name} did not shut down cleanly ({status}); its output: {log}")]
    UncleanExit { name: String, status: ExitStatus, log: String },
    #[error("{name} did not exit within {limit:?}; its output: {log}")]
    StopTimeout { name: String, limit: Duration, log: String },
    #[error(
        "the benchmark needs two cores of its own, one for the server and one for the client: {0}"
    )]
    Cores(String),
    #[error("{failed} operations failed against {name}, so the round is invalid: {reasons}")]
    FailedRound { name: String, failed: f64, reasons: String },
    #[error("{name} negotiated {negotiated} instead of {expected}, so the round is invalid")]
    WrongGroup { name: &'static str, negotiated: String, expected: &'static str },
    #[error("--scenario {name}: the scenarios of this benchmark are: {known}")]
    UnknownScenario { name: String, known: String },
    #[error("invalid report from the client: {0}")]
    LoadReport(String),
    #[error("the counts differ from {}: {regressions}. If that is intended: cargo xtask bench \
             instructions --accept", baseline.display())]
    Regression { baseline: PathBuf, regressions: String },
    #[error(
        "several machines need network namespaces: run this as root, outside a container or \
             in a privileged one"
    )]
    NoNamespaces,
    #[error("{} has no SHA256SUMS; build the packages first: cargo xtask dist", .0.display())]
    NotPackaged(PathBuf),
    #[error("{} contains a space, which CFLAGS can't quote; set another directory in \
             CARGO_TARGET_DIR or CARGO_HOME", .0.display())]
    SpaceInPath(PathBuf),
    #[error("--check boots a Debian root file system: run this as root")]
    CheckNeedsRoot,
    #[error("the second build, in {}, differs in {names}. Was the first one built from this \
             commit, without changes, and with the same tools?", directory.display())]
    NotReproduced { names: String, directory: PathBuf },
    #[error("invalid report from a scanner: {0}")]
    ScanReport(String),
    #[error("{0} findings of medium severity or worse, see above")]
    Findings(usize),
    #[error("{0}")]
    ImportCycles(String),
    #[error("{0}")]
    Images(String),
    #[error("{}: not valid Rust", file.display())]
    NotRust { file: PathBuf },
    #[error("{0}")]
    System(#[from] io::Error),
    #[error("tests failed: {}", .0.join(", "))]
    Tests(Vec<String>),
    #[error(
        "no test of the selected tiers has such a name; to list all: cargo xtask test --all \
             --list\n{0}"
    )]
    NoTest(String),
    #[error(
        "{test}: {clause:?} is not valid in the reason of #[ignore]; write `needs NAME, …` with \
             names from xtask/src/test/requirement.rs, `slow`, `variant of TEST`, `manual: WHY` or \
             `helper`"
    )]
    IgnoreReason { test: String, clause: String },
    #[error(
        "{0}: this name can't be found in the sources, so it would not select the test; see \
         `test_identifiers` in xtask/src/test/binary.rs"
    )]
    HiddenTest(String),
    #[error(
        "{test} starts {program}, which `cargo test` does not build for it; add an integration \
         test to that package and make it a default member, or mark this test with #[ignore]"
    )]
    NotBuiltByCargoTest { test: String, program: &'static str },
    #[error(
        "no test's name starts with {0:?}; correct that row of SECOND_TIER_PREFIXES in \
             xtask/src/test/binary.rs, or delete it"
    )]
    UnusedPrefix(&'static str),
    #[error(
        "{test} is a variant of {original:?}, but no test that always runs has such a name; \
             correct the reason of its #[ignore], or delete that clause"
    )]
    UncoveredVariant { test: String, original: String },
    #[error("--partition needs nextest: cargo install cargo-nextest --locked")]
    PartitionNeedsNextest,
    #[error("the requirement {name} is not met: {advice}")]
    Unmet { name: &'static str, advice: String },
    #[error("with CI=true, these requirements must be met: {}", .0.join(", "))]
    RequiredInCi(Vec<&'static str>),
}

impl Error {
    pub fn file(path: impl Into<PathBuf>) -> impl FnOnce(io::Error) -> Self {
        move |source| Self::File { path: path.into(), source }
    }
}

/// Prints the error of a task, if it failed.
pub fn exit_code(outcome: Result<(), Error>) -> ExitCode {
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("xtask: {error}");
            ExitCode::FAILURE
        }
    }
}
