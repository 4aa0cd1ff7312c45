//! One connection of the blocking client.

use std::io::{self, ErrorKind, Read, Write};
use std::sync::Arc;
use std::time::{Duration, Instant};

use keycore_wire::{Blame, HelloReply, Ping, Refusal, SessionGrant, StoreHealth, WipedVec};

use super::batch::SmallRequest;
use crate::connection_error::ConnectionError;
use crate::contact::Freshness;
use crate::descriptors::OpenDescriptors;
use crate::endpoint::Endpoint;
use crate::identity::{Credential, Identity, LoginPermit, is_password_refusal};
use crate::last_seen::{LastSeen, Order};
use crate::operation::{OperationInfo, is_store_outage};
use crate::session::{Event, SendError, Session, encode};
use crate::stream::Stream;

/// How often to check whether another thread's login has finished.
const LOGIN_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// An open connection to an engine.
pub(super) struct Connection {
    endpoint: Endpoint,
    stream: Stream,
    /// The timeouts that are set on the socket, or zero if there are none.
    read_timeout: Duration,
    write_timeout: Duration,
    session: Session<Tag>,
    calls: u64,
    token_serial: Option<u64>,
    /// The engine's last report on its contact, and when that report expires.
    freshness: Option<(Freshness, Instant)>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Tag {
    Call(u64),
    Ping,
    Health,
}

/// A request that got no reply. `sent` is true if the engine may have read all of it.
pub(super) enum RequestError {
    Lost { cause: ConnectionError, sent: bool },
    Deadline { sent: bool },
    TooLong { length: usize, limit: usize },
}

enum Received {
    Nothing,
    Hello(HelloReply),
    Login(Result<SessionGrant, Refusal>),
    Reply(Tag, WipedVec),
}

impl Connection {
    /// Connects and exchanges hellos.
    pub(super) fn open(
        endpoint: &Endpoint,
        descriptors: &Arc<OpenDescriptors>,
        deadline: Instant,
    ) -> Result<(Self, HelloReply), ConnectionError> {
        let started = Instant::now();
        let remaining = deadline.saturating_duration_since(started);
        let stream =
            Stream::connect(endpoint, remaining, descriptors).map_err(ConnectionError::Connect)?;
        let session = Session::new(concat!("keycore-client/", env!("CARGO_PKG_VERSION")));
        let mut connection = Self {
            endpoint: endpoint.clone(),
            stream,
            read_timeout: Duration::ZERO,
            write_timeout: Duration::ZERO,
            session,
            calls: 0,
            token_serial: None,
            freshness: None,
        };
        loop {
            match connection.drive(deadline)? {
                Received::Hello(hello) => return Ok((connection, hello)),
                Received::Nothing if Instant::now() >= deadline => {
                    return Err(ConnectionError::Timeout {
                        waiting_for: "the hello",
                        after: started.elapsed(),
                    });
                }
                _ => {}
            }
        }
    }

    /// Returns whether the engine has neither closed the connection nor sent unsolicited data.
    pub(super) fn is_open(&self) -> bool {
        self.stream.would_block()
    }

    /// Shares `last_seen` with the client's other connections.
    pub(super) fn track(&mut self, last_seen: &Arc<LastSeen>) {
        // An engine of a superseded history would refuse the token, which would then be discarded.
        self.session.track(last_seen, Order::History);
    }

    /// Logs in, with the identity's token if it has one, else with its password.
    pub(super) fn login(
        &mut self,
        identity: &Arc<Identity>,
        deadline: Instant,
    ) -> Result<(), ConnectionError> {
        let started = Instant::now();
        let mut fallback = None;
        let mut outage = None;
        loop {
            let credential =
                fallback.take().or_else(|| identity.credential_for(&self.endpoint, Instant::now()));
            let (sent, permit) = match credential.ok_or(ConnectionError::NoLocalSession)? {
                Credential::Resume { resume, serial } => {
                    self.token_serial = Some(serial);
                    (self.session.resume(&resume), None)
                }
                Credential::Login { login, permit } => (self.session.login(&login), Some(permit)),
                Credential::Wait if Instant::now() >= deadline => {
                    return Err(ConnectionError::Timeout {
                        waiting_for: "another login",
                        after: started.elapsed(),
                    });
                }
                Credential::Wait => {
                    std::thread::sleep(LOGIN_POLL_INTERVAL);
                    continue;
                }
                Credential::Refused(refusal) => return Err(ConnectionError::Login(refusal)),
                Credential::Unavailable(error) => return Err(ConnectionError::Identity(error)),
            };
            sent.map_err(|_| ConnectionError::NoCapacity)?;
            match self.wait_for_login(deadline, started)? {
                Ok(mut grant) => {
                    let mut resumed = self.token_serial;
                    // The permit is held until the end, so that no other thread starts a session.
                    if let Some(permit) = &permit {
                        permit.on_accepted();
                        resumed = None;
                        match self.continue_session(identity, deadline, started)? {
                            Some(continued) => grant = continued,
                            // The login created a new session, which this process must log out.
                            None => identity.mark_own_session(),
                        }
                    }
                    self.token_serial =
                        Some(identity.on_login(grant, resumed, Instant::now()).serial);
                    return Ok(());
                }
                Err(refusal) if permit.as_ref().is_some_and(LoginPermit::is_fallback) => {
                    identity.on_fallback_refused(&refusal, Instant::now());
                    return Err(ConnectionError::Login(outage.unwrap_or(refusal)));
                }
                // An engine that can't check a password may still resume the old session.
                Err(refusal)
                    if permit.is_some()
                        && (is_store_outage(refusal.code)
                            || refusal.code.blame() == Blame::Engine
                                && identity.has_session(Instant::now())) =>
                {
                    identity.record_refusal(&refusal);
                    drop(permit);
                    fallback = identity.fallback_for(&self.endpoint, Instant::now());
                    if fallback.is_none() {
                        return Err(ConnectionError::Login(refusal));
                    }
                    outage = Some(refusal);
                }
                Err(refusal) => {
                    let resumed = permit.is_none();
                    let refusal =
                        if resumed { refusal } else { identity.with_password_hint(refusal) };
                    if !self.on_login_refused(identity, &refusal, permit) {
                        return Err(ConnectionError::Login(refusal));
                    }
                }
            }
        }
    }

    /// Switches from a new login to the identity's earlier session, if that is to be kept and has
    /// not ended. After an error the identity still has that session, and can try another engine.
    fn continue_session(
        &mut self,
        identity: &Identity,
        deadline: Instant,
        started: Instant,
    ) -> Result<Option<SessionGrant>, ConnectionError> {
        let Some(earlier) = identity.continuation() else { return Ok(None) };
        self.session.continue_session(&earlier).map_err(|_| ConnectionError::NoCapacity)?;
        match self.wait_for_login(deadline, started)? {
            Ok(grant) => Ok(Some(grant)),
            Err(refusal) if refusal.code.blame() == Blame::Engine => {
                Err(ConnectionError::Login(refusal))
            }
            Err(_) => Ok(None),
        }
    }

    /// Returns the state of the engine's copy of the store. Asks unless a recent answer is known.
    pub(super) fn freshness(
        &mut self,
        check_from: Instant,
        deadline: Instant,
        silence_limit: Duration,
    ) -> Result<Freshness, RequestError> {
        if let Some((freshness, _)) = self.freshness.filter(|(_, until)| Instant::now() < *until) {
            return Ok(freshness);
        }
        let info = const { OperationInfo::of::<StoreHealth>() };
        let body = encode(&StoreHealth);
        let reply = self.round_trip(&body, info, check_from, deadline, silence_limit)?;
        let (freshness, ttl) = Freshness::from_reply(&reply);
        self.freshness = Some((freshness, Instant::now() + ttl));
        Ok(freshness)
    }

    /// Discards the session token after the engine has rejected it.
    pub(super) fn on_session_ended(&mut self, identity: &Identity, refusal: &Refusal) {
        if let Some(serial) = self.token_serial.take() {
            identity.on_token_refused(serial, refusal, Instant::now());
        }
    }

    /// Sends a request and waits for its reply.
    ///
    /// Pings the engine after `silence_limit` without data, and considers the connection lost after
    /// another `silence_limit`.
    ///
    /// From `check_from` on, a quick request asks for the engine's health instead. That tells a
    /// hanging disk from a slow device: it needs a worker, and such an engine loses its contact.
    pub(super) fn round_trip(
        &mut self,
        body: &[u8],
        info: OperationInfo,
        check_from: Instant,
        deadline: Instant,
        silence_limit: Duration,
    ) -> Result<WipedVec, RequestError> {
        self.calls += 1;
        let tag = Tag::Call(self.calls);
        match self.session.request(tag, body, info.secret, info.order) {
            Ok(()) => {}
            Err(SendError::TooLong { length, limit }) => {
                return Err(RequestError::TooLong { length, limit });
            }
            Err(SendError::Full) => {
                return Err(RequestError::Lost { cause: ConnectionError::NoCapacity, sent: false });
            }
        }
        let mut pinged = false;
        let mut sent = false;
        loop {
            let until = Instant::now()
                .checked_add(silence_limit)
                .map_or(deadline, |limit| limit.min(deadline));
            let received = self.drive(until);
            sent |= self.session.unwritten().is_empty();
            let is_checking = info.quick && Instant::now() >= check_from;
            match received.map_err(|cause| RequestError::Lost { cause, sent })? {
                Received::Reply(reply_tag, body) if reply_tag == tag => return Ok(body),
                Received::Reply(Tag::Health, body)
                    if is_checking && Freshness::from_reply(&body).0 != Freshness::Current =>
                {
                    return Err(RequestError::Lost { cause: ConnectionError::Stalled, sent });
                }
                Received::Nothing if Instant::now() >= deadline => {
                    return Err(RequestError::Deadline { sent });
                }
                Received::Nothing if Instant::now() >= until && pinged => {
                    let cause =
                        ConnectionError::Timeout { waiting_for: "a ping", after: silence_limit };
                    return Err(RequestError::Lost { cause, sent });
                }
                Received::Nothing if Instant::now() >= until && is_checking => {
                    pinged = self.session.internal_request(Tag::Health, &StoreHealth).is_ok();
                }
                Received::Nothing if Instant::now() >= until => {
                    pinged = self.session.internal_request(Tag::Ping, &Ping).is_ok();
                }
                Received::Nothing => {}
                // The reply to a ping, or to an abandoned earlier request.
                _ => pinged = false,
            }
        }
    }

    /// Pipelines several requests, and passes each reply with its request's index to `on_reply`.
    ///
    /// Times out like [`Connection::round_trip`]. After an error, some requests have no reply.
    pub(super) fn round_trip_batch(
        &mut self,
        requests: &[&SmallRequest],
        deadline: Instant,
        silence_limit: Duration,
        mut on_reply: impl FnMut(usize, WipedVec),
    ) -> Result<(), ConnectionError> {
        let first = self.calls + 1;
        let mut pending = 0;
        for request in requests {
            self.calls += 1;
            // If the engine's limit is reached, the caller has to send this request again.
            let sent = self.session.request(
                Tag::Call(self.calls),
                &request.body,
                request.secret,
                request.order,
            );
            pending += usize::from(sent.is_ok());
        }
        let started = Instant::now();
        let mut pinged = false;
        while pending > 0 {
            let until = Instant::now()
                .checked_add(silence_limit)
                .map_or(deadline, |limit| limit.min(deadline));
            match self.drive(until)? {
                Received::Reply(Tag::Call(call), body) if call >= first => {
                    let index = usize::try_from(call - first).unwrap_or(usize::MAX);
                    on_reply(index, body);
                    pending -= 1;
                    pinged = false;
                }
                Received::Nothing if pinged || Instant::now() >= deadline => {
                    return Err(ConnectionError::Timeout {
                        waiting_for: "requests",
                        after: started.elapsed(),
                    });
                }
                Received::Nothing if Instant::now() >= until => {
                    pinged = self.session.internal_request(Tag::Ping, &Ping).is_ok();
                }
                Received::Nothing => {}
                _ => pinged = false,
            }
        }
        Ok(())
    }

    fn wait_for_login(
        &mut self,
        deadline: Instant,
        started: Instant,
    ) -> Result<Result<SessionGrant, Refusal>, ConnectionError> {
        loop {
            match self.drive(deadline)? {
                Received::Login(result) => return Ok(result),
                Received::Nothing if Instant::now() >= deadline => {
                    return Err(ConnectionError::Timeout {
                        waiting_for: "the login",
                        after: started.elapsed(),
                    });
                }
                _ => {}
            }
        }
    }

    /// Records a refused login. Returns whether another credential may succeed.
    fn on_login_refused(
        &mut self,
        identity: &Arc<Identity>,
        refusal: &Refusal,
        permit: Option<LoginPermit>,
    ) -> bool {
        let now = Instant::now();
        match (permit, refusal.code) {
            (Some(_permit), code) if is_password_refusal(code) => {
                identity.record_refusal(refusal);
                identity.on_password_refused(refusal, now);
                // If this was a renewal, the old session is still valid.
                identity.has_session(now)
            }
            (None, code) if code.blame() != Blame::Engine => {
                self.on_session_ended(identity, refusal);
                true
            }
            _ => false,
        }
    }

    /// Performs I/O until the engine sends a message or `until` has passed.
    fn drive(&mut self, until: Instant) -> Result<Received, ConnectionError> {
        loop {
            if let Some(received) = self.next_received()? {
                return Ok(received);
            }
            let remaining = until.saturating_duration_since(Instant::now());
            if remaining.is_zero() {
                return Ok(Received::Nothing);
            }
            if !self.session.unwritten().is_empty() {
                if !can_reuse_timeout(self.write_timeout, remaining) {
                    self.stream.set_write_timeout(remaining).map_err(ConnectionError::Io)?;
                    self.write_timeout = remaining;
                }
                match self.stream.write(self.session.unwritten()) {
                    Ok(written) => self.session.advance_write(written),
                    Err(error) if is_temporary(&error) => {}
                    Err(error) => return Err(ConnectionError::Io(error)),
                }
                continue;
            }
            if !can_reuse_timeout(self.read_timeout, remaining) {
                self.stream.set_read_timeout(remaining).map_err(ConnectionError::Io)?;
                self.read_timeout = remaining;
            }
            match self.stream.read(self.session.read_buffer()) {
                Ok(0) => return Err(ConnectionError::Closed),
                Ok(read) => self.session.advance_read(read),
                Err(error) if is_temporary(&error) => {}
                Err(error) => return Err(ConnectionError::Io(error)),
            }
        }
    }

    fn next_received(&mut self) -> Result<Option<Received>, ConnectionError> {
        Ok(self.session.next_event()?.map(|event| match event {
            Event::Hello(hello) => Received::Hello(hello),
            Event::LoggedIn(grant) => Received::Login(Ok(grant)),
            Event::LoginRefused(refusal) => Received::Login(Err(refusal)),
            Event::Reply { tag, body } => Received::Reply(tag, WipedVec::from(body.to_vec())),
        }))
    }
}

/// Returns whether the socket's current timeout is close enough to `remaining` to save the system
/// call that changes it. A shorter timeout is harmless, because the caller then waits again.
fn can_reuse_timeout(timeout: Duration, remaining: Duration) -> bool {
    !timeout.is_zero()
        && timeout >= remaining / 2
        && timeout <= remaining + Duration::from_millis(1)
}

fn is_temporary(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut | ErrorKind::Interrupted)
}
