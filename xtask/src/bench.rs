//! `cargo xtask bench`: builds and starts `hsm-bench`, a separate program so that other tasks don't
//! wait for it to compile.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::Command;

use clap::Args;

use crate::cargo::Workspace;
use crate::error::Error;
use crate::process::{exec, run};

const PACKAGE: &str = "hsm-bench";

/// The arguments of `hsm-bench`, which parses them.
#[derive(Args)]
pub(crate) struct Bench {
    #[arg(allow_hyphen_values = true, trailing_var_arg = true)]
    arguments: Vec<OsString>,
}

impl Bench {
    pub(crate) fn run(&self) -> Result<(), Error> {
        let mut command = Command::new(build()?);
        command.args(&self.arguments);
        Err(exec(command))
    }
}

/// The load under which hsm-proxy records its profile for profile-guided optimization.
pub(crate) struct TrainingLoad {
    program: PathBuf,
}

impl TrainingLoad {
    /// Fails if this machine lacks the cores or the programs that the load needs.
    pub(crate) fn new() -> Result<Self, Error> {
        let program = build()?;
        let mut command = Command::new(&program);
        command.arg("--check-training-tools");
        run(command, "the check of the training load's tools")?;
        Ok(Self { program })
    }

    /// The program that defines the load.
    pub(crate) fn program(&self) -> &Path {
        &self.program
    }

    /// Runs the hsm-proxy in this directory under the load.
    pub(crate) fn run(&self, programs: &Path) -> Result<(), Error> {
        let mut command = Command::new(&self.program);
        command.arg("--train").arg(programs);
        run(command, "the training load")
    }
}

fn build() -> Result<PathBuf, Error> {
    let workspace = Workspace::find()?;
    let command = workspace.cargo(&["build", "--quiet", "--locked", "--package", PACKAGE]);
    run(command, "the build")?;
    Ok(workspace.debug().join(PACKAGE))
}
