//! Defaults for the engines of benchmarks and scans.

use std::path::Path;
use std::time::Duration;

use hsm_hosts::engines::{EngineDirectory, User};

use crate::error::Error;
use crate::process::Server;

const START_TIMEOUT: Duration = Duration::from_secs(60);

/// The unseal secret, in the form of a key. A passphrase would be hashed at each start, which would
/// distort the measurements.
pub(crate) const UNSEAL_KEY: &str =
    "000102030405060708090a0b0c0d0e0f101112131415161718191a1b1c1d1e1f";

/// Waits until the first `replicas` replicas accept connections.
pub(crate) fn await_ready(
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
pub(crate) fn initialize(
    directory: &EngineDirectory,
    programs: &Path,
    password_file: &str,
) -> Result<(), Error> {
    let [admin, web] = ["admin", "web"].map(|name| User::new(name, password_file));
    Ok(directory.initialize(programs, admin, &[web])?)
}
