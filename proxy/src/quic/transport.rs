//! Drives the packets and timers of one connection.

use std::any::Any;
use std::collections::BTreeMap;
use std::future::Future;
use std::net::SocketAddr;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use bytes::Bytes;
use quinn_proto::coding::Codec;
use quinn_proto::{
    Connection, ConnectionError, ConnectionHandle, DatagramEvent, Dir, Endpoint, Event,
    StreamEvent, StreamId, Transmit, VarInt,
};
use tokio::time::{Sleep, sleep};

use super::delivery::ConnectionProgress;
use super::ids;
use super::socket::{Datagram, Registration};
use super::unread::{End, Unread};
use crate::boxed;
use crate::metrics::QuicEvent;

/// The maximum number of datagrams per system call with GSO. Their total size must be below 64 KiB.
const MAX_SEGMENTS: usize = 32;

/// The maximum number of sends before yielding to other connections.
const MAX_SENDS_PER_TURN: usize = 8;

/// How long to wait before retrying when the socket's send buffer is full.
const SEND_RETRY_DELAY: Duration = Duration::from_millis(1);

/// How many long-header datagrams are processed after the handshake. quinn does not account for the
/// memory of such packets while it retains the data coalesced with them.
const MAX_LATE_DATAGRAMS: u8 = 32;

/// The id of the transport parameter `max_idle_timeout` (RFC 9000, section 18.2).
const MAX_IDLE_TIMEOUT: u64 = 1;

/// `H3_NO_ERROR` (RFC 9114, section 8.1), used when a stream or connection is simply dropped.
pub(super) const NO_ERROR: u32 = 0x100;

/// A connection and its endpoint: two state machines that no other connection touches.
pub(crate) struct Transport {
    endpoint: Endpoint,
    handle: ConnectionHandle,
    pub(super) connection: Connection,
    pub(super) registration: Registration,
    pub(super) unread: Unread,
    pub(super) progress: ConnectionProgress,
    /// A lower bound of the stream data that quinn has not sent yet, which it does not report.
    /// Whole datagrams are subtracted from what was written.
    pub(super) queued: usize,
    timer: Pin<Box<Sleep>>,
    /// When the timer fires, if it is set.
    armed: Option<Instant>,
    /// Packets that did not fit into the socket's send buffer.
    unsent: Option<Box<(Transmit, Vec<u8>)>>,
    remote: SocketAddr,
    is_connected: bool,
    /// Counts down from [`MAX_LATE_DATAGRAMS`].
    late_datagrams: u8,
    /// When stream data last arrived.
    last_data: Instant,
    /// The time from then to the end of the connection.
    pub(super) stay: Duration,
    pub(super) close_reason: Option<ConnectionError>,
    pub(super) waiting: BTreeMap<WakeEvent, Waker>,
}

/// An event that a task is waiting for.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum WakeEvent {
    Stream(Dir),
    Read(StreamId),
    Write(StreamId),
}

impl Transport {
    pub(super) fn new(
        endpoint: Endpoint,
        handle: ConnectionHandle,
        connection: Connection,
        registration: Registration,
    ) -> Box<Self> {
        boxed::new_with(|| Self {
            endpoint,
            handle,
            remote: connection.remote_address(),
            connection,
            unread: Unread::default(),
            progress: ConnectionProgress::default(),
            registration,
            timer: Box::pin(sleep(Duration::ZERO)),
            queued: 0,
            armed: None,
            unsent: None,
            is_connected: false,
            late_datagrams: MAX_LATE_DATAGRAMS,
            last_data: Instant::now(),
            stay: Duration::ZERO,
            close_reason: None,
            waiting: BTreeMap::new(),
        })
    }

    /// Returns the TLS handshake data once the handshake is complete.
    ///
    /// # Errors
    ///
    /// Why the connection has ended.
    pub(crate) fn handshake(&self) -> Result<Option<Box<dyn Any>>, ConnectionError> {
        match (&self.close_reason, self.is_connected) {
            (_, true) => Ok(self.connection.crypto_session().handshake_data()),
            (Some(reason), false) => Err(reason.clone()),
            (None, false) => Ok(None),
        }
    }

    /// Whether the connection is closed, and its closing period is over.
    pub(crate) fn is_drained(&self) -> bool {
        self.connection.is_drained()
    }

    /// Ready when [`Self::drive`] has something to do.
    pub(crate) fn poll_work(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if self.registration.poll_work(cx).is_ready() {
            return Poll::Ready(());
        }
        let due = match self.unsent {
            Some(_) => Some(Instant::now() + SEND_RETRY_DELAY),
            None => self.connection.poll_timeout(),
        };
        // Most timeouts are postponed repeatedly. Letting the timer fire early is cheaper than
        // resetting it each time.
        if let Some(due) = due.filter(|due| self.armed.is_none_or(|armed| *due < armed)) {
            self.timer.as_mut().reset(due.into());
            self.armed = Some(due);
        }
        if self.armed.is_none() || self.timer.as_mut().poll(cx).is_pending() {
            return Poll::Pending;
        }
        self.armed = None;
        Poll::Ready(())
    }

    /// Processes received datagrams and timeouts, and sends pending packets. During the handshake
    /// this may sign.
    pub(crate) fn drive(&mut self) {
        while let Some(datagram) = self.registration.next_datagram() {
            self.receive(datagram);
        }
        let now = Instant::now();
        self.progress.update(&self.connection.stats(), now.into());
        if self.connection.poll_timeout().is_some_and(|due| due <= now) {
            self.connection.handle_timeout(now);
        }
        while let Some(event) = self.connection.poll_endpoint_events() {
            if let Some(answer) = self.endpoint.handle_event(self.handle, event) {
                self.connection.handle_event(answer);
            }
        }
        self.registration.add_new_ids(|id| ids::is_retired(&mut self.endpoint, self.remote, id));
        self.announce_free_streams();
        let was_connected = self.is_connected;
        self.handle_events();
        if was_connected == self.is_connected {
            self.transmit(now);
            self.handle_events();
        } else {
            // The handshake's last packet waits for the HTTP/3 settings, which saves a datagram.
            self.registration.wake();
        }
        let remote = self.connection.remote_address();
        if std::mem::replace(&mut self.remote, remote) != remote {
            self.registration.socket.metrics.quic.events.count(QuicEvent::Migration);
        }
    }

    /// Whether the client may be waiting for free streams that quinn has not announced. quinn
    /// withholds them until they amount to more than an eighth of the limit.
    pub(super) fn is_near_stream_limit(&mut self) -> bool {
        let limit = self.connection.max_concurrent_streams(Dir::Bi);
        self.connection.streams().remote_open_streams(Dir::Bi) + limit / 8 >= limit
    }

    fn announce_free_streams(&mut self) {
        if self.is_near_stream_limit()
            && let Ok(limit) = VarInt::from_u64(self.connection.max_concurrent_streams(Dir::Bi))
        {
            // Lowering the limit revokes nothing, but makes quinn check its threshold again.
            self.connection.set_max_concurrent_streams(Dir::Bi, VarInt::from_u32(0));
            self.connection.set_max_concurrent_streams(Dir::Bi, limit);
        }
    }

    /// Returns the idle timeout that the client has announced, if it has one.
    pub(super) fn client_idle_timeout(&self) -> Option<Duration> {
        // quinn exposes transport parameters only in their wire format.
        let mut encoded = Vec::new();
        self.connection.crypto_session().transport_parameters().ok()??.write(&mut encoded);
        let varint = |bytes: &mut &[u8]| VarInt::decode(bytes).ok().map(VarInt::into_inner);
        let mut rest = &encoded[..];
        loop {
            let id = varint(&mut rest)?;
            let length = usize::try_from(varint(&mut rest)?).ok()?;
            let mut value = rest.split_off(..length)?;
            if id == MAX_IDLE_TIMEOUT {
                return varint(&mut value).filter(|&millis| millis > 0).map(Duration::from_millis);
            }
        }
    }

    fn receive(&mut self, Datagram { remote, local, ecn, bytes }: Datagram) {
        if self.is_connected && ids::has_long_header(&bytes) {
            let Some(left) = self.late_datagrams.checked_sub(1) else { return };
            self.late_datagrams = left;
        }
        // Another packet would make quinn leave the drained state, and the connection would never
        // end.
        if self.connection.is_drained() {
            return;
        }
        match self.endpoint.handle(Instant::now(), remote, local, ecn, bytes, &mut Vec::new()) {
            Some(DatagramEvent::ConnectionEvent(_, event)) => self.connection.handle_event(event),
            Some(DatagramEvent::NewConnection(first)) => self.endpoint.ignore(first),
            Some(DatagramEvent::Response(_)) | None => {}
        }
    }

    /// If the client has closed the connection, returns its ids and the end of its draining period.
    pub(super) fn take_ids_if_draining(&mut self) -> Option<(Registration, Instant)> {
        let until = self.connection.poll_timeout().filter(|_| self.is_closed_by_client())?;
        Some((self.registration.take_ids(), until))
    }

    /// Takes a stream's data out of quinn, until `limit` bytes are ahead of its reader.
    pub(super) fn read_ahead(&mut self, id: StreamId, limit: usize) {
        let unread = self.unread.stream(id);
        if !unread.has_room(limit) {
            return;
        }
        let mut stream = self.connection.recv_stream(id);
        // quinn discards a stream once its end has been read.
        let Ok(mut chunks) = stream.read(true) else {
            unread.end = Some(End::Finished);
            return;
        };
        unread.read_ahead(&mut chunks, limit);
        if chunks.finalize().should_transmit() {
            self.registration.wake();
        }
    }

    /// Frees the data of a closed connection that nobody can read any more.
    pub(super) fn discard_unread(&mut self) {
        if self.close_reason.is_some() && !self.has_client_left() {
            for id in std::mem::take(&mut self.unread).streams.into_keys() {
                let _is_closed = self.connection.recv_stream(id).stop(VarInt::from_u32(NO_ERROR));
            }
        }
    }

    /// Whether the client has closed the connection or vanished, without violating the protocol.
    pub(super) fn has_client_left(&self) -> bool {
        use ConnectionError::{Reset, TimedOut};
        self.is_closed_by_client() || matches!(self.close_reason, Some(Reset | TimedOut))
    }

    fn is_closed_by_client(&self) -> bool {
        use ConnectionError::{ApplicationClosed, ConnectionClosed};
        matches!(self.close_reason, Some(ApplicationClosed(_) | ConnectionClosed(_)))
    }

    fn transmit(&mut self, now: Instant) {
        // A client's `CONNECTION_CLOSE` needs no answer (RFC 9000, section 10.2.2).
        if self.is_closed_by_client() {
            return;
        }
        let socket = &self.registration.socket;
        self.unsent.take_if(|unsent| socket.send(&unsent.0, &unsent.1));
        if self.unsent.is_some() {
            return;
        }
        let segments = socket.port.socket(socket.slot).1.max_gso_segments().min(MAX_SEGMENTS);
        let packets = &mut *socket.packets.borrow_mut();
        for _ in 0..MAX_SENDS_PER_TURN {
            packets.clear();
            let Some(transmit) = self.connection.poll_transmit(now, segments, packets) else {
                return;
            };
            self.queued = self.queued.saturating_sub(transmit.size);
            if !socket.send(&transmit, packets) {
                self.unsent = Some(Box::new((transmit, packets.clone())));
                return;
            }
        }
        self.registration.wake();
    }

    fn handle_events(&mut self) {
        let mut readable = Vec::new();
        while let Some(event) = self.connection.poll() {
            if let Event::Stream(StreamEvent::Readable { id }) = event
                && readable.last() != Some(&id)
                && self.unread.stream(id).read_ahead_limit > 0
            {
                readable.push(id);
            }
            self.handle_event(event);
        }
        // This must follow the events, which count the frames that it takes.
        for id in readable {
            let limit = self.unread.stream(id).read_ahead_limit;
            self.read_ahead(id, limit);
        }
    }

    fn handle_event(&mut self, event: Event) {
        let wake_event = match event {
            Event::Connected => {
                self.is_connected = true;
                self.registration.socket.metrics.quic.events.count(QuicEvent::Connection);
                return self.registration.on_connected();
            }
            Event::ConnectionLost { reason } => return self.terminate(reason),
            Event::Stream(StreamEvent::Opened { dir }) => WakeEvent::Stream(dir),
            Event::Stream(StreamEvent::Readable { id }) => {
                // quinn reports each frame, except the one that opens a stream.
                self.unread.stream(id).record_frame();
                WakeEvent::Read(id)
            }
            Event::Stream(
                StreamEvent::Writable { id }
                | StreamEvent::Stopped { id, .. }
                | StreamEvent::Finished { id },
            ) => WakeEvent::Write(id),
            _ => return,
        };
        if !matches!(wake_event, WakeEvent::Write(_)) {
            self.last_data = Instant::now();
        }
        if let Some(task) = self.waiting.remove(&wake_event) {
            task.wake();
        }
    }

    /// Closes the connection with an application error code, unless it is already closed.
    pub(crate) fn close(&mut self, code: u32, reason: &'static str) {
        if self.close_reason.is_none() {
            let now = Instant::now();
            self.connection.close(
                now,
                VarInt::from_u32(code),
                Bytes::from_static(reason.as_bytes()),
            );
            self.terminate(ConnectionError::LocallyClosed);
            self.registration.wake();
        }
    }

    fn terminate(&mut self, reason: ConnectionError) {
        self.stay = self.last_data.elapsed();
        self.close_reason.get_or_insert(reason);
        std::mem::take(&mut self.waiting).into_values().for_each(Waker::wake);
    }
}

impl Drop for Transport {
    fn drop(&mut self) {
        // During unwinding, quinn's state may be inconsistent.
        if std::thread::panicking() {
            return;
        }
        // Otherwise the client would wait for its own timeout.
        self.close(NO_ERROR, "");
        self.unsent = None;
        self.transmit(Instant::now());
        let path = self.connection.stats().path;
        self.registration
            .socket
            .metrics
            .quic
            .add_packet_counts(path.sent_packets, path.lost_packets);
    }
}
