//! Builds the test binaries and lists their tests.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde::Deserialize;

use super::binary::{TestBinary, tier_of, unused_prefix};
use super::conditions::Conditions;
use super::programs;
use super::requirement::Requirement;
use crate::cargo::{RUSTC_ALLOCATOR, Target, Workspace, standard_library};
use crate::error::Error;
use crate::process::output_of;

/// The tools that all tests of a package may use without declaring them.
const COMMON_TOOLS: [(&str, &str); 6] = [
    ("hsm-certs", "openssl"),
    ("hsm-cli", "openssl"),
    ("hsm-e2e", "curl"),
    ("hsm-e2e", "openssl"),
    ("hsm-ksp", "openssl"),
    ("hsm-store-link", "openssl"),
];

/// One test function.
#[derive(Debug)]
pub(super) struct TestCase {
    /// The id of its binary in nextest's format, like `hsm-e2e::proxy`.
    pub(super) binary: String,
    pub(super) name: String,
    pub(super) conditions: Conditions,
    /// The packages whose programs it starts.
    pub(super) programs: BTreeSet<&'static str>,
}

impl TestCase {
    pub(super) fn full_name(&self) -> String {
        format!("{}::{}", self.binary, self.name)
    }
}

/// A `compiler-artifact` message of cargo.
#[derive(Deserialize)]
struct Artifact {
    package_id: String,
    target: Target,
    profile: Profile,
    executable: PathBuf,
}

#[derive(Deserialize)]
struct Profile {
    test: bool,
}

impl Artifact {
    fn is_of(&self, binary: &TestBinary<'_>) -> bool {
        self.profile.test
            && self.package_id == binary.package.id
            && self.target.src_path == binary.target.src_path
    }

    /// `libraries` has the shared standard library, which the tests of a macro crate link.
    fn tests(
        &self,
        binary: &TestBinary<'_>,
        workspace: &Workspace,
        libraries: &Path,
    ) -> Result<Vec<TestCase>, Error> {
        let harness = || {
            let mut command = Command::new(&self.executable);
            command.env("LD_LIBRARY_PATH", libraries);
            command
        };
        let ignored = list(harness(), &["--ignored"])?;
        // `--list` does not print reasons. The harness prints them when it skips the ignored tests.
        let mut report = String::new();
        if !ignored.is_empty() {
            let mut command = harness();
            command.args(["--format=pretty", "--color=never", "--exact"]).args(&ignored);
            report = output_of(command)?;
        }
        let mut tests = Vec::new();
        for name in list(harness(), &[])? {
            let test = format!("{}::{name}", binary.id);
            let programs = programs::of(&test);
            let mut conditions = Conditions { tier: tier_of(&test), ..Conditions::default() };
            if !binary.may_contain(&name) {
                return Err(Error::HiddenTest(test));
            } else if ignored.contains(&name) {
                conditions = Conditions::parse(reason(&report, &name))
                    .map_err(|clause| Error::IgnoreReason { test, clause: clause.into() })?;
            } else if let Some(program) =
                programs::missing_in_cargo_test(&programs, binary.package, workspace.packages())
            {
                return Err(Error::NotBuiltByCargoTest { test, program });
            }
            let is_common =
                |tool: &&Requirement| COMMON_TOOLS.contains(&(&binary.package.name, tool.name));
            conditions.needs.extend(Requirement::common().filter(is_common));
            tests.push(TestCase { binary: binary.id.clone(), name, conditions, programs });
        }
        Ok(tests)
    }
}

/// Builds these binaries, and returns their tests.
pub(super) fn build(
    workspace: &Workspace,
    binaries: &[&TestBinary<'_>],
) -> Result<Vec<TestCase>, Error> {
    if binaries.is_empty() {
        return Ok(Vec::new());
    }
    let mut command = TestBinary::select(binaries, workspace, &["test", "--no-run"]);
    command.arg("--message-format=json-render-diagnostics").envs([RUSTC_ALLOCATOR]);
    let libraries = standard_library()?;
    let mut tests = Vec::new();
    for line in output_of(command)?.lines() {
        // Other messages, and artifacts without an executable, don't have this form.
        if let Ok(artifact) = serde_json::from_str::<Artifact>(line)
            && let Some(binary) = binaries.iter().find(|binary| artifact.is_of(binary))
        {
            tests.extend(artifact.tests(binary, workspace, &libraries)?);
        }
    }
    tests.sort_by_cached_key(TestCase::full_name);
    Ok(tests)
}

/// Checks the rules that refer to tests by name. `tests` must be all tests of the workspace.
pub(super) fn check_references(tests: &[TestCase]) -> Result<(), Error> {
    let names: Vec<_> = tests.iter().map(TestCase::full_name).collect();
    match unused_prefix(&names) {
        Some(prefix) => Err(Error::UnusedPrefix(prefix)),
        None => check_variants(tests),
    }
}

fn check_variants(tests: &[TestCase]) -> Result<(), Error> {
    let regular = tests.iter().filter(|test| test.conditions.always_runs());
    let regular: Vec<_> = regular.map(TestCase::full_name).collect();
    for test in tests {
        if let Some(original) = &test.conditions.variant_of
            && !regular.iter().any(|name| name.contains(original))
        {
            let original = original.clone();
            return Err(Error::UncoveredVariant { test: test.full_name(), original });
        }
    }
    Ok(())
}

fn list(mut command: Command, options: &[&str]) -> Result<Vec<String>, Error> {
    command.args(["--list", "--format=terse"]).args(options);
    let listing = output_of(command)?;
    Ok(listing.lines().filter_map(|line| line.strip_suffix(": test")).map(str::to_owned).collect())
}

/// Finds the reason in a line `test NAME ... ignored, REASON`. Empty if there is none.
fn reason<'a>(report: &'a str, name: &str) -> &'a str {
    let prefix = format!("test {name} ... ignored, ");
    report.lines().find_map(|line| line.strip_prefix(&prefix)).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reason_belongs_to_the_test_with_exactly_that_name() {
        let report = "test a::bc ... ignored, slow\ntest a::b ... ignored, needs age\n\
                      test a::d ... ignored\n";
        assert_eq!(["a::b", "a::d"].map(|name| reason(report, name)), ["needs age", ""]);
    }

    #[test]
    fn a_variant_must_name_a_test_that_always_runs() {
        let is_accepted = |original_name: &str, original_reason| {
            let tests = [(original_name, original_reason), ("postgres", "variant of stores::etcd")];
            let tests = tests.map(|(name, reason)| TestCase {
                binary: "stores".to_owned(),
                name: name.to_owned(),
                conditions: Conditions::parse(reason).unwrap(),
                programs: BTreeSet::new(),
            });
            check_variants(&tests).is_ok()
        };
        assert!(is_accepted("etcd_restarts", "slow"));
        assert!(!is_accepted("renamed", "slow"));
        assert!(!is_accepted("etcd_restarts", "manual: takes minutes"));
        assert!(!is_accepted("etcd_restarts", "variant of postgres"));
    }
}
