//! Packages for Node.js. Each has its own directory, `target/NAME`.

use std::path::Path;
use std::process::Command;

use hsm_hosts::tool::find;
use serde_json::Value;

use crate::error::Error;
use crate::process::run;

/// Whether Node.js and this version of the package are installed.
pub(crate) fn is_installed(target: &Path, name: &str, version: &str) -> bool {
    let manifest = target.join(name).join("node_modules").join(name).join("package.json");
    let manifest = std::fs::read(manifest).unwrap_or_default();
    serde_json::from_slice::<Value>(&manifest).is_ok_and(|manifest| manifest["version"] == version)
        && find("node").is_some()
}

/// Installs a package and its dependencies, without running their scripts.
pub(crate) fn install(target: &Path, name: &str, version: &str) -> Result<(), Error> {
    let directory = target.join(name);
    println!("xtask: installing {name} in {}", directory.display());
    let mut command = Command::new("npm");
    command.args(["install", "--ignore-scripts", "--no-audit", "--no-fund", "--loglevel=error"]);
    command.arg("--prefix").arg(directory).arg(format!("{name}@{version}"));
    run(command, "npm install")
}
