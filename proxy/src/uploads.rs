//! Limits the memory of uploads over HTTP/2 and HTTP/3.
//!
//! Each stream has a window of 1 MiB, but a connection's window starts small, and grows only with a
//! [`Grant`] from one budget for the process.
//!
//! A client decides which of its streams get the connection's credit. If the budget is used up,
//! waiting uploads can therefore hold all of it, and starve the upload that the upstream is
//! reading. Their data is then [moved to a file](ReadAhead), which returns the credit.

mod budget;
mod read_ahead;

#[cfg(test)]
pub(crate) use budget::Budget;
pub(crate) use budget::{Grant, memory_share};
pub(crate) use read_ahead::{ReadAhead, SPILL_DELAY, SPILL_RETRY_DELAY};

/// The most that a client may send of one body before the upstream has read it.
pub(crate) const STREAM_WINDOW: u32 = 1 << 20;

/// The window that every connection has without a grant. HTTP/2 can't start with less.
pub(crate) const BASE_WINDOW: u32 = 65_535;
