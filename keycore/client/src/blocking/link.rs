//! One connection of the blocking client.

use std::io::{self, ErrorKind, Read, Write};
use std::sync::Arc;
use std::time::{Duration, Instant};

use keycore_wire::{Blame, HelloReply, Ping, Refusal, SessionGrant};
use zeroize::Zeroizing;

use super::together::SmallRequest;
use crate::descriptors::OpenDescriptors;
use crate::endpoint::Endpoint;
use crate::fault::Fault;
use crate::identity::{Credential, Identity, LoginPermit, blames_the_password};
use crate::operation::Traits;
use crate::session::{Event, NotSent, Session};
use crate::stream::Stream;

/// How long to wait for another thread's login before asking again.
const LOGIN_POLL: Duration = Duration::from_millis(5);

/// One open connection.
pub(super) struct Link {
    endpoint: Endpoint,
    stream: Stream,
    /// The timeouts that the socket has; zero for none.
    read_timeout: Duration,
    write_timeout: Duration,
    session: Session<Tag>,
    calls: u64,
    token_serial: Option<u64>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Tag {
    Call(u64),
    Ping,
}

/// Why a request has no answer. `sent` says whether the engine may have read the whole request.
pub(super) enum Unanswered {
    Lost { fault: Fault, sent: bool },
    Deadline { sent: bool },
    TooLong { length: usize, limit: usize },
}

enum Received {
    Nothing,
    Hello(HelloReply),
    Login(Result<SessionGrant, Refusal>),
    Answer(Tag, Zeroizing<Vec<u8>>),
}

impl Link {
    /// Connects and exchanges hellos.
    pub(super) fn open(
        endpoint: &Endpoint,
        descriptors: &Arc<OpenDescriptors>,
        deadline: Instant,
    ) -> Result<(Self, HelloReply), Fault> {
        let started = Instant::now();
        let left = deadline.saturating_duration_since(started);
        let stream = Stream::connect(endpoint, left, descriptors).map_err(Fault::Connect)?;
        let session = Session::new(concat!("keycore-client/", env!("CARGO_PKG_VERSION")));
        let mut link = Self {
            endpoint: endpoint.clone(),
            stream,
            read_timeout: Duration::ZERO,
            write_timeout: Duration::ZERO,
            session,
            calls: 0,
            token_serial: None,
        };
        loop {
            match link.turn(deadline)? {
                Received::Hello(hello) => return Ok((link, hello)),
                Received::Nothing if Instant::now() >= deadline => {
                    return Err(Fault::Silent { what: "the hello", after: started.elapsed() });
                }
                _ => {}
            }
        }
    }

    /// Whether the engine has neither closed the connection nor said anything unasked.
    pub(super) fn is_open(&self) -> bool {
        self.stream.is_quiet()
    }

    /// Logs in, with the identity's token if it has one, else with its password.
    pub(super) fn login(
        &mut self,
        identity: &Arc<Identity>,
        deadline: Instant,
    ) -> Result<(), Fault> {
        let started = Instant::now();
        loop {
            let credential = identity.credential_for(&self.endpoint, Instant::now());
            let (sent, permit) = match credential.ok_or(Fault::NoLocalSession)? {
                Credential::Resume { resume, serial } => {
                    self.token_serial = Some(serial);
                    (self.session.resume(&resume), None)
                }
                Credential::Login { login, permit } => (self.session.login(&login), Some(permit)),
                Credential::Wait if Instant::now() >= deadline => {
                    return Err(Fault::Silent { what: "another login", after: started.elapsed() });
                }
                Credential::Wait => {
                    std::thread::sleep(LOGIN_POLL);
                    continue;
                }
                Credential::Refused(refusal) => return Err(Fault::Login(refusal)),
                Credential::Unavailable(error) => return Err(Fault::Identity(error)),
            };
            sent.map_err(|_| Fault::NoRoom)?;
            match self.login_answer(deadline, started)? {
                Ok(grant) => {
                    self.token_serial = Some(identity.granted(grant, Instant::now()).serial);
                    if permit.is_some() {
                        identity.began_session();
                    }
                    return Ok(());
                }
                Err(refusal) => {
                    let resumed = permit.is_none();
                    let refusal = if resumed { refusal } else { identity.explained(refusal) };
                    if !self.login_refused(identity, &refusal, permit) {
                        return Err(Fault::Login(refusal));
                    }
                }
            }
        }
    }

    /// The engine has refused a request because the session is over.
    pub(super) fn session_ended(&mut self, identity: &Identity, refusal: &Refusal) {
        if let Some(serial) = self.token_serial.take() {
            identity.token_refused(serial, refusal, Instant::now());
        }
    }

    /// Sends a request and waits for its answer. If the engine is silent for `silence_limit`, it is
    /// pinged; if it is then silent for as long again, the connection counts as lost.
    pub(super) fn ask(
        &mut self,
        body: &[u8],
        traits: Traits,
        deadline: Instant,
        silence_limit: Duration,
    ) -> Result<Zeroizing<Vec<u8>>, Unanswered> {
        self.calls += 1;
        let tag = Tag::Call(self.calls);
        match self.session.request(tag, body, traits.secret) {
            Ok(()) => {}
            Err(NotSent::TooLong { length, limit }) => {
                return Err(Unanswered::TooLong { length, limit });
            }
            Err(NotSent::Full) => {
                return Err(Unanswered::Lost { fault: Fault::NoRoom, sent: false });
            }
        }
        let mut pinged = false;
        let mut sent = false;
        loop {
            let until =
                Instant::now().checked_add(silence_limit).map_or(deadline, |at| at.min(deadline));
            let received = self.turn(until);
            sent |= self.session.unwritten().is_empty();
            match received.map_err(|fault| Unanswered::Lost { fault, sent })? {
                Received::Answer(answered, body) if answered == tag => return Ok(body),
                Received::Nothing if Instant::now() >= deadline => {
                    return Err(Unanswered::Deadline { sent });
                }
                Received::Nothing if Instant::now() >= until && pinged => {
                    let fault = Fault::Silent { what: "a ping", after: silence_limit };
                    return Err(Unanswered::Lost { fault, sent });
                }
                Received::Nothing if Instant::now() >= until => {
                    pinged = self.session.own_request(Tag::Ping, &Ping).is_ok();
                }
                Received::Nothing => {}
                // The answer to a ping, or to an earlier request that was given up.
                _ => pinged = false,
            }
        }
    }

    /// Sends several requests at once, and hands over the answers as they come, with the position
    /// of the request. Ends with an error as [`Link::ask`] does; then some have no answer.
    pub(super) fn ask_together(
        &mut self,
        requests: &[&SmallRequest],
        deadline: Instant,
        silence_limit: Duration,
        mut answered: impl FnMut(usize, Zeroizing<Vec<u8>>),
    ) -> Result<(), Fault> {
        let first = self.calls + 1;
        let mut open = 0;
        for request in requests {
            self.calls += 1;
            // An engine that takes no more now leaves this one to its thread.
            let sent = self.session.request(Tag::Call(self.calls), &request.body, request.secret);
            open += usize::from(sent.is_ok());
        }
        let started = Instant::now();
        let mut pinged = false;
        while open > 0 {
            let until =
                Instant::now().checked_add(silence_limit).map_or(deadline, |at| at.min(deadline));
            match self.turn(until)? {
                Received::Answer(Tag::Call(call), body) if call >= first => {
                    let at = usize::try_from(call - first).unwrap_or(usize::MAX);
                    answered(at, body);
                    open -= 1;
                    pinged = false;
                }
                Received::Nothing if pinged || Instant::now() >= deadline => {
                    return Err(Fault::Silent { what: "requests", after: started.elapsed() });
                }
                Received::Nothing if Instant::now() >= until => {
                    pinged = self.session.own_request(Tag::Ping, &Ping).is_ok();
                }
                Received::Nothing => {}
                _ => pinged = false,
            }
        }
        Ok(())
    }

    fn login_answer(
        &mut self,
        deadline: Instant,
        started: Instant,
    ) -> Result<Result<SessionGrant, Refusal>, Fault> {
        loop {
            match self.turn(deadline)? {
                Received::Login(result) => return Ok(result),
                Received::Nothing if Instant::now() >= deadline => {
                    return Err(Fault::Silent { what: "the login", after: started.elapsed() });
                }
                _ => {}
            }
        }
    }

    /// Notes a refused login. Returns whether another credential may succeed.
    fn login_refused(
        &mut self,
        identity: &Arc<Identity>,
        refusal: &Refusal,
        permit: Option<LoginPermit>,
    ) -> bool {
        let now = Instant::now();
        match (permit, refusal.code) {
            (Some(_permit), code) if blames_the_password(code) => {
                identity.password_refused(refusal, now);
                // A session that was to be renewed is valid for a while yet.
                identity.has_session(now)
            }
            (None, code) if code.blame() != Blame::Engine => {
                self.session_ended(identity, refusal);
                true
            }
            _ => false,
        }
    }

    /// Writes and reads until `until`, and returns the first thing that the engine sends.
    fn turn(&mut self, until: Instant) -> Result<Received, Fault> {
        loop {
            if let Some(received) = self.next_received()? {
                return Ok(received);
            }
            let left = until.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return Ok(Received::Nothing);
            }
            if !self.session.unwritten().is_empty() {
                if !suits(self.write_timeout, left) {
                    self.stream.set_write_timeout(left).map_err(Fault::Io)?;
                    self.write_timeout = left;
                }
                match self.stream.write(self.session.unwritten()) {
                    Ok(wrote) => self.session.wrote(wrote),
                    Err(error) if is_temporary(&error) => {}
                    Err(error) => return Err(Fault::Io(error)),
                }
                continue;
            }
            if !suits(self.read_timeout, left) {
                self.stream.set_read_timeout(left).map_err(Fault::Io)?;
                self.read_timeout = left;
            }
            match self.stream.read(self.session.space()) {
                Ok(0) => return Err(Fault::Closed),
                Ok(read) => self.session.received(read),
                Err(error) if is_temporary(&error) => {}
                Err(error) => return Err(Fault::Io(error)),
            }
        }
    }

    fn next_received(&mut self) -> Result<Option<Received>, Fault> {
        Ok(self.session.next_event()?.map(|event| match event {
            Event::Hello(hello) => Received::Hello(hello),
            Event::LoggedIn(grant) => Received::Login(Ok(grant)),
            Event::LoginRefused(refusal) => Received::Login(Err(refusal)),
            Event::Reply { tag, body } => Received::Answer(tag, Zeroizing::new(body.to_vec())),
        }))
    }
}

/// Whether a timeout of the socket can stay for a wait of `left`. Setting another costs a system
/// call. A shorter one does no harm, because the wait goes on after it.
fn suits(timeout: Duration, left: Duration) -> bool {
    !timeout.is_zero() && timeout >= left / 2 && timeout <= left + Duration::from_millis(1)
}

fn is_temporary(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut | ErrorKind::Interrupted)
}
