//! Batches the requests of threads that sign concurrently.
//!
//! At most one thread per engine, a leader, has a call in flight. Other threads queue their
//! requests, and the next leader sends those with its own. A single thread never waits.

use std::collections::VecDeque;
use std::sync::{Arc, OnceLock};
use std::thread::Thread;
use std::time::Instant;

use keycore_client::blocking::SmallRequest;
use keycore_wire::WipedVec;

/// Maximum number of requests in a batch. An engine accepts at least 64 per connection.
const MAX_BATCH_LEN: usize = 32;

/// The number of leaders of a slot, and the requests that wait for one.
#[derive(Default)]
pub(crate) struct BatchQueue {
    leaders: usize,
    waiting: VecDeque<Arc<QueuedRequest>>,
}

/// The request of a waiting thread.
pub(crate) struct QueuedRequest {
    pub(crate) request: SmallRequest,
    thread: Thread,
    outcome: OnceLock<Outcome>,
}

pub(crate) enum Outcome {
    /// The body of the engine's reply.
    Reply(WipedVec),
    /// This thread is now a leader, and sends the next batch.
    Lead,
    /// The batch got no reply, so this thread must send its request itself.
    SendAlone,
}

impl QueuedRequest {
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
            let remaining = deadline.saturating_duration_since(Instant::now());
            if remaining.is_zero() {
                return None;
            }
            std::thread::park_timeout(remaining);
        }
    }
}

/// The role of a thread that has a request to send.
pub(crate) enum Role {
    /// It sends a batch.
    Lead(SmallRequest),
    /// It waits for a leader.
    Follow(Arc<QueuedRequest>),
}

impl BatchQueue {
    pub(crate) fn join(&mut self, request: SmallRequest, engines: usize) -> Role {
        if self.leaders < engines {
            self.leaders += 1;
            return Role::Lead(request);
        }
        let thread = std::thread::current();
        let outcome = OnceLock::new();
        let call = Arc::new(QueuedRequest { request, thread, outcome });
        self.waiting.push_back(Arc::clone(&call));
        Role::Follow(call)
    }

    /// Dequeues requests for a leader to send with its own.
    pub(crate) fn take(&mut self) -> Batch {
        let count = self.waiting.len().min(MAX_BATCH_LEN - 1);
        Batch(self.waiting.drain(..count).collect())
    }

    /// Ends a leader's turn, and promotes the first waiting thread.
    pub(crate) fn leave(&mut self) {
        match self.waiting.pop_front() {
            Some(next) => next.finish(Outcome::Lead),
            None => self.leaders = self.leaders.saturating_sub(1),
        }
    }

    /// Removes the request of a thread that has timed out, and passes on its turn if it had one.
    pub(crate) fn withdraw(&mut self, call: &Arc<QueuedRequest>) {
        self.waiting.retain(|other| !Arc::ptr_eq(other, call));
        if matches!(call.outcome.get(), Some(Outcome::Lead)) {
            self.leave();
        }
    }

    /// Forgets the leaders and waiting threads, which exist only in the parent.
    pub(crate) fn reset_after_fork(&mut self) {
        self.leaders = 0;
        self.waiting.clear();
    }
}

impl Drop for BatchQueue {
    /// Wakes the waiting threads, which then find that the library is finalized.
    fn drop(&mut self) {
        self.waiting.drain(..).for_each(|call| call.finish(Outcome::SendAlone));
    }
}

/// Requests that a leader sends with its own. On drop, wakes the threads that got no reply.
pub(crate) struct Batch(pub(crate) Vec<Arc<QueuedRequest>>);

impl Drop for Batch {
    fn drop(&mut self) {
        self.0.iter().for_each(|call| call.finish(Outcome::SendAlone));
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
    fn there_is_one_leader_per_engine() {
        let mut batch_queue = BatchQueue::default();
        let mut join = || batch_queue.join(request(), 2);
        assert!(matches!((join(), join()), (Role::Lead(_), Role::Lead(_))));
        let (Role::Follow(first), Role::Follow(second)) = (join(), join()) else { panic!() };
        batch_queue.leave();
        assert!(matches!(first.outcome.get(), Some(Outcome::Lead)));
        drop(batch_queue.take());
        assert!(matches!(second.outcome.get(), Some(Outcome::SendAlone)), "the batch got no reply");
        batch_queue.leave();
        batch_queue.leave();
        assert_eq!(batch_queue.leaders, 0);
    }

    #[test]
    fn a_thread_that_times_out_passes_on_its_turn() {
        let mut batch_queue = BatchQueue::default();
        assert!(matches!(batch_queue.join(request(), 1), Role::Lead(_)));
        let (Role::Follow(first), Role::Follow(second)) =
            (batch_queue.join(request(), 1), batch_queue.join(request(), 1))
        else {
            panic!()
        };
        assert!(first.wait(Instant::now()).is_none());
        batch_queue.leave();
        batch_queue.withdraw(&first);
        assert!(matches!(second.outcome.get(), Some(Outcome::Lead)));
    }
}
