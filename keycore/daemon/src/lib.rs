//! The HSM engine as processes: a supervisor and its replicas.
//!
//! ```text
//! supervisor ──┬─ replica 0: event loop ─ worker pool ─ background tasks
//!  (no keys)   └─ replica 1: event loop ─ worker pool ─ background tasks
//!                        └──────────── store.db ───────────┘
//! ```
//!
//! Replica N listens on `engine-N.sock` and writes its audit log to `audit/engine-N/`.
//!
//! Each replica is a separate process, so a crash of one does not affect the operations of the
//! others. The logic is in `keycore-engine`, which does no I/O. This crate provides the sockets,
//! clock, threads and signal handling.
//!
//! * [`Cli`], [`run`]: the command line
//! * [`Config`], [`ConfigError`]: the configuration file
//! * `check`: whether an engine would start with a configuration; `audit_check` covers the logs
//! * `admin_reset`: sets a forgotten password, through a replica (`admin_reset_files`)
//! * `supervisor`: starts the replicas and replaces those that die or stay silent
//! * `replica`: startup and shutdown of one replica
//! * `sandbox`: restricts a replica's files and system calls
//! * `event_loop`, `connection`: the sockets; nothing in them waits for a disk or a slow key
//!   operation
//! * `tls`: TLS for clients on other machines; `event_loop/handshakes.rs` holds their connections
//!   until the handshake is complete, and `allowed_clients` lists their certificates
//! * `link`: replication through `hsm-store-link`, managed by `store_command`
//! * `devices`: the connections of `hsm-device-link`, and a queue and threads for each device
//! * `worker_pool`: threads for slow operations, fair between client groups (`client_group`);
//!   `timed_job` measures where their time goes

mod admin_reset;
mod admin_reset_files;
mod allowed_clients;
mod audit_check;
mod backups;
mod batch_library;
mod check;
mod cli;
mod client_certificates;
mod client_group;
mod clock;
mod config;
mod connection;
mod connection_id;
mod devices;
mod directory;
mod event_loop;
mod exit;
mod heartbeat;
mod inline_queue;
mod link;
mod link_stream;
mod listener;
mod logging;
mod mounts;
mod old_keys;
mod peer;
mod priority;
mod probe;
mod replica;
mod sandbox;
mod shutdown;
mod store_command;
mod store_status;
mod supervisor;
mod timed_job;
mod tls;
mod unseal;
mod unseal_source;
mod worker_pool;

pub use cli::{Cli, run};
pub use config::{Config, ConfigError};
