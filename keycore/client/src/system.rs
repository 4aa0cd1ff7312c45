//! Socket code that differs between Unix and Windows.

#[cfg(unix)]
mod unix;
#[cfg(windows)]
mod windows;

#[cfg(unix)]
use unix as this;
#[cfg(windows)]
use windows as this;

#[cfg(feature = "pool")]
pub(crate) use this::{AsyncLocalStream, connect_local_async};
pub(crate) use this::{LocalStream, Socket, connect_local, local_socket};
