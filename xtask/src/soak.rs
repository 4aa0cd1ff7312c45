//! `cargo xtask soak`: runs the soak test for a given time, with release programs.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;

use crate::cargo::Workspace;
use crate::error::Error;
use crate::process::run;
use crate::test;

#[derive(Args)]
pub(crate) struct Soak {
    /// How long to run, like 20m or 1h. The last round of events is completed.
    #[arg(long = "for", value_name = "DURATION", value_parser = parse_duration)]
    duration: Duration,
    /// Run the programs of this directory, instead of building them.
    #[arg(long, value_name = "DIR")]
    programs: Option<PathBuf>,
}

impl Soak {
    pub(crate) fn run(&self) -> Result<(), Error> {
        let workspace = Workspace::find()?;
        test::ensure(&workspace, &["faketime"])?;
        let programs = match &self.programs {
            Some(directory) => directory.canonicalize().map_err(Error::file(directory))?,
            None => {
                workspace.build_with_profile("release", &["hsm-proxy", "hsm-engine", "hsm-cli"])?
            }
        };
        // nextest would stop the test after five minutes.
        let mut test = workspace.cargo_for(&["test", "--locked", "--test", "proxy"], &["hsm-e2e"]);
        test.args(["--", "--ignored", "--nocapture", "soak::"]).env("HSM_E2E_BIN_DIR", programs);
        test.env("HSM_TEST_SECONDS", self.duration.as_secs().to_string());
        run(test, "the soak test")
    }
}

fn parse_duration(text: &str) -> Result<Duration, &'static str> {
    let units = [("s", 1), ("m", 60), ("min", 60), ("h", 3600), ("d", 86_400)];
    let parse = |(unit, seconds)| {
        Duration::from_secs(seconds).checked_mul(text.strip_suffix(unit)?.parse().ok()?)
    };
    units.into_iter().find_map(parse).ok_or("expected a whole number and a unit, like 20m or 1h")
}
