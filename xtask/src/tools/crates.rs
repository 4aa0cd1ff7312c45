//! Programs that neither Debian nor conda-forge has, built by cargo. Each has its own directory,
//! `target/NAME`.

use std::path::Path;

use crate::cargo::cargo;
use crate::error::Error;
use crate::process::run;

/// Whether cargo has installed this version.
pub(crate) fn is_installed(target: &Path, name: &str, version: &str) -> bool {
    std::fs::read_to_string(target.join(name).join(".crates.toml"))
        .is_ok_and(|installed| installed.contains(&format!("\"{name} {version} ")))
}

/// Builds the crate's programs, which takes minutes.
pub(crate) fn install(target: &Path, name: &str, version: &str) -> Result<(), Error> {
    let directory = target.join(name);
    println!("xtask: building {name} in {}", directory.display());
    let mut command = cargo();
    // The newest versions of its dependencies may need a newer Rust.
    command.args(["install", "--quiet", "--locked", name, "--version", version]);
    command.arg("--root").arg(directory);
    run(command, "cargo install")
}
