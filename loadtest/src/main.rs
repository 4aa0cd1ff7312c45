//! The program `hsm-loadtest`.

use std::process::ExitCode;

/// The system's allocator grows page by page, with a system call for each. With thousands of tasks
/// that took 10 ms, during which handshakes were due.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    hsm_loadtest::run(&keycore_service::manual::parse_with_version(keycore_version::version!()))
}
