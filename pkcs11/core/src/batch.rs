//! Requests of threads that sign at the same time, sent together.
//!
//! As many threads ask engines as there are engines. Others wait, and the next thread that asks sends
//! their requests with its own. With one thread nothing waits.

use std::collections::VecDeque;
use std::sync::{Arc, OnceLock};
use std::thread::Thread;
use std::time::Instant;

use cryptoki_sys::{CK_SLOT_ID, CKR_DEVICE_ERROR};
use keycore_client::Error;
use keycore_client::blocking::SmallRequest;
use keycore_wire::{Operation, ReplyError, decode_reply};
use zeroize::Zeroizing;

use crate::fault::{Fault, Result};
use crate::module::Module;

/// Most requests that are sent together. An engine takes at least 64 of a connection.
const MOST: usize = 32;

/// The threads of a slot that ask engines, and the requests that wait for them.
#[derive(Default)]
pub(crate) struct Batching {
    asking: usize,
    waiting: VecDeque<Arc<Waiting>>,
}

/// A request of a thread that waits.
pub(crate) struct Waiting {
    request: SmallRequest,
    thread: Thread,
    outcome: OnceLock<Outcome>,
}

enum Outcome {
    /// The body of the engine's answer.
    Answered(Zeroizing<Vec<u8>>),
    /// It is this thread's turn to ask an engine, for the others, too.
    Lead,
    /// The engine did not answer: this thread sends its request by itself.
    Alone,
}

impl Waiting {
    fn finish(&self, outcome: Outcome) {
        if self.outcome.set(outcome).is_ok() {
            self.thread.unpark();
        }
    }

    fn wait(&self, deadline: Instant) -> Option<&Outcome> {
        loop {
            if let Some(outcome) = self.outcome.get() {
                return Some(outcome);
            }
            let left = deadline.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return None;
            }
            std::thread::park_timeout(left);
        }
    }
}

/// What a thread does with its request.
enum Joined {
    /// It asks an engine.
    Lead(SmallRequest),
    /// It waits for a thread that asks.
    Wait(Arc<Waiting>),
}

impl Batching {
    fn join(&mut self, request: SmallRequest, engines: usize) -> Joined {
        if self.asking < engines {
            self.asking += 1;
            return Joined::Lead(request);
        }
        let (thread, outcome) = (std::thread::current(), OnceLock::new());
        let call = Arc::new(Waiting { request, thread, outcome });
        self.waiting.push_back(Arc::clone(&call));
        Joined::Wait(call)
    }

    /// Takes requests that wait, for a thread that is about to ask.
    fn take(&mut self) -> Batch {
        let count = self.waiting.len().min(MOST - 1);
        Batch(self.waiting.drain(..count).collect())
    }

    /// A thread has asked. The first one that waits goes on.
    fn leave(&mut self) {
        match self.waiting.pop_front() {
            Some(next) => next.finish(Outcome::Lead),
            None => self.asking = self.asking.saturating_sub(1),
        }
    }

    /// A thread does not wait any longer.
    fn withdraw(&mut self, call: &Arc<Waiting>) {
        self.waiting.retain(|other| !Arc::ptr_eq(other, call));
        if matches!(call.outcome.get(), Some(Outcome::Lead)) {
            self.leave();
        }
    }

    /// In a forked process: the threads that ask and wait are the parent's.
    pub(crate) fn become_a_childs(&mut self) {
        self.asking = 0;
        self.waiting.clear();
    }
}

impl Drop for Batching {
    /// The library is finalized: whoever waits finds that out by itself.
    fn drop(&mut self) {
        self.waiting.drain(..).for_each(|call| call.finish(Outcome::Alone));
    }
}

/// Requests that a thread sends with its own. Those without an answer are left to their threads.
struct Batch(Vec<Arc<Waiting>>);

impl Drop for Batch {
    fn drop(&mut self) {
        self.0.iter().for_each(|call| call.finish(Outcome::Alone));
    }
}

/// The turn of a thread that asks. It passes to another one when this is dropped.
struct Turn<'a> {
    module: &'a Module,
    slot: CK_SLOT_ID,
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        let _ = self.module.with(|library| {
            library.slot(self.slot)?.batching.leave();
            Ok(())
        });
    }
}

impl Module {
    /// Sends a request as the user who is logged in at this slot, together with those of other
    /// threads if there are some.
    pub(crate) fn call<T: Operation>(&self, slot: CK_SLOT_ID, operation: &T) -> Result<T::Reply> {
        let Some(request) = SmallRequest::of(operation) else {
            return self.call_alone(slot, operation);
        };
        let deadline = self.deadline()?;
        let joined = self.with(|library| {
            let engines = library.found.as_ref().map_or(1, |found| found.engines.nearest());
            Ok(library.slot(slot)?.batching.join(request, engines.max(1)))
        })?;
        let reply = match &joined {
            Joined::Lead(request) => {
                self.lead(slot, request, deadline)?.map(|body| decode_reply::<T>(&body))
            }
            Joined::Wait(call) => match call.wait(deadline) {
                Some(Outcome::Answered(body)) => Some(decode_reply::<T>(body)),
                Some(Outcome::Lead) => {
                    self.lead(slot, &call.request, deadline)?.map(|body| decode_reply::<T>(&body))
                }
                Some(Outcome::Alone) => None,
                None => {
                    self.with(|library| {
                        library.slot(slot)?.batching.withdraw(call);
                        Ok(())
                    })?;
                    return Err(Fault::new(CKR_DEVICE_ERROR, "no engine has answered in time"));
                }
            },
        };
        match reply {
            Some(Ok(reply)) => Ok(reply),
            Some(Err(ReplyError::Refused(refusal))) if !refusal.code.is_worth_retrying() => {
                Err(Error::Refused(refusal).into())
            }
            // Another engine may answer, or a new login is due.
            _ => self.call_alone(slot, operation),
        }
    }

    /// Asks an engine, also for threads that wait. Returns the body of the answer to `request`.
    fn lead(
        &self,
        slot: CK_SLOT_ID,
        request: &SmallRequest,
        deadline: Instant,
    ) -> Result<Option<Zeroizing<Vec<u8>>>> {
        let _turn = Turn { module: self, slot };
        let mut connection = self.connection(slot, deadline)?;
        let batch = self.with(|library| Ok(library.slot(slot)?.batching.take()))?;
        let others = batch.0.iter().map(|call| &call.request);
        let requests: Vec<_> = core::iter::once(request).chain(others).collect();
        let mut own = None;
        connection.client.call_together(&requests, deadline, |at, body| match at.checked_sub(1) {
            None => own = Some(body),
            Some(at) => {
                if let Some(call) = batch.0.get(at) {
                    call.finish(Outcome::Answered(body));
                }
            }
        });
        if own.is_some() {
            self.give_back(slot, connection);
        }
        Ok(own)
    }
}

#[cfg(test)]
mod tests {
    use keycore_wire::Random;

    use super::*;

    fn request() -> SmallRequest {
        SmallRequest::of(&Random { length: 1 }).unwrap()
    }

    #[test]
    fn as_many_threads_ask_as_there_are_engines_and_others_follow() {
        let mut batching = Batching::default();
        let mut join = || batching.join(request(), 2);
        assert!(matches!((join(), join()), (Joined::Lead(_), Joined::Lead(_))));
        let (Joined::Wait(first), Joined::Wait(second)) = (join(), join()) else { panic!() };
        batching.leave();
        assert!(matches!(first.outcome.get(), Some(Outcome::Lead)));
        drop(batching.take());
        assert!(matches!(second.outcome.get(), Some(Outcome::Alone)), "nobody answered it");
        batching.leave();
        batching.leave();
        assert_eq!(batching.asking, 0);
    }

    #[test]
    fn a_turn_is_not_lost_with_a_thread_that_gives_up() {
        let mut batching = Batching::default();
        assert!(matches!(batching.join(request(), 1), Joined::Lead(_)));
        let (Joined::Wait(first), Joined::Wait(second)) =
            (batching.join(request(), 1), batching.join(request(), 1))
        else {
            panic!()
        };
        assert!(first.wait(Instant::now()).is_none());
        batching.leave();
        batching.withdraw(&first);
        assert!(matches!(second.outcome.get(), Some(Outcome::Lead)));
    }
}
