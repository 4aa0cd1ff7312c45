//! A connection without retries. The real client retries requests, but a history has to record
//! every attempt that an engine may have executed.

use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;

use hsm_e2e::wait::DEFAULT_TIMEOUT;
use keycore_wire::{
    Hello, Operation, Refusal, ReplyError, Resume, SessionToken, decode_reply, encode_request,
    frame,
};

pub(super) struct Connection(UnixStream);

impl Connection {
    /// Connects and resumes a session; `None` if the engine is not ready for that.
    pub(super) fn open(socket: &Path, token: SessionToken) -> Option<Self> {
        let mut connection = Self(UnixStream::connect(socket).ok()?);
        connection.0.set_read_timeout(Some(DEFAULT_TIMEOUT)).unwrap();
        connection.call(&Hello::new("a test"))?.ok()?;
        connection.call(&Resume { token })?.ok()?;
        Some(connection)
    }

    /// Sends a request and returns the reply, or `None` if the connection is lost.
    pub(super) fn call<T: Operation>(&mut self, request: &T) -> Option<Result<T::Reply, Refusal>> {
        let mut bytes = Vec::new();
        let mut buffer = [0; 4096];
        frame::append(&mut bytes, 1, |body| encode_request(request, body)).unwrap();
        self.0.write_all(&bytes).ok()?;
        bytes.clear();
        loop {
            let length = self.0.read(&mut buffer).ok().filter(|&length| length > 0)?;
            bytes.extend_from_slice(&buffer[..length]);
            if let Some((frame, _)) = frame::split(&bytes, frame::MAX_FRAME).unwrap() {
                return Some(decode_reply::<T>(frame.body).map_err(|error| match error {
                    ReplyError::Refused(refusal) => refusal,
                    error => panic!("{error}"),
                }));
            }
        }
    }
}
