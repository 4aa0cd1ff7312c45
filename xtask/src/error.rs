//! The errors of tasks.

use std::io;
use std::path::PathBuf;
use std::process::ExitStatus;
use std::time::Duration;

/// Why a task failed. The message is for the contributor who has started it.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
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
    #[error("hsm-proxy left no profile in {}; programs without one: cargo build \
             --release", .0.display())]
    NoProfile(PathBuf),
    #[error("{name} did not serve on {address} within {limit:?}; its messages: {log}")]
    NotReady { name: String, address: String, limit: Duration, log: String },
    #[error("{name} ended too early ({status}); its messages: {log}")]
    Ended { name: String, status: ExitStatus, log: String },
    #[error("{name} did not end well when it was asked to ({status}); its messages: {log}")]
    BadEnd { name: String, status: ExitStatus, log: String },
    #[error("{name} did not end within {limit:?}; its messages: {log}")]
    NoEnd { name: String, limit: Duration, log: String },
    #[error(
        "the benchmark needs two cores of its own, one for the server and one for the client: {0}"
    )]
    Cores(String),
    #[error("in a round against {name} {failed} failed, so its figures mean nothing: {reasons}")]
    FailedRound { name: String, failed: f64, reasons: String },
    #[error("the client gave a report that can't be read: {0}")]
    LoadReport(String),
    #[error("more instructions than in {}: {regressions}. If that is meant: cargo xtask bench \
             instructions --accept", baseline.display())]
    Regression { baseline: PathBuf, regressions: String },
    #[error(
        "several machines need network namespaces: run this as root, outside a container or \
             in a privileged one"
    )]
    NoNamespaces,
    #[error("{} has no SHA256SUMS; make the packages first: cargo xtask dist", .0.display())]
    NotPackaged(PathBuf),
    #[error("{} has a blank in it, which CFLAGS can't carry; name another directory in \
             CARGO_TARGET_DIR or CARGO_HOME", .0.display())]
    BlankInPath(PathBuf),
    #[error("--check makes a root of Debian and boots it: run this as root")]
    CheckNeedsRoot,
    #[error("the second build, in {}, differs in {names}. Was the first one of this commit, \
             without changes, and by the same tools?", kept.display())]
    NotReproduced { names: String, kept: PathBuf },
    #[error("a scanner gave a report that can't be read: {0}")]
    ScanReport(String),
    #[error("{0} findings of medium severity or worse, see above")]
    Findings(usize),
    #[error("{0}")]
    ImportCycles(String),
    #[error("{0}")]
    Images(String),
    #[error("{}: this is no Rust that can be read", file.display())]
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
        "{test}: {wrong:?} is not valid in the reason of #[ignore]; write `needs NAME, …` with \
             names from xtask/src/test/requirement.rs, `slow`, `manual: WHY` or `helper`"
    )]
    IgnoreReason { test: String, wrong: String },
    #[error("with CI=true, these requirements must be met: {}", .0.join(", "))]
    RequiredInCi(Vec<&'static str>),
}

impl Error {
    pub(crate) fn file(path: impl Into<PathBuf>) -> impl FnOnce(io::Error) -> Self {
        move |source| Self::File { path: path.into(), source }
    }
}
