//! The program `hsm-loadtest`.

use std::process::ExitCode;

/// The system allocator grows the heap with one system call per page. With thousands of tasks, that
/// stalled scheduled handshakes for 10 ms.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    hsm_loadtest::run(&keycore_service::manual::parse_with_version(keycore_version::version!()))
}
