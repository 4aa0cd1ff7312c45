//! A client connection: its socket, buffers and requests.

use std::cell::RefCell;
use std::io::{self, ErrorKind};
use std::time::Duration;

use keycore_engine::{Answer, BatchKind, Cost, Engine, LoopLoad, Now, Step};
use keycore_wire::frame::{FrameError, MAX_HELLO_FRAME};
use keycore_wire::{Refusal, RefusalCode, Reply};
use mio::event::Source;

use crate::client_group::ClientGroup;
use crate::clock::Clock;
use crate::connection_id::ConnectionId;
use crate::devices::DeviceWorkers;
use crate::inline_queue::InlineQueue;
use crate::timed_job::{JobOutcome, RequestTiming, TimedJob};
use crate::worker_pool::{Panicked, Task, WorkerPool};

mod buffer;
mod deadlines;
mod stream;

use buffer::{Inbox, Outbox};
use deadlines::Deadlines;
pub(crate) use stream::Stream;

/// The engine, and the threads that run its jobs.
#[derive(Clone, Copy)]
pub(crate) struct Executors<'a> {
    /// The engine that handles requests.
    pub(crate) engine: &'a Engine,
    /// Runs slow jobs.
    pub(crate) pool: &'a WorkerPool<TimedJob, JobOutcome>,
    /// Queues the jobs that need a device.
    pub(crate) devices: &'a DeviceWorkers,
    /// Measures requests whose reply reports their duration.
    pub(crate) clock: Clock,
}

/// The resources that a connection uses during one turn, that is, one call of
/// [`Connection::drive`].
pub(crate) struct TurnContext<'a> {
    pub(crate) executors: Executors<'a>,
    /// Holds signatures for the event loop, if the process has only one CPU.
    pub(crate) inline: Option<&'a InlineQueue>,
    /// Collects this round's P-384 signatures, which the event loop computes in batches at its end.
    /// The round's quotas bound their number, and keep it fair.
    pub(crate) round_signatures: RefCell<Vec<Task<TimedJob>>>,
    /// Jobs that one connection may have in the pool.
    pub(crate) max_in_flight: usize,
    /// Maximum frame length after the hello, in bytes.
    pub(crate) max_frame: usize,
    /// Whether the process is shutting down, in which case no more requests are read.
    pub(crate) draining: bool,
    /// Whether this is the only connection with pending work.
    pub(crate) is_only_ready_connection: bool,
    /// When the event loop last woke up. Used as the arrival time of requests read in this turn.
    pub(crate) woken_at: Duration,
}

/// The outcome of a connection's turn.
#[derive(Debug)]
pub(crate) enum TurnOutcome {
    /// The connection has no work until its socket becomes ready or a job completes.
    Idle,
    /// The connection has more work, and yields to the other connections first.
    Yield,
    /// The connection must be closed.
    Close(CloseReason),
}

/// The reason for closing a connection.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CloseReason {
    #[error("the client closed it")]
    ClosedByClient,
    #[error("the engine refused the first request")]
    Refused,
    #[error("the client was removed, or is not admitted")]
    NotAdmitted,
    #[error("the engine is shutting down")]
    Drained,
    #[error(transparent)]
    Framing(FrameError),
    #[error("the socket failed: {0}")]
    Socket(#[from] io::Error),
    #[error("no hello within {} s", Deadlines::HELLO_TIMEOUT.as_secs())]
    NoHello,
    #[error("a frame was not finished within {} s", Deadlines::FRAME_TIMEOUT.as_secs())]
    UnfinishedFrame,
    #[error("the client read no reply for {} s", Deadlines::WRITE_TIMEOUT.as_secs())]
    WriteTimeout,
}

impl CloseReason {
    /// Whether the client closed the connection or its process died, as opposed to a close caused
    /// by the network or the engine.
    fn is_by_client(&self) -> bool {
        match self {
            Self::ClosedByClient => true,
            Self::Socket(error) => matches!(
                error.kind(),
                ErrorKind::ConnectionReset | ErrorKind::BrokenPipe | ErrorKind::UnexpectedEof
            ),
            _ => false,
        }
    }

    /// Whether the peer violated the protocol, which is logged as a warning.
    pub(crate) fn is_misbehaviour(&self) -> bool {
        matches!(
            self,
            Self::Framing(_) | Self::NoHello | Self::UnfinishedFrame | Self::WriteTimeout
        )
    }
}

/// A non-blocking client connection.
pub(crate) struct Connection {
    id: ConnectionId,
    stream: Stream,
    session: keycore_engine::Connection,
    inbox: Inbox,
    outbox: Outbox,
    deadlines: Deadlines,
    /// The socket may have more to read. Edge-triggered: only a short read clears this.
    readable: bool,
    /// The number of this connection's jobs that are queued or running.
    in_flight: usize,
    /// The current frame length limit, which is small until the hello is answered.
    frame_limit: usize,
    /// The client has shut down its write side; data sent earlier may still be unread.
    read_closed: bool,
    /// The end of the stream has been read.
    eof: bool,
    /// The engine has refused a request and closes the connection after that reply.
    close_after_reply: bool,
    /// When the unread bytes arrived.
    arrived_at: Duration,
    /// Set if the peer may not connect. The first request gets this reply, and then the connection
    /// is closed.
    rejected: Option<Refusal>,
}

impl Connection {
    /// Maximum reads per turn. Bounds the time spent on a peer that sends byte by byte.
    const MAX_READS_PER_TURN: usize = 4;
    /// If more bytes of replies than this are unsent, no request is read.
    const MAX_UNSENT: usize = 256 * 1024;

    /// Creates a connection that was accepted at `now`.
    pub(crate) fn new(
        id: ConnectionId,
        stream: Stream,
        session: keycore_engine::Connection,
        now: Duration,
    ) -> Self {
        Self {
            id,
            stream,
            session,
            inbox: Inbox::default(),
            outbox: Outbox::default(),
            deadlines: Deadlines::new(now),
            readable: true,
            in_flight: 0,
            frame_limit: MAX_HELLO_FRAME,
            read_closed: false,
            eof: false,
            close_after_reply: false,
            arrived_at: now,
            rejected: None,
        }
    }

    /// Answers the first request with `refusal`, whatever it is, and then closes.
    pub(crate) fn with_refusal(self, refusal: Refusal) -> Self {
        Self { rejected: Some(refusal), ..self }
    }

    /// Whether this client may not connect and only gets an error reply.
    pub(crate) fn is_rejected(&self) -> bool {
        self.rejected.is_some()
    }

    pub(crate) fn id(&self) -> ConnectionId {
        self.id
    }

    /// The client group of this connection.
    pub(crate) fn group(&self) -> ClientGroup {
        ClientGroup::from_connection(&self.session)
    }

    /// The socket, for registration with the event loop.
    pub(crate) fn source(&mut self) -> &mut dyn Source {
        self.stream.source()
    }

    /// Marks the socket as readable. `read_closed` is set if the peer has shut down writing.
    pub(crate) fn on_readable(&mut self, read_closed: bool) {
        self.readable = true;
        self.read_closed |= read_closed;
    }

    /// Whether replies are waiting for the socket to become writable.
    pub(crate) fn wants_to_write(&self) -> bool {
        self.unsent() > 0
    }

    /// Reads requests and writes replies. Handles at most `max_frames` frames, so that a flooding
    /// client can't starve the other connections.
    pub(crate) fn drive(
        &mut self,
        context: &TurnContext<'_>,
        max_frames: usize,
        now: Now,
    ) -> TurnOutcome {
        let outcome = match self.read_requests(context, max_frames, now) {
            Ok(outcome) => outcome,
            Err(reason) => return TurnOutcome::Close(reason),
        };
        match self.stream.send(&mut self.outbox) {
            Ok(progress) => self.deadlines.on_write(progress, self.unsent(), now.mono),
            Err(error) => return TurnOutcome::Close(error.into()),
        }
        if self.in_flight == 0 && self.unsent() == 0 {
            if self.close_after_reply {
                return TurnOutcome::Close(CloseReason::Refused);
            }
            if context.draining {
                return TurnOutcome::Close(CloseReason::Drained);
            }
            if self.eof && matches!(outcome, TurnOutcome::Idle) {
                return TurnOutcome::Close(CloseReason::ClosedByClient);
            }
        }
        outcome
    }

    /// Runs a job on the event loop, or passes it on if it is too slow for that or needs a device.
    pub(crate) fn run_inline(&mut self, executors: Executors<'_>, request: u32, job: TimedJob) {
        self.in_flight -= 1;
        let TimedJob { job, arrived_at, signing_time } = job;
        let now = executors.clock.now();
        match executors.engine.run_inline(&mut self.session, now, job) {
            Step::Answer(mut answer) => {
                let end = executors.clock.mono();
                let started_at = now.mono.saturating_sub(signing_time);
                RequestTiming::new(arrived_at, started_at, end).write_to(&mut answer, end);
                self.answer(request, &answer, end);
            }
            Step::Job(job) => {
                let job = TimedJob { job, arrived_at, signing_time };
                self.submit(executors, None, request, job, now);
            }
        }
    }

    /// Queues the reply for a job that a worker or a device has completed, or its next step.
    pub(crate) fn on_job_completed(
        &mut self,
        executors: Executors<'_>,
        request: u32,
        result: Result<JobOutcome, Panicked>,
    ) {
        let engine = executors.engine;
        let now = executors.clock.now();
        let answer = match result {
            Ok(JobOutcome::Answered(job)) => return self.run_inline(executors, request, job),
            Ok(JobOutcome::Deferred(job)) => {
                self.in_flight -= 1;
                return self.submit(executors, None, request, job, now);
            }
            Ok(JobOutcome::Expired(refusal)) => engine.refuse(&mut self.session, now, refusal),
            Ok(JobOutcome::Finished(result)) => {
                let (finished, timing) = result.split();
                let mut answer = engine.finish(&mut self.session, finished);
                timing.write_to(&mut answer, now.mono);
                answer
            }
            Err(Panicked) => {
                let refusal = Refusal::new(
                    RefusalCode::Internal,
                    "internal engine error; see the engine's log",
                );
                engine.refuse(&mut self.session, now, refusal)
            }
        };
        self.in_flight -= 1;
        self.answer(request, &answer, now.mono);
    }

    /// Returns the reason to close the connection if one of its deadlines has expired.
    pub(crate) fn expired_deadline(&self, now: Duration) -> Option<CloseReason> {
        self.deadlines.expired_deadline(now)
    }

    /// Whether a deadline is running.
    pub(crate) fn has_deadline(&self) -> bool {
        self.deadlines.is_running()
    }

    /// Returns the socket's error, or [`CloseReason::ClosedByClient`] if the client closed it.
    pub(crate) fn close_reason(&mut self) -> CloseReason {
        match self.stream.take_error() {
            Ok(None) => CloseReason::ClosedByClient,
            Ok(Some(error)) | Err(error) => CloseReason::Socket(error),
        }
    }

    /// Closes the socket and notifies the engine.
    pub(crate) fn close(mut self, engine: &Engine, reason: &CloseReason, now: Now) {
        self.stream.close();
        if !reason.is_by_client() {
            self.session.keep_session_on_close();
        }
        engine.disconnect(self.session, now);
    }

    /// Returns the number of unsent reply bytes. Buffered TLS records count as one byte in total.
    fn unsent(&self) -> usize {
        self.outbox.unsent() + usize::from(self.stream.wants_write())
    }

    fn read_requests(
        &mut self,
        context: &TurnContext<'_>,
        max_frames: usize,
        now: Now,
    ) -> Result<TurnOutcome, CloseReason> {
        let mut frames = 0;
        let mut reads = 0;
        // When work on the next request began.
        let mut started_at = now.mono;
        loop {
            let mut has_full_frame = true;
            while self.may_read(context) {
                if frames == max_frames {
                    return Ok(TurnOutcome::Yield);
                }
                has_full_frame = self.handle_frame(context, now, &mut started_at)?;
                if !has_full_frame {
                    break;
                }
                frames += 1;
            }
            // `may_read` applies backpressure. An event from the socket or a worker triggers the
            // next turn.
            if has_full_frame {
                self.deadlines.on_read_paused();
                return Ok(TurnOutcome::Idle);
            }
            self.deadlines.on_partial_frame(self.inbox.unread().len(), frames > 0, now.mono);
            if self.eof || !self.readable {
                return Ok(TurnOutcome::Idle);
            }
            if reads == Self::MAX_READS_PER_TURN {
                return Ok(TurnOutcome::Yield);
            }
            reads += 1;
            self.arrived_at = context.woken_at;
            match self.stream.receive(&mut self.inbox) {
                Ok((0, _)) => self.eof = true,
                // A short read has emptied the socket (epoll(7)), and the next byte triggers an
                // event. EOF may have been reported by an earlier event, so with `read_closed`,
                // keep reading until it is reached.
                Ok((_, more)) => self.readable = more || self.read_closed,
                Err(error) if error.kind() == ErrorKind::WouldBlock => self.readable = false,
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => return Err(error.into()),
            }
        }
    }

    /// Backpressure: no more requests are read from a client that has too many unanswered ones, or
    /// that doesn't read its replies. So it can't make the engine's buffers grow.
    fn may_read(&self, context: &TurnContext<'_>) -> bool {
        !self.close_after_reply
            && !context.draining
            && self.in_flight < context.max_in_flight
            && self.outbox.unsent() <= Self::MAX_UNSENT
    }

    /// Handles one frame from the inbox. Returns `false` if no frame is complete.
    fn handle_frame(
        &mut self,
        context: &TurnContext<'_>,
        now: Now,
        started_at: &mut Duration,
    ) -> Result<bool, CloseReason> {
        let Some((frame, frame_len)) =
            self.inbox.first(self.frame_limit).map_err(CloseReason::Framing)?
        else {
            return Ok(false);
        };
        let request = frame.id;
        if let Some(refusal) = &self.rejected {
            self.outbox.push(request, &Err(refusal.clone()), None);
            self.deadlines.on_reply_queued(now.mono);
            self.close_after_reply = true;
            self.inbox.consume(frame_len);
            return Ok(true);
        }
        let is_last = self.inbox.unread().len() == frame_len;
        let is_idle = context.is_only_ready_connection
            && is_last
            && self.in_flight == 0
            && context.inline.is_none_or(InlineQueue::is_empty)
            && context.executors.pool.is_idle();
        let load = if is_idle { LoopLoad::Idle } else { LoopLoad::Busy };
        let step = context.executors.engine.begin(&mut self.session, now, frame.body, load);
        self.inbox.consume(frame_len);
        match step {
            Step::Answer(mut answer) => {
                if matches!(answer.result, Ok(Reply::Hello(_))) {
                    self.frame_limit = context.max_frame;
                    self.deadlines.on_hello();
                }
                if answer.is_timed() {
                    // The clock is read once for each request: the end of one is the beginning of
                    // the next.
                    let end = context.executors.clock.mono();
                    RequestTiming::new(self.arrived_at, *started_at, end)
                        .write_to(&mut answer, end);
                    *started_at = end;
                }
                self.answer(request, &answer, now.mono);
            }
            Step::Job(job) => {
                let job = TimedJob::new(job, self.arrived_at);
                match job.job.batch_kind() {
                    Some(BatchKind::P384) => {
                        context.round_signatures.borrow_mut().push(self.task(request, job));
                        self.in_flight += 1;
                    }
                    // It is too slow for the event loop, also in a batch.
                    Some(BatchKind::Rsa3072) => {
                        self.submit(context.executors, None, request, job, now);
                    }
                    Some(BatchKind::Rsa2048) | None => {
                        self.submit(context.executors, context.inline, request, job, now);
                    }
                }
            }
        }
        Ok(true)
    }

    /// Queues a job for its device or the worker pool. A signature goes to `inline`, if set.
    fn submit(
        &mut self,
        executors: Executors<'_>,
        inline: Option<&InlineQueue>,
        request: u32,
        job: TimedJob,
        now: Now,
    ) {
        if job.job.device().is_some() {
            return self.submit_to_device(executors, request, job, now);
        }
        let needs_catch_up = job.job.needs_catch_up();
        let task = self.task(request, job);
        let hanging = executors.pool.refusal(now.mono);
        let is_queued = match inline {
            Some(inline) if task.is_short => inline.push(task),
            _ if hanging.is_some() => false,
            _ if needs_catch_up => executors.pool.submit_catch_up(task).is_ok(),
            _ if task.job.job.handles_credentials() => {
                executors.pool.submit_login(task, now.mono).is_ok()
            }
            _ => executors.pool.submit(task).is_ok(),
        };
        if is_queued {
            self.in_flight += 1;
            return;
        }
        let refusal = hanging.unwrap_or_else(|| {
            Refusal::new(RefusalCode::Overloaded, "too many slow requests are waiting; try again")
        });
        let answer = executors.engine.refuse(&mut self.session, now, refusal);
        self.answer(request, &answer, now.mono);
    }

    fn task(&self, request: u32, job: TimedJob) -> Task<TimedJob> {
        let needs_catch_up = job.job.needs_catch_up();
        Task {
            connection: self.id,
            group: self.group(),
            key: job.job.tls_key(),
            batch: job.job.batch_kind(),
            request,
            heavy: !needs_catch_up && job.job.cost() == Cost::Heavy,
            is_short: !needs_catch_up && job.job.cost() == Cost::Signature,
            job,
        }
    }

    fn submit_to_device(
        &mut self,
        Executors { engine, devices, .. }: Executors<'_>,
        request: u32,
        job: TimedJob,
        now: Now,
    ) {
        match devices.submit(self.id, self.group(), request, job, now.mono) {
            Ok(()) => self.in_flight += 1,
            Err(refusal) => {
                let answer = engine.refuse(&mut self.session, now, refusal);
                self.answer(request, &answer, now.mono);
            }
        }
    }

    fn answer(&mut self, request: u32, answer: &Answer, now: Duration) {
        self.outbox.push(request, &answer.result, answer.position);
        self.deadlines.on_reply_queued(now);
        self.close_after_reply |= answer.close;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Sessions that are bound to their client's lifetime depend on this.
    #[test]
    fn only_closes_caused_by_the_client_are_attributed_to_it() {
        let socket = |kind: ErrorKind| CloseReason::Socket(kind.into());
        for by_client in [
            CloseReason::ClosedByClient,
            socket(ErrorKind::ConnectionReset),
            socket(ErrorKind::BrokenPipe),
            socket(ErrorKind::UnexpectedEof),
        ] {
            assert!(by_client.is_by_client(), "{by_client}");
        }
        for other in [
            CloseReason::Drained,
            CloseReason::WriteTimeout,
            CloseReason::UnfinishedFrame,
            socket(ErrorKind::TimedOut),
            socket(ErrorKind::HostUnreachable),
        ] {
            assert!(!other.is_by_client(), "{other}");
        }
    }
}
