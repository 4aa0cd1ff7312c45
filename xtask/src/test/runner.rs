//! Runs a list of tests with nextest, or with `cargo test` where nextest is not installed.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};

use super::binary::TestBinary;
use super::catalog::TestCase;
use super::cpu_time::CpuMeter;
use super::summary::Summary;
use crate::cargo::Workspace;
use crate::error::Error;
use crate::process::{Server, output_of, run};

pub(super) struct Runner<'a> {
    workspace: &'a Workspace,
    binaries: &'a [&'a TestBinary<'a>],
    no_capture: bool,
    /// The part of the tests to run, like `2/3`.
    partition: Option<&'a str>,
}

impl<'a> Runner<'a> {
    pub(super) const fn new(
        workspace: &'a Workspace,
        binaries: &'a [&'a TestBinary<'a>],
        no_capture: bool,
        partition: Option<&'a str>,
    ) -> Self {
        Self { workspace, binaries, no_capture, partition }
    }

    pub(super) fn run(&self, tests: &[&TestCase]) -> Result<Outcome, Error> {
        let file = tempfile::NamedTempFile::new()?;
        std::fs::write(&file, self.declarations(tests)?).map_err(Error::file(file.path()))?;

        let has_nextest = self.has_nextest();
        if self.partition.is_some() && !has_nextest {
            return Err(Error::PartitionNeedsNextest);
        }
        let mut command = if has_nextest { self.nextest(tests) } else { self.libtest(tests) };
        command.env("HSM_E2E_BIN_DIR", self.workspace.debug());
        command.env("HSM_E2E_DECLARED", file.path());
        // Go programs such as etcd need much less CPU time with one thread and fewer collections.
        command.env("GOMAXPROCS", "1").env("GOGC", "400");
        if has_nextest {
            run_with_cpu_times(command, tests)
        } else {
            run_with_summary(command, tests.len())
        }
    }

    /// Returns the tools and the directory of programs of each test, as JSON. `hsm_hosts` reads it,
    /// and fails a test that uses anything else.
    fn declarations(&self, tests: &[&TestCase]) -> Result<Vec<u8>, Error> {
        let mut directories = BTreeMap::new();
        let mut declared = BTreeMap::new();
        for test in tests {
            if !directories.contains_key(&test.programs) {
                let hash = BuildHasherDefault::<DefaultHasher>::new().hash_one(&test.programs);
                let programs: Vec<_> = test.programs.iter().copied().collect();
                let directory =
                    self.workspace.link_debug(&programs, &format!("bin-{hash:016x}"))?;
                directories.insert(&test.programs, directory);
            }
            let needs = test.conditions.needs.iter();
            let tools: Vec<_> = needs.flat_map(|need| need.provides()).collect();
            declared.insert(test.full_name(), (tools, directories[&test.programs].clone()));
        }
        Ok(serde_json::to_vec(&declared).map_err(std::io::Error::from)?)
    }

    /// Returns whether a documentation test has one of these names.
    pub(super) fn finds_doc_tests(&self, names: &[String]) -> Result<bool, Error> {
        let mut command = self.workspace.cargo(&["test", "--workspace", "--doc", "--", "--list"]);
        command.args(names);
        Ok(output_of(command)?.lines().any(|line| line.ends_with(": test")))
    }

    /// Returns whether all documentation tests with one of these names passed.
    pub(super) fn run_doc_tests(&self, names: &[String]) -> Result<bool, Error> {
        let mut command = self.workspace.cargo(&["test", "--workspace", "--doc", "--no-fail-fast"]);
        command.arg("--").args(names);
        succeeds(command)
    }

    /// nextest runs each test in its own process, and schedules them by `.config/nextest.toml`.
    fn nextest(&self, tests: &[&TestCase]) -> Command {
        let mut command = TestBinary::select(self.binaries, self.workspace, &["nextest", "run"]);
        command.arg("--run-ignored=all").args(self.no_capture.then_some("--no-capture"));
        command.args(self.partition.map(|part| format!("--partition=slice:{part}")));
        // One argument for each test, because Linux limits the length of an argument.
        for test in tests {
            command.arg(format!("-Ebinary_id(={}) & test(={})", test.binary, test.name));
        }
        command
    }

    fn libtest(&self, tests: &[&TestCase]) -> Command {
        println!("xtask: cargo-nextest is not installed; with it, the tests finish sooner");
        let mut command =
            TestBinary::select(self.binaries, self.workspace, &["test", "--no-fail-fast"]);
        command.arg("--");
        if self.no_capture {
            command.args(["--no-capture", "--test-threads=1"]);
        }
        command.args(["--include-ignored", "--exact"]).args(tests.iter().map(|test| &test.name));
        command
    }

    fn has_nextest(&self) -> bool {
        let mut command = self.workspace.cargo(&["nextest", "--version"]);
        command.stdout(Stdio::null()).stderr(Stdio::null());
        run(command, "nextest").is_ok()
    }
}

/// The result of a run.
pub(super) enum Outcome {
    Passed,
    /// With the text that ends the output.
    Failed(String),
}

/// Runs nextest, and prints the CPU time of the tests.
fn run_with_cpu_times(mut command: Command, tests: &[&TestCase]) -> Result<Outcome, Error> {
    let meter = CpuMeter::create();
    if let Some(meter) = &meter {
        command.env("HSM_E2E_CGROUP", meter.cgroup());
    }
    let has_passed = succeeds(command)?;
    match meter.map(|meter| meter.read(tests)) {
        Some(times) if has_passed => print!("{}{}", times.total(), times.largest()),
        // A long list would push nextest's list of failures off the screen.
        Some(times) => print!("{}", times.total()),
        None => println!("xtask: CPU time is not measured, because that needs a writable cgroup"),
    }
    if has_passed {
        Ok(Outcome::Passed)
    } else {
        Ok(Outcome::Failed("see the summary above".to_owned()))
    }
}

/// Runs `cargo test`, which prints no totals, and passes its output on.
fn run_with_summary(command: Command, selected: usize) -> Result<Outcome, Error> {
    let (mut cargo, output) = Server::start_piped(command)?;
    let mut summary = Summary::default();
    for line in BufReader::new(output).split(b'\n') {
        let line = line?;
        let line = String::from_utf8_lossy(&line);
        println!("{line}");
        summary.read(&line);
    }
    Ok(if cargo.wait()?.success() {
        Outcome::Passed
    } else {
        Outcome::Failed(summary.report(selected))
    })
}

fn succeeds(command: Command) -> Result<bool, Error> {
    match run(command, "the tests") {
        Ok(()) => Ok(true),
        Err(Error::Failed { .. }) => Ok(false),
        Err(error) => Err(error),
    }
}
