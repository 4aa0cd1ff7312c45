//! The program `hsm-store-link`. Everything is in the library.

use std::process::ExitCode;

fn main() -> ExitCode {
    hsm_store_link::run(&keycore_service::manual::parse_with_version(keycore_version::version!()))
}
