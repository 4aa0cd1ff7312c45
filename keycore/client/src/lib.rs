//! Clients for the HSM engines.
//!
//! * `Pool` is for servers, with one pool per worker thread inside a tokio `LocalSet`. It keeps a
//!   logged-in connection to each engine and sends each request to the least busy one, with
//!   failover, hedging and a deadline.
//! * [`blocking::Client`] is for tools. It has one connection at a time, and fails over when that
//!   is lost. [`blocking::Engines`] spreads the connections of a process over the engines.
//! * [`Identity`] holds the credentials. All connections of a process share its session token, so
//!   the engine hashes the password only once.
//! * [`LastSeen`] makes all connections of an identity read its own writes, on any machine.
//! * [`Members`] tracks the machines of a cluster, as reported by its engines.
//!
//! Both clients use the sans-I/O protocol implementation in `session.rs`.
//!
//! A repeatable operation ([`Repeat::Safe`](keycore_wire::Repeat)) is sent again when its
//! connection is lost. Any other fails with [`Error::OutcomeUnknown`], and the caller has to check
//! whether it took effect before retrying.
//!
//! The pool requires the `pool` feature. Without it, the crate needs no tokio and starts no thread.
//!
//! The crate also supports Windows. Platform-specific code is in `system.rs`.

#![deny(missing_docs)]
#![cfg_attr(
    not(feature = "pool"),
    expect(dead_code, reason = "the pool uses more of what both clients share")
)]

mod anchor_names;
pub mod blocking;
mod connection_error;
mod contact;
#[cfg(feature = "pool")]
mod credential_files;
mod descriptors;
mod discovery;
mod endpoint;
mod error;
pub mod eyeballs;
#[cfg(test)]
#[cfg(feature = "pool")]
mod fake_engine;
mod identity;
mod last_seen;
mod members;
mod operation;
mod outcome;
#[cfg(feature = "pool")]
mod pool;
mod session;
mod stream;
mod system;
mod tls;

pub use connection_error::{EngineFailure, FailureKind};
#[cfg(feature = "pool")]
pub use credential_files::CredentialFiles;
pub use discovery::{NoSocket, SOCKET_DIRECTORY, expand_directories, parse_engine_list};
pub use endpoint::{
    AddressError, Endpoint, EngineAddress, Host, TcpEndpoint, TlsName, TlsNameError, sockets_in,
};
pub use error::Error;
pub use identity::{
    Identity, IdentityError, KnownPassword, LoginFailure, PasswordSource, password_credential,
    read_password, read_password_file,
};
pub use last_seen::LastSeen;
pub use members::{Distance, Member, Members};
#[cfg(feature = "pool")]
pub use pool::{
    EngineCounters, EngineState, EngineStatus, Hedging, Pool, PoolCounters, PoolEngine, PoolOptions,
};
pub use tls::{RemoteAccess, TlsError, TlsFiles};
