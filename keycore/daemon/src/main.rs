//! The program `hsm-engine`. Everything is in the library.

use std::process::ExitCode;

fn main() -> ExitCode {
    hsm_engine::run(&keycore_service::manual::parse_with_version(keycore_version::version!()))
}
