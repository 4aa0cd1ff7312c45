//! A safe wrapper of `SIOCOUTQ` (see `tcp(7)`), which neither rustix nor socket2 has. Linux only.

#![allow(unsafe_code, reason = "one ioctl")]

use std::io;
use std::os::fd::{AsFd, AsRawFd};

/// Returns how many bytes were written to a TCP socket and not yet acknowledged by its peer. A FIN
/// counts as one byte.
///
/// # Errors
///
/// If the socket is not of a kind that has a send queue.
pub fn unacknowledged(socket: impl AsFd) -> io::Result<u32> {
    let mut count: libc::c_int = 0;
    // SAFETY: the descriptor is open while it is borrowed. `TIOCOUTQ`, which has the same number as
    // `SIOCOUTQ`, writes one `int` for every kind of file that supports it.
    if unsafe { libc::ioctl(socket.as_fd().as_raw_fd(), libc::TIOCOUTQ, &raw mut count) } < 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(count.unsigned_abs())
}
