//! An established connection and its streams, for the tasks of one worker.

use std::cell::RefCell;
use std::future::poll_fn;
use std::rc::Rc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use quinn_proto::{ConnectionError, Dir, ReadError, StreamId, VarInt, WriteError};
use tokio::time::{Instant, sleep_until};

use super::transport::{NO_ERROR, Transport, WakeEvent};
use super::unread::End;
use crate::uploads::Charge;

/// `H3_REQUEST_CANCELLED`, for a stream that is dropped before it is fully acknowledged.
const CANCELLED: u32 = 0x10c;

/// Why a stream failed.
#[derive(Debug, Clone, thiserror::Error)]
pub(crate) enum StreamError {
    #[error("the client has cancelled the stream")]
    Cancelled,
    #[error(transparent)]
    Connection(#[from] ConnectionError),
}

/// A shared handle to an established connection.
#[derive(Clone)]
pub(crate) struct Connection(Rc<RefCell<Box<Transport>>>);

impl Connection {
    pub(crate) fn new(transport: Box<Transport>) -> Self {
        Self(Rc::new(RefCell::new(transport)))
    }

    /// Sends and receives packets. Ready when the connection has ended, and late packets are no
    /// longer expected.
    pub(crate) fn poll_packets(&self, cx: &mut Context<'_>) -> Poll<()> {
        let mut transport = self.0.borrow_mut();
        if transport.poll_work(cx).is_ready() {
            transport.drive();
            if transport.poll_work(cx).is_ready() {
                // Yield to other tasks.
                transport.registration.wake();
                cx.waker().wake_by_ref();
            }
        }
        if transport.connection.is_drained() { Poll::Ready(()) } else { Poll::Pending }
    }

    /// Counts the unread data that belongs to no upload. Ready if the [cap](Charge) has no room for
    /// it, and the connection must be closed. Call it after [`Self::poll_packets`].
    pub(crate) fn poll_refused(&self, cx: &Context<'_>) -> Poll<()> {
        self.0.borrow_mut().unread.poll_refused(cx)
    }

    /// Waits until late packets of a closed connection are no longer expected (RFC 9000, section
    /// 10.2). If the client has closed it, they need no answer, so only the ids are kept.
    pub(crate) async fn linger(self) {
        let draining = self.0.borrow_mut().take_ids_if_draining();
        let Some((_registration, until)) = draining else {
            self.0.borrow_mut().discard_unread();
            return poll_fn(|cx| self.poll_packets(cx)).await;
        };
        drop(self);
        sleep_until(until.into()).await;
    }

    /// Accepts the next bidirectional stream.
    pub(crate) fn poll_accept_bi(
        &self,
        cx: &Context<'_>,
    ) -> Poll<Result<(SendStream, RecvStream), ConnectionError>> {
        let id = ready!(self.poll_accept(Dir::Bi, cx))?;
        Poll::Ready(Ok((self.send_stream(id), self.recv_stream(id))))
    }

    /// Accepts the next unidirectional stream.
    pub(crate) fn poll_accept_uni(
        &self,
        cx: &Context<'_>,
    ) -> Poll<Result<RecvStream, ConnectionError>> {
        self.poll_accept(Dir::Uni, cx).map_ok(|id| self.recv_stream(id))
    }

    /// Opens a unidirectional stream. Returns `None` if the client's stream limit is reached.
    pub(crate) fn open_uni(&self) -> Option<SendStream> {
        let id = self.0.borrow_mut().connection.streams().open(Dir::Uni)?;
        Some(self.send_stream(id))
    }

    /// Closes the connection with an application error code, unless it is already closed.
    pub(crate) fn close(&self, code: u32, reason: &'static str) {
        self.0.borrow_mut().close(code, reason);
    }

    pub(crate) fn is_open(&self) -> bool {
        self.0.borrow().close_reason.is_none()
    }

    /// Whether the client has closed the connection or vanished. Its streams can still be read.
    pub(crate) fn has_client_left(&self) -> bool {
        self.0.borrow().has_client_left()
    }

    /// How long a client that [has left](Self::has_client_left) stayed after its last byte. Any
    /// client must await its acknowledgement, which may take a second attempt, so that is excluded.
    pub(crate) fn stay(&self) -> Duration {
        self.0.borrow().stay.saturating_sub(2 * self.rtt())
    }

    /// Sends a `PING`, which keeps the connection alive.
    pub(crate) fn ping(&self) {
        let mut transport = self.0.borrow_mut();
        transport.connection.ping();
        transport.registration.wake();
    }

    /// Returns the congestion window, unless stream data is still waiting to be sent.
    pub(crate) fn window_if_drained(&self) -> Option<u64> {
        let transport = self.0.borrow();
        (transport.queued == 0).then(|| transport.connection.congestion_state().window())
    }

    pub(crate) fn rtt(&self) -> Duration {
        self.0.borrow().connection.rtt()
    }

    /// Returns the idle timeout that the client has announced, if it has one.
    pub(crate) fn client_idle_timeout(&self) -> Option<Duration> {
        self.0.borrow().client_idle_timeout()
    }

    fn poll_accept(&self, dir: Dir, cx: &Context<'_>) -> Poll<Result<StreamId, ConnectionError>> {
        self.poll(WakeEvent::Stream(dir), cx, |transport| {
            let id = transport.connection.streams().accept(dir)?;
            transport.unread.stream(id).record_frame();
            Some(Ok(id))
        })
    }

    fn poll_read(
        &self,
        id: StreamId,
        cx: &Context<'_>,
    ) -> Poll<Result<Option<Bytes>, StreamError>> {
        self.poll(WakeEvent::Read(id), cx, |transport| {
            if let Some(unread) = transport.unread.streams.get_mut(&id) {
                match (unread.pop(), unread.end) {
                    (Some(bytes), _) => return Some(Ok(Some(bytes))),
                    (None, Some(End::Finished)) => return Some(Ok(None)),
                    (None, Some(End::Reset)) => return Some(Err(StreamError::Cancelled)),
                    (None, None) => {}
                }
            }
            let mut stream = transport.connection.recv_stream(id);
            // quinn discards a stream once its end has been read.
            let Ok(mut chunks) = stream.read(true) else { return Some(Ok(None)) };
            let read = chunks.next(usize::MAX);
            if chunks.finalize().should_transmit() {
                transport.registration.wake();
            }
            if let Ok(Some(chunk)) = &read {
                transport.unread.stream(id).record_read(chunk.bytes.len());
            }
            match read {
                Ok(chunk) => Some(Ok(chunk.map(|chunk| chunk.bytes))),
                Err(ReadError::Reset(_)) => Some(Err(StreamError::Cancelled)),
                Err(ReadError::Blocked) => None,
            }
        })
    }

    /// Returns the result of `attempt`. If there is none, registers the waker for `wake_event`.
    fn poll<T, E: From<ConnectionError>>(
        &self,
        wake_event: WakeEvent,
        cx: &Context<'_>,
        attempt: impl FnOnce(&mut Transport) -> Option<Result<T, E>>,
    ) -> Poll<Result<T, E>> {
        let mut transport = self.0.borrow_mut();
        if let Some(reason) = &transport.close_reason {
            let closed = Err(reason.clone().into());
            // quinn keeps the data that has arrived, and accepts no more writes.
            let last = if transport.has_client_left() { attempt(&mut transport) } else { None };
            return Poll::Ready(last.unwrap_or(closed));
        }
        attempt(&mut transport).map_or_else(
            || {
                transport.waiting.insert(wake_event, cx.waker().clone());
                Poll::Pending
            },
            Poll::Ready,
        )
    }

    fn send_stream(&self, id: StreamId) -> SendStream {
        SendStream { connection: self.clone(), id, code: CANCELLED }
    }

    fn recv_stream(&self, id: StreamId) -> RecvStream {
        RecvStream { connection: self.clone(), id, code: NO_ERROR }
    }
}

/// The receiving half of a stream. Dropping it sends `STOP_SENDING`.
pub(crate) struct RecvStream {
    connection: Connection,
    id: StreamId,
    code: u32,
}

impl RecvStream {
    /// The next bytes; `None` at the end.
    pub(crate) fn poll_read(
        &mut self,
        cx: &Context<'_>,
    ) -> Poll<Result<Option<Bytes>, StreamError>> {
        self.connection.poll_read(self.id, cx)
    }

    /// Counts the unread bytes in `charge`.
    pub(crate) fn set_charge(&self, charge: &Rc<Charge>) {
        self.connection.0.borrow_mut().unread.stream(self.id).set_charge(charge);
    }

    /// Takes up to `limit` bytes out of quinn as they arrive. A reset makes quinn discard unread
    /// data, even if all of the stream has been acknowledged.
    pub(crate) fn read_ahead(&self, limit: usize) {
        let mut transport = self.connection.0.borrow_mut();
        transport.unread.stream(self.id).read_ahead_limit = limit;
        transport.read_ahead(self.id, limit);
    }

    /// Whether the stream's end arrived before its connection was closed. quinn shows that only to
    /// a reader.
    pub(crate) fn has_arrived(&self) -> bool {
        let mut transport = self.connection.0.borrow_mut();
        if transport.close_reason.is_some() && !transport.has_client_left() {
            return false;
        }
        transport.read_ahead(self.id, usize::MAX);
        transport.unread.stream(self.id).end == Some(End::Finished)
    }

    /// Sets the error code of the `STOP_SENDING` that dropping the stream sends.
    pub(crate) fn set_stop_code(&mut self, code: u32) {
        self.code = code;
    }
}

impl Drop for RecvStream {
    fn drop(&mut self) {
        let mut transport = self.connection.0.borrow_mut();
        transport.waiting.remove(&WakeEvent::Read(self.id));
        transport.unread.streams.remove(&self.id);
        if transport.connection.recv_stream(self.id).stop(VarInt::from_u32(self.code)).is_ok()
            || transport.is_near_stream_limit()
        {
            transport.registration.wake();
        }
    }
}

/// The sending half of a stream. Dropping it resets the stream unless all data was acknowledged.
pub(crate) struct SendStream {
    connection: Connection,
    id: StreamId,
    code: u32,
}

impl SendStream {
    pub(crate) fn id(&self) -> u64 {
        self.id.into()
    }

    /// Writes as much from the front of `parts` as flow control allows, and at least one byte.
    pub(crate) fn poll_write(
        &mut self,
        cx: &Context<'_>,
        parts: &mut [Bytes],
    ) -> Poll<Result<(), StreamError>> {
        self.connection.poll(WakeEvent::Write(self.id), cx, |transport| {
            match transport.connection.send_stream(self.id).write_chunks(parts) {
                Ok(written) => {
                    transport.queued += written.bytes;
                    transport.registration.wake();
                    Some(Ok(()))
                }
                Err(WriteError::Blocked) => None,
                Err(_) => Some(Err(StreamError::Cancelled)),
            }
        })
    }

    /// Sets the priority of its data. Higher values go first, and the default is 0.
    pub(crate) fn set_priority(&mut self, priority: i32) {
        let mut transport = self.connection.0.borrow_mut();
        let _is_closed = transport.connection.send_stream(self.id).set_priority(priority);
    }

    /// Marks the end of the stream.
    pub(crate) fn finish(&mut self) {
        let mut transport = self.connection.0.borrow_mut();
        // If the client has cancelled the stream, `poll_end` reports it.
        let _ = transport.connection.send_stream(self.id).finish();
        transport.registration.wake();
    }

    /// Ready when the client has acknowledged all of a finished stream, or has stopped it.
    pub(crate) fn poll_end(&mut self, cx: &Context<'_>) -> Poll<Result<(), StreamError>> {
        self.connection.poll(WakeEvent::Write(self.id), cx, |transport| {
            match transport.connection.send_stream(self.id).stopped() {
                Ok(stopped) => stopped.map(|_| Err(StreamError::Cancelled)),
                Err(_closed_stream) => Some(Ok(())),
            }
        })
    }

    /// Whether quinn has reported no credit for this stream since a write was blocked.
    pub(crate) fn is_blocked(&self) -> bool {
        self.connection.0.borrow().waiting.contains_key(&WakeEvent::Write(self.id))
    }

    /// When the client last acknowledged data of any stream.
    pub(crate) fn connection_progress(&self) -> Option<Instant> {
        self.connection.0.borrow().progress.last
    }

    /// The most that can be in transit to the client, in bytes.
    pub(crate) fn congestion_window(&self) -> u64 {
        self.connection.0.borrow().connection.congestion_state().window()
    }

    /// Sets the error code of the reset that dropping the stream sends.
    pub(crate) fn set_reset_code(&mut self, code: u32) {
        self.code = code;
    }
}

impl Drop for SendStream {
    fn drop(&mut self) {
        let mut transport = self.connection.0.borrow_mut();
        transport.waiting.remove(&WakeEvent::Write(self.id));
        if transport.close_reason.is_none()
            && transport.connection.send_stream(self.id).reset(VarInt::from_u32(self.code)).is_ok()
        {
            // quinn has discarded an unknown part of it.
            transport.queued = 0;
            transport.registration.wake();
        }
    }
}
