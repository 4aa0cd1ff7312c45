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

/// Whether the environment has these packages in these versions.
pub(crate) fn is_installed(target: &Path, name: &str, packages: &[(&str, &str)]) -> bool {
    let environment = target.join(name);
    let has = |(package, version): &(&str, &str)| {
        let prefix = format!("{package}-{version}-");
        let mut records = environment.join("conda-meta").read_dir().into_iter().flatten().flatten();
        records.any(|record| record.file_name().to_string_lossy().starts_with(&prefix))
    };
    packages.iter().all(has) && environment.join("bin").is_dir()
}

/// Creates the environment, or replaces it.
pub(crate) fn install(target: &Path, name: &str, packages: &[(&str, &str)]) -> Result<(), Error> {
    let environment = target.join(name);
    println!("xtask: installing {name} in {}", environment.display());
    if environment.exists() {
        std::fs::remove_dir_all(&environment).map_err(Error::file(&environment))?;
    }
    let mut create = Command::new("micromamba");
    create.args(["create", "-qy", "--override-channels", "-c", "conda-forge"]);
    create.args(packages.iter().map(|(package, version)| format!("{package}=={version}")));
    create.arg("--prefix").arg(environment);
    run(create, "micromamba create")
}
