//! Copies opaque bytes between a client and a server.
//!
//! All connections of a worker read into one buffer. A connection allocates only for the bytes that
//! its receiver does not accept at once, and reads no more until they are sent.

use std::cell::{Cell, RefCell};
use std::future::{Future, poll_fn};
use std::io;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, sleep, sleep_until};

use crate::shutdown::Shutdown;

/// The most that is read at once, and so the most that a direction holds for a slow receiver.
const BUFFER_SIZE: usize = 128 * 1024;

/// The age from which a connection counts as long-lived.
const LONG_LIVED: Duration = Duration::from_secs(30);

thread_local! {
    static BUFFER: RefCell<Box<[u8]>> = RefCell::new(vec![0; BUFFER_SIZE].into());
}

/// How many bytes were sent in each direction.
#[derive(Debug, Default)]
pub(crate) struct Transferred {
    pub(crate) from_client: Cell<u64>,
    pub(crate) to_client: Cell<u64>,
}

/// Time limits of a relayed connection.
pub(crate) struct RelayTimeouts {
    /// How long both sides may be idle.
    pub(crate) idle: Duration,
    /// How long one side may leave its last bytes unread after a write to the other has failed.
    pub(crate) stall: Duration,
    /// How long the connection continues after `shutdown` is requested. Its protocol is unknown, so
    /// the two sides can't be asked to finish.
    pub(crate) drain: Duration,
    pub(crate) shutdown: Shutdown,
}

/// Copies bytes in both directions until both sides have closed. If one side only finishes sending,
/// it still gets the rest from the other. A side is shut down only if the other has ended cleanly.
///
/// # Errors
///
/// The first I/O error; `TimedOut` if a time limit was reached.
pub(crate) async fn relay(
    mut client: impl AsyncRead + AsyncWrite + Unpin,
    mut server: impl AsyncRead + AsyncWrite + Unpin,
    timeouts: RelayTimeouts,
    transferred: &Transferred,
) -> io::Result<()> {
    relay_with(&mut client, &mut server, timeouts, transferred, |_, _| {}).await
}

/// Like [`relay`], and calls `on_long_lived` once if the connection lasts, for work that short
/// connections can skip.
pub(crate) async fn relay_with<C, S>(
    client: &mut C,
    server: &mut S,
    RelayTimeouts { mut idle, stall, drain, shutdown }: RelayTimeouts,
    transferred: &Transferred,
    on_long_lived: impl FnOnce(&mut C, &mut S),
) -> io::Result<()>
where
    C: AsyncRead + AsyncWrite + Unpin,
    S: AsyncRead + AsyncWrite + Unpin,
{
    let mut directions = Directions::default();
    let mut on_long_lived = Some(on_long_lived);
    let mut last_transfer = Instant::now();
    // A transfer does not reset the timer. Instead, the timer is extended when it fires.
    let mut timer = pin!(sleep_until(last_transfer + idle.min(LONG_LIVED)));
    let mut drain_deadline = pin!(async {
        shutdown.requested_in_task().await;
        sleep(drain).await;
    });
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
        if directions.write_error.is_some() && stall < idle {
            idle = stall;
            timer.as_mut().reset(last_transfer + idle);
        }
        while timer.as_mut().poll(cx).is_ready() {
            let deadline = last_transfer + idle;
            if deadline <= Instant::now() {
                return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
            }
            timer.as_mut().reset(deadline);
            if let Some(on_long_lived) = on_long_lived.take() {
                on_long_lived(client, server);
            }
        }
        drain_deadline.as_mut().poll(cx).map(|()| Err(io::ErrorKind::TimedOut.into()))
    })
    .await
}

/// The state of both directions.
#[derive(Default)]
struct Directions {
    from_client: Direction,
    to_client: Direction,
    /// The first error of a write. The other direction continues, because a side may send its last
    /// bytes and close without reading everything.
    write_error: Option<io::Error>,
}

impl Directions {
    fn ended(&self) -> [bool; 2] {
        [&self.from_client, &self.to_client]
            .map(|direction| matches!(direction.state, State::Discarding | State::Ended))
    }

    /// Advances the directions in turn, so that neither can use up the task's budget.
    fn poll(
        &mut self,
        cx: &mut Context<'_>,
        client: &mut (impl AsyncRead + AsyncWrite + Unpin),
        server: &mut (impl AsyncRead + AsyncWrite + Unpin),
        buffer: &mut [u8],
        transferred: &Transferred,
    ) -> Poll<io::Result<()>> {
        let Transferred { from_client, to_client } = transferred;
        let error = &mut self.write_error;
        let mut is_sending = true;
        let mut is_receiving = true;
        while is_sending || is_receiving {
            is_sending = is_sending
                && self
                    .from_client
                    .step(cx, client, server, buffer, from_client, error)?
                    .is_ready();
            is_receiving = is_receiving
                && self.to_client.step(cx, server, client, buffer, to_client, error)?.is_ready();
        }
        if self.ended() != [true; 2] {
            return Poll::Pending;
        }
        Poll::Ready(self.write_error.take().map_or(Ok(()), Err))
    }
}

#[derive(Default)]
struct Direction {
    state: State,
    /// The bytes that were read and not yet written are `backlog[written..]`.
    backlog: Vec<u8>,
    written: usize,
}

#[derive(Default)]
enum State {
    #[default]
    Reading,
    Writing,
    Closing,
    /// The receiver is gone. The sender may not read its last bytes until its own writes succeed.
    Discarding,
    Ended,
}

impl Direction {
    /// Takes one step. Returns `Pending` if it is blocked or has ended, and an error if a read
    /// fails.
    fn step(
        &mut self,
        cx: &mut Context<'_>,
        from: &mut (impl AsyncRead + Unpin),
        to: &mut (impl AsyncWrite + Unpin),
        buffer: &mut [u8],
        transferred: &Cell<u64>,
        write_error: &mut Option<io::Error>,
    ) -> Poll<io::Result<()>> {
        let sent = match self.state {
            State::Reading => {
                let mut buffer = ReadBuf::new(buffer);
                ready!(Pin::new(from).poll_read(cx, &mut buffer))?;
                let mut bytes = buffer.filled();
                if bytes.is_empty() {
                    // A socket reports a reset only once. If a write has got it, reads see a normal
                    // end. But `EPIPE` means that the peer had closed before the reset.
                    let is_clean = write_error
                        .as_ref()
                        .is_none_or(|error| error.kind() == io::ErrorKind::BrokenPipe);
                    self.state = if is_clean { State::Closing } else { State::Ended };
                    return Poll::Ready(Ok(()));
                }
                let sent = poll_send(cx, to, &mut bytes, transferred);
                if sent.is_pending() {
                    *self = Self { state: State::Writing, backlog: bytes.to_vec(), written: 0 };
                }
                ready!(sent)
            }
            State::Writing => {
                let mut bytes = &self.backlog[self.written..];
                let sent = poll_send(cx, to, &mut bytes, transferred);
                self.written = self.backlog.len() - bytes.len();
                let sent = ready!(sent);
                *self = Self::default();
                sent
            }
            State::Closing => {
                // A peer that has closed completely has lost nothing. Otherwise the other
                // direction reports the failure.
                let _ = ready!(Pin::new(to).poll_shutdown(cx));
                self.state = State::Ended;
                Ok(())
            }
            State::Discarding => {
                let mut buffer = ReadBuf::new(buffer);
                ready!(Pin::new(from).poll_read(cx, &mut buffer))?;
                if buffer.filled().is_empty() {
                    self.state = State::Ended;
                }
                Ok(())
            }
            State::Ended => return Poll::Pending,
        };
        if let Err(error) = sent {
            write_error.get_or_insert(error);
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
