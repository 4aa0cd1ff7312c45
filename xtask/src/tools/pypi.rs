//! Installs the PyPI packages that tests need into a virtual environment below `target`.

pub mod kms;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use hsm_hosts::tool::find;

use super::find_or_install;
use crate::error::Error;
use crate::process::run;

const PACKAGES: [&str; 5] = [
    "aioquic==1.12.2",
    "pkcs11-check==0.2.3",
    "pkilint==0.13.3",
    "pyHanko==0.38.3",
    "python-pkcs11==0.10.1",
];

/// The file that lists what an environment contains.
const STAMP_FILE: &str = "installed";

/// Whether `target/pypi` has the packages.
pub(crate) fn is_installed(target: &Path) -> bool {
    let environment = target.join("pypi");
    is_current(&environment, &stamp(&environment, &PACKAGES))
}

/// Installs the packages if a suitable Python is available.
pub(crate) fn ensure_installed(target: &Path) -> Result<(), Error> {
    let Some(python) = python() else { return Ok(()) };
    let environment = target.join("pypi");
    ensure_environment(&environment, &stamp(&environment, &PACKAGES), || {
        println!("xtask: installing {} in {}", PACKAGES.join(", "), environment.display());
        install(&python, &environment, &PACKAGES)
    })
}

/// Returns a Python that is recent enough for the packages. Debian 12 ships none.
pub(crate) fn python() -> Option<PathBuf> {
    python_at_least(12)
}

/// Returns a Python of version 3.`minor` or later that can create virtual environments.
fn python_at_least(minor: u8) -> Option<PathBuf> {
    pythons().into_iter().find(|python| is_suitable(python, minor))
}

/// Runs `pip install` with `arguments` in a virtual environment, which is created if necessary.
/// Returns its `bin` directory.
pub(crate) fn install_into(environment: &Path, arguments: &[&str]) -> Result<PathBuf, Error> {
    let programs = environment.join("bin");
    if programs.join("pip").is_file() {
        pip_install(environment, arguments)?;
    } else {
        install(&find_or_install(|| python_at_least(9), "python3-venv")?, environment, arguments)?;
    }
    Ok(programs)
}

/// Calls `create` unless the environment is current. The stamp file is written last, and marks the
/// environment as complete.
fn ensure_environment(
    environment: &Path,
    expected: &str,
    create: impl FnOnce() -> Result<(), Error>,
) -> Result<(), Error> {
    if is_current(environment, expected) {
        return Ok(());
    }
    let stamp = environment.join(STAMP_FILE);
    if stamp.exists() {
        fs::remove_file(&stamp).map_err(Error::file(&stamp))?;
    }
    if let Err(error) = create() {
        // Tests are skipped without an environment, but would fail with a partial one.
        let _ = fs::remove_dir_all(environment);
        return Err(error);
    }
    fs::write(&stamp, expected).map_err(Error::file(&stamp))
}

fn is_current(environment: &Path, expected: &str) -> bool {
    fs::read_to_string(environment.join(STAMP_FILE)).is_ok_and(|installed| installed == expected)
        && environment.join("bin/python").exists()
}

/// Returns the content of the stamp file. It includes the path: scripts have it in their shebang,
/// so a moved environment is outdated too.
fn stamp(environment: &Path, packages: &[&str]) -> String {
    format!("{}\n{}\n", packages.join("\n"), environment.display())
}

fn install(python: &Path, environment: &Path, arguments: &[&str]) -> Result<(), Error> {
    let mut venv = Command::new(python);
    venv.args(["-m", "venv", "--clear"]).arg(environment);
    run(venv, "python -m venv")?;
    pip_install(environment, arguments)
}

fn pip_install(environment: &Path, arguments: &[&str]) -> Result<(), Error> {
    let mut install = Command::new(environment.join("bin/pip"));
    install.args(["install", "--quiet", "--disable-pip-version-check"]).args(arguments);
    run(install, "pip install")
}

/// Lists the installed interpreters, including all of pyenv's; its `python3` shim selects only one.
fn pythons() -> Vec<PathBuf> {
    let candidates = ["python3.14", "python3.13", "python3.12", "python3", super::SYSTEM_PYTHON];
    let root = std::env::var_os("PYENV_ROOT").map(PathBuf::from);
    let root = root.or_else(|| Some(std::env::home_dir()?.join(".pyenv")));
    let versions = root.and_then(|root| fs::read_dir(root.join("versions")).ok());
    let pyenv_pythons = versions.into_iter().flatten().flatten();
    let pyenv_pythons = pyenv_pythons.map(|version| version.path().join("bin/python3"));
    candidates.into_iter().filter_map(find).chain(pyenv_pythons).collect()
}

fn is_suitable(python: &Path, minor: u8) -> bool {
    let mut command = Command::new(python);
    // Debian ships ensurepip in a separate package.
    let script = format!("import ensurepip, sys; sys.exit(sys.version_info < (3, {minor}))");
    command.args(["-c", &script]);
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    command.status().is_ok_and(|status| status.success())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_complete_and_current_environment_is_kept() {
        let target = tempfile::tempdir().unwrap();
        let environment = target.path().join("environment");
        let python = environment.join("bin/python");
        let is_created = |expected| {
            let mut is_created = false;
            let create = || {
                is_created = true;
                Ok(fs::create_dir_all(&python)?)
            };
            ensure_environment(&environment, expected, create).unwrap();
            is_created
        };
        fs::create_dir_all(&python).unwrap();
        assert!(is_created("a==1"), "interrupted");
        assert!(!is_created("a==1"));
        assert!(is_created("a==2"), "outdated");
        fs::remove_dir(&python).unwrap();
        assert!(is_created("a==2"), "its Python is gone");
        ensure_environment(&environment, "a==3", || Err(Error::MissingTool("pip"))).unwrap_err();
        assert!(!environment.exists());
    }
}
