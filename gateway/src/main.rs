//! `hsm-gateway`: a controller for the Kubernetes Gateway API. `docs/gateway.md` is its manual.
//!
//! ```text
//! API server ─▶ watcher ─▶ cluster ─▶ reconcile (translate) ─▶ fleet ─▶ server ─▶ proxies
//!     ▲                                   │ snapshot             │ acknowledgements
//!     └────────── provision, status ◀─────┴──────────────────────┘
//! ```
//!
//! Every replica runs the upper row. Only the holder of the `lease` runs the lower one.

mod api;
mod api_server;
mod ca_bundles;
mod certificates;
mod cluster;
mod commands;
mod fleet;
mod health;
mod lease;
mod manifests;
mod provision;
mod reconcile;
mod server;
mod settings;
mod status;
mod tls;
mod translate;
mod uninstall;
mod watcher;

use std::process::ExitCode;

use clap::Parser;

fn main() -> ExitCode {
    let outcome = commands::Command::parse().run();
    keycore_service::log::flush();
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            keycore_service::log::print_error(format_args!("hsm-gateway: {error}"));
            ExitCode::from(error.exit_code())
        }
    }
}
