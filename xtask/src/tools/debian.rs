//! Debian packages that are unpacked in `target/NAME` instead of being installed. Installing a
//! container runtime would start its daemon, which changes this machine's network and cgroups.

use std::fs;
use std::path::Path;
use std::process::Command;

use crate::error::Error;
use crate::process::run;

/// The file with the names of the unpacked packages. It is written last.
const CONTENTS: &str = "packages.txt";

/// Whether the directory has exactly these packages.
pub(crate) fn is_unpacked(target: &Path, name: &str, packages: &[&str]) -> bool {
    fs::read_to_string(target.join(name).join(CONTENTS))
        .is_ok_and(|contents| contents == packages.join("\n"))
}

/// Creates the directory, or replaces it. Downloads no dependencies. Needs root.
pub(crate) fn unpack(target: &Path, name: &str, packages: &[&str]) -> Result<(), Error> {
    unpack_with_options(target, name, packages, &[])
}

/// Like [`unpack`], with further options for apt.
pub(super) fn unpack_with_options(
    target: &Path,
    name: &str,
    packages: &[&str],
    options: &[String],
) -> Result<(), Error> {
    let root = target.join(name);
    println!("xtask: unpacking {name} in {}", root.display());
    if root.exists() {
        fs::remove_dir_all(&root).map_err(Error::file(&root))?;
    }
    // Tests expect this directory in every environment.
    fs::create_dir_all(root.join("bin")).map_err(Error::file(&root))?;
    let mut update = super::apt_get(&["update", "-qq"]);
    update.args(options);
    run(update, "apt-get update")?;
    let downloads = tempfile::tempdir()?;
    let mut download = super::apt_get(&["download", "-qq", "--option=APT::Sandbox::User=root"]);
    download.current_dir(&downloads).args(options).args(packages);
    run(download, "apt-get download")?;
    for file in fs::read_dir(&downloads)? {
        let mut extract = Command::new("dpkg-deb");
        extract.arg("--extract").arg(file?.path()).arg(&root);
        run(extract, "dpkg-deb --extract")?;
    }
    fs::write(root.join(CONTENTS), packages.join("\n")).map_err(Error::file(&root))
}
