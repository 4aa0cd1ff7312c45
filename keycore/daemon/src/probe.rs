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
pub(crate) fn ask<O: Operation>(socket: &Path, request: &O) -> io::Result<O::Reply> {
    // A blocking connect would hang once the backlog of a frozen replica is full.
    let mut stream = UnixStream::from(mio::net::UnixStream::connect(socket)?);
    stream.set_nonblocking(false)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    let mut bytes = Vec::new();
    frame::append(&mut bytes, 0, |out| encode_request(&Hello::new("hsm-engine"), out))
        .and_then(|()| frame::append(&mut bytes, 1, |out| encode_request(request, out)))
        .map_err(|_| ErrorKind::InvalidInput)?;
    stream.write_all(&bytes)?;
    stream.shutdown(Shutdown::Write)?;
    bytes.clear();
    stream.take(MAX_FRAME as u64).read_to_end(&mut bytes)?;
    let reply = || {
        let (_hello, length) = frame::split(&bytes, MAX_FRAME).ok()??;
        let (reply, _) = frame::split(&bytes[length..], MAX_FRAME).ok()??;
        decode_reply::<O>(reply.body).ok()
    };
    Ok(reply().ok_or(ErrorKind::InvalidData)?)
}
