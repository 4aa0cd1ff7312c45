//! Requests of threads that sign at the same time, sent together.
//!
//! As many threads ask engines as there are engines. Others wait, and the next thread that asks sends
//! their requests with its own. With one thread nothing waits.

use std::collections::VecDeque;
use std::sync::{Arc, OnceLock};
use std::thread::Thread;
use std::time::Instant;

use keycore_client::blocking::SmallRequest;
use zeroize::Zeroizing;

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
    pub(crate) request: SmallRequest,
    thread: Thread,
    outcome: OnceLock<Outcome>,
}

pub(crate) enum Outcome {
    /// The body of the engine's answer.
    Answered(Zeroizing<Vec<u8>>),
    /// It is this thread's turn to ask an engine, for the others, too.
    Lead,
    /// The engine did not answer: this thread sends its request by itself.
    Alone,
}

impl Waiting {
    pub(crate) fn finish(&self, outcome: Outcome) {
        if self.outcome.set(outcome).is_ok() {
            self.thread.unpark();
        }
    }

    pub(crate) fn wait(&self, deadline: Instant) -> Option<&Outcome> {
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
pub(crate) enum Joined {
    /// It asks an engine.
    Lead(SmallRequest),
    /// It waits for a thread that asks.
    Wait(Arc<Waiting>),
}

impl Batching {
    pub(crate) fn join(&mut self, request: SmallRequest, engines: usize) -> Joined {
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
    pub(crate) fn take(&mut self) -> Batch {
        let count = self.waiting.len().min(MOST - 1);
        Batch(self.waiting.drain(..count).collect())
    }

    /// A thread has asked. The first one that waits goes on.
    pub(crate) fn leave(&mut self) {
        match self.waiting.pop_front() {
            Some(next) => next.finish(Outcome::Lead),
            None => self.asking = self.asking.saturating_sub(1),
        }
    }

    /// A thread does not wait any longer.
    pub(crate) fn withdraw(&mut self, call: &Arc<Waiting>) {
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
pub(crate) struct Batch(pub(crate) Vec<Arc<Waiting>>);

impl Drop for Batch {
    fn drop(&mut self) {
        self.0.iter().for_each(|call| call.finish(Outcome::Alone));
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
