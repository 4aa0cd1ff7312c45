//! Asks a running replica one question through its socket, without a login.

use std::io::{self, ErrorKind, Read, Write};
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

use keycore_wire::frame::{self, MAX_FRAME};
use keycore_wire::{Hello, Operation, decode_reply, encode_request};

const TIMEOUT: Duration = Duration::from_secs(3);

/// Returns the reply to `request`.
///
/// # Errors
///
/// [`ErrorKind::WouldBlock`] if the replica listens, but does not answer in time.
/// [`ErrorKind::InvalidData`] if it refuses; the error then contains the refusal of `request`.
pub(crate) fn ask<O: Operation>(socket: &Path, request: &O) -> io::Result<O::Reply> {
    let mut bytes = Vec::new();
    frame::append(&mut bytes, 0, |out| encode_request(&Hello::new("hsm-engine"), out))
        .and_then(|()| frame::append(&mut bytes, 1, |out| encode_request(request, out)))
        .map_err(|_| ErrorKind::InvalidInput)?;
    let bytes = exchange(socket, &bytes)?;
    let reply = || {
        let (_hello, length) = frame::split(&bytes, MAX_FRAME).ok()??;
        let (reply, _) = frame::split(&bytes[length..], MAX_FRAME).ok()??;
        Some(reply.body)
    };
    decode_reply::<O>(reply().ok_or(ErrorKind::InvalidData)?)
        .map_err(|error| io::Error::new(ErrorKind::InvalidData, error))
}

/// Sends `request`, and reads until the peer closes the connection.
pub(crate) fn exchange(socket: &Path, request: &[u8]) -> io::Result<Vec<u8>> {
    // A blocking connect would hang once the backlog of a frozen process is full.
    let mut stream = UnixStream::from(mio::net::UnixStream::connect(socket)?);
    stream.set_nonblocking(false)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.write_all(request)?;
    stream.shutdown(Shutdown::Write)?;
    let mut reply = Vec::new();
    stream.take(MAX_FRAME as u64).read_to_end(&mut reply)?;
    Ok(reply)
}
