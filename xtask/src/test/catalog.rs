//! Builds the test binaries and lists their tests.

use std::path::{Path, PathBuf};
use std::process::Command;

use serde::Deserialize;

use super::conditions::{Conditions, Tier};
use super::requirement::Requirement;
use crate::cargo::{Workspace, standard_library};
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

/// Prefixes of end-to-end tests that are in the second tier because they cover secondary features.
const SECOND_TIER_PREFIXES: [&str; 8] = [
    "hsm-e2e::engines::trust_anchor::",
    "hsm-e2e::pkcs11::login::",
    "hsm-e2e::pkcs11::objects::",
    "hsm-e2e::proxy::certificate_health::",
    "hsm-e2e::proxy::ocsp::",
    "hsm-e2e::proxy::operator_drill::",
    "hsm-e2e::proxy::upgrade::",
    "hsm-ksp::provider::",
];

/// One test function.
#[derive(Debug)]
pub(super) struct TestCase {
    /// The id of its binary in nextest's format, like `hsm-e2e::proxy`.
    pub(super) binary: String,
    pub(super) name: String,
    pub(super) conditions: Conditions,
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
struct Target {
    name: String,
    kind: Vec<String>,
}

#[derive(Deserialize)]
struct Profile {
    test: bool,
}

impl Artifact {
    /// The id ends with `#NAME@VERSION`, or with `/NAME#VERSION` if the directory has that name.
    fn package(&self) -> &str {
        let (path, rest) = self.package_id.rsplit_once('#').unwrap_or_default();
        let directory = path.rsplit('/').next().unwrap_or_default();
        rest.split_once('@').map_or(directory, |(name, _version)| name)
    }

    fn binary_id(&self) -> String {
        let package = self.package();
        match self.target.kind.first().map(String::as_str) {
            Some("test") => format!("{package}::{}", self.target.name),
            Some("bin") => format!("{package}::bin/{}", self.target.name),
            _ => package.to_owned(),
        }
    }

    /// `libraries` has the shared standard library, which the tests of a macro crate link.
    fn tests(&self, libraries: &Path) -> Result<Vec<TestCase>, Error> {
        let binary = self.binary_id();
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
            let full_name = format!("{binary}::{name}");
            let mut conditions = Conditions::default();
            if ignored.contains(&name) {
                conditions = Conditions::parse(reason(&report, &name)).map_err(|clause| {
                    Error::IgnoreReason { test: full_name, clause: clause.into() }
                })?;
            } else if SECOND_TIER_PREFIXES.iter().any(|prefix| full_name.starts_with(prefix)) {
                conditions.tier = Tier::Second;
            }
            let is_common =
                |tool: &&Requirement| COMMON_TOOLS.contains(&(self.package(), tool.name));
            conditions.needs.extend(Requirement::common().filter(is_common));
            tests.push(TestCase { binary: binary.clone(), name, conditions });
        }
        Ok(tests)
    }
}

/// Builds the tests, and the programs and the PKCS#11 library that they start.
pub(super) fn build(workspace: &Workspace) -> Result<Vec<TestCase>, Error> {
    let mut command = workspace.cargo(&["build", "--workspace", "--bins", "--lib", "--tests"]);
    command.arg("--message-format=json-render-diagnostics");
    // With transparent huge pages for its allocator, rustc is about 7 % faster.
    command.env("MALLOC_CONF", "thp:always,metadata_thp:always");
    let libraries = standard_library()?;
    let mut tests = Vec::new();
    for line in output_of(command)?.lines() {
        // Other messages, and artifacts without an executable, don't have this form.
        if let Ok(artifact) = serde_json::from_str::<Artifact>(line)
            && artifact.profile.test
        {
            tests.extend(artifact.tests(&libraries)?);
        }
    }
    tests.sort_by_cached_key(TestCase::full_name);
    Ok(tests)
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
    fn binaries_have_the_ids_that_nextest_gives_them() {
        for (package_id, kind, name, id) in [
            ("path+file:///a/e2e#hsm-e2e@0.2.0", "test", "proxy", "hsm-e2e::proxy"),
            ("path+file:///a/keycore/cli#hsm-cli@0.2.0", "bin", "hsm", "hsm-cli::bin/hsm"),
            ("path+file:///a@b/xtask#0.2.0", "bin", "xtask", "xtask::bin/xtask"),
            ("path+file:///a/cng#hsm-ksp@0.2.0", "cdylib", "hsm_ksp", "hsm-ksp"),
        ] {
            let artifact = Artifact {
                package_id: package_id.to_owned(),
                target: Target { name: name.to_owned(), kind: vec![kind.to_owned()] },
                profile: Profile { test: true },
                executable: PathBuf::new(),
            };
            assert_eq!(artifact.binary_id(), id);
        }
    }

    #[test]
    fn a_reason_belongs_to_the_test_with_exactly_that_name() {
        let report = "test a::bc ... ignored, slow\ntest a::b ... ignored, needs age\n\
                      test a::d ... ignored\n";
        assert_eq!(["a::b", "a::d"].map(|name| reason(report, name)), ["needs age", ""]);
    }
}
