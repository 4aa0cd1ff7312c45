//! Reverse proxy that terminates TLS with keys that only the HSM engines hold.
//!
//! Each full handshake needs one signature. The proxy asks an engine for it through a
//! [`KeySource`], on a fiber, so that the worker serves other connections meanwhile; see the
//! `handshake-fiber` crate. Apart from that it is a plain reverse proxy: one single-threaded
//! runtime for each core. The workers share limits, such as the budget of concurrent signatures.

mod access;
mod acme;
mod admin;
mod atomic_file;
mod boxed;
mod capacity;
mod certs;
mod challenges;
mod commands;
mod disk;
mod file_loader;
mod files;
mod finding;
mod forward;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzz;
#[cfg(any(test, feature = "fuzzing"))]
mod fuzz_target;
mod generation;
mod http;
mod import;
mod labels;
#[cfg(test)]
mod log_capture;
mod metrics;
mod next_poll;
mod observe;
mod outgoing;
mod own_ca;
mod pace;
mod pause;
mod peers;
mod per_worker;
mod process;
mod quic;
mod runtime;
mod shutdown;
mod signing;
mod sites;
mod slices;
mod spool;
mod stack_wipe;
mod throttle;
mod tls;
mod tls_codec;
mod trace_ids;
mod unix_time;
mod uploads;
mod upstream;
mod wake_gate;
mod worker;

use hsm_proxy_config::{config, file_io, header_name, prefix_map, script_name};

pub use certs::chain::{Chain, ChainError};
pub use commands::cli;
pub use commands::explain::Explainer;
pub use config::{
    CertificateSource, ClientAuth, Config, Destination, ForwardedAddress, HsmSettings, LogFormat,
    LogSettings, MinTls, PassthroughSettings, Plain, ProxyProtocol, ProxySettings, Share,
    SiteSettings, Timeouts, TlsPreset, TraceSettings, UpstreamSettings,
};
pub use generation::StartError;
pub use peers::client_identity::ClientIdentity;
pub use process::proxy::{Proxy, RunError};
pub use process::reload::Reloader;
pub use shutdown::{Shutdown, ShutdownHandle};
pub use signing::engine_keys::{EngineKeys, EngineSigningKey, SettingsError};
pub use signing::keys::{KeyError, KeyFate, KeySource};
pub use signing::{ProofError, Side};
pub use sites::handler::Handler;
