//! Python packages from PyPI that tests need. They get an environment of their own below `target`.

pub(crate) mod kms;

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use super::{Tool, found_or_installed};
use crate::error::Error;
use crate::process::{find, run};

const PACKAGES: [&str; 3] = ["aioquic==1.9.3", "pkcs11-check==0.2.3", "python-pkcs11==0.10.1"];

const TOOL: Tool = Tool {
    program: "pkcs11-check",
    package: "python3",
    tests: "a suite of tests for PKCS#11 libraries, the library in Python, HTTP/3 by aioquic",
};

/// Installs them if there is a Python that they run on. Returns what is missing.
pub(crate) fn provide(target: &Path) -> Option<Tool> {
    let environment = target.join("pypi");
    let (installed, wanted) = (environment.join("installed.txt"), PACKAGES.join("\n"));
    if std::fs::read_to_string(&installed).is_ok_and(|listed| listed == wanted) {
        return None;
    }
    let Some(python) = python() else {
        println!("xtask: there is no Python 3.12 or later for {}", PACKAGES.join(", "));
        return Some(TOOL);
    };
    println!(
        "xtask: installing {} for the tests, in {}",
        PACKAGES.join(", "),
        environment.display()
    );
    install(&python, &environment, &PACKAGES)
        // Without this file they are only installed again.
        .map(|()| drop(std::fs::write(installed, wanted)))
        .inspect_err(|error| println!("xtask: {error}"))
        .err()
        .map(|_failed| TOOL)
}

/// A Python that they run on. Debian 12 has no package with one.
pub(crate) fn python() -> Option<PathBuf> {
    python_from(12)
}

/// A Python of version 3.`minor` or later that can make environments.
fn python_from(minor: u8) -> Option<PathBuf> {
    pythons().into_iter().find(|python| is_fit(python, minor))
}

/// Gives pip these `arguments` in an environment, which is made if it is missing. Returns the
/// directory of its programs.
pub(crate) fn provide_in(environment: &Path, arguments: &[&str]) -> Result<PathBuf, Error> {
    let programs = environment.join("bin");
    if programs.join("pip").is_file() {
        pip_install(environment, arguments)?;
    } else {
        install(&found_or_installed(|| python_from(9), "python3-venv")?, environment, arguments)?;
    }
    Ok(programs)
}

fn install(python: &Path, environment: &Path, arguments: &[&str]) -> Result<(), Error> {
    let mut make = Command::new(python);
    make.args(["-m", "venv", "--clear"]).arg(environment);
    run(make, "python -m venv")?;
    pip_install(environment, arguments)
}

fn pip_install(environment: &Path, arguments: &[&str]) -> Result<(), Error> {
    let mut install = Command::new(environment.join("bin/pip"));
    install.args(["install", "--quiet", "--disable-pip-version-check"]).args(arguments);
    run(install, "pip install")
}

/// All that are installed, those of pyenv too, whose command `python3` is only one of them.
fn pythons() -> Vec<PathBuf> {
    let named = ["python3.14", "python3.13", "python3.12", "python3", super::SYSTEM_PYTHON];
    let root = std::env::var_os("PYENV_ROOT").map(PathBuf::from);
    let root = root.or_else(|| Some(std::env::home_dir()?.join(".pyenv")));
    let versions = root.and_then(|root| std::fs::read_dir(root.join("versions")).ok());
    let of_pyenv = versions.into_iter().flatten().flatten();
    let of_pyenv = of_pyenv.map(|version| version.path().join("bin/python3"));
    named.into_iter().filter_map(find).chain(of_pyenv).collect()
}

fn is_fit(python: &Path, minor: u8) -> bool {
    let mut command = Command::new(python);
    // Debian has ensurepip in a package of its own.
    let script = format!("import ensurepip, sys; sys.exit(sys.version_info < (3, {minor}))");
    command.args(["-c", &script]);
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    command.status().is_ok_and(|status| status.success())
}
