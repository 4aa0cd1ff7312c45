//! Reverse proxy that terminates TLS with keys that only the HSM engines hold.

use std::process::ExitCode;

use handshake_fiber::WipingAllocator;
use mimalloc::MiMalloc;

/// mimalloc suits the many differently sized buffers and handshake states that each connection
/// allocates.
#[global_allocator]
static ALLOCATOR: WipingAllocator<MiMalloc> = WipingAllocator::new(MiMalloc);

fn main() -> ExitCode {
    hsm_proxy::cli::main_with_version(keycore_version::version!())
}
