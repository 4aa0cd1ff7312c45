//! Shows the supervisor that a replica's event loop runs.
//!
//! The supervisor writes [`PING`] to the replica's standard input, and the event loop writes
//! [`PONG`] to its standard output. Unlike a connection, that works while the replica has no free
//! descriptor or socket. A replica also sends one [`PONG`] with its first report of readiness,
//! because one of an earlier release never answers.

use std::io::{self, Write};

pub(crate) const PING: u8 = b'?';
pub(crate) const PONG: u8 = b'!';

/// Writes to the supervisor. This never blocks, because only one ping is outstanding.
pub(crate) fn send(message: &[u8]) {
    // Standard output may be closed if the replica was not started by the supervisor.
    let mut stdout = io::stdout().lock();
    let _ignored = stdout.write_all(message).and_then(|()| stdout.flush());
}
