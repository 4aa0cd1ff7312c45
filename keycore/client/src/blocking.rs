//! The blocking client for tools. It has one connection at a time.

use std::sync::Arc;
use std::time::{Duration, Instant};

use keycore_wire::{Blame, HelloReply, Operation, Refusal, ReplyError, decode_reply};

pub use crate::descriptors::OpenDescriptors;
use crate::endpoint::Endpoint;
use crate::error::{EngineFailure, Error};
use crate::fault::Fault;
use crate::identity::Identity;
use crate::operation::{Traits, ends_the_session, speaks_for_others};
use crate::session::{ProtocolError, encoded};

mod engines;
mod link;
#[cfg(test)]
#[cfg(feature = "pool")]
mod tests;
mod together;

pub use engines::Engines;
use link::{Link, Unanswered};
pub use together::SmallRequest;

/// Pauses before all engines are tried again; after the last one the call fails.
const PAUSES: [Duration; 3] =
    [Duration::from_millis(20), Duration::from_millis(100), Duration::from_millis(400)];

/// A connection to one engine. When it is lost, the client connects to the next engine.
///
/// A call that may be repeated goes to the next engine when the connection is lost, when the engine
/// has been silent for so long that it must be frozen, and when the engine refuses for a reason of
/// its own. Once every engine was tried, all are tried again, up to three times within half a
/// second. So the caller does not notice a restart of the only engine.
pub struct Client {
    engines: Arc<Engines>,
    current: usize,
    link: Option<Link>,
    hello: HelloReply,
    identity: Option<Arc<Identity>>,
    timeout: Duration,
}

impl Client {
    /// Connects to the first of `endpoints` that answers a hello. This takes at most `timeout`, and
    /// so does each later call.
    ///
    /// # Errors
    ///
    /// [`Error::NoEngine`] with the reason for each engine.
    pub fn connect(endpoints: &[Endpoint], timeout: Duration) -> Result<Self, Error> {
        let deadline = Instant::now() + timeout;
        let all = Engines::new(endpoints.to_vec(), Arc::default());
        let mut engines = Vec::new();
        for (at, endpoint) in endpoints.iter().enumerate() {
            let hello_deadline = deadline_for_next(deadline, endpoints.len() - at);
            match all.open(at, None, hello_deadline, deadline) {
                Ok((link, hello)) => {
                    return Ok(Self {
                        engines: all,
                        current: at,
                        link: Some(link),
                        hello,
                        identity: None,
                        timeout,
                    });
                }
                Err(fault) => engines.push(failure(endpoint, &fault)),
            }
        }
        Err(Error::NoEngine { engines })
    }

    /// The reply of the engine in use to the hello.
    pub fn hello(&self) -> &HelloReply {
        &self.hello
    }

    /// The engine in use.
    pub fn endpoint(&self) -> &Endpoint {
        &self.engines.endpoints()[self.current]
    }

    /// Whether the engine in use has failed since: for this client, or for another one of the same
    /// [`Engines`].
    pub fn is_doubtful(&self) -> bool {
        self.engines.is_avoided(self.current)
    }

    /// Whether there is a connection that the engine has left open, as far as this machine knows.
    /// This takes one system call, and must not be asked while a call is in progress.
    pub fn is_connected(&self) -> bool {
        self.link.as_ref().is_some_and(Link::is_open)
    }

    /// Goes on to one of `engines` when the connection is lost, if the engine in use is among them.
    pub fn fail_over_to(&mut self, engines: &Arc<Engines>) {
        if !Arc::ptr_eq(&self.engines, engines)
            && let Some(at) = engines.endpoints().iter().position(|it| it == self.endpoint())
        {
            (self.engines, self.current) = (Arc::clone(engines), at);
        }
    }

    /// Logs in, here and on every engine that the client moves to later.
    ///
    /// # Errors
    ///
    /// [`Error::Login`] if the engine refuses, [`Error::Identity`] if the password can't be read,
    /// and those of a lost engine.
    pub fn login(&mut self, identity: &Arc<Identity>) -> Result<(), Error> {
        let deadline = Instant::now() + self.timeout;
        let before = self.identity.replace(Arc::clone(identity));
        // An open connection is not logged in, or as another user.
        let mut failures = Failures::default();
        if let Some(link) = &mut self.link {
            match link.login(identity, deadline) {
                Ok(()) => return Ok(()),
                Err(fault) => failures.lost(&self.engines.endpoints()[self.current], &fault),
            }
            if let Some(error) = failures.login.take() {
                self.identity = before;
                return Err(error);
            }
            self.link = None;
        }
        self.connect_somewhere(deadline, &mut failures).inspect_err(|_| self.identity = before)
    }

    /// Sends a request and waits for the reply.
    ///
    /// # Errors
    ///
    /// [`Error::Refused`] with the engine's refusal; [`Error::OutcomeUnknown`] if the connection
    /// was lost during an operation that may not be repeated; [`Error::NoEngine`] if no engine
    /// answered; [`Error::DeadlineExceeded`] after the timeout of [`Client::connect`];
    /// [`Error::TooLarge`].
    pub fn call<T: Operation>(&mut self, operation: &T) -> Result<T::Reply, Error> {
        self.call_until(operation, Instant::now() + self.timeout)
    }

    /// As [`Client::call`], with a deadline for this call.
    ///
    /// # Errors
    ///
    /// As [`Client::call`].
    pub fn call_until<T: Operation>(
        &mut self,
        operation: &T,
        deadline: Instant,
    ) -> Result<T::Reply, Error> {
        let traits = const { Traits::of::<T>() };
        let silence_limit = self.silence_limit(traits, deadline);
        let body = encoded(operation);
        let mut failures = Failures::default();
        let mut may_log_in = true;
        loop {
            if self.link.is_none() {
                self.connect_somewhere(deadline, &mut failures)?;
            }
            let Some(link) = &mut self.link else { continue };
            let answer = match link.ask(&body, traits, deadline, silence_limit) {
                Ok(answer) => answer,
                Err(unanswered) => {
                    self.link = None;
                    self.unanswered(unanswered, traits, &mut failures, deadline)?;
                    continue;
                }
            };
            match decode_reply::<T>(&answer) {
                Ok(reply) => return Ok(reply),
                Err(ReplyError::Refused(refusal)) if !traits.may_retry_after(refusal.code) => {
                    if speaks_for_others(refusal.code) {
                        self.leave_alone();
                    }
                    return Err(Error::Refused(refusal));
                }
                Err(ReplyError::Refused(refusal)) if ends_the_session(refusal.code) => {
                    let Some(identity) = self.identity.as_ref().filter(|_| may_log_in) else {
                        return Err(Error::Refused(refusal));
                    };
                    may_log_in = false;
                    link.session_ended(identity, &refusal);
                    if let Err(fault) = link.login(identity, deadline) {
                        self.link = None;
                        failures.lost(self.endpoint(), &fault);
                        if let Some(error) = failures.login.take() {
                            return Err(error);
                        }
                    }
                }
                Err(ReplyError::Refused(refusal)) => {
                    if speaks_for_others(refusal.code) {
                        self.leave_alone();
                    }
                    failures.refused(self.endpoint(), refusal);
                    failures.count_attempt(self.engines.endpoints().len(), deadline)?;
                    if self.engines.endpoints().len() > 1 {
                        self.link = None;
                    }
                }
                Err(ReplyError::Undecodable { operation }) => {
                    self.link = None;
                    let fault = Fault::Protocol(ProtocolError::Undecodable(operation));
                    let lost = Unanswered::Lost { fault, sent: true };
                    self.unanswered(lost, traits, &mut failures, deadline)?;
                }
            }
        }
    }

    /// The next requests go to another engine, if there is one. All clients of the same [`Engines`]
    /// try this one last for a while.
    fn leave_alone(&mut self) {
        self.engines.failed(self.current);
        if self.engines.endpoints().len() > 1 {
            self.link = None;
        }
    }

    /// Notes a lost connection, or returns the error that ends the call.
    fn unanswered(
        &self,
        why: Unanswered,
        traits: Traits,
        failures: &mut Failures,
        deadline: Instant,
    ) -> Result<(), Error> {
        let unknown = Error::OutcomeUnknown { operation: traits.name };
        match why {
            Unanswered::TooLong { length, limit } => {
                Err(Error::TooLarge { operation: traits.name, length, limit })
            }
            Unanswered::Deadline { sent } if sent && !traits.repeatable => Err(unknown),
            Unanswered::Deadline { .. } => Err(Error::DeadlineExceeded),
            Unanswered::Lost { sent, .. } if sent && !traits.repeatable => Err(unknown),
            Unanswered::Lost { fault, .. } => {
                self.engines.failed(self.current);
                failures.lost(self.endpoint(), &fault);
                failures.count_attempt(self.engines.endpoints().len(), deadline)
            }
        }
    }

    /// Tries the engines in turn, beginning after the one that was lost, until the client is
    /// connected to one and logged in.
    fn connect_somewhere(
        &mut self,
        deadline: Instant,
        failures: &mut Failures,
    ) -> Result<(), Error> {
        let (next, identity) = (self.current + 1, self.identity.as_ref());
        let (current, link, hello) = self.engines.open_one(next, identity, deadline, failures)?;
        self.current = current;
        self.link = Some(link);
        self.hello = hello;
        Ok(())
    }

    /// How long an engine may be silent before it is pinged, and how long the answer to the ping
    /// may take. An operation that may not be repeated always waits: leaving a silent engine would
    /// gain nothing.
    fn silence_limit(&self, traits: Traits, deadline: Instant) -> Duration {
        if !traits.repeatable {
            return Duration::MAX;
        }
        let engines = u32::try_from(self.engines.endpoints().len()).unwrap_or(u32::MAX).max(1);
        (deadline.saturating_duration_since(Instant::now()) / engines.saturating_mul(4))
            .clamp(Duration::from_millis(20), Duration::from_secs(1))
    }
}

/// What has gone wrong during one call.
#[derive(Default)]
struct Failures {
    engines: Vec<EngineFailure>,
    /// The last refusal that was worth retrying.
    refusal: Option<Refusal>,
    /// Engines that have failed; one that was tried twice counts twice.
    tried: usize,
    /// A login was refused, and every other engine would refuse it, too.
    login: Option<Error>,
    pauses: usize,
}

impl Failures {
    fn lost(&mut self, endpoint: &Endpoint, fault: &Fault) {
        match fault {
            Fault::Login(refusal) if refusal.code.blame() == Blame::Engine => {
                self.refusal = Some(refusal.clone());
            }
            Fault::Login(refusal) => self.login = Some(Error::Login(refusal.clone())),
            _ => {}
        }
        self.engines.retain(|engine| engine.endpoint != *endpoint);
        self.engines.push(failure(endpoint, fault));
    }

    fn refused(&mut self, endpoint: &Endpoint, refusal: Refusal) {
        self.engines.retain(|engine| engine.endpoint != *endpoint);
        self.engines
            .push(EngineFailure { endpoint: endpoint.clone(), reason: refusal.to_string() });
        self.refusal = Some(refusal);
    }

    /// Counts an engine that has failed. After the last one, waits before all are tried again, or
    /// gives up.
    fn count_attempt(&mut self, engines: usize, deadline: Instant) -> Result<(), Error> {
        self.tried += 1;
        if self.tried.is_multiple_of(engines.max(1)) { self.pause(deadline) } else { Ok(()) }
    }

    /// Waits before the engines are tried again, or gives up.
    fn pause(&mut self, deadline: Instant) -> Result<(), Error> {
        let left = deadline.saturating_duration_since(Instant::now());
        match PAUSES.get(self.pauses) {
            Some(&pause) if pause < left => {
                self.pauses += 1;
                std::thread::sleep(pause);
                Ok(())
            }
            _ => Err(match self.refusal.take() {
                Some(refusal) => Error::Refused(refusal),
                None => Error::NoEngine { engines: core::mem::take(&mut self.engines) },
            }),
        }
    }
}

/// The deadline for trying one engine, if `engines` have to be tried until `deadline`. A hello
/// takes microseconds, so only the last engine gets more than a second for it.
fn deadline_for_next(deadline: Instant, engines: usize) -> Instant {
    let now = Instant::now();
    let left = deadline.saturating_duration_since(now);
    let engines = u32::try_from(engines).unwrap_or(u32::MAX).max(1);
    let part = left / engines;
    now + if engines > 1 { part.min(Duration::from_secs(1)) } else { part }
}

fn failure(endpoint: &Endpoint, fault: &Fault) -> EngineFailure {
    EngineFailure { endpoint: endpoint.clone(), reason: fault.to_string() }
}
