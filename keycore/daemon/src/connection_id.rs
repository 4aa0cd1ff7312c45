//! Identifies a connection to the event loop and the worker pool.

/// Identifies a connection for as long as the process lives. Slots are used again, serial numbers
/// are not, so no job's result goes to another client.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct ConnectionId {
    /// Index in the event loop's table of clients.
    pub(crate) slot: usize,
    /// Counts the connections of this process.
    pub(crate) serial: u64,
}
