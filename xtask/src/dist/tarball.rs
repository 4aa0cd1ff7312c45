//! The tarball: the files of all packages, for /usr/local.

use std::path::Path;
use std::process::Command;

use tempfile::TempDir;

use super::architecture::Architecture;
use super::revision::Revision;
use super::tree::Contents;
use super::{Format, files, package};
use crate::error::Error;
use crate::process::run;

pub(super) fn build(contents: &Contents, out: &Path) -> Result<(), Error> {
    let revision = contents.revision;
    let scratch = revision.scratch()?;
    let top = format!("hsm-{}", revision.version);
    for package in package::ALL {
        contents.lay_out(package, Format::Tar, &scratch.path().join(&top))?;
    }
    // No directory entries: they would change the owners and modes in /usr/local, and replace its
    // symbolic links.
    let mut tar = revision.command("tar");
    tar.current_dir(&scratch).args(["--create", "--format=gnu", "--owner=0", "--group=0"]);
    tar.args(["--numeric-owner", "--use-compress-program=gzip --no-name"]);
    tar.arg(format!("--mtime=@{}", revision.epoch));
    tar.arg("--file").arg(out.join(contents.file_name("hsm", "tar.gz")));
    tar.args(files::list_recursively(scratch.path())?);
    run(tar, "tar")
}

/// Extracts the programs and the library from this architecture's tarball into a temporary
/// directory.
pub(super) fn programs(revision: &Revision, out: &Path) -> Result<TempDir, Error> {
    let directory = revision.scratch()?;
    let mut tar = Command::new("tar");
    tar.current_dir(&directory).args(["--extract", "--strip-components=2", "--file"]);
    tar.arg(out.join(revision.file_name("hsm", Architecture::HOST, "tar.gz")));
    tar.args(["--wildcards", "*/bin/*", "*/lib/*.so"]);
    run(tar, "tar")?;
    Ok(directory)
}
