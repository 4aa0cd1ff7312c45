//! Start-up code shared by `hsm-proxy`, `hsm-engine`, `hsm-store-link` and `hsm-kms`. Linux only.
//!
//! * [`config_value`]: deserializers for configuration files
//! * [`log`]: non-blocking logging, with a panic hook that withholds formatted messages
//! * [`Throttle`]: a rate limit for log lines
//! * [`lockdown`]: protection of a process's memory, and the system calls that sandboxes forbid
//! * [`notify`]: messages to the service manager
//! * [`remove_stale_socket`]: clean-up before binding a Unix socket
//! * [`restrict_clients`]: a further condition for TLS client certificates
//! * [`expiry`]: warnings before certificates expire
//! * [`key_algorithm`]: the types of public keys, and those that are no longer recommended
//! * [`BindMounts`]: a warning if a container's mounted file is gone from the host
//! * [`metrics`]: the Prometheus text format
//! * [`manual`]: man pages, shell completions and `--version`
//! * [`proxy_output`]: fixed parts of the proxy's messages
//!
//! Both the proxy and the engine link this crate, so it must depend neither on an engine crate nor
//! on an async runtime.

#![forbid(unsafe_code)]

mod bind_mounts;
mod client_verifier;
pub mod config_value;
pub mod expiry;
pub mod key_algorithm;
pub mod lockdown;
pub mod log;
pub mod manual;
pub mod metrics;
pub mod notify;
pub mod proxy_output;
mod stale_socket;
mod throttle;

pub use bind_mounts::BindMounts;
pub use client_verifier::restrict_clients;
pub use stale_socket::{StaleSocketError, remove_stale_socket};
pub use throttle::Throttle;
