//! Defaults for the engines of benchmarks and scans.

use std::path::Path;
use std::time::Duration;

pub use hsm_hosts::engines::UNSEAL_KEY;
use hsm_hosts::engines::{EngineDirectory, User};

use crate::error::Error;
use crate::process::Server;

const START_TIMEOUT: Duration = Duration::from_secs(60);

/// Waits until the first `replicas` replicas accept connections.
pub fn await_ready(
    directory: &EngineDirectory,
    supervisor: &mut Server,
    replicas: u16,
) -> Result<(), Error> {
    (0..replicas).map(|index| directory.replica(index)).try_for_each(|replica| {
        let is_ready = || replica.is_listening();
        supervisor.await_ready("hsm-engine", &replica.socket().display(), START_TIMEOUT, is_ready)
    })
}

/// Initializes a cluster with the users `admin` and `web`, who share one password file.
pub fn initialize(
    directory: &EngineDirectory,
    programs: &Path,
    password_file: &str,
) -> Result<(), Error> {
    let [admin, web] = ["admin", "web"].map(|name| User::new(name, password_file));
    Ok(directory.initialize(programs, admin, &[web])?)
}
