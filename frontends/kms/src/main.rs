//! `hsm-kms`: the APIs of AWS KMS, its external key stores and Vault Transit, with keys in the
//! engines. `docs/kms.md` is its manual.

mod authentication;
mod body;
mod call;
mod clock;
mod cluster;
mod commands;
mod config;
mod error;
mod expiring;
mod fields;
mod kms;
mod maintenance;
mod message;
mod server;
mod side_jobs;
mod sigv4;
mod sts;
mod transit;
mod xks;

use std::process::ExitCode;

use clap::Parser;
use mimalloc::MiMalloc;
use zeroizing_alloc::ZeroAlloc;

/// Plaintext passes through buffers of hyper and serde_json, which wipe nothing. So all memory is
/// wiped when it is freed.
#[global_allocator]
static ALLOCATOR: ZeroAlloc<MiMalloc> = ZeroAlloc(MiMalloc);

fn main() -> ExitCode {
    let outcome = commands::Command::parse().run();
    keycore_service::log::flush();
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            keycore_service::log::print_error(format_args!("hsm-kms: {error}"));
            ExitCode::from(error.exit_code())
        }
    }
}
