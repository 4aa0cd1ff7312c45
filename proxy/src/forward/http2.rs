//! A client's HTTP/2 connection, which needs very little memory while the client is silent.
//!
//! The library's connection has 30 KiB of buffers and tables, and gives nothing back. So it is
//! dropped when the client has been silent for a while, and another one is made for the client's
//! next frame. The new one learns what both sides have agreed on by a [rehearsal].

mod agreed;
pub(super) mod flood;
mod frames;
pub(super) mod hpack;
pub(super) mod raw_paths;
mod rehearsal;
mod request;
#[cfg(test)]
mod tests;
pub(super) mod watch;
mod wire;

use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use h2::server::{Builder, Connection, Handshake};
use h2::{Ping, PingPong, Reason};
use tokio::io::AsyncWrite;
use tokio::time::{Instant, Sleep, sleep};

use super::Client;
use super::client_stream::ClientStream;
use super::drive::Ended;
use super::metered::{Metered, poll_first_bytes};
use crate::config::Limits;
use wire::Wire;

/// How many bytes of a request's body a client may send before the upstream has taken them.
const STREAM_WINDOW: u32 = 1 << 20;

/// The same limit for all requests of one connection together.
const CONNECTION_WINDOW: u32 = 2 << 20;

/// How many bytes may wait in each stream for a client that reads slowly.
const SEND_BUFFER: usize = 128 * 1024;

/// How many streams a client may open and reset before the proxy has looked at them
/// (CVE-2023-44487, "rapid reset").
const PENDING_RESETS: usize = 32;

/// How many streams may be reset because of the client's own errors (CVE-2025-8671, "made you
/// reset").
const ERROR_RESETS: usize = 128;

/// The library's settings for all connections.
pub(super) fn builder(limits: &Limits) -> Builder {
    let mut builder = Builder::new();
    builder
        .max_concurrent_streams(limits.http2_streams)
        .max_header_list_size(u32::try_from(limits.header_bytes).unwrap_or(u32::MAX))
        .initial_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .max_frame_size(frames::LARGEST_PAYLOAD)
        .max_send_buffer_size(SEND_BUFFER)
        .max_pending_accept_reset_streams(PENDING_RESETS)
        .max_local_error_reset_streams(Some(ERROR_RESETS));
    builder
}

/// An HTTP/2 connection, which must be polled to its end.
pub(super) struct Http2<IO> {
    client: Rc<Client>,
    wire: Wire<IO>,
    state: State<IO>,
    closing: bool,
}

enum State<IO> {
    /// The client's preface has not arrived yet.
    Beginning(Pin<Box<Handshake<Wire<IO>>>>),
    Serving(Box<Serving<IO>>),
    Resting,
    /// The client has closed a resting connection.
    Left,
}

struct Serving<IO> {
    connection: Connection<Wire<IO>, Bytes>,
    keep_alive: Option<KeepAlive>,
}

impl<IO: ClientStream + 'static> Http2<IO> {
    /// Creates a connection from which nothing has been read yet.
    pub(super) fn new(client: Rc<Client>, io: Metered<IO>) -> Self {
        let wire = Wire::new(io);
        let state = State::Beginning(Box::pin(client.forwarder.http2.handshake(wire.clone())));
        Self { client, wire, state, closing: false }
    }

    /// Accepts no further requests, and ends after the current ones. The connection must be polled
    /// afterwards.
    pub(super) fn close(mut self: Pin<&mut Self>) {
        self.closing = true;
        if let State::Serving(serving) = &mut self.state {
            serving.connection.graceful_shutdown();
        }
    }

    /// Frees the library's memory, unless anything is unfinished. The connection must have been
    /// polled directly before, and must be polled afterwards.
    pub(super) fn rest(mut self: Pin<&mut Self>) {
        let State::Serving(serving) = &self.state else { return };
        if !self.closing
            && !serving.connection.has_streams()
            && !serving.keep_alive.as_ref().is_some_and(|keep_alive| keep_alive.is_asking)
            && self.client.activity.is_flushed()
            && self.wire.settle()
        {
            self.state = State::Resting;
        }
    }

    fn serve(&mut self, mut connection: Connection<Wire<IO>, Bytes>) {
        if self.closing {
            connection.graceful_shutdown();
        }
        let interval = self.client.forwarder.timeouts.idle / 2;
        let keep_alive = connection.ping_pong().map(|pings| KeepAlive::new(pings, interval));
        self.state = State::Serving(Box::new(Serving { connection, keep_alive }));
    }
}

impl<IO: ClientStream + 'static> Future for Http2<IO> {
    type Output = Result<(), Ended>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let this = &mut *self;
        loop {
            match &mut this.state {
                State::Beginning(handshake) => {
                    let connection = ready!(handshake.as_mut().poll(cx))?;
                    this.serve(connection);
                }
                State::Serving(serving) => {
                    let Serving { connection, keep_alive } = &mut **serving;
                    if let Some(pinging) = keep_alive
                        && pinging.poll_dead(cx, &this.wire).is_ready()
                    {
                        *keep_alive = None;
                        connection.abrupt_shutdown(Reason::NO_ERROR);
                    }
                    while let Some(accepted) = ready!(connection.poll_accept(cx)) {
                        let (request, reply) = accepted?;
                        request::spawn(Rc::clone(&this.client), request, reply);
                    }
                    return Poll::Ready(Ok(()));
                }
                State::Resting => {
                    if !this.closing {
                        let first = ready!(poll_first_bytes(&mut this.wire.io(), cx))?;
                        if first.is_empty() {
                            this.state = State::Left;
                            continue;
                        }
                        this.wire.io().unread(first);
                    }
                    let connection = rehearsal::resume(&this.client.forwarder.http2, &this.wire);
                    this.serve(connection.ok_or(Ended::NotResumed)?);
                }
                State::Left => {
                    return Pin::new(&mut *this.wire.io()).poll_shutdown(cx).map_err(Ended::from);
                }
            }
        }
    }
}

/// Finds out by pings that a silent client's machine is gone while its requests go on.
struct KeepAlive {
    pings: PingPong,
    interval: Duration,
    timer: Pin<Box<Sleep>>,
    is_asking: bool,
}

impl KeepAlive {
    fn new(pings: PingPong, interval: Duration) -> Self {
        Self { pings, interval, timer: Box::pin(sleep(interval)), is_asking: false }
    }

    /// Ready when the client has sent nothing for an interval after a ping.
    fn poll_dead<IO>(&mut self, cx: &mut Context<'_>, wire: &Wire<IO>) -> Poll<()> {
        loop {
            if self.is_asking && self.pings.poll_pong(cx).is_ready() {
                self.is_asking = false;
            }
            ready!(self.timer.as_mut().poll(cx));
            if !wire.take_heard() {
                if self.is_asking {
                    return Poll::Ready(());
                }
                self.is_asking = self.pings.send_ping(Ping::opaque()).is_ok();
            }
            self.timer.as_mut().reset(Instant::now() + self.interval);
        }
    }
}
