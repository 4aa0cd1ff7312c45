//! `hsm-store-link` carries commits between the engines of its machine and the cluster's shared
//! store. It is the only program of an engine's machine that has a network and no keys: records are
//! sealed, and commits authenticated, by the engines.
//!
//! * [`Cli`], [`run`]: the command line
//! * [`Config`], [`ConfigError`]: the configuration file
//! * `link`: the loop between the engines' sockets and the shared store
//! * [`SharedStore`]: what a shared store has to do; [`Etcd`] and [`Postgres`] do it
//! * `sandbox`: the files, ports and system calls that this program gives up

mod check;
mod cli;
mod cluster_name;
mod config;
mod credentials;
mod etcd;
mod exit;
mod host_and_port;
mod last_changes;
mod link;
mod postgres;
mod printable;
mod remove;
mod resolver;
mod sandbox;
mod shared;
mod adaptive_timeout;
mod stored_value;
mod tls;

pub use cli::{Cli, run};
pub use cluster_name::{ClusterName, InvalidClusterName};
pub use config::{Config, ConfigError, EtcdConfig, LogFormat, PostgresConfig};
pub use etcd::{Endpoint, Etcd, EtcdConfigError, InvalidEndpoint, LimitsError};
pub use postgres::{Account, Host, InvalidHost, Postgres};
pub use shared::{Decided, Look, SharedStore, Unreachable};
pub use tls::{ClientFiles, TlsError, TlsFiles};
