//! Copies opaque bytes between a client and a server.
//!
//! All connections of a worker read into one buffer. A connection allocates only for the bytes that
//! its receiver does not accept at once, and reads no more until they are sent.

mod delivery;
mod ending;

use std::cell::{Cell, RefCell};
use std::future::{Future, poll_fn};
use std::io;
use std::mem;
use std::net::Shutdown;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use rustls::AlertDescription;
use socket2::SockRef;
use tokio::io::{AsyncWrite, ReadBuf};
use tokio::time::{Instant, sleep_until};

use crate::pace::{MIN_CHUNK, Pace, SMALL_CHUNK};
use crate::peers::send_queue::SendQueue;
use crate::peers::transport::{Transport, received_alert};

pub(crate) use delivery::{close_after_delivery, close_one};
use ending::Party;
pub(crate) use ending::{Cause, Ending};

/// The age from which a connection counts as long-lived.
const LONG_LIVED: Duration = Duration::from_secs(30);

thread_local! {
    static BUFFER: RefCell<Vec<u8>> = RefCell::new(vec![0; SMALL_CHUNK]);
}

/// How many bytes were sent in each direction.
#[derive(Debug, Default)]
pub(crate) struct Transferred {
    pub(crate) from_client: Cell<u64>,
    pub(crate) to_client: Cell<u64>,
}

/// The settings of a relayed connection.
pub(crate) struct Relay {
    /// How long both sides may be idle.
    pub(crate) idle: Duration,
    /// Replaces `idle` once the server has closed, or a write has failed.
    pub(crate) stall: Duration,
    /// Whether FIN without `close_notify` is a failure, instead of an end that is passed on.
    pub(crate) requires_close_notify: bool,
    /// Bytes that were read from the server before.
    pub(crate) from_server: Vec<u8>,
}

impl Relay {
    pub(crate) fn new(idle: Duration, stall: Duration) -> Self {
        Self { idle, stall, requires_close_notify: false, from_server: Vec::new() }
    }

    /// Copies bytes in both directions until both sides have closed, one has failed, a time limit
    /// is reached, or `interrupt` completes. If one side only finishes sending, it still gets the
    /// rest from the other. After a failure, the caller should [`close_after_delivery`].
    ///
    /// Calls `on_long_lived` once if the connection lasts, for work that short ones can skip.
    pub(crate) async fn run<C: Transport, S: Transport>(
        self,
        (client, server): (&mut C, &mut S),
        transferred: &Transferred,
        interrupt: impl Future<Output = Cause>,
        on_long_lived: impl FnOnce(&C, &S),
    ) -> Ending {
        let Self { idle, stall, requires_close_notify, from_server } = self;
        let mut directions = Directions {
            from_client: Direction::new(Party::Client, Vec::new()),
            to_client: Direction::new(Party::Server, from_server),
            ends: Ends { requires_close_notify, first: None, write_error: None, reset_by: None },
        };
        let mut on_long_lived = Some(on_long_lived);
        let mut last_transfer = Instant::now();
        // A transfer does not reset the timer. Instead, the timer is extended when it fires.
        let mut timer = pin!(sleep_until(last_transfer + idle.min(LONG_LIVED)));
        let mut interrupt = pin!(interrupt);
        let mut limit = idle;
        let queues = [client.tcp(), server.tcp()].map(SendQueue::new);
        poll_fn(|cx| {
            let total = || transferred.from_client.get() + transferred.to_client.get();
            let before = (total(), directions.ended());
            let polled = BUFFER
                .with_borrow_mut(|buffer| directions.poll(cx, client, server, buffer, transferred));
            if polled.is_ready() {
                return polled;
            }
            if (total(), directions.ended()) != before {
                last_transfer = Instant::now();
            }
            let is_idle = matches!(directions.timeout(), Cause::Idle);
            let previous = mem::replace(&mut limit, if is_idle { idle } else { idle.min(stall) });
            if limit < previous {
                timer.as_mut().reset(last_transfer + limit);
            }
            while timer.as_mut().poll(cx).is_ready() {
                for queue in &queues {
                    last_transfer = queue.last_progress(last_transfer);
                }
                let deadline = last_transfer + limit;
                if deadline <= Instant::now() {
                    return Poll::Ready(Ending::by_proxy(directions.timeout()));
                }
                timer.as_mut().reset(deadline);
                if let Some(on_long_lived) = on_long_lived.take() {
                    on_long_lived(client, server);
                }
            }
            interrupt.as_mut().poll(cx).map(Ending::by_proxy)
        })
        .await
    }
}

/// The state of both directions.
struct Directions {
    from_client: Direction,
    to_client: Direction,
    ends: Ends,
}

/// The end of the connection, as far as it is known.
struct Ends {
    requires_close_notify: bool,
    /// The side that has closed first.
    first: Option<Ending>,
    /// The first error of a write, with its receiver. The other direction continues, because a side
    /// may send its last bytes and close without reading everything.
    write_error: Option<(Party, io::Error)>,
    /// The side whose reset was reported to the write of `close_notify`.
    reset_by: Option<Party>,
}

impl Directions {
    fn ended(&self) -> [bool; 2] {
        [&self.from_client, &self.to_client]
            .map(|direction| matches!(direction.state, State::Discarding | State::Ended))
    }

    /// Returns the timeout that applies now.
    fn timeout(&self) -> Cause {
        match (&self.ends.write_error, &self.from_client.state, &self.to_client.state) {
            (Some(_), ..) => Cause::Stall,
            // A client in a pool would otherwise hold the server's slot until `idle`.
            (None, State::Reading, State::Ended) => Cause::ServerHasClosed,
            (None, ..) => Cause::Idle,
        }
    }

    /// Advances the directions in turn, so that neither can use up the task's budget.
    fn poll(
        &mut self,
        cx: &mut Context<'_>,
        client: &mut impl Transport,
        server: &mut impl Transport,
        buffer: &mut Vec<u8>,
        Transferred { from_client, to_client }: &Transferred,
    ) -> Poll<Ending> {
        let ends = &mut self.ends;
        let mut is_sending = true;
        let mut is_receiving = true;
        while is_sending || is_receiving {
            if is_sending {
                match self.from_client.step(cx, client, server, buffer, from_client, ends) {
                    Poll::Ready(Err(error)) => return Poll::Ready(failure(Party::Client, error)),
                    polled => is_sending = polled.is_ready(),
                }
            }
            if is_receiving {
                match self.to_client.step(cx, server, client, buffer, to_client, ends) {
                    Poll::Ready(Err(error)) => return Poll::Ready(failure(Party::Server, error)),
                    polled => is_receiving = polled.is_ready(),
                }
            }
        }
        if self.ended() != [true; 2] {
            return Poll::Pending;
        }
        let failed = self.ends.write_error.take().map(|(party, error)| failure(party, error));
        failed.or_else(|| self.ends.first.take()).map_or(Poll::Pending, Poll::Ready)
    }
}

fn failure(by: Party, error: io::Error) -> Ending {
    Ending { by, cause: Cause::Failed(error) }
}

impl Ends {
    /// Returns the state that follows a `read` from `sender` without bytes, or its failure.
    fn after_last_read(
        &mut self,
        sender: Party,
        from: &impl Transport,
        read: io::Result<()>,
    ) -> io::Result<State> {
        let truncated = |reason| Err(io::Error::new(io::ErrorKind::UnexpectedEof, reason));
        let lacks_notify = match (read, from.records()) {
            (Ok(()), _) => false,
            (Err(error), Some(records)) if error.kind() == io::ErrorKind::UnexpectedEof => {
                if !records.is_at_boundary() {
                    return truncated("closed within a TLS record");
                } else if self.requires_close_notify {
                    return truncated("closed without close_notify");
                }
                true
            }
            // This is how OpenSSL answers the FIN that was passed on to it.
            (Err(error), _)
                if received_alert(&error) == Some(AlertDescription::DecodeError)
                    && matches!(
                        self.first,
                        Some(Ending { cause: Cause::ClosedWithoutNotify, .. })
                    ) =>
            {
                true
            }
            (Err(error), _) => return Err(error),
        };
        // A socket reports a reset only once. If a write has got it, reads see a normal end. But
        // `EPIPE` means that the peer had closed before the reset, and so does `close_notify`.
        let was_reset =
            self.write_error.as_ref().is_some_and(|it| it.1.kind() != io::ErrorKind::BrokenPipe);
        if was_reset && (lacks_notify || from.records().is_none()) {
            return Ok(State::Ended);
        }
        if lacks_notify && self.reset_by == Some(sender) {
            return Err(io::ErrorKind::ConnectionReset.into());
        }
        let cause = if lacks_notify { Cause::ClosedWithoutNotify } else { Cause::Closed };
        self.first.get_or_insert(Ending { by: sender, cause });
        Ok(State::Closing { lacks_notify })
    }
}

struct Direction {
    sender: Party,
    state: State,
    /// The bytes that were read and not yet written are `backlog[written..]`.
    backlog: Vec<u8>,
    written: usize,
    pace: Pace,
    /// An error that follows the plaintext in rustls's buffer.
    tls_error: Option<io::Error>,
}

enum State {
    Reading,
    Writing,
    Closing {
        lacks_notify: bool,
    },
    /// The receiver is gone. The sender may not read its last bytes until its own writes succeed.
    Discarding,
    Ended,
}

impl Direction {
    fn new(sender: Party, backlog: Vec<u8>) -> Self {
        // An empty backlog may still hold its buffer.
        let (state, backlog) = if backlog.is_empty() {
            (State::Reading, Vec::new())
        } else {
            (State::Writing, backlog)
        };
        Self { sender, state, backlog, written: 0, pace: Pace::default(), tls_error: None }
    }

    /// Reads from the sender. tokio-rustls reports an alert or a damaged record ahead of the intact
    /// ones before it, so that error waits until they are read.
    fn poll_read(
        &mut self,
        cx: &mut Context<'_>,
        from: &mut impl Transport,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.tls_error.is_none() {
            match ready!(Pin::new(&mut *from).poll_read(cx, buffer)) {
                Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                    self.tls_error = Some(error);
                }
                read => return Poll::Ready(read),
            }
        }
        let _ = Pin::new(from).poll_read(cx, buffer);
        Poll::Ready(self.tls_error.take_if(|_| buffer.filled().is_empty()).map_or(Ok(()), Err))
    }

    /// Takes one step. Returns `Pending` if it is blocked or has ended, and an error if a read
    /// fails.
    fn step(
        &mut self,
        cx: &mut Context<'_>,
        from: &mut impl Transport,
        to: &mut impl Transport,
        buffer: &mut Vec<u8>,
        transferred: &Cell<u64>,
        ends: &mut Ends,
    ) -> Poll<io::Result<()>> {
        let receiver = if self.sender == Party::Client { Party::Server } else { Party::Client };
        let sent = match self.state {
            State::Reading => {
                // A client's records are decrypted in place, which takes space for another one.
                let is_small = self.sender == Party::Server && !self.pace.is_fast();
                let len = if is_small { MIN_CHUNK } else { self.pace.chunk_len() };
                buffer.resize(len.max(buffer.len()), 0);
                let mut buffer = ReadBuf::new(&mut buffer[..len]);
                let read = ready!(self.poll_read(cx, from, &mut buffer));
                let mut bytes = buffer.filled();
                if bytes.is_empty() {
                    self.state = ends.after_last_read(self.sender, from, read)?;
                    return Poll::Ready(Ok(()));
                }
                self.pace.record(bytes.len());
                let sent = poll_send(cx, to, &mut bytes, transferred);
                if sent.is_pending() {
                    (self.state, self.backlog) = (State::Writing, bytes.to_vec());
                }
                ready!(sent)
            }
            State::Writing => {
                let mut bytes = &self.backlog[self.written..];
                let sent = poll_send(cx, to, &mut bytes, transferred);
                self.written = self.backlog.len() - bytes.len();
                let sent = ready!(sent);
                (self.state, self.backlog, self.written) = (State::Reading, Vec::new(), 0);
                sent
            }
            State::Closing { lacks_notify } => {
                // A peer that has closed completely has lost nothing. Otherwise the other
                // direction reports the failure.
                let closed = match to.tcp().filter(|_| lacks_notify) {
                    // This bypasses TLS, so that the receiver can see the truncation too.
                    Some(tcp) => SockRef::from(tcp).shutdown(Shutdown::Write),
                    None => ready!(Pin::new(to).poll_shutdown(cx)),
                };
                if closed.is_err_and(|error| error.kind() == io::ErrorKind::ConnectionReset) {
                    ends.reset_by = Some(receiver);
                }
                self.state = State::Ended;
                Ok(())
            }
            State::Discarding => {
                let mut buffer = ReadBuf::new(buffer);
                // The sender may still read after an error, and a write will show if it doesn't.
                let _ = ready!(Pin::new(from).poll_read(cx, &mut buffer));
                if buffer.filled().is_empty() {
                    self.state = State::Ended;
                }
                Ok(())
            }
            State::Ended => return Poll::Pending,
        };
        if let Err(error) = sent {
            ends.write_error.get_or_insert((receiver, error));
            self.state = State::Discarding;
        }
        Poll::Ready(Ok(()))
    }
}

/// Writes and flushes `bytes`, and advances them past what was written.
fn poll_send(
    cx: &mut Context<'_>,
    to: &mut (impl AsyncWrite + Unpin),
    bytes: &mut &[u8],
    transferred: &Cell<u64>,
) -> Poll<io::Result<()>> {
    while !bytes.is_empty() {
        let written = ready!(Pin::new(&mut *to).poll_write(cx, bytes))?;
        if written == 0 {
            return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
        }
        transferred.set(transferred.get() + written as u64);
        *bytes = &bytes[written..];
    }
    Pin::new(to).poll_flush(cx)
}
