//! The sans-I/O protocol state of one connection.
//!
//! The hello is sent first, and logins and requests can follow its reply. A login is optional and
//! can be repeated at any time, replacing the connection's session. After a [`ProtocolError`], the
//! connection must be closed.

use core::ops::Range;
use std::sync::Arc;

use keycore_wire::frame::{FrameError, HEADER, MAX_FRAME, MAX_HELLO_FRAME};
use keycore_wire::{
    ContinueSession, Hello, HelloReply, History, Limits, Login, Operation, Position, Refusal,
    RefusalCode, Reply, ReplyError, Resume, SessionGrant, VERSION_WITH_POSITIONS, WipedVec,
    decode_reply, encode_request, request_len,
};
use slab::Slab;

use crate::identity::FreshLogin;
use crate::last_seen::{LastSeen, Order};

mod buffer;
#[cfg(test)]
mod tests;

use buffer::{ReadBuffer, WriteBuffer};

/// The maximum number of buffered outgoing bytes, which bounds the memory used for a frozen engine.
const MAX_UNWRITTEN: usize = 1024 * 1024;

/// The number of the engine's in-flight slots that are reserved for pings and logins.
const RESERVED_SLOTS: usize = 2;

/// The protocol state of one connection. `T` is a tag that identifies a request, and is returned
/// with its reply.
pub(crate) struct Session<T> {
    incoming: ReadBuffer,
    outgoing: WriteBuffer,
    in_flight: Slab<InFlight<T>>,
    /// The upper half of the next request id. It keeps a duplicate reply from matching the next
    /// request in the same slot.
    generation: u16,
    /// Known once the hello is answered. All later frames end with a position.
    limits: Option<Limits>,
    /// The history in the engine's last reply.
    history: History,
    last_seen: Arc<LastSeen>,
    login_order: Order,
}

/// A request that awaits its reply.
struct InFlight<T> {
    id: u32,
    expected: Expected<T>,
    order: Order,
    /// The revision that it was sent with.
    revision: u64,
}

enum Expected<T> {
    Hello,
    Login(&'static str),
    Request(T),
}

/// A message from the engine.
pub(crate) enum Event<'a, T> {
    /// The reply to the hello. Requests can now be sent.
    Hello(HelloReply),
    /// The connection is logged in.
    LoggedIn(SessionGrant),
    /// The login was refused.
    LoginRefused(Refusal),
    /// The encoded reply to a request.
    Reply {
        /// The tag that was given to [`Session::request`].
        tag: T,
        /// Status and content.
        body: &'a [u8],
    },
}

/// The engine is broken or speaks another protocol, so the connection must be closed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ProtocolError {
    #[error("it sent a {0}")]
    Frame(#[from] FrameError),
    #[error("it answered request {0:#010x}, which was never sent")]
    UnknownRequest(u32),
    #[error("its reply to {0} can't be decoded")]
    Undecodable(&'static str),
    #[error("it refused the hello: {0}")]
    HelloRefused(Refusal),
    #[error("it is from an incompatible release ({0}); upgrade the older program")]
    IncompatibleRelease(Refusal),
    #[error("it chose protocol version {0}, which was not offered")]
    Version(u16),
}

/// The error for a request that can't be sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SendError {
    /// The hello is still pending, or the in-flight limit or the buffer limit is reached.
    Full,
    /// The engine does not accept a frame of this length.
    TooLong { length: usize, limit: usize },
}

impl<T> Session<T> {
    /// A new connection, with a hello that is ready to be written.
    pub(crate) fn new(client_name: &str) -> Self {
        let mut session = Self {
            incoming: ReadBuffer::new(),
            outgoing: WriteBuffer::new(),
            in_flight: Slab::new(),
            generation: 0,
            limits: None,
            history: History::default(),
            last_seen: Arc::default(),
            login_order: Order::Any,
        };
        let end = (0..=64).rev().find(|&index| client_name.is_char_boundary(index)).unwrap_or(0);
        let name = client_name.get(..end).unwrap_or(client_name);
        let hello = Hello {
            min_version: VERSION_WITH_POSITIONS,
            max_version: VERSION_WITH_POSITIONS,
            ..Hello::new(name)
        };
        session.send(Expected::Hello, &encode(&hello), false, Order::Any);
        session
    }

    /// Shares `last_seen` with the client's other connections. Logins are sent with `login_order`.
    pub(crate) fn track(&mut self, last_seen: &Arc<LastSeen>, login_order: Order) {
        self.last_seen = Arc::clone(last_seen);
        self.login_order = login_order;
    }

    /// Returns the engine's history, as of its last reply.
    pub(crate) fn history(&self) -> History {
        self.history
    }

    /// Returns whether the client has used a later history than the engine's.
    pub(crate) fn is_superseded(&self) -> bool {
        self.last_seen.supersedes(self.history)
    }

    /// Sends a request whose body is already encoded.
    pub(crate) fn request(
        &mut self,
        tag: T,
        body: &[u8],
        secret: bool,
        order: Order,
    ) -> Result<(), SendError> {
        self.check_can_send(body, RESERVED_SLOTS)?;
        self.send(Expected::Request(tag), body, secret, order);
        Ok(())
    }

    /// Sends an internal request, such as a ping. It can use the reserved slots.
    pub(crate) fn internal_request<O: Operation>(
        &mut self,
        tag: T,
        operation: &O,
    ) -> Result<(), SendError> {
        let body = encode(operation);
        self.check_can_send(&body, 0)?;
        self.send(Expected::Request(tag), &body, false, Order::Any);
        Ok(())
    }

    /// Logs in with a password, or by the uid of this process (peer credentials).
    pub(crate) fn login(&mut self, login: &FreshLogin) -> Result<(), SendError> {
        match login {
            FreshLogin::Password(login) => self.send_login(login, self.login_order),
            FreshLogin::Peer(login) => self.send_login(login, self.login_order),
        }
    }

    /// Logs in with a token.
    pub(crate) fn resume(&mut self, resume: &Resume) -> Result<(), SendError> {
        self.send_login(resume, self.login_order)
    }

    /// Switches from a new login to an earlier session. The reply is that of a login.
    pub(crate) fn continue_session(&mut self, earlier: &ContinueSession) -> Result<(), SendError> {
        // A machine that lags may not know the session yet.
        self.send_login(earlier, Order::Read)
    }

    /// Whether a request can be sent now.
    pub(crate) fn has_capacity(&self) -> bool {
        self.has_slot(RESERVED_SLOTS)
    }

    /// Returns the number of requests awaiting a reply, including logins and the hello.
    pub(crate) fn in_flight(&self) -> usize {
        self.in_flight.len()
    }

    /// Consumes the session, and returns the tags of the requests in flight.
    pub(crate) fn into_pending(mut self) -> Vec<T> {
        self.in_flight
            .drain()
            .filter_map(|request| match request.expected {
                Expected::Request(tag) => Some(tag),
                Expected::Hello | Expected::Login(_) => None,
            })
            .collect()
    }

    /// Returns the bytes that are waiting to be written.
    pub(crate) fn unwritten(&self) -> &[u8] {
        self.outgoing.unwritten()
    }

    /// Marks `bytes` bytes of [`Session::unwritten`] as written.
    pub(crate) fn advance_write(&mut self, bytes: usize) {
        self.outgoing.advance_write(bytes);
    }

    /// Returns the buffer to read into. It is never empty if all events are consumed before each
    /// read.
    pub(crate) fn read_buffer(&mut self) -> &mut [u8] {
        let limit = self.frame_limit();
        self.incoming.space(limit)
    }

    /// Marks `bytes` bytes of [`Session::read_buffer`] as filled.
    pub(crate) fn advance_read(&mut self, bytes: usize) {
        self.incoming.advance_read(bytes);
    }

    /// Returns the next event, if it has been received completely.
    ///
    /// # Errors
    ///
    /// [`ProtocolError`] if the connection must be closed. Later data can't be trusted.
    pub(crate) fn next_event(&mut self) -> Result<Option<Event<'_, T>>, ProtocolError> {
        let limit = self.frame_limit();
        let Some((id, body)) = self.incoming.next_frame(limit)? else { return Ok(None) };
        let slot = (id & 0xffff) as usize;
        if self.in_flight.get(slot).is_none_or(|request| request.id != id) {
            return Err(ProtocolError::UnknownRequest(id));
        }
        let body = if self.limits.is_some() { self.record_position(slot, body)? } else { body };
        match self.in_flight.remove(slot).expected {
            Expected::Request(tag) => {
                Ok(Some(Event::Reply { tag, body: self.incoming.bytes(body) }))
            }
            Expected::Hello => self.on_hello(body).map(Some),
            Expected::Login(name) => {
                let reply = decode_reply::<Login>(self.incoming.bytes(body.clone()));
                self.incoming.wipe(body);
                match reply {
                    Ok(grant) => Ok(Some(Event::LoggedIn(grant))),
                    Err(ReplyError::Refused(refusal)) => Ok(Some(Event::LoginRefused(refusal))),
                    Err(ReplyError::Undecodable { .. }) => Err(ProtocolError::Undecodable(name)),
                }
            }
        }
    }

    /// Records the position at the end of the reply to the request in `slot`, and returns the body
    /// before it.
    fn record_position(
        &mut self,
        slot: usize,
        content: Range<usize>,
    ) -> Result<Range<usize>, ProtocolError> {
        let InFlight { ref expected, order, revision, .. } = self.in_flight[slot];
        let (body, position) = Position::split(self.incoming.bytes(content.clone()))
            .ok_or(ProtocolError::Undecodable("a request"))?;
        self.history = position.history;
        let counts = order != Order::Any || matches!(expected, Expected::Login(_));
        if counts && Reply::is_success(body) {
            self.last_seen.on_success(revision, position);
        }
        if order == Order::Change {
            self.last_seen.on_change(position);
        }
        Ok(content.start..content.start + body.len())
    }

    fn on_hello(&mut self, body: Range<usize>) -> Result<Event<'_, T>, ProtocolError> {
        let reply =
            decode_reply::<Hello<'_>>(self.incoming.bytes(body)).map_err(|error| match error {
                ReplyError::Refused(refusal) if refusal.code == RefusalCode::UnsupportedVersion => {
                    ProtocolError::IncompatibleRelease(refusal)
                }
                ReplyError::Refused(refusal) => ProtocolError::HelloRefused(refusal),
                ReplyError::Undecodable { operation } => ProtocolError::Undecodable(operation),
            })?;
        if reply.version != VERSION_WITH_POSITIONS {
            return Err(ProtocolError::Version(reply.version));
        }
        self.limits = Some(reply.limits);
        Ok(Event::Hello(reply))
    }

    fn send_login<O: Operation<Reply = SessionGrant>>(
        &mut self,
        login: &O,
        order: Order,
    ) -> Result<(), SendError> {
        let body = encode(login);
        self.check_can_send(&body, 0)?;
        self.send(Expected::Login(O::NAME), &body, true, order);
        Ok(())
    }

    fn has_slot(&self, reserved: usize) -> bool {
        let Some(limits) = self.limits else { return false };
        let max = usize::from(limits.max_in_flight);
        // If an engine allows very few requests at once, nothing is reserved.
        let max = if max > 2 * RESERVED_SLOTS { max - reserved } else { max.max(1) };
        self.in_flight.len() < max && self.outgoing.unwritten().len() < MAX_UNWRITTEN
    }

    fn check_can_send(&self, body: &[u8], reserved: usize) -> Result<(), SendError> {
        let length = HEADER + body.len() + Position::LEN;
        if self.limits.is_some() && length > self.frame_limit() {
            return Err(SendError::TooLong { length, limit: self.frame_limit() });
        }
        if self.has_slot(reserved) { Ok(()) } else { Err(SendError::Full) }
    }

    fn send(&mut self, expected: Expected<T>, body: &[u8], secret: bool, order: Order) {
        let position = self.last_seen.for_request(order);
        let entry = self.in_flight.vacant_entry();
        // The slot fits, because `check_can_send` limits the number of slots to a `u16`.
        let id = u32::from(self.generation) << 16 | (entry.key() as u32 & 0xffff);
        self.generation = self.generation.wrapping_add(1);
        entry.insert(InFlight { id, expected, order, revision: position.revision });
        self.outgoing.frame(id, body, self.limits.is_some().then_some(position), secret);
    }

    fn frame_limit(&self) -> usize {
        match self.limits {
            None => MAX_HELLO_FRAME,
            Some(limits) => (limits.max_frame as usize).clamp(MAX_HELLO_FRAME, MAX_FRAME),
        }
    }
}

/// Encodes a request into a buffer that is zeroized on drop.
pub(crate) fn encode<O: Operation>(operation: &O) -> WipedVec {
    let mut body = WipedVec::from(Vec::with_capacity(request_len(operation).unwrap_or(0)));
    // Only a bug in `keycore-wire` can make this fail. The engine refuses the incomplete body.
    let _ = encode_request(operation, &mut body);
    body
}
