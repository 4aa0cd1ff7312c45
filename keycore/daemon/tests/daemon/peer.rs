//! A client that sends raw frames over the socket, so that tests can violate the protocol.

use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;

use keycore_wire::frame::{self, MAX_FRAME};
use keycore_wire::{
    Hello, HelloReply, Operation, Ping, RefusalCode, ReplyError, decode_reply, encode_request,
};

use crate::fixture::TIMEOUT;

pub(crate) struct Peer {
    pub(crate) stream: UnixStream,
    received: Vec<u8>,
    next_id: u32,
}

impl Peer {
    pub(crate) fn connect(socket: &Path) -> io::Result<Self> {
        let stream = UnixStream::connect(socket)?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        stream.set_write_timeout(Some(TIMEOUT))?;
        Ok(Self { stream, received: Vec::new(), next_id: 1 })
    }

    /// Sends `Hello` and waits for the answer.
    pub(crate) fn greet(mut self) -> Self {
        self.try_hello().unwrap();
        self
    }

    pub(crate) fn try_hello(&mut self) -> io::Result<HelloReply> {
        let id = self.send(&Hello::new("test"))?;
        let (reply_id, body) = self.receive()?.ok_or(ErrorKind::UnexpectedEof)?;
        assert_eq!(reply_id, id);
        decode_reply::<Hello<'_>>(&body).map_err(io::Error::other)
    }

    /// Sends a request; returns its id.
    pub(crate) fn send<T: Operation>(&mut self, operation: &T) -> io::Result<u32> {
        let id = self.next_id;
        self.next_id += 1;
        self.stream.write_all(&request(id, operation))?;
        Ok(id)
    }

    /// The next reply, or `None` if the engine has closed the connection.
    pub(crate) fn receive(&mut self) -> io::Result<Option<(u32, Vec<u8>)>> {
        loop {
            if let Some((frame, frame_len)) =
                frame::split(&self.received, MAX_FRAME).map_err(io::Error::other)?
            {
                let reply = (frame.id, frame.body.to_vec());
                self.received.drain(..frame_len);
                return Ok(Some(reply));
            }
            let mut chunk = [0; 16 * 1024];
            match self.stream.read(&mut chunk) {
                Ok(0) => return Ok(None),
                Ok(count) => self.received.extend_from_slice(&chunk[..count]),
                Err(error) if error.kind() == ErrorKind::ConnectionReset => return Ok(None),
                Err(error) => return Err(error),
            }
        }
    }

    /// Sends a request and waits for its reply.
    pub(crate) fn call<T: Operation>(&mut self, operation: &T) -> Result<T::Reply, ReplyError> {
        let id = self.send(operation).unwrap();
        let (reply_id, body) = self.receive().unwrap().expect("an open connection");
        assert_eq!(reply_id, id, "the reply to another request");
        decode_reply::<T>(&body)
    }

    pub(crate) fn ping(&mut self) {
        self.call(&Ping).unwrap();
    }

    /// Whether the engine closes the connection, perhaps after further replies.
    pub(crate) fn sees_disconnect(mut self) -> bool {
        loop {
            match self.receive() {
                Ok(None) => return true,
                Ok(Some(_)) => {}
                Err(_) => return false,
            }
        }
    }

    pub(crate) fn expect_refusal(&mut self, expected: RefusalCode) {
        let (_, body) = self.receive().unwrap().expect("a refusal");
        match decode_reply::<Ping>(&body) {
            Err(ReplyError::Refused(refusal)) => assert_eq!(refusal.code, expected),
            other => panic!("expected a refusal, got {other:?}"),
        }
    }
}

/// Encodes a request as a frame.
pub(crate) fn request<T: Operation>(id: u32, operation: &T) -> Vec<u8> {
    let mut bytes = Vec::new();
    frame::append(&mut bytes, id, |body| encode_request(operation, body)).unwrap();
    bytes
}

/// Encodes a frame with any body.
pub(crate) fn framed(id: u32, body: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::new();
    frame::append::<()>(&mut bytes, id, |out| {
        out.extend_from_slice(body);
        Ok(())
    })
    .unwrap();
    bytes
}
