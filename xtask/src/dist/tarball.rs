//! The tarball: the files of all packages, for /usr/local.

use std::path::Path;
use std::process::Command;

use tempfile::TempDir;

use super::architecture::Architecture;
use super::edition::Edition;
use super::tree::Contents;
use super::{Format, files, package};
use crate::error::Error;
use crate::process::run;

pub(super) fn make(contents: &Contents, out: &Path) -> Result<(), Error> {
    let edition = contents.edition;
    let (scratch, top) = (edition.scratch()?, format!("hsm-{}", edition.version));
    for package in package::ALL {
        contents.lay_out(package, Format::Tar, &scratch.path().join(&top))?;
    }
    // It has no entries for directories: those would change the owners and modes in /usr/local,
    // and replace its symbolic links.
    let mut tar = edition.command("tar");
    tar.current_dir(&scratch).args(["--create", "--format=gnu", "--owner=0", "--group=0"]);
    tar.args(["--numeric-owner", "--use-compress-program=gzip --no-name"]);
    tar.arg(format!("--mtime=@{}", edition.epoch));
    tar.arg("--file").arg(out.join(contents.file_name("hsm", "tar.gz")));
    tar.args(files::below(scratch.path())?);
    run(tar, "tar")
}

/// A directory with the programs and the library from the tarball for this machine.
pub(super) fn programs(edition: &Edition, out: &Path) -> Result<TempDir, Error> {
    let directory = edition.scratch()?;
    let mut tar = Command::new("tar");
    tar.current_dir(&directory).args(["--extract", "--strip-components=2", "--file"]);
    tar.arg(out.join(edition.file_name("hsm", Architecture::HOST, "tar.gz")));
    tar.args(["--wildcards", "*/bin/*", "*/lib/*.so"]);
    run(tar, "tar")?;
    Ok(directory)
}
