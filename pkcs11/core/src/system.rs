//! What differs between Unix and Windows: the system's log, users, and who may change a file.

#[cfg(unix)]
mod unix;
#[cfg(windows)]
mod windows;

#[cfg(unix)]
use unix as this;
#[cfg(windows)]
use windows as this;

pub(crate) use this::{
    DEFAULT_LOG, SYSTEM_LOG, open_log, remedy_if_world_writable, to_standard_error, to_system_log,
    uid,
};
