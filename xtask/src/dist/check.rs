//! `cargo xtask dist --check`: runs the scripts of deploy/packaging/check. Some inspect the package
//! files. The others use them as an administrator does, each in a fresh Debian without a network.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use super::architecture::Architecture;
use super::revision::Revision;
use super::tree::Contents;
use super::{Format, build, checksums, files, pack, tarball};
use crate::error::Error;
use crate::process::run;
use crate::tools;

/// Programs, and their packages in Debian.
const TOOLS: [(&str, &str); 5] = [
    ("mmdebstrap", "mmdebstrap"),
    ("systemd-nspawn", "systemd-container"),
    ("lintian", "lintian"),
    ("rpmlint", "rpmlint"),
    ("rpmbuild", "rpm"),
];

/// Packages that the scripts need on top of a minimal Debian. busybox is the web server.
const EXTRA_PACKAGES: &str =
    "--include=systemd,curl,busybox,logrotate,rpm,openssl,softhsm2,etcd-server";

const DEFAULT_MIRROR: &str = "http://deb.debian.org/debian";

pub(super) fn run_all(revision: &Revision, out: &Path, suite: &str) -> Result<(), Error> {
    let checksums = checksums::verify(out)?;
    if !rustix::process::geteuid().is_root() {
        return Err(Error::CheckNeedsRoot);
    }
    TOOLS.iter().try_for_each(|(program, package)| tools::require_program(program, package))?;
    let scripts = revision.packaging("check");
    let python = build::from_pypi(&scripts.join("tools.txt"), &revision.work.join("check-tools"))?;
    let debian = bootstrap(revision, suite)?;

    // The same programs under a higher version, to upgrade to.
    let next = Revision { version: format!("{}.1", revision.version), ..revision.clone() };
    let programs = tarball::programs(revision, out)?;
    let upgrades = revision.scratch()?;
    let contents = Contents::new(&next, Architecture::HOST, programs.path(), programs.path())?;
    pack(&contents, &[Format::Deb, Format::Rpm], upgrades.path())?;

    let mut checks = vec![
        "lint.sh",
        "binaries.sh",
        "boot.sh packages.sh deb",
        "boot.sh packages.sh rpm",
        "boot.sh transfers.sh",
        "boot.sh second-boot.sh",
        "boot.sh reboots.sh",
        "boot.sh reboots.sh links",
        "boot.sh tarball.sh",
        "boot.sh without-systemd.sh",
    ];
    if Architecture::HOST != Architecture::Arm64 && checksums.contains("_arm64.tar") {
        tools::require_program("qemu-aarch64", "qemu-user")?;
        tools::require_program("/usr/aarch64-linux-gnu/lib/libc.so.6", "libc6-arm64-cross")?;
        tools::require_program("ip", "iproute2")?;
        checks.push("arm64.sh");
    }
    let mut failed = Vec::new();
    for check in checks {
        println!("== {check}");
        let scratch = revision.scratch()?;
        let mut bash = Command::new("bash");
        bash.current_dir(&scripts).args(check.split(' ')).stdin(Stdio::null());
        bash.env("PACKAGES", out).env("UPGRADES", upgrades.path()).env("SCRATCH", scratch.path());
        bash.env("DEBIAN", &debian).env("PYTHON", python.join("python")).env("GLIBC", build::GLIBC);
        if !bash.status()?.success() {
            failed.push(check.to_owned());
        }
    }
    if !failed.is_empty() {
        return Err(Error::Tests(failed));
    }
    println!("all passed");
    Ok(())
}

/// Returns a Debian root file system. It is cached for the next run; checks use copies of it.
///
/// debootstrap fails for Debian 13, because it does not order the pre-dependencies of cron.
fn bootstrap(revision: &Revision, suite: &str) -> Result<PathBuf, Error> {
    // The name changes when a package is added.
    let root = revision.work.join(format!("debian-{suite}-{}", EXTRA_PACKAGES.split(',').count()));
    if !root.is_dir() {
        println!("== mmdebstrap {suite}");
        let scratch = revision.scratch()?;
        let temporary = scratch.path().join("root");
        files::make_directory(&temporary)?;
        // Use a mount namespace, so that a failure leaves no mounts behind.
        let mut mmdebstrap = Command::new("unshare");
        mmdebstrap.args(["--mount", "mmdebstrap", "--variant=minbase", EXTRA_PACKAGES, suite]);
        let mirror = std::env::var_os("DEBIAN_MIRROR").unwrap_or_else(|| DEFAULT_MIRROR.into());
        mmdebstrap.arg(&temporary).arg(mirror);
        run(mmdebstrap, "mmdebstrap")?;
        fs::rename(&temporary, &root).map_err(Error::file(&root))?;
    }
    Ok(root)
}
