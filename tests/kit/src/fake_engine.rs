//! The engine's side of the wire protocol, for tests that script an engine behind a real socket.
//!
//! This module does no I/O, so it suits both blocking and asynchronous servers.

use keycore_wire::frame::{self, MAX_FRAME};
use keycore_wire::{
    ClusterState, HelloReply, Limits, Position, Refusal, Reply, Request, VERSION_WITH_POSITIONS,
};

/// Removes the first complete frame from `received`, and returns its request.
///
/// # Panics
///
/// If the frame is too large, or a request other than the hello has no position.
pub fn next_request(received: &mut Vec<u8>) -> Option<RequestFrame> {
    let (frame, consumed) = frame::split(received, MAX_FRAME).expect("a valid frame")?;
    let (body, position) = if let Ok(Request::Hello(_)) = Request::decode(frame.body) {
        (frame.body, None)
    } else {
        let (body, position) = Position::split(frame.body).expect("a position");
        (body, Some(position))
    };
    let request = RequestFrame { id: frame.id, body: body.to_vec(), position };
    received.drain(..consumed);
    Some(request)
}

/// A request that has been received.
pub struct RequestFrame {
    id: u32,
    body: Vec<u8>,
    position: Option<Position>,
}

impl RequestFrame {
    /// Returns the position that the request was sent with. The hello has none.
    pub fn position(&self) -> Option<Position> {
        self.position
    }

    /// Decodes the request.
    ///
    /// # Panics
    ///
    /// If it is malformed.
    pub fn decode(&self) -> Request<'_> {
        Request::decode(&self.body).expect("a valid request")
    }

    /// Encodes the frame that answers this request.
    pub fn reply(&self, reply: &Result<Reply, Refusal>) -> Vec<u8> {
        let mut body = Vec::new();
        Reply::encode(reply, &mut body);
        self.raw_reply(&body, Position::default())
    }

    /// Like [`Self::reply`], with an arbitrary body and the engine's position.
    pub fn raw_reply(&self, body: &[u8], position: Position) -> Vec<u8> {
        let mut bytes = Vec::new();
        frame::append::<()>(&mut bytes, self.id, |out| {
            out.extend_from_slice(body);
            if self.position.is_some() {
                position.append_to(out);
            }
            Ok(())
        })
        .expect("the closure does not fail");
        bytes
    }
}

/// Returns replica 0's reply to `Hello`.
pub fn hello(state: ClusterState, limits: Limits) -> Reply {
    Reply::Hello(HelloReply {
        version: VERSION_WITH_POSITIONS,
        cluster: None,
        state,
        replica: 0,
        limits,
    })
}
