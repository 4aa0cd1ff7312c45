//! The other end of an engine's link socket.

use std::io::{self, Read, Write};
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::path::Path;

use keycore_link::{FromEngine, FromLink, decode, frame, frame_length};

use crate::fixture::{TIMEOUT, await_some};

/// A connection to an engine, whose messages the test writes.
pub(super) struct Connection(UnixStream);

impl Connection {
    pub(super) fn open(socket: &Path) -> Self {
        let stream = await_some("the link's socket", || UnixStream::connect(socket).ok());
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        Self(stream)
    }

    /// Wraps `stream` without a read timeout.
    pub(super) fn new(stream: UnixStream) -> Self {
        Self(stream)
    }

    /// Returns a second handle to the connection, for another thread.
    pub(super) fn duplicate(&self) -> Self {
        Self(self.0.try_clone().unwrap())
    }

    pub(super) fn close(&self) {
        let _closed_already = self.0.shutdown(Shutdown::Both);
    }

    /// The next message; `None` if the engine has closed the connection.
    pub(super) fn try_next(&mut self) -> Option<FromEngine> {
        let mut length = [0; 4];
        self.0.read_exact(&mut length).ok()?;
        let mut bytes = vec![0; frame_length(length).unwrap()];
        self.0.read_exact(&mut bytes).ok()?;
        Some(decode(&bytes).expect("a message"))
    }

    pub(super) fn next(&mut self) -> FromEngine {
        self.try_next().expect("an open connection")
    }

    pub(super) fn send(&mut self, message: &FromLink) {
        self.try_send(message).unwrap();
    }

    pub(super) fn try_send(&mut self, message: &FromLink) -> io::Result<()> {
        self.0.write_all(&frame(message).unwrap())
    }

    /// Whether the engine closes the connection, perhaps after further messages.
    pub(super) fn sees_disconnect(mut self) -> bool {
        while self.try_next().is_some() {}
        matches!(self.0.read(&mut [0]), Ok(0) | Err(_))
    }
}
