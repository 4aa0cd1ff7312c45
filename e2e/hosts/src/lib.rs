//! Several hosts on this machine, for tests and for `cargo xtask dev --machines`.
//!
//! Each host has its own network and processes, in namespaces of the kernel. A bridge in a
//! namespace of its own connects them; no packet gets out of it, or to this machine's interfaces.
//! All of it ends with the process that made it, also if that is killed.
//!
//! * [`Cluster`], [`Machine`]: the product on such hosts, set up by its own commands
//! * [`Network`], [`Host`]: hosts that can be killed, frozen, and cut off
//! * [`Etcd`]: the store that engines on several machines share
//! * [`namespaces`], [`Program`], [`wait`]: what they are made of
//! * [`OpensslAuthority`]: certificates for them

pub mod address;
mod cluster;
mod delay;
mod etcd;
mod host;
mod machine;
pub mod namespaces;
mod network;
mod openssl_authority;
mod orphan;
mod postgres;
mod program;
pub mod tool;
pub mod wait;

pub use cluster::{Cluster, ClusterOptions};
pub use etcd::Etcd;
pub use host::Host;
pub use machine::{Machine, PASSWORD, SITE, TLS_NAME};
pub use network::{Cut, Network};
pub use openssl_authority::{NEW_KEY, OpensslAuthority};
pub use orphan::Orphan;
pub use postgres::PostgresServer;
pub use program::{Finished, Program, binaries, binary, run};
