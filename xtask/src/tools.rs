//! Finds and installs the system programs that tasks need.

use std::path::PathBuf;
use std::process::{Command, Stdio};

use hsm_hosts::tool::find;

use crate::error::Error;
use crate::process::run;

pub(crate) mod conda;
pub(crate) mod crates;
pub(crate) mod debian;
pub(crate) mod multi_buffer;
pub(crate) mod npm;
pub mod pypi;

/// Packages that Debian 12 has in its backports only.
const BACKPORTED_PACKAGES: [&str; 1] = ["pkcs11-provider"];

/// The backports of Debian 12, for apt.
const BACKPORTS_SOURCE: &str = "\ndeb http://deb.debian.org/debian bookworm-backports main\n";

/// The system's own Python, which has the modules from packages.
pub(crate) const SYSTEM_PYTHON: &str = "/usr/bin/python3";

/// Debian builds nginx's stream module as a shared library.
pub const NGINX_STREAM_MODULE: &str = "/usr/lib/nginx/modules/ngx_stream_module.so";

/// testssl.sh. Only `cargo xtask scan` needs it.
pub(crate) fn testssl() -> Result<PathBuf, Error> {
    let locate = || find("testssl").or_else(|| find("testssl.sh"));
    find_or_install(locate, "testssl.sh")
}

/// valgrind. Only `cargo xtask bench instructions` needs it.
pub fn valgrind() -> Result<PathBuf, Error> {
    find_or_install(|| find("valgrind"), "valgrind")
}

/// Checks for the programs that the benchmark loads need.
pub fn require_load_tools() -> Result<(), Error> {
    require(&[
        ("nginx", "nginx"),
        ("wrk", "wrk"),
        ("h2load", "nghttp2-client"),
        ("openssl", "openssl"),
    ])
}

/// Checks for the servers that only `cargo xtask bench streams` needs.
pub fn require_stream_peers() -> Result<(), Error> {
    require(&[(NGINX_STREAM_MODULE, "libnginx-mod-stream"), ("stunnel", "stunnel4")])
}

/// Checks for the privileges and the programs that hosts in namespaces need.
pub fn require_host_tools() -> Result<(), Error> {
    if !hsm_hosts::namespaces::can_create() {
        return Err(Error::NoNamespaces);
    }
    require(&[
        ("etcd", "etcd-server"),
        ("etcdctl", "etcd-client"),
        ("nft", "nftables"),
        ("ip", "iproute2"),
        ("openssl", "openssl"),
        ("curl", "curl"),
    ])
}

/// Checks for 64-bit and 32-bit Wine. Debian has the latter as an i386 package.
pub(crate) fn require_wine() -> Result<(), Error> {
    const PROGRAMS: [(&str, &str); 3] = [
        ("wine", "wine"),
        ("/usr/lib/wine/wine64", "wine64"),
        ("/usr/lib/wine/wine", "wine32:i386"),
    ];
    if find("apt-get").is_none() {
        return require_program("wine", "wine");
    }
    if find(PROGRAMS[2].0).is_none() && may_install() {
        let mut command = Command::new("dpkg");
        command.args(["--add-architecture", "i386"]);
        run(command, "dpkg --add-architecture")?;
    }
    require(&PROGRAMS)
}

/// Checks for a program, and installs its Debian package if necessary and permitted.
pub fn require_program(name: &str, package: &'static str) -> Result<(), Error> {
    find_or_install(|| find(name), package).map(drop)
}

fn require(programs: &[(&str, &'static str)]) -> Result<(), Error> {
    programs.iter().try_for_each(|(name, package)| require_program(name, package))
}

/// Finds a program, or installs it if permitted.
fn find_or_install(
    locate: impl Fn() -> Option<PathBuf>,
    package: &'static str,
) -> Result<PathBuf, Error> {
    if locate().is_none() && may_install() {
        install(&[package])?;
    }
    locate().ok_or(Error::MissingTool(package))
}

/// Whether missing programs may be installed without asking.
pub(crate) fn may_install() -> bool {
    rustix::process::geteuid().is_root() && find("apt-get").is_some()
}

/// Installs Debian packages. Needs root.
pub(crate) fn install(packages: &[&str]) -> Result<(), Error> {
    println!("xtask: installing {}", packages.join(", "));
    // The backports are enabled for these commands only; apt's own sources are unchanged.
    let sources = tempfile::NamedTempFile::new()?;
    let mut source_options = Vec::new();
    if packages.iter().any(|package| BACKPORTED_PACKAGES.contains(package)) && is_debian_12() {
        let system_sources = std::fs::read_to_string("/etc/apt/sources.list").unwrap_or_default();
        std::fs::write(&sources, system_sources + BACKPORTS_SOURCE)
            .map_err(Error::file(sources.path()))?;
        source_options.push(format!("--option=Dir::Etc::SourceList={}", sources.path().display()));
    }
    let mut update = apt_get(&["update", "-qq"]);
    update.args(&source_options);
    run(update, "apt-get update")?;
    let mut command = apt_get(&["install", "-qq", "--yes", "--no-install-recommends"]);
    command.args(&source_options).args(packages);
    run(command, "apt-get install")
}

fn is_debian_12() -> bool {
    std::fs::read_to_string("/etc/os-release")
        .is_ok_and(|release| release.contains("VERSION_CODENAME=bookworm"))
}

fn apt_get(arguments: &[&str]) -> Command {
    let mut command = Command::new("apt-get");
    command
        .args(arguments)
        .env("DEBIAN_FRONTEND", "noninteractive")
        .stdin(Stdio::null())
        .stdout(Stdio::null());
    command
}
