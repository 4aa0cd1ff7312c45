//! The workspace's packages and their targets, from `cargo metadata`.

use std::path::{Path, PathBuf};

use serde::Deserialize;
use serde_json::Value;

use crate::error::Error;

/// A member of the workspace.
#[derive(Deserialize)]
pub(crate) struct Package {
    pub(crate) name: String,
    pub(crate) id: String,
    pub(crate) targets: Vec<Target>,
    /// Whether cargo selects it without `--workspace`.
    #[serde(skip)]
    pub(crate) is_default: bool,
    manifest_path: PathBuf,
    dependencies: Vec<Dependency>,
}

impl Package {
    pub(super) fn all(metadata: &Value) -> Result<Vec<Self>, Error> {
        let mut packages = Vec::<Self>::deserialize(&metadata["packages"])
            .map_err(|_| Error::Metadata("packages"))?;
        let defaults = Vec::<String>::deserialize(&metadata["workspace_default_members"])
            .map_err(|_| Error::Metadata("workspace_default_members"))?;
        for package in &mut packages {
            package.is_default = defaults.contains(&package.id);
        }
        Ok(packages)
    }

    pub(super) fn directory(&self) -> &Path {
        self.manifest_path.parent().unwrap_or(&self.manifest_path)
    }

    pub(super) fn has_library(&self) -> bool {
        self.has(TargetKind::Library)
    }

    /// Whether `cargo test` builds the package's program or shared library. It builds a program
    /// only for the package's own integration tests, and a shared library only as a dependency.
    pub(crate) fn is_built_by_cargo_test(&self) -> bool {
        if self.has(TargetKind::Program) {
            self.has(TargetKind::Test)
        } else {
            self.dependencies.iter().any(|dependency| dependency.name == self.name)
        }
    }

    fn has(&self, kind: TargetKind) -> bool {
        self.targets.iter().any(|target| target.kind() == kind)
    }
}

/// A library, program or integration test of a package.
#[derive(Deserialize)]
pub(crate) struct Target {
    pub(crate) name: String,
    /// The crate's root file.
    pub(crate) src_path: PathBuf,
    #[serde(rename = "test")]
    pub(crate) has_tests: bool,
    kind: Vec<String>,
}

impl Target {
    pub(crate) fn kind(&self) -> TargetKind {
        match self.kind.first().map(String::as_str) {
            Some("lib" | "rlib" | "cdylib" | "proc-macro") => TargetKind::Library,
            Some("bin") => TargetKind::Program,
            Some("test") => TargetKind::Test,
            _ => TargetKind::Other,
        }
    }
}

#[derive(Clone, Copy, Eq, PartialEq)]
pub(crate) enum TargetKind {
    Library,
    Program,
    Test,
    /// An example or a build script.
    Other,
}

#[derive(Deserialize)]
struct Dependency {
    name: String,
}
