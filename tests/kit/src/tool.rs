//! System programs and privileges that tests need.
//!
//! A test declares them in advance, as in `#[ignore = "needs root, nginx"]`, and `cargo xtask test`
//! installs them or reports the test as skipped. So these functions never skip: they panic if
//! something is missing, or if the running test has not declared it. curl and openssl need no
//! declaration.

use std::path::PathBuf;
use std::process::{Command, Stdio};

use crate::declaration::Declaration;
use crate::namespaces;
use crate::program::binaries;

/// The compiler and binutils are present wherever the tests were built.
const BUILD_TOOLS: [&str; 3] = ["cc", "nm", "readelf"];

/// Returns the path of a declared program or library, such as `engines-3/pkcs11.so`. See [`find`].
#[track_caller]
pub fn require(name: &str) -> PathBuf {
    let [path] = require_all([name]);
    path
}

/// Returns the paths of several programs.
#[track_caller]
pub fn require_all<const COUNT: usize>(names: [&str; COUNT]) -> [PathBuf; COUNT] {
    assert_declared(&names);
    search(names).unwrap_or_else(|missing| panic!("not installed: {}", missing.join(", ")))
}

/// Checks that this process runs as root.
#[track_caller]
pub fn require_root() {
    assert_declared(&["root"]);
    assert!(rustix::process::geteuid().is_root(), "this test needs root");
}

/// Checks that this process is root and may create namespaces.
#[track_caller]
pub fn require_privileged() {
    assert_declared(&["privileged"]);
    require_root();
    assert!(namespaces::can_create(), "this test needs mount, PID and network namespaces");
}

/// Returns a Python that can import these modules: the first on `PATH`, or else the system's, which
/// has the modules from Debian packages.
#[track_caller]
pub fn python(modules: &[&str]) -> PathBuf {
    assert_declared(modules);
    let import = format!("import {}", modules.join(", "));
    let found = ["python3", "/usr/bin/python3"].into_iter().find(|python| {
        let mut command = Command::new(python);
        command
            .args(["-c", &import])
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null());
        command.status().is_ok_and(|status| status.success())
    });
    found.unwrap_or_else(|| panic!("no Python can {import}")).into()
}

/// Returns a program of a Python environment that `cargo xtask test` creates below `target`.
#[track_caller]
pub fn from_environment(environment: &str, program: &str) -> PathBuf {
    assert_declared(&[environment]);
    let path = binaries().with_file_name(environment).join("bin").join(program);
    assert!(path.exists(), "{} is missing; cargo xtask test installs it", path.display());
    path
}

/// Looks for a program on `PATH` and in the `sbin` directories, or for a library in Debian's
/// multiarch directory. Tests use [`require`] instead, which also checks their declaration.
pub fn find(name: &str) -> Option<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let libraries = format!("/usr/lib/{}-linux-gnu", std::env::consts::ARCH);
    std::env::split_paths(&path)
        .chain(["/usr/sbin", "/usr/local/sbin", &libraries].map(PathBuf::from))
        .map(|directory| directory.join(name))
        .find(|candidate| candidate.is_file())
}

/// Returns the paths of these programs, or the names of those that are missing.
fn search<const COUNT: usize>(names: [&str; COUNT]) -> Result<[PathBuf; COUNT], Vec<&str>> {
    let mut missing = Vec::new();
    let found = names.map(|name| {
        find(name).unwrap_or_else(|| {
            missing.push(name);
            PathBuf::new()
        })
    });
    if missing.is_empty() { Ok(found) } else { Err(missing) }
}

/// Without this check, a missing declaration would go unnoticed on a machine that has every tool.
#[track_caller]
fn assert_declared(names: &[&str]) {
    let Some(declared) = Declaration::current() else { return };
    for name in names.iter().filter(|name| !BUILD_TOOLS.contains(name)) {
        assert!(
            declared.tools.iter().any(|entry| entry == name),
            "this test uses {name} and does not declare it: add its requirement from \
             xtask/src/test/requirement.rs to #[ignore = \"needs …\"]"
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn search_reports_every_missing_program() {
        let [sh] = search(["sh"]).unwrap();
        assert!(sh.is_file());
        assert_eq!(
            search(["no-such-tool", "sh", "nor-this"]),
            Err(vec!["no-such-tool", "nor-this"])
        );
    }
}
