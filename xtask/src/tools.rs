//! Programs of the system that tests need.

use std::path::PathBuf;
use std::process::{Command, Stdio};

use crate::error::Error;
use crate::process::{find, run};

pub(crate) mod pypi;

/// A program, the package that contains it, and what can't be tested without it.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) struct Tool {
    /// Its name, or that of a library below the system's libraries.
    pub(crate) program: &'static str,
    /// Debian's and Ubuntu's package.
    package: &'static str,
    pub(crate) tests: &'static str,
}

/// All programs that tests need.
pub(crate) const TOOLS: [Tool; 47] = [
    Tool {
        program: "curl",
        package: "curl",
        tests: "HTTP/1.1 and HTTP/2 through a stock client, failover, streaming",
    },
    Tool {
        program: "openssl",
        package: "openssl",
        tests: "certificates before a foreign verifier, TLS before a foreign client, the search \
                for keys",
    },
    Tool {
        program: "gnutls-cli",
        package: "gnutls-bin",
        tests: "TLS before another foreign client",
    },
    Tool { program: "nginx", package: "nginx", tests: "a real upstream" },
    Tool { program: "python3", package: "python3", tests: "the web server behind hsm setup" },
    Tool { program: "nft", package: "nftables", tests: "a site that moves over from nginx" },
    Tool { program: "ip", package: "iproute2", tests: "the same, in a network of its own" },
    Tool { program: "ss", package: "iproute2", tests: "the same" },
    Tool {
        program: "haproxy",
        package: "haproxy",
        tests: "the comparison in docs/http-behaviour.md",
    },
    Tool { program: "h2load", package: "nghttp2-client", tests: "HTTP/2 load by a foreign client" },
    Tool { program: "gtlsclient", package: "ngtcp2-client", tests: "HTTP/3 by a foreign client" },
    Tool { program: "wrk", package: "wrk", tests: "HTTP/1.1 load by a foreign client" },
    Tool { program: "chromium", package: "chromium", tests: "the status page in a browser" },
    Tool { program: "systemd-analyze", package: "systemd", tests: "how exposed the units are" },
    Tool { program: "strace", package: "strace", tests: "power cuts at every write and sync" },
    Tool { program: "age", package: "age", tests: "backups before age's reference implementation" },
    Tool { program: "pebble", package: "pebble", tests: "certificates by ACME" },
    Tool {
        program: "pebble-challtestsrv",
        package: "pebble",
        tests: "the names that they are for",
    },
    Tool { program: "age-keygen", package: "age", tests: "its identities, read here" },
    Tool { program: "ssh-keygen", package: "openssh-client", tests: "its private keys, read here" },
    Tool { program: "pkcs11-tool", package: "opensc", tests: "the PKCS#11 library before opensc" },
    Tool { program: "p11tool", package: "gnutls-bin", tests: "the same before GnuTLS" },
    Tool { program: "certtool", package: "gnutls-bin", tests: "the same" },
    Tool {
        program: "engines-3/pkcs11.so",
        package: "libengine-pkcs11-openssl",
        tests: "the same in OpenSSL's engine",
    },
    Tool {
        program: "ossl-modules/pkcs11.so",
        package: "pkcs11-provider",
        tests: "the same in OpenSSL's provider",
    },
    Tool { program: "apache2", package: "apache2", tests: "the same in Apache" },
    Tool { program: "knotd", package: "knot", tests: "the same in a name server" },
    Tool { program: "kdig", package: "knot-dnsutils", tests: "records for ACME in it" },
    Tool { program: "kzonecheck", package: "knot-dnssecutils", tests: "what that has signed" },
    Tool { program: "sshd", package: "openssh-server", tests: "logins with keys of the engines" },
    Tool {
        program: "keytool",
        package: "openjdk-17-jre-headless",
        tests: "keys of Java in the engines",
    },
    Tool { program: "jarsigner", package: "openjdk-17-jdk-headless", tests: "the same" },
    Tool {
        program: "/usr/share/tomcat10/bin/catalina.sh",
        package: "tomcat10",
        tests: "a web server in Java with a key in the engines",
    },
    Tool { program: "certutil", package: "libnss3-tools", tests: "keys of NSS in the engines" },
    Tool { program: "modutil", package: "libnss3-tools", tests: "the same" },
    Tool {
        program: "systemd-cryptenroll",
        package: "systemd",
        tests: "encrypted disks that open with a key in the engines",
    },
    Tool { program: "cryptsetup", package: "cryptsetup-bin", tests: "the same" },
    Tool {
        program: "ns-slapd",
        package: "389-ds-base",
        tests: "a database whose encrypted data open with a key in the engines",
    },
    Tool { program: "ldapadd", package: "ldap-utils", tests: "the same" },
    Tool { program: "etcd", package: "etcd-server", tests: "engines on several machines" },
    Tool { program: "etcdctl", package: "etcd-client", tests: "the same" },
    Tool { program: "sqlite3", package: "sqlite3", tests: "the same" },
    Tool {
        program: "faketime",
        package: "faketime",
        tests: "the same, with clocks that are wrong",
    },
    Tool { program: "pg_createcluster", package: "postgresql", tests: "the same, on PostgreSQL" },
    Tool { program: "/usr/bin/aws", package: "awscli", tests: "hsm-kms before the AWS CLI" },
    Tool { program: "/usr/bin/ruby", package: "ruby", tests: "objects in S3 that Ruby decrypts" },
    Tool {
        program: "/var/lib/dpkg/info/ruby-aws-sdk-s3.list",
        package: "ruby-aws-sdk-s3",
        tests: "the same",
    },
];

/// Python modules that tests import. The modules of one test are in one list, because it needs a
/// Python that has all of them.
const PYTHON_MODULES: [&[(&str, Tool)]; 2] = [
    &[
        ("requests", python_tool("python3-requests", "HTTP/1.1 by a client in Python")),
        ("httpx", python_tool("python3-httpx", "HTTP/2 by a client in Python")),
        ("h2", python_tool("python3-h2", "HTTP/2 by a client in Python")),
    ],
    &[("grpc", python_tool("python3-grpcio", "gRPC by its own library"))],
];

/// Packages that Debian 12 has in its backports only.
const IN_BACKPORTS: [&str; 1] = ["pkcs11-provider"];

/// The backports of Debian 12, for apt.
const BACKPORTS: &str = "\ndeb http://deb.debian.org/debian bookworm-backports main\n";

/// The system's own Python, which has the modules from packages.
const SYSTEM_PYTHON: &str = "/usr/bin/python3";

const fn python_tool(package: &'static str, tests: &'static str) -> Tool {
    Tool { program: package, package, tests }
}

/// The tools that are not installed.
pub(crate) fn missing() -> Vec<Tool> {
    let programs = TOOLS.into_iter().filter(|tool| find(tool.program).is_none());
    let modules = PYTHON_MODULES.into_iter().flat_map(|of_a_test| {
        let all: Vec<_> = of_a_test.iter().map(|(module, _)| *module).collect();
        let is_there =
            ["python3", SYSTEM_PYTHON].into_iter().any(|python| can_import(python, &all));
        let missing = move |module: &str| !is_there && !can_import(SYSTEM_PYTHON, &[module]);
        of_a_test.iter().filter(move |(module, _)| missing(module)).map(|(_, tool)| *tool)
    });
    programs.chain(modules).collect()
}

fn can_import(python: &str, modules: &[&str]) -> bool {
    let mut command = Command::new(python);
    command.args(["-c", &format!("import {}", modules.join(", "))]);
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    command.status().is_ok_and(|status| status.success())
}

/// testssl.sh. Only `cargo xtask scan` needs it.
pub(crate) fn testssl() -> Result<PathBuf, Error> {
    let found = || find("testssl").or_else(|| find("testssl.sh"));
    found_or_installed(found, "testssl.sh")
}

/// valgrind. Only `cargo xtask bench instructions` needs it.
pub(crate) fn valgrind() -> Result<PathBuf, Error> {
    found_or_installed(|| find("valgrind"), "valgrind")
}

/// Checks for the programs that a load of every kind needs.
pub(crate) fn for_load() -> Result<(), Error> {
    require(&["nginx", "wrk", "h2load", "openssl"])
}

/// Checks for the rights and the programs that hosts in namespaces need.
pub(crate) fn for_hosts() -> Result<(), Error> {
    if !hsm_hosts::namespaces::may_be_made() {
        return Err(Error::NoNamespaces);
    }
    require(&["etcd", "etcdctl", "nft", "ip", "openssl", "curl"])
}

/// Checks for a Wine that runs programs of 64 and of 32 bits. Debian has the second among its
/// packages for i386.
pub(crate) fn for_wine() -> Result<(), Error> {
    const PARTS: [(&str, &str); 3] = [
        ("wine", "wine"),
        ("/usr/lib/wine/wine64", "wine64"),
        ("/usr/lib/wine/wine", "wine32:i386"),
    ];
    if find("apt-get").is_none() {
        return program("wine", "wine");
    }
    if find(PARTS[2].0).is_none() && may_install() {
        let mut command = Command::new("dpkg");
        command.args(["--add-architecture", "i386"]);
        run(command, "dpkg --add-architecture")?;
    }
    PARTS.into_iter().try_for_each(|(name, package)| program(name, package))
}

/// Checks for a program that no test needs, by its name and that of its package in Debian.
pub(crate) fn program(name: &str, package: &'static str) -> Result<(), Error> {
    found_or_installed(|| find(name), package).map(drop)
}

fn require(programs: &[&str]) -> Result<(), Error> {
    let mut tools = TOOLS.into_iter().filter(|tool| programs.contains(&tool.program));
    tools.try_for_each(|tool| found_or_installed(|| find(tool.program), tool.package).map(drop))
}

/// Finds a program, or installs it as the tools of the tests are installed.
fn found_or_installed(
    found: impl Fn() -> Option<PathBuf>,
    package: &'static str,
) -> Result<PathBuf, Error> {
    if found().is_none() && may_install() {
        println!("xtask: installing {package}");
        install(&[package])?;
    }
    found().ok_or(Error::MissingTool(package))
}

/// Whether missing programs may be installed without asking.
fn may_install() -> bool {
    rustix::process::geteuid().is_root() && find("apt-get").is_some()
}

/// Installs missing tools if that needs no question: as root, with apt. Returns those that are
/// still missing.
pub(crate) fn provide() -> Vec<Tool> {
    let missing = missing();
    if missing.is_empty() || !may_install() {
        return missing;
    }
    let packages: Vec<_> = missing.iter().map(|tool| tool.package).collect();
    println!("xtask: installing {} for the tests", packages.join(", "));
    if let Err(error) = install(&packages) {
        println!("xtask: {error}");
    }
    self::missing()
}

fn install(packages: &[&str]) -> Result<(), Error> {
    // Only these commands know of the backports: apt's own sources stay as they are.
    let sources = tempfile::NamedTempFile::new()?;
    let mut with_sources = Vec::new();
    if packages.iter().any(|package| IN_BACKPORTS.contains(package)) && is_debian_12() {
        let own = std::fs::read_to_string("/etc/apt/sources.list").unwrap_or_default();
        std::fs::write(&sources, own + BACKPORTS).map_err(Error::file(sources.path()))?;
        with_sources.push(format!("--option=Dir::Etc::SourceList={}", sources.path().display()));
    }
    let mut update = apt_get(&["update", "-qq"]);
    update.args(&with_sources);
    run(update, "apt-get update")?;
    let mut command = apt_get(&["install", "-qq", "--yes", "--no-install-recommends"]);
    command.args(&with_sources).args(packages);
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

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::path::Path;

    use super::*;

    /// Programs that every system has, or that this workspace builds.
    const ASSUMED: [&str; 13] = [
        "sh", "cp", "tar", "id", "sleep", "true", "false", "timeout", "unshare", "nsenter",
        "cargo", "cc", "install",
    ];

    #[test]
    fn whatever_the_tests_look_for_is_known_here() {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
        let mut looked_for = BTreeSet::new();
        for member in ["e2e", "keycore", "proxy", "certs", "loadtest"] {
            add_programs(&root.join(member), &mut looked_for);
        }
        for expected in ["age", "openssl", "strace", "wrk"] {
            assert!(
                looked_for.contains(expected),
                "the tests moved: {expected} is not found in {looked_for:?}"
            );
        }
        for program in looked_for {
            let known =
                TOOLS.iter().any(|tool| tool.program == program) || ASSUMED.contains(&&*program);
            assert!(known, "{program} is missing in TOOLS");
        }
    }

    /// Adds the programs that sources run or look for by name. Those with a path are left out.
    fn add_programs(directory: &Path, to: &mut BTreeSet<String>) {
        for entry in std::fs::read_dir(directory).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() {
                add_programs(&path, to);
            } else if path.extension().is_some_and(|extension| extension == "rs") {
                let text = std::fs::read_to_string(path).unwrap();
                for call in ["tool::find(\"", "Command::new(\""] {
                    let named = text.split(call).skip(1).filter_map(|rest| rest.split('"').next());
                    to.extend(named.filter(|name| !name.contains('/')).map(str::to_owned));
                }
                let lists = text
                    .split("tool::find_all([")
                    .skip(1)
                    .filter_map(|rest| rest.split(']').next());
                let named = lists.flat_map(|list| list.split('"').skip(1).step_by(2));
                to.extend(named.map(str::to_owned));
            }
        }
    }
}
