//! What differs between Unix and Windows: sockets, and who may read a secret's file.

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
pub(crate) use this::{
    LocalStream, Socket, connect_local, local_socket, open_to_read, other_readers,
};

/// Why others can read a file that has a secret.
pub(crate) enum Exposure {
    /// By these permission bits.
    #[cfg_attr(windows, expect(dead_code))]
    Mode(u32),
    /// Its access control list names this group.
    #[cfg_attr(unix, expect(dead_code))]
    Group(&'static str),
}
