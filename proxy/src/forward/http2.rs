//! Serves HTTP/2 connections, and hibernates them while they are idle.
//!
//! An h2 connection holds 30 KiB of buffers and tables and never releases them. So it is dropped
//! once the client has been idle for a while, and a new one is created when the next frame arrives.
//! The [`replay`] module restores the connection state in the new instance.

pub(super) mod flood;
#[cfg(any(test, feature = "fuzzing"))]
pub(super) mod fuzz;
pub(super) mod hpack;
pub(super) mod inspect;
mod pacer;
pub(super) mod raw_paths;
mod replay;
mod request;
mod send_windows;
mod shared_io;
#[cfg(test)]
mod tests;
mod tracker;
mod unsent;

use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use h2::server::{Builder, Connection, Handshake};
use tokio::io::AsyncWrite;
use tokio::time::Instant;

use super::activity::{Activity, PendingUpload};
use super::drive::ServeError;
use super::metered::{Metered, poll_first_bytes};
use super::priority::SendOrder;
use super::{Client, exchange};
use crate::config::Limits;
use crate::http::http2::{DATA_FRAME_BUDGET, KeepAlive};
use crate::http::http2_frames as frames;
use crate::pace::MIN_CHUNK;
use crate::peers::transport::Transport;
use crate::uploads::stream_window;
use request::NewStream;
use shared_io::SharedIo;
use unsent::UnsentLimit;

/// Starts the streams of all connections of a worker.
pub(super) type StreamPacer = pacer::Pacer<NewStream>;

/// The largest possible window, as in nginx, so that no upload waits for another.
const CONNECTION_WINDOW: u32 = i32::MAX as u32;

/// How many bytes are buffered per stream at most, for a fast client.
const MAX_SEND_BUFFER: usize = 128 * 1024;

/// How many streams a client may open and reset before the proxy has accepted them (CVE-2023-44487,
/// "rapid reset").
const MAX_PENDING_RESETS: usize = 32;

/// How many streams may be reset because of the client's own errors (CVE-2025-8671, "made you
/// reset").
const MAX_ERROR_RESETS: usize = 128;

/// How long a drain accepts streams after its first `GOAWAY`. h2 sends the final one only when the
/// client answers a ping, and an old process must not serve it with outdated rules until then.
const GOAWAY_TIMEOUT: Duration = Duration::from_secs(30);

/// Returns the h2 settings for client connections.
pub(super) fn builder(limits: &Limits) -> Builder {
    let mut builder = Builder::new();
    builder
        .max_concurrent_streams(limits.http2_streams)
        .max_header_list_size(u32::try_from(limits.header_bytes).unwrap_or(u32::MAX))
        .initial_window_size(stream_window())
        .initial_connection_window_size(CONNECTION_WINDOW)
        .data_frame_budget(DATA_FRAME_BUDGET)
        .max_frame_size(frames::MAX_FRAME_SIZE)
        .max_send_buffer_size(MAX_SEND_BUFFER)
        .max_pending_accept_reset_streams(MAX_PENDING_RESETS)
        .max_local_error_reset_streams(Some(MAX_ERROR_RESETS));
    builder
}

/// An HTTP/2 connection. Poll it to completion.
pub(super) struct Http2 {
    client: Rc<Client>,
    io: SharedIo,
    state: State,
    closing: bool,
    /// Set by a drain. See [`GOAWAY_TIMEOUT`].
    refuses_streams_from: Option<Instant>,
    order: SendOrder,
    unsent: UnsentLimit,
}

enum State {
    /// The client's preface has not arrived yet.
    Handshaking(Pin<Box<Handshake<SharedIo>>>),
    Serving(Box<Serving>),
    Hibernating,
    /// The client closed the connection while it was hibernating.
    Closed,
}

struct Serving {
    connection: Connection<SharedIo, Bytes>,
    keep_alive: Option<KeepAlive>,
}

impl Http2 {
    /// Creates a connection from which nothing has been read yet.
    pub(super) fn new(client: Rc<Client>, io: Metered) -> Self {
        let io = SharedIo::new(io);
        let state = State::Handshaking(Box::pin(client.forwarder.http2.handshake(io.clone())));
        Self {
            client,
            io,
            state,
            closing: false,
            refuses_streams_from: None,
            order: SendOrder::default(),
            unsent: UnsentLimit::default(),
        }
    }

    /// Starts a graceful shutdown. The connection must be polled afterwards.
    pub(super) fn close(mut self: Pin<&mut Self>) {
        let Self { client, state, closing, refuses_streams_from, .. } = &mut *self;
        *closing = true;
        if client.activity.is_draining() {
            refuses_streams_from.get_or_insert_with(|| Instant::now() + GOAWAY_TIMEOUT);
        }
        if let State::Serving(serving) = state {
            go_away(&mut serving.connection, &client.activity);
        }
    }

    /// Drops the h2 connection if nothing is in progress. The connection must be polled immediately
    /// before and again afterwards.
    pub(super) fn hibernate(mut self: Pin<&mut Self>) {
        let State::Serving(serving) = &self.state else { return };
        if !self.closing
            && !serving.connection.has_streams()
            && !serving.keep_alive.as_ref().is_some_and(|keep_alive| keep_alive.awaiting_pong)
            && self.client.activity.is_flushed()
            && self.io.prepare_hibernation()
        {
            self.state = State::Hibernating;
            // The link may be slower when the client returns.
            self.unsent.is_fast = false;
            self.order.set_free_credit(MIN_CHUNK);
        }
    }

    fn serve(&mut self, mut connection: Connection<SharedIo, Bytes>) {
        if self.closing {
            go_away(&mut connection, &self.client.activity);
        }
        let interval = self.client.forwarder.timeouts.idle / 2;
        let keep_alive =
            connection.ping_pong().map(|pings| KeepAlive::new(pings, interval, interval));
        self.state = State::Serving(Box::new(Serving { connection, keep_alive }));
    }

    /// Sends what h2 has written, and starts the next turn when little of it is left.
    fn send(&mut self, cx: &mut Context<'_>) -> std::io::Result<()> {
        let is_flushed = self.io.send_frames(cx)?.is_ready();
        // Turns cost system calls, and gain nothing while a fast link accepts everything.
        if self.unsent.is_fast {
            self.unsent.is_fast = is_flushed;
            self.order.set_free_credit(if is_flushed { usize::MAX } else { 0 });
        }
        if is_flushed
            && self.order.needs_turn(cx)
            && let Poll::Ready(quantum) = self.unsent.poll_quantum(cx, self.io.inner().tcp())?
        {
            self.order.start_turn(quantum);
        }
        Ok(())
    }

    fn poll_state(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), ServeError>> {
        loop {
            match &mut self.state {
                State::Handshaking(handshake) => {
                    let connection = ready!(handshake.as_mut().poll(cx))?;
                    self.serve(connection);
                }
                State::Serving(serving) => {
                    let Serving { connection, keep_alive } = &mut **serving;
                    let is_active = || self.io.take_activity() || !needs_ping(&self.client);
                    if let Some(pinging) = keep_alive
                        && pinging.poll_dead(cx, is_active).is_ready()
                    {
                        return Poll::Ready(Err(ServeError::PingTimeout));
                    }
                    let receiver = self.io.receiver();
                    while let Poll::Ready(accepted) = connection.poll_accept(cx) {
                        let Some(accepted) = accepted else { return Poll::Ready(Ok(())) };
                        let (request, mut reply) = accepted?;
                        if self.refuses_streams_from.is_some_and(|time| time <= Instant::now()) {
                            reply.send_reset(h2::Reason::REFUSED_STREAM);
                            continue;
                        }
                        let (head, data) = exchange::split(request);
                        let body = (!data.is_end_stream()).then(|| {
                            let guard = PendingUpload::begin(&self.client.activity);
                            (receiver.body(data, &head.headers), guard)
                        });
                        let client = Rc::clone(&self.client);
                        self.client.forwarder.streams.spawn(NewStream {
                            client,
                            request: (head, body),
                            reply,
                            io: self.io.downgrade(),
                            order: self.order.clone(),
                        });
                    }
                    self.client.activity.set_has_streams(connection.has_streams());
                    receiver.update_charges();
                    ready!(receiver.poll_join());
                }
                State::Hibernating => {
                    if !self.closing {
                        let first = ready!(poll_first_bytes(&mut self.io.inner(), cx))?;
                        if first.is_empty() {
                            self.state = State::Closed;
                            continue;
                        }
                        self.io.inner().unread(first);
                    }
                    let connection = replay::resume(&self.client.forwarder.http2, &self.io);
                    self.serve(connection.ok_or(ServeError::ResumeFailed)?);
                }
                State::Closed => {
                    return Pin::new(&mut *self.io.inner())
                        .poll_shutdown(cx)
                        .map_err(ServeError::from);
                }
            }
        }
    }
}

impl Future for Http2 {
    type Output = Result<(), ServeError>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let mut polled = self.poll_state(cx);
        if polled.is_pending() && self.io.release_end() {
            polled = self.poll_state(cx);
        }
        match self.send(cx) {
            Err(error) if polled.is_pending() => Poll::Ready(Err(error.into())),
            _ => polled,
        }
    }
}

/// Sends `GOAWAY`. An evicted connection has no streams, and can't wait for the round trip of a
/// ping. So it names the last stream at once, as nginx does, and the client repeats later ones.
fn go_away(connection: &mut Connection<SharedIo, Bytes>, activity: &Activity) {
    if activity.is_evicted() {
        connection.abrupt_shutdown(h2::Reason::NO_ERROR);
    } else {
        connection.graceful_shutdown();
    }
}

/// Whether only a ping can show that the client of a request is alive. While a response is being
/// delivered, a ping would wait behind it, and the `stall` timeout applies instead.
fn needs_ping(client: &Client) -> bool {
    let delivery = client.activity.delivery();
    client.activity.idle_since().is_none()
        && delivery.is_complete
        && delivery.last_progress.elapsed() >= client.forwarder.timeouts.idle / 2
}
