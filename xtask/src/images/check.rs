//! `cargo xtask images --check`: the linters of `deploy/`, and the tests that are too slow for CI.

use std::io;
use std::path::Path;
use std::process::Command;

use crate::cargo::Workspace;
use crate::error::Error;
use crate::process::run;
use crate::tools;

const DEBIAN_TOOLS: [(&str, &str); 5] = [
    ("shellcheck", "shellcheck"),
    ("mmdebstrap", "mmdebstrap"),
    ("apt-ftparchive", "apt-utils"),
    ("busybox", "busybox"),
    ("pebble", "pebble"),
];

/// Shell command lines that run in the repository's root.
const LINTERS: [&str; 5] = [
    "helm version --short && helm lint --strict deploy/chart",
    "helm lint --strict deploy/chart --values deploy/site.yaml \
     --set kms.enabled=true,gateway.enabled=true",
    "cfn-lint --version && cfn-lint deploy/aws/three-zones.yaml",
    // The scripts in deploy/packaging are fragments, which `cargo xtask dist` completes.
    "shellcheck --version | grep version: && \
     shellcheck -x $(find deploy docker -name '*.sh' ! -path 'deploy/packaging/*')",
    "kube-apiserver --version && etcd --version | grep etcd",
];

pub(super) fn all(workspace: &Workspace, images: &Path, packages: &Path) -> Result<(), Error> {
    let directory = images.join("check");
    ensure_installed(workspace, &directory)?;
    let tool_directories =
        [directory.join("python/bin"), workspace.target().join("kubernetes/bin")];
    let path = std::env::var_os("PATH").unwrap_or_default();
    let path =
        std::env::join_paths(tool_directories.into_iter().chain(std::env::split_paths(&path)))
            .map_err(io::Error::other)?;
    for line in LINTERS {
        println!("$ {line}");
        let mut shell = Command::new("sh");
        shell.current_dir(workspace.root()).env("PATH", &path).args(["-c", line]);
        run(shell, line)?;
    }
    let mut tests = workspace.cargo(&["test", "--workspace", "--test=deploy"]);
    tests.args(["--", "--include-ignored", "--test-threads=1", "--nocapture"]);
    tests.args(["aws::", "chart::", "compose::", "gateway::", "rendering::"]);
    // They need the programs of an earlier release.
    tests.args(["--skip", "_of_the_previous_release"]);
    tests.env("HSM_E2E_IMAGES", images).env("HSM_E2E_PACKAGES", packages);
    // Not passed as PATH, because changing that may make cargo rebuild dependencies.
    tests.env("HSM_E2E_PATH", path);
    run(tests, "running the deployments")
}

/// Installs missing tools: Debian packages system-wide, and everything else in `directory`.
fn ensure_installed(workspace: &Workspace, directory: &Path) -> Result<(), Error> {
    tools::require_host_tools()?;
    let runtimes = ["containerd", "dockerd", "docker-compose", "kubernetes", "python3"];
    crate::test::ensure(workspace, &runtimes)?;
    DEBIAN_TOOLS
        .into_iter()
        .try_for_each(|(name, package)| tools::require_program(name, package))?;
    std::fs::create_dir_all(directory).map_err(Error::file(directory))?;
    let install = |line: &str| {
        println!("xtask: in {}: {line}", directory.display());
        let mut shell = Command::new("sh");
        shell.current_dir(directory).env("SOURCE", workspace.root()).args(["-c", line]);
        run(shell, line)
    };
    if !directory.join("python/bin/cfn-lint").exists() {
        tools::pypi::install_into(&directory.join("python"), &["cfn-lint==1.65.0"])?;
    }
    if !directory.join("debian").exists() {
        install("sh \"$SOURCE/tests/e2e/tests/deploy/debian.sh\" \"$PWD/debian\"")?;
    }
    Ok(())
}
