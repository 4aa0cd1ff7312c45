//! The HSM engine as processes: a supervisor and its replicas.
//!
//! ```text
//! supervisor ──┬─ replica 0: event loop ─ worker pool ─ follower, recorder   engine-0.sock, audit/engine-0/
//!  (no keys)   └─ replica 1: event loop ─ worker pool ─ follower, recorder   engine-1.sock, audit/engine-1/
//!                        └──────────── store.db ───────────┘
//! ```
//!
//! Each replica is a process of its own, so that the death of one takes no key operation of the
//! others with it. The rules live in `keycore-engine`, which does no I/O; here are the sockets, the
//! clock, the threads and the signals.
//!
//! * [`Cli`], [`run`]: the command line
//! * [`Config`], [`ConfigError`]: the configuration file
//! * `check`: whether an engine would start with a configuration
//! * `supervisor`: starts the replicas and restarts those that die
//! * `replica`: what one replica opens, in order
//! * `sandbox`: the system calls and files that a replica gives up before it serves
//! * `event_loop`, `connection`: the sockets; nothing in them waits for a disk or a slow key
//! * `tls`: TLS for clients on other machines; `event_loop/handshakes.rs` has their connections
//!   until the handshake is complete
//! * `link`: the way to other machines, by `hsm-store-link`; `store_command` has engines join them
//! * `worker_pool`: threads for slow operations, fair between client groups (`client_group`);
//!   `timed_job` measures where their time goes

mod backups;
mod check;
mod cli;
mod client_group;
mod clock;
mod config;
mod connection;
mod connection_id;
mod directory;
mod event_loop;
mod exit;
mod link;
mod listener;
mod logging;
mod peer;
mod priority;
mod replica;
mod sandbox;
mod shutdown;
mod store_command;
mod store_status;
mod supervisor;
mod timed_job;
mod tls;
mod worker_pool;

pub use cli::{Cli, run};
pub use config::{
    AuditRetention, BackupConfig, ClusterConfig, Config, ConfigError, LogFormat, Sandbox,
    SocketAccess, Unseal,
};
