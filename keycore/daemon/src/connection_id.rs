//! Identifies a connection to the event loop and the worker pool.

/// Identifies a connection for the lifetime of the process. Slots are reused but serial numbers
/// are not, so a job's result never goes to the wrong client.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct ConnectionId {
    /// Index in the event loop's table of clients.
    pub(crate) slot: usize,
    /// A serial number that is unique within this process.
    pub(crate) serial: u64,
}
