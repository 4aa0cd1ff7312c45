//! The protocol of one connection, without I/O: the caller moves the bytes.
//!
//! The hello is sent first. Once it is answered, logins and requests may be sent. A login is
//! optional and may be repeated at any time; it replaces the session of this connection. If the
//! engine breaks the protocol, that is a [`ProtocolError`], and the connection must be closed.

use keycore_wire::frame::{FrameError, HEADER, MAX_FRAME, MAX_HELLO_FRAME};
use keycore_wire::{
    Hello, HelloReply, Limits, Login, Operation, Refusal, ReplyError, Resume, SessionGrant,
    VERSION, decode_reply, encode_request,
};
use slab::Slab;
use zeroize::Zeroizing;

use crate::identity::FirstLogin;

mod buffer;
#[cfg(test)]
mod tests;

use buffer::{Inbox, Outbox};

/// Most bytes that may wait to be written. This bounds the memory that a frozen engine costs.
const MAX_UNWRITTEN: usize = 1024 * 1024;

/// Requests that are reserved for pings and logins, out of the engine's limit.
const RESERVED: usize = 2;

/// One connection. `T` identifies the owner of a request and comes back with the reply.
pub(crate) struct Session<T> {
    inbox: Inbox,
    outbox: Outbox,
    in_flight: Slab<(u32, Expected<T>)>,
    /// Upper half of the next request id. So a reply that is sent twice is not taken for that of
    /// the next request in the same slot.
    generation: u16,
    limits: Option<Limits>,
}

enum Expected<T> {
    Hello,
    Login(&'static str),
    Request(T),
}

/// Something that the engine has sent.
pub(crate) enum Event<'a, T> {
    /// The hello is answered: requests may be sent.
    Hello(HelloReply),
    /// The connection is logged in.
    LoggedIn(SessionGrant),
    /// The login was refused.
    LoginRefused(Refusal),
    /// A request is answered; `body` is undecoded.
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
    #[error("it chose protocol version {0}, which was not offered")]
    Version(u16),
}

/// Why a request can't be sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum NotSent {
    /// The hello isn't answered yet, or the engine's limit or that of the buffer is reached.
    Full,
    /// The engine does not accept a frame of this length.
    TooLong { length: usize, limit: usize },
}

impl<T> Session<T> {
    /// A new connection, with a hello that is ready to be written.
    pub(crate) fn new(client_name: &str) -> Self {
        let mut session = Self {
            inbox: Inbox::new(),
            outbox: Outbox::new(),
            in_flight: Slab::new(),
            generation: 0,
            limits: None,
        };
        let end = (0..=64).rev().find(|&at| client_name.is_char_boundary(at)).unwrap_or(0);
        let name = client_name.get(..end).unwrap_or(client_name);
        session.send(Expected::Hello, &encoded(&Hello::new(name)), false);
        session
    }

    /// Sends a request whose body is already encoded.
    pub(crate) fn request(&mut self, tag: T, body: &[u8], secret: bool) -> Result<(), NotSent> {
        self.check(body, RESERVED)?;
        self.send(Expected::Request(tag), body, secret);
        Ok(())
    }

    /// Sends a request of the client itself, such as a ping. It may use the reserve.
    pub(crate) fn own_request<O: Operation>(
        &mut self,
        tag: T,
        operation: &O,
    ) -> Result<(), NotSent> {
        let body = encoded(operation);
        self.check(&body, 0)?;
        self.send(Expected::Request(tag), &body, false);
        Ok(())
    }

    /// Logs in with a password, or without one.
    pub(crate) fn login(&mut self, login: &FirstLogin) -> Result<(), NotSent> {
        match login {
            FirstLogin::Password(login) => self.send_login(login),
            FirstLogin::Peer(login) => self.send_login(login),
        }
    }

    /// Logs in with a token.
    pub(crate) fn resume(&mut self, resume: &Resume) -> Result<(), NotSent> {
        self.send_login(resume)
    }

    /// Whether a request can be sent now.
    pub(crate) fn has_room(&self) -> bool {
        self.room(RESERVED)
    }

    /// Requests without an answer, logins and the hello included.
    pub(crate) fn in_flight(&self) -> usize {
        self.in_flight.len()
    }

    /// Ends the connection. Returns the tags of its unanswered requests.
    pub(crate) fn into_unanswered(mut self) -> Vec<T> {
        self.in_flight
            .drain()
            .filter_map(|(_, expected)| match expected {
                Expected::Request(tag) => Some(tag),
                Expected::Hello | Expected::Login(_) => None,
            })
            .collect()
    }

    /// The bytes that are to be written.
    pub(crate) fn unwritten(&self) -> &[u8] {
        self.outbox.unwritten()
    }

    /// `bytes` of [`Session::unwritten`] were written.
    pub(crate) fn wrote(&mut self, bytes: usize) {
        self.outbox.wrote(bytes);
    }

    /// The buffer to read into. It is never empty if all events are taken before each read.
    pub(crate) fn space(&mut self) -> &mut [u8] {
        let limit = self.frame_limit();
        self.inbox.space(limit)
    }

    /// `bytes` were read into [`Session::space`].
    pub(crate) fn received(&mut self, bytes: usize) {
        self.inbox.received(bytes);
    }

    /// The next event, if all of it has arrived.
    ///
    /// # Errors
    ///
    /// [`ProtocolError`] if the connection must be closed. Whatever follows is not trusted.
    pub(crate) fn next_event(&mut self) -> Result<Option<Event<'_, T>>, ProtocolError> {
        let limit = self.frame_limit();
        let Some((id, body)) = self.inbox.next_frame(limit)? else { return Ok(None) };
        let slot = (id & 0xffff) as usize;
        if self.in_flight.get(slot).is_none_or(|(expected, _)| *expected != id) {
            return Err(ProtocolError::UnknownRequest(id));
        }
        match self.in_flight.remove(slot).1 {
            Expected::Request(tag) => Ok(Some(Event::Reply { tag, body: self.inbox.bytes(body) })),
            Expected::Hello => self.greeted(body).map(Some),
            Expected::Login(name) => {
                let reply = decode_reply::<Login>(self.inbox.bytes(body.clone()));
                self.inbox.wipe(body);
                match reply {
                    Ok(grant) => Ok(Some(Event::LoggedIn(grant))),
                    Err(ReplyError::Refused(refusal)) => Ok(Some(Event::LoginRefused(refusal))),
                    Err(ReplyError::Undecodable { .. }) => Err(ProtocolError::Undecodable(name)),
                }
            }
        }
    }

    fn greeted(&mut self, body: core::ops::Range<usize>) -> Result<Event<'_, T>, ProtocolError> {
        let reply =
            decode_reply::<Hello<'_>>(self.inbox.bytes(body)).map_err(|error| match error {
                ReplyError::Refused(refusal) => ProtocolError::HelloRefused(refusal),
                ReplyError::Undecodable { operation } => ProtocolError::Undecodable(operation),
            })?;
        if reply.version != VERSION {
            return Err(ProtocolError::Version(reply.version));
        }
        self.limits = Some(reply.limits);
        Ok(Event::Hello(reply))
    }

    fn send_login<O: Operation<Reply = SessionGrant>>(&mut self, login: &O) -> Result<(), NotSent> {
        let body = encoded(login);
        self.check(&body, 0)?;
        self.send(Expected::Login(O::NAME), &body, true);
        Ok(())
    }

    fn room(&self, reserved: usize) -> bool {
        let Some(limits) = self.limits else { return false };
        let most = usize::from(limits.max_in_flight);
        // If an engine allows very few requests at once, nothing is reserved.
        let most = if most > 2 * RESERVED { most - reserved } else { most.max(1) };
        self.in_flight.len() < most && self.outbox.unwritten().len() < MAX_UNWRITTEN
    }

    fn check(&self, body: &[u8], reserved: usize) -> Result<(), NotSent> {
        let length = HEADER + body.len();
        if self.limits.is_some() && length > self.frame_limit() {
            return Err(NotSent::TooLong { length, limit: self.frame_limit() });
        }
        if self.room(reserved) { Ok(()) } else { Err(NotSent::Full) }
    }

    fn send(&mut self, expected: Expected<T>, body: &[u8], secret: bool) {
        let entry = self.in_flight.vacant_entry();
        // The slot fits: `check` limits their number by a `u16`.
        let id = u32::from(self.generation) << 16 | (entry.key() as u32 & 0xffff);
        self.generation = self.generation.wrapping_add(1);
        entry.insert((id, expected));
        self.outbox.frame(id, body, secret);
    }

    fn frame_limit(&self) -> usize {
        match self.limits {
            None => MAX_HELLO_FRAME,
            Some(limits) => (limits.max_frame as usize).clamp(MAX_HELLO_FRAME, MAX_FRAME),
        }
    }
}

/// Encodes a request into memory that is wiped.
pub(crate) fn encoded<O: Operation>(operation: &O) -> Zeroizing<Vec<u8>> {
    let mut body = Zeroizing::new(Vec::with_capacity(512));
    // Only a bug in `keycore-wire` can make this fail. The engine refuses the empty body.
    let _ = encode_request(operation, &mut body);
    body
}
