//! The state of one call: its request, its attempts and its outcome.

use std::cell::RefCell;
use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use keycore_wire::wipe_vec;
use tokio::time::Instant;

use super::dispatch::Dispatch;
use crate::error::Error;
use crate::operation::OperationInfo;
use crate::outcome::UnknownOutcome;

/// The maximum number of concurrent attempts: the first, its hedge, and one more if both engines
/// have problems.
const MAX_IN_FLIGHT: usize = 3;

/// Identifies a call. A later call in the same slot has another generation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct CallKey {
    pub(super) slot: u32,
    pub(super) generation: u32,
}

/// A call that is in progress, or whose outcome has not been collected.
pub(super) struct Call {
    pub(super) generation: u32,
    pub(super) info: OperationInfo,
    /// The request body, which is replaced by the reply body once there is one.
    pub(super) body: Vec<u8>,
    pub(super) deadline: Instant,
    /// Until this time, an engine is asked about its contact before it gets the request.
    pub(super) checks_contact_until: Option<Instant>,
    /// When the call was queued because no engine had capacity.
    pub(super) queued_since: Option<Instant>,
    /// Requests sent so far.
    pub(super) requests_sent: u8,
    /// The engine that received the hedged request.
    pub(super) hedge: Option<usize>,
    /// The engines that have refused this call, once for each refusal.
    pub(super) refused_by: Vec<usize>,
    /// The engines that could not use the key's device, for this call or a recent one.
    pub(super) lacks_device: Vec<usize>,
    pub(super) unknown_outcome: UnknownOutcome,
    pub(super) outcome: Option<Result<usize, Error>>,
    attempts: [Option<Attempt>; MAX_IN_FLIGHT],
    waker: Option<Waker>,
}

/// A request in flight.
#[derive(Debug, Clone, Copy)]
pub(super) struct Attempt {
    pub(super) engine: usize,
    pub(super) sent: Instant,
}

impl Call {
    pub(super) fn new(
        generation: u32,
        info: OperationInfo,
        body: Vec<u8>,
        deadline: Instant,
    ) -> Self {
        Self {
            generation,
            info,
            body,
            deadline,
            checks_contact_until: None,
            queued_since: None,
            requests_sent: 0,
            hedge: None,
            refused_by: Vec::new(),
            lacks_device: Vec::new(),
            unknown_outcome: UnknownOutcome::default(),
            outcome: None,
            attempts: [None; MAX_IN_FLIGHT],
            waker: None,
        }
    }

    /// Returns the requests in flight.
    pub(super) fn attempts(&self) -> impl Iterator<Item = Attempt> {
        self.attempts.iter().flatten().copied()
    }

    pub(super) fn was_sent_to(&self, engine: usize) -> bool {
        self.attempts().any(|attempt| attempt.engine == engine)
    }

    /// Returns how often `engine` has refused this call.
    pub(super) fn refusals(&self, engine: usize) -> usize {
        self.refused_by.iter().filter(|&&other| other == engine).count()
    }

    /// Returns when the call was sent to `engine`. `None` unless the call is unfinished and that is
    /// its only request in flight.
    pub(super) fn waiting_since(&self, engine: usize) -> Option<Instant> {
        let mut attempts = self.attempts();
        let Attempt { sent, .. } = attempts.next().filter(|attempt| attempt.engine == engine)?;
        (self.outcome.is_none() && attempts.next().is_none()).then_some(sent)
    }

    pub(super) fn can_be_sent(&self) -> bool {
        self.outcome.is_none() && self.attempts.iter().any(Option::is_none)
    }

    pub(super) fn add_attempt(&mut self, attempt: Attempt) {
        self.requests_sent = self.requests_sent.saturating_add(1);
        if let Some(free) = self.attempts.iter_mut().find(|attempt| attempt.is_none()) {
            *free = Some(attempt);
        }
    }

    /// Stops waiting for the oldest attempt, if no other can be added. Its reply still counts.
    pub(super) fn make_room_for_attempt(&mut self) {
        // `None` sorts first, so a free entry is chosen if there is one.
        let oldest = self.attempts.iter_mut().min_by_key(|attempt| attempt.map(|it| it.sent));
        if let Some(oldest) = oldest {
            *oldest = None;
        }
    }

    /// Removes the attempt at `engine`, after it has completed or failed.
    pub(super) fn remove_attempt(&mut self, engine: usize) -> Option<Attempt> {
        self.attempts
            .iter_mut()
            .find_map(|attempt| attempt.take_if(|attempt| attempt.engine == engine))
    }

    /// Completes the call with the reply from `engine`.
    pub(super) fn complete(&mut self, engine: usize, body: &[u8]) {
        self.wipe();
        // The request isn't needed any more, so the reply can use its memory.
        self.body.clear();
        self.body.extend_from_slice(body);
        self.finish(Ok(engine));
    }

    pub(super) fn finish(&mut self, outcome: Result<usize, Error>) {
        self.outcome = Some(outcome.map_err(|error| self.unknown_outcome.error(error)));
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }

    fn wipe(&mut self) {
        if self.info.secret {
            wipe_vec(&mut self.body);
        }
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        self.wipe();
    }
}

/// An encoded reply.
pub(super) struct Reply {
    pub(super) body: Vec<u8>,
    pub(super) engine: usize,
    is_secret: bool,
}

impl Drop for Reply {
    fn drop(&mut self) {
        if self.is_secret {
            wipe_vec(&mut self.body);
        }
    }
}

/// A future for the outcome of a call. Dropping it cancels the call.
pub(super) struct ReplyFuture<'a> {
    dispatch: &'a Rc<RefCell<Dispatch>>,
    key: Option<CallKey>,
}

impl<'a> ReplyFuture<'a> {
    pub(super) fn begin(
        dispatch: &'a Rc<RefCell<Dispatch>>,
        info: OperationInfo,
        body: Vec<u8>,
        deadline: Instant,
    ) -> Self {
        let key = dispatch.borrow_mut().begin(info, body, deadline, Instant::now());
        Self { dispatch, key: Some(key) }
    }
}

impl Future for ReplyFuture<'_> {
    type Output = Result<Reply, Error>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let mut dispatch = self.dispatch.borrow_mut();
        let Some(call) = self.key.and_then(|key| dispatch.call(key)) else {
            return Poll::Ready(Err(Error::DeadlineExceeded));
        };
        match call.outcome.take() {
            None => {
                match &mut call.waker {
                    Some(waker) => waker.clone_from(cx.waker()),
                    none => *none = Some(cx.waker().clone()),
                }
                Poll::Pending
            }
            Some(outcome) => {
                // After an error, the request stays in the call, which wipes it.
                let reply = outcome.map(|engine| Reply {
                    body: core::mem::take(&mut call.body),
                    engine,
                    is_secret: call.info.secret,
                });
                if let Some(key) = self.key {
                    dispatch.remove(key);
                }
                drop(dispatch);
                self.key = None;
                Poll::Ready(reply)
            }
        }
    }
}

impl Drop for ReplyFuture<'_> {
    fn drop(&mut self) {
        if let Some(key) = self.key
            // The borrow only fails if this future is dropped along with a waker inside the pool.
            // The call then ends with its reply or at its deadline.
            && let Ok(mut dispatch) = self.dispatch.try_borrow_mut()
        {
            dispatch.remove(key);
        }
    }
}
