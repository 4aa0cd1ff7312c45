//! One client: its socket, its buffers and its requests.

use std::io::{self, ErrorKind};
use std::time::Duration;

use keycore_engine::{Answer, Cost, Engine, Job, LoopLoad, Now, Step};
use keycore_wire::frame::{FrameError, MAX_HELLO_FRAME};
use keycore_wire::{Refusal, RefusalCode, Reply};
use mio::event::Source;

use crate::client_group::ClientGroup;
use crate::clock::Clock;
use crate::connection_id::ConnectionId;
use crate::timed_job::{TimeSpent, TimedJob, TimedResult};
use crate::worker_pool::{Panicked, Task, WorkerPool};

mod buffer;
mod deadlines;
mod stream;

use buffer::{Inbox, Outbox};
use deadlines::Deadlines;
pub(crate) use stream::Stream;

/// What the event loop lends to a connection for one turn.
pub(crate) struct Services<'a> {
    /// The rules.
    pub(crate) engine: &'a Engine,
    /// For slow jobs.
    pub(crate) pool: &'a WorkerPool<TimedJob, TimedResult>,
    /// Jobs that one connection may have in the pool.
    pub(crate) max_in_flight: usize,
    /// Longest frame after the hello, in bytes.
    pub(crate) max_frame: usize,
    /// Whether the process is about to end: no more requests are read.
    pub(crate) draining: bool,
    /// No other connection has anything to do.
    pub(crate) alone: bool,
    /// For requests whose reply says how long they took.
    pub(crate) clock: Clock,
    /// When the event loop last woke up. What is read in this turn arrived before that, so it has
    /// been waiting since then.
    pub(crate) woken_at: Duration,
}

/// What to do with a connection after its turn.
#[derive(Debug)]
pub(crate) enum Turn {
    /// Nothing to do until the socket or a worker reports something.
    Idle,
    /// There is more to do, after the other connections have had their turn.
    Again,
    /// The connection is over.
    Close(CloseReason),
}

/// Why a connection is over.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CloseReason {
    #[error("the client closed it")]
    Ended,
    #[error("the engine refused the first request")]
    Refused,
    #[error("the engine is shutting down")]
    Drained,
    #[error(transparent)]
    Framing(FrameError),
    #[error("the socket failed: {0}")]
    Socket(#[from] io::Error),
    #[error("no hello within {} s", Deadlines::HELLO.as_secs())]
    NoHello,
    #[error("a frame was not finished within {} s", Deadlines::FRAME.as_secs())]
    UnfinishedFrame,
    #[error("the client read no reply for {} s", Deadlines::WRITE.as_secs())]
    NotReading,
}

impl CloseReason {
    /// Whether the client has closed the connection, or its process has died. An end that the
    /// network or the engine has caused is neither.
    fn is_by_client(&self) -> bool {
        match self {
            Self::Ended => true,
            Self::Socket(error) => matches!(
                error.kind(),
                ErrorKind::ConnectionReset | ErrorKind::BrokenPipe | ErrorKind::UnexpectedEof
            ),
            _ => false,
        }
    }

    /// Whether the peer broke the protocol, so that the log should say so.
    pub(crate) fn is_misbehaviour(&self) -> bool {
        matches!(self, Self::Framing(_) | Self::NoHello | Self::UnfinishedFrame | Self::NotReading)
    }
}

/// A client's connection. Nothing in it blocks.
pub(crate) struct Connection {
    id: ConnectionId,
    stream: Stream,
    session: keycore_engine::Connection,
    inbox: Inbox,
    outbox: Outbox,
    deadlines: Deadlines,
    /// The socket may have more to read. Edge-triggered: only a short read clears this.
    readable: bool,
    /// Jobs in the pool.
    in_flight: usize,
    /// Longest frame that is accepted now: a small one until the hello is answered.
    frame_limit: usize,
    /// The client has closed its sending side; what it sent before is still to be read.
    closing: bool,
    /// Everything that the client sent is read.
    ended: bool,
    /// The engine has refused a request and closes the connection after that reply.
    refused: bool,
    /// When the unread bytes arrived.
    arrived: Duration,
    /// The peer may not connect: its first request is answered with this, and the connection ends.
    rejected: Option<Refusal>,
}

impl Connection {
    /// Reads in one turn. This bounds the time that a peer takes which sends byte by byte.
    const READS_PER_TURN: usize = 4;
    /// If more bytes of replies than this are unsent, no request is read.
    const MAX_UNSENT: usize = 256 * 1024;

    /// A connection that was accepted at `now`.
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
            closing: false,
            ended: false,
            refused: false,
            arrived: now,
            rejected: None,
        }
    }

    /// Answers the first request with `refusal`, whatever it is, and then closes.
    pub(crate) fn rejected(self, refusal: Refusal) -> Self {
        Self { rejected: Some(refusal), ..self }
    }

    /// Whether this client may not connect. Such a client only gets an error as its answer.
    pub(crate) fn is_rejected(&self) -> bool {
        self.rejected.is_some()
    }

    /// Which one this is.
    pub(crate) fn id(&self) -> ConnectionId {
        self.id
    }

    /// The client group of this connection.
    pub(crate) fn group(&self) -> ClientGroup {
        ClientGroup::of(&self.session)
    }

    /// The socket, for registration with the event loop.
    pub(crate) fn source(&mut self) -> &mut dyn Source {
        self.stream.source()
    }

    /// The socket has more to read; if `closing`, nothing comes after that.
    pub(crate) fn became_readable(&mut self, closing: bool) {
        self.readable = true;
        self.closing |= closing;
    }

    /// Whether replies wait for room in the socket.
    pub(crate) fn wants_to_write(&self) -> bool {
        self.unsent() > 0
    }

    /// Reads requests and writes replies. Takes at most `burst` frames, so that the other
    /// connections are served between the bursts of a flood.
    pub(crate) fn turn(&mut self, services: &Services<'_>, burst: usize, now: Now) -> Turn {
        let turn = match self.take_requests(services, burst, now) {
            Ok(turn) => turn,
            Err(reason) => return Turn::Close(reason),
        };
        match self.stream.send(&mut self.outbox) {
            Ok(progress) => self.deadlines.wrote(progress, self.unsent(), now.mono),
            Err(error) => return Turn::Close(error.into()),
        }
        if self.in_flight == 0 && self.unsent() == 0 {
            if self.refused {
                return Turn::Close(CloseReason::Refused);
            }
            if services.draining {
                return Turn::Close(CloseReason::Drained);
            }
            if self.ended && matches!(turn, Turn::Idle) {
                return Turn::Close(CloseReason::Ended);
            }
        }
        turn
    }

    /// Takes the result of a job that a worker has run for this connection.
    pub(crate) fn take_result(
        &mut self,
        engine: &Engine,
        request: u32,
        result: Result<TimedResult, Panicked>,
        now: Now,
    ) {
        self.in_flight -= 1;
        let answer = match result {
            Ok(result) => {
                let (finished, spent) = result.split();
                let mut answer = engine.finish(&mut self.session, finished);
                spent.note(&mut answer, now.mono);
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
        self.answer(request, &answer, now.mono);
    }

    /// Whether the peer has missed one of its deadlines.
    pub(crate) fn overdue(&self, now: Duration) -> Option<CloseReason> {
        self.deadlines.overdue(now)
    }

    /// Whether a deadline is running.
    pub(crate) fn has_deadline(&self) -> bool {
        self.deadlines.is_running()
    }

    /// Why the socket has failed, or that the client has closed it.
    pub(crate) fn failure(&mut self) -> CloseReason {
        match self.stream.take_error() {
            Ok(None) => CloseReason::Ended,
            Ok(Some(error)) | Err(error) => CloseReason::Socket(error),
        }
    }

    /// Tells the engine that the connection is over; the socket closes.
    pub(crate) fn close(mut self, engine: &Engine, reason: &CloseReason, now: Now) {
        self.stream.close();
        if !reason.is_by_client() {
            self.session.keep_session_on_close();
        }
        engine.disconnect(self.session, now);
    }

    /// Bytes of replies that the peer has not taken. Bytes that TLS has encrypted and not yet
    /// written count as one.
    fn unsent(&self) -> usize {
        self.outbox.unsent() + usize::from(self.stream.wants_write())
    }

    fn take_requests(
        &mut self,
        services: &Services<'_>,
        burst: usize,
        now: Now,
    ) -> Result<Turn, CloseReason> {
        let (mut frames, mut reads) = (0, 0);
        // When work on the next request began.
        let mut begun = now.mono;
        loop {
            let mut complete = true;
            while self.may_read(services) {
                if frames == burst {
                    return Ok(Turn::Again);
                }
                complete = self.take_frame(services, now, &mut begun)?;
                if !complete {
                    break;
                }
                frames += 1;
            }
            // The limits of `may_read` stop the reading: an event of the socket or a worker brings
            // the next turn.
            if complete {
                self.deadlines.paused();
                return Ok(Turn::Idle);
            }
            self.deadlines.waiting_for_rest(self.inbox.unread().len(), frames > 0, now.mono);
            if self.ended || !self.readable {
                return Ok(Turn::Idle);
            }
            if reads == Self::READS_PER_TURN {
                return Ok(Turn::Again);
            }
            reads += 1;
            self.arrived = services.woken_at;
            match self.stream.receive(&mut self.inbox) {
                Ok((0, _)) => self.ended = true,
                // A read that returns less than it had room for has emptied the socket (epoll(7)),
                // and the next byte causes an event. The end of the stream may have been reported
                // with an earlier event, so `closing` means to read on until it is seen.
                Ok((_, more)) => self.readable = more || self.closing,
                Err(error) if error.kind() == ErrorKind::WouldBlock => self.readable = false,
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => return Err(error.into()),
            }
        }
    }

    /// Backpressure: no more requests are read from a client that has too many unanswered ones, or
    /// that doesn't read its replies. So it can't make the engine's buffers grow.
    fn may_read(&self, services: &Services<'_>) -> bool {
        !self.refused
            && !services.draining
            && self.in_flight < services.max_in_flight
            && self.outbox.unsent() <= Self::MAX_UNSENT
    }

    /// Takes one frame from the inbox; `false` if none is complete.
    fn take_frame(
        &mut self,
        services: &Services<'_>,
        now: Now,
        begun: &mut Duration,
    ) -> Result<bool, CloseReason> {
        let Some((frame, took)) =
            self.inbox.first(self.frame_limit).map_err(CloseReason::Framing)?
        else {
            return Ok(false);
        };
        let request = frame.id;
        if let Some(refusal) = &self.rejected {
            self.outbox.push(request, &Err(refusal.clone()));
            self.deadlines.reply_pending(now.mono);
            self.refused = true;
            self.inbox.consume(took);
            return Ok(true);
        }
        let is_last = self.inbox.unread().len() == took;
        let is_idle = services.alone && is_last && self.in_flight == 0 && services.pool.is_idle();
        let loop_load = if is_idle { LoopLoad::Idle } else { LoopLoad::Busy };
        let step = services.engine.begin(&mut self.session, now, frame.body, loop_load);
        self.inbox.consume(took);
        match step {
            Step::Answer(mut answer) => {
                if matches!(answer.result, Ok(Reply::Hello(_))) {
                    self.frame_limit = services.max_frame;
                    self.deadlines.greeted();
                }
                if answer.is_timed() {
                    // The clock is read once for each request: the end of one is the beginning of
                    // the next.
                    let end = services.clock.mono();
                    TimeSpent::until(self.arrived, *begun, end).note(&mut answer, end);
                    *begun = end;
                }
                self.answer(request, &answer, now.mono);
            }
            Step::Job(job) => self.submit(services, request, job, now),
        }
        Ok(true)
    }

    fn submit(&mut self, services: &Services<'_>, request: u32, job: Job, now: Now) {
        let (heavy, brief) = (job.cost() == Cost::Heavy, job.cost() == Cost::Signature);
        let group = self.group();
        let job = TimedJob { job, arrived: self.arrived };
        match services.pool.submit(Task { connection: self.id, group, request, heavy, brief, job })
        {
            Ok(()) => self.in_flight += 1,
            Err(_full) => {
                let refusal = Refusal::new(
                    RefusalCode::Overloaded,
                    "too many slow requests are waiting; try again",
                );
                let answer = services.engine.refuse(&mut self.session, now, refusal);
                self.answer(request, &answer, now.mono);
            }
        }
    }

    fn answer(&mut self, request: u32, answer: &Answer, now: Duration) {
        self.outbox.push(request, &answer.result);
        self.deadlines.reply_pending(now);
        self.refused |= answer.close;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Sessions that end with their clients depend on this.
    #[test]
    fn only_the_client_s_own_end_counts_as_its_end() {
        let socket = |kind: ErrorKind| CloseReason::Socket(kind.into());
        for by_client in [
            CloseReason::Ended,
            socket(ErrorKind::ConnectionReset),
            socket(ErrorKind::BrokenPipe),
            socket(ErrorKind::UnexpectedEof),
        ] {
            assert!(by_client.is_by_client(), "{by_client}");
        }
        for other in [
            CloseReason::Drained,
            CloseReason::NotReading,
            CloseReason::UnfinishedFrame,
            socket(ErrorKind::TimedOut),
            socket(ErrorKind::HostUnreachable),
        ] {
            assert!(!other.is_by_client(), "{other}");
        }
    }
}
