//! The client of the HSM engines.
//!
//! * `Pool`: for servers. One for each worker thread, inside a tokio `LocalSet`. It keeps one
//!   logged-in connection to each engine and sends a request to the least busy one. It has
//!   failover, hedging and a deadline for each call.
//! * [`blocking::Client`]: for tools. It has one connection at a time, and moves to the next engine
//!   when that is lost. [`blocking::Engines`] spreads the connections of a process over the
//!   engines.
//! * [`Identity`]: the user that logs in. All connections of a process share its session token, so
//!   that the engine hashes the password once and not once for each connection.
//! * [`Members`]: the machines of a cluster, as its engines tell them.
//!
//! Both clients share the protocol of one connection (`session.rs`), which does no I/O of its own.
//!
//! An operation that may be repeated ([`Repeat::Safe`](keycore_wire::Repeat)) is sent again when
//! its connection is lost. For any other, the call fails with [`Error::OutcomeUnknown`]: the caller
//! has to check whether it took effect before sending it again.
//!
//! The pool is the feature `pool`. Without it, the crate needs no tokio and starts no thread.
//!
//! It compiles for Windows, too. What differs there is in `system.rs`.

#![deny(missing_docs)]
#![cfg_attr(
    not(feature = "pool"),
    expect(dead_code, reason = "the pool uses more of what both clients share")
)]

pub mod blocking;
mod descriptors;
mod discovery;
mod endpoint;
mod error;
pub mod eyeballs;
#[cfg(test)]
#[cfg(feature = "pool")]
mod fake_engine;
mod fault;
mod identity;
mod members;
mod operation;
#[cfg(feature = "pool")]
mod pool;
mod session;
mod stream;
mod system;
mod tls;

pub use discovery::{NoSocket, SOCKET_DIRECTORY, listed_engines, with_directories};
pub use endpoint::{
    AddressError, Endpoint, EngineAddress, TcpEndpoint, TlsName, TlsNameError, sockets_in,
};
pub use error::{EngineFailure, Error};
pub use identity::{
    Identity, IdentityError, KnownPassword, password_credential, read_password, read_password_file,
};
pub use members::{Distance, Member, Members};
#[cfg(feature = "pool")]
pub use pool::{
    EngineCounters, EngineState, EngineStatus, Hedging, Pool, PoolCounters, PoolEngine, PoolOptions,
};
pub use tls::{RemoteAccess, TlsError, TlsFiles};
