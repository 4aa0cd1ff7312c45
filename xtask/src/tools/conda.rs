//! Programs that Debian lacks, from conda-forge. Each has its own environment, `target/NAME`.

use std::path::Path;
use std::process::Command;

use hsm_hosts::tool::find;

use crate::error::Error;
use crate::process::run;

/// Whether this machine has the installer.
pub(crate) fn is_available() -> bool {
    find("micromamba").is_some()
}

/// Whether the environment has this version of the package, and its program.
pub(crate) fn is_installed(target: &Path, name: &str, version: &str) -> bool {
    let environment = target.join(name);
    let prefix = format!("{name}-{version}-");
    let mut records = environment.join("conda-meta").read_dir().into_iter().flatten().flatten();
    records.any(|record| record.file_name().to_string_lossy().starts_with(&prefix))
        && environment.join("bin").join(name).exists()
}

/// Creates the environment, or replaces it.
pub(crate) fn install(target: &Path, name: &str, version: &str) -> Result<(), Error> {
    let environment = target.join(name);
    println!("xtask: installing {name} in {}", environment.display());
    if environment.exists() {
        std::fs::remove_dir_all(&environment).map_err(Error::file(&environment))?;
    }
    let mut create = Command::new("micromamba");
    create.args(["create", "-qy", "--override-channels", "-c", "conda-forge"]);
    create.arg(format!("{name}=={version}")).arg("--prefix").arg(environment);
    run(create, "micromamba create")
}
