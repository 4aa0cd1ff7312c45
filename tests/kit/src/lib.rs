//! The test kit, shared by the end-to-end tests, the crates' own tests and `cargo xtask`.
//!
//! Most functions panic on failure, as suits a test. Those that xtask uses return [`io::Result`].
//!
//! * [`Program`], [`Orphan`]: processes that are killed on drop
//! * [`tool`]: system programs and privileges that a test has declared
//! * [`address`], [`wait`]: reserved ports, and polling with a timeout
//! * [`engines`]: configuration, sockets, pid files and first users of local engines
//! * `fake_engine` (feature `fake-engine`): the engine's side of the wire protocol
//! * [`CpuQuota`]: the CPU limit of a container
//! * [`DelayRelay`]: a slow or distant engine
//! * [`Etcd`], [`PostgresServer`]: shared stores
//! * [`device`]: SoftHSM, a TPM, a network HSM and a faulty token, and their link
//! * [`OpensslAuthority`]: a certificate authority
//!
//! # Several hosts
//!
//! Each [`Host`] has its own network and PID [`namespaces`], and can be killed, frozen and
//! partitioned. The [`Network`] is a bridge in a separate namespace, so no packet reaches this
//! machine's interfaces. Everything exits with the process that created it, even if that is killed.
//! [`Cluster`] and [`Machine`] set up the product on such hosts with its own commands.
//! A [`PacketLink`] connects two hosts with a given rate, delay and loss.
//!
//! [`io::Result`]: std::io::Result

// This is the first of the workspace's crates that `cargo xtask` compiles.
#[cfg(not(target_os = "linux"))]
compile_error!(
    "hsm-proxy needs Linux. On other systems, use Docker: run `docker compose up` in the \
     directory `docker`"
);

pub mod address;
mod cluster;
mod declaration;
mod delay;
pub mod device;
pub mod engines;
mod etcd;
#[cfg(feature = "fake-engine")]
pub mod fake_engine;
mod file;
mod host;
mod machine;
pub mod memory;
pub mod namespaces;
mod network;
mod openssl_authority;
mod orphan;
mod packet_link;
mod postgres;
mod program;
mod quota;
pub mod tool;
pub mod wait;

pub use cluster::{Cluster, ClusterOptions};
pub use delay::DelayRelay;
pub use etcd::Etcd;
pub use file::write_private;
pub use host::Host;
pub use machine::{Machine, PASSWORD, SITE, TLS_NAME};
pub use network::{Network, Partition};
pub use openssl_authority::{NEW_KEY, OpensslAuthority};
pub use orphan::Orphan;
pub use packet_link::{LinkShape, PacketLink};
pub use postgres::PostgresServer;
pub use program::{CommandOutput, Program, binaries, binary, link_program, run};
pub use quota::CpuQuota;

/// Returns the size of a long test: `full` if `HSM_TEST_FULL` is set, and otherwise `sample`.
pub fn sample_or_full<T>(sample: T, full: T) -> T {
    if std::env::var_os("HSM_TEST_FULL").is_some() { full } else { sample }
}
