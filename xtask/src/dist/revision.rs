//! The commit that packages are built from: its sources, version and time.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use tempfile::TempDir;

use super::architecture::Architecture;
use crate::error::Error;
use crate::process::{output_of, run};

#[derive(Clone)]
pub(super) struct Revision {
    pub(super) sources: PathBuf,
    /// The directory for tools, builds and other unpublished files.
    pub(super) work: PathBuf,
    /// The version in the syntax of dpkg and rpm, where `1.0.0~rc1` sorts before `1.0.0`.
    pub(super) version: String,
    pub(super) commit: String,
    /// The commit time in seconds since 1970, used as the mtime of every packaged file.
    pub(super) epoch: String,
}

impl Revision {
    pub(super) fn from_checkout(sources: &Path, work: PathBuf) -> Result<Self, Error> {
        let last = |field: &str| {
            let mut git = Command::new("git");
            git.current_dir(sources).args(["log", "-1", "--no-show-signature"]);
            git.arg(format!("--format=format:{field}"));
            output_of(git)
        };
        Ok(Self {
            sources: sources.to_owned(),
            work,
            version: env!("CARGO_PKG_VERSION").replace('-', "~"),
            commit: last("%H")?,
            epoch: last("%ct")?,
        })
    }

    /// Whether the sources differ from the commit.
    pub(super) fn has_changes(&self) -> Result<bool, Error> {
        let mut git = Command::new("git");
        git.current_dir(&self.sources).args(["status", "--porcelain", "--untracked-files=no"]);
        Ok(!output_of(git)?.is_empty())
    }

    /// Clones the commit into another directory, without uncommitted changes.
    pub(super) fn clone_to(&self, directory: &Path) -> Result<Self, Error> {
        let sources = directory.join("clone");
        let mut git = Command::new("git");
        git.args(["clone", "--quiet"]).arg(&self.sources).arg(&sources);
        run(git, "git clone")?;
        Self::from_checkout(&sources, directory.join("work"))
    }

    /// The time of the commit in UTC, in a format of `date`.
    pub(super) fn date(&self, format: &str) -> Result<String, Error> {
        let mut date = self.command("date");
        date.arg(format!("--date=@{}", self.epoch)).arg(format);
        Ok(output_of(date)?.trim().to_owned())
    }

    /// Returns a command whose output does not depend on this machine's clock and locale.
    pub(super) fn command(&self, program: &str) -> Command {
        let mut command = Command::new(program);
        command.env("SOURCE_DATE_EPOCH", &self.epoch).env("TZ", "UTC").env("LC_ALL", "C");
        command
    }

    pub(super) fn file_name(&self, name: &str, architecture: Architecture, kind: &str) -> String {
        format!("{name}_{}_{}.{kind}", self.version, architecture.debian())
    }

    /// The name under which the proxy's profile is published.
    pub(super) fn pgo_profile_name(&self) -> String {
        self.file_name("hsm-proxy", Architecture::HOST, "profdata")
    }

    /// Returns the path of a file in deploy/packaging.
    pub(super) fn packaging(&self, file: &str) -> PathBuf {
        self.sources.join("deploy/packaging").join(file)
    }

    pub(super) fn scratch(&self) -> Result<TempDir, Error> {
        fs::create_dir_all(&self.work).map_err(Error::file(&self.work))?;
        TempDir::with_prefix_in("scratch-", &self.work).map_err(Error::file(&self.work))
    }
}
