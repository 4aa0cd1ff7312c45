//! Socket code that differs between Unix and Windows.

#[cfg(unix)]
mod unix;
#[cfg(windows)]
mod windows;

#[cfg(unix)]
use unix as platform;
#[cfg(windows)]
use windows as platform;

#[cfg(feature = "pool")]
pub(crate) use platform::{AsyncLocalStream, connect_local_async};
pub(crate) use platform::{LocalStream, Socket, connect_local, local_socket};
