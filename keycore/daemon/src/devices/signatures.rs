//! The signatures that have left a device's queue: sent to the link, or answered. Reads no clock.

use std::collections::HashMap;
use std::time::Duration;

use keycore_link::device::{Answer, Failure};

use super::connection::timed_out;
use super::queue::Entry;

/// The jobs that occupy a session of the device.
pub(super) struct Signatures<J> {
    /// By request id.
    sent: HashMap<u64, Sent<J>>,
    answered: Vec<Answered<J>>,
}

struct Sent<J> {
    entry: Entry<J>,
    sent_at: Duration,
    timeout: Duration,
}

/// A job with its result.
pub(super) struct Answered<J> {
    pub(super) entry: Entry<J>,
    pub(super) result: Result<Answer, Failure>,
    /// The time since the request was sent.
    pub(super) elapsed: Duration,
}

impl<J> Signatures<J> {
    pub(super) fn new() -> Self {
        Self { sent: HashMap::new(), answered: Vec::new() }
    }

    pub(super) fn on_sent(&mut self, id: u64, entry: Entry<J>, timeout: Duration, now: Duration) {
        self.sent.insert(id, Sent { entry, sent_at: now, timeout });
    }

    /// Fails a job that can't be sent.
    pub(super) fn fail(&mut self, entry: Entry<J>, failure: Failure) {
        self.answered.push(Answered { entry, result: Err(failure), elapsed: Duration::ZERO });
    }

    /// Records the link's answer. Returns it if no job waits for this id.
    pub(super) fn on_answer(
        &mut self,
        id: u64,
        result: Result<Answer, Failure>,
        now: Duration,
    ) -> Option<Result<Answer, Failure>> {
        let Some(Sent { entry, sent_at, .. }) = self.sent.remove(&id) else { return Some(result) };
        self.answered.push(Answered { entry, result, elapsed: now.saturating_sub(sent_at) });
        None
    }

    /// Fails all jobs that wait for an answer.
    pub(super) fn fail_all(&mut self, failure: &Failure) {
        for (_, sent) in std::mem::take(&mut self.sent) {
            self.fail(sent.entry, failure.clone());
        }
    }

    /// Fails the jobs whose answer is overdue.
    pub(super) fn expire(&mut self, now: Duration) {
        let overdue: Vec<_> =
            self.sent.extract_if(|_, sent| now >= sent.sent_at + sent.timeout).collect();
        for (_, sent) in overdue {
            self.fail(sent.entry, timed_out(sent.timeout));
        }
    }

    pub(super) fn has_answered(&self) -> bool {
        !self.answered.is_empty()
    }

    pub(super) fn take_answered(&mut self) -> Vec<Answered<J>> {
        std::mem::take(&mut self.answered)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::connection_id::ConnectionId;
    use crate::devices::connection::disconnected;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn each_job_gets_one_result_whether_it_is_answered_overdue_or_disconnected() {
        let mut signatures = Signatures::new();
        let connection = ConnectionId { slot: 0, serial: 0 };
        for id in 0..3 {
            let entry = Entry { connection, request: id, queued_at: Duration::ZERO, job: () };
            signatures.on_sent(id.into(), entry, 2 * SECOND, SECOND * id);
        }
        assert_eq!(signatures.on_answer(0, Ok(Answer::Done), SECOND), None);
        signatures.expire(3 * SECOND);
        for id in [0, 1, 7] {
            let unexpected = signatures.on_answer(id, Ok(Answer::Done), 3 * SECOND);
            assert_eq!(unexpected, Some(Ok(Answer::Done)));
        }
        signatures.fail_all(&disconnected());
        signatures.expire(10 * SECOND);

        let answered = signatures.take_answered();
        assert_eq!(answered[0].elapsed, SECOND);
        let results: Vec<_> =
            answered.into_iter().map(|it| (it.entry.request, it.result)).collect();
        let expected =
            [(0, Ok(Answer::Done)), (1, Err(timed_out(2 * SECOND))), (2, Err(disconnected()))];
        assert_eq!(results, expected);
        assert!(!signatures.has_answered());
    }
}
