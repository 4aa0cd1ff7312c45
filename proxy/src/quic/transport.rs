//! The packets and timers of one connection.

use std::any::Any;
use std::collections::HashMap;
use std::future::Future;
use std::net::SocketAddr;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use bytes::Bytes;
use quinn_proto::{
    Connection, ConnectionError, ConnectionHandle, DatagramEvent, Dir, Endpoint, Event,
    StreamEvent, StreamId, Transmit, VarInt,
};
use tokio::time::{Sleep, sleep};

use super::ids;
use super::socket::{Datagram, Route};
use crate::metrics::QuicEvent;

/// How many datagrams one system call sends, if the kernel can split them. They must have less than
/// 64 KiB together.
const SEGMENTS: usize = 32;

/// How many system calls send a connection's packets before other connections get their turn.
const SENDS_PER_TURN: usize = 8;

/// How long packets wait that the kernel had no room for.
const FULL_PAUSE: Duration = Duration::from_millis(1);

/// How many datagrams with packets of the handshake are read after it. The library does not count
/// such packets as memory while it keeps the data behind them.
const LATE_DATAGRAMS: u8 = 32;

/// `H3_NO_ERROR` (RFC 9114, section 8.1), for what is dropped without a reason.
pub(super) const NO_ERROR: u32 = 0x100;

/// A connection and its endpoint: two state machines that no other connection touches.
pub(crate) struct Transport {
    endpoint: Endpoint,
    handle: ConnectionHandle,
    pub(super) connection: Connection,
    pub(super) route: Route,
    timer: Pin<Box<Sleep>>,
    /// When the timer fires, if it is set.
    armed: Option<Instant>,
    /// Packets that the kernel had no room for.
    unsent: Option<Box<(Transmit, Vec<u8>)>>,
    remote: SocketAddr,
    is_connected: bool,
    /// What is left of [`LATE_DATAGRAMS`].
    late_datagrams: u8,
    pub(super) lost: Option<ConnectionError>,
    pub(super) waiting: HashMap<Awaited, Waker>,
}

/// What a task may wait for.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Awaited {
    Stream(Dir),
    Read(StreamId),
    Write(StreamId),
}

impl Transport {
    pub(super) fn new(
        endpoint: Endpoint,
        handle: ConnectionHandle,
        connection: Connection,
        route: Route,
    ) -> Box<Self> {
        Box::new(Self {
            endpoint,
            handle,
            remote: connection.remote_address(),
            connection,
            route,
            timer: Box::pin(sleep(Duration::ZERO)),
            armed: None,
            unsent: None,
            is_connected: false,
            late_datagrams: LATE_DATAGRAMS,
            lost: None,
            waiting: HashMap::new(),
        })
    }

    /// What the TLS session tells about the handshake, once that is finished.
    ///
    /// # Errors
    ///
    /// Why the connection has ended.
    pub(crate) fn handshake(&self) -> Result<Option<Box<dyn Any>>, ConnectionError> {
        match (&self.lost, self.is_connected) {
            (_, true) => Ok(self.connection.crypto_session().handshake_data()),
            (Some(reason), false) => Err(reason.clone()),
            (None, false) => Ok(None),
        }
    }

    /// Ready when [`Self::turn`] has something to do.
    pub(crate) fn poll_work(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if self.route.poll_work(cx).is_ready() {
            return Poll::Ready(());
        }
        let due = match self.unsent {
            Some(_) => Some(Instant::now() + FULL_PAUSE),
            None => self.connection.poll_timeout(),
        };
        // Most timers are put off again and again. One that fires early costs less than that.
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

    /// Reads what has arrived, and sends what is due. During the handshake this may sign.
    pub(crate) fn turn(&mut self) {
        while let Some(datagram) = self.route.next_datagram() {
            self.receive(datagram);
        }
        let now = Instant::now();
        if self.connection.poll_timeout().is_some_and(|due| due <= now) {
            self.connection.handle_timeout(now);
        }
        while let Some(event) = self.connection.poll_endpoint_events() {
            if let Some(answer) = self.endpoint.handle_event(self.handle, event) {
                self.connection.handle_event(answer);
            }
        }
        self.route.add_new_ids();
        self.transmit(now);
        while let Some(event) = self.connection.poll() {
            self.announce(event);
        }
        let remote = self.connection.remote_address();
        if std::mem::replace(&mut self.remote, remote) != remote {
            self.route.socket.metrics.quic.events.count(QuicEvent::Migration);
        }
    }

    fn receive(&mut self, Datagram { remote, local, ecn, bytes }: Datagram) {
        if self.is_connected && ids::has_long_header(&bytes) {
            let Some(left) = self.late_datagrams.checked_sub(1) else { return };
            self.late_datagrams = left;
        }
        // The library would leave that state again, and then never end.
        if self.connection.is_drained() {
            return;
        }
        match self.endpoint.handle(Instant::now(), remote, local, ecn, bytes, &mut Vec::new()) {
            Some(DatagramEvent::ConnectionEvent(_, event)) => self.connection.handle_event(event),
            Some(DatagramEvent::NewConnection(first)) => self.endpoint.ignore(first),
            Some(DatagramEvent::Response(_)) | None => {}
        }
    }

    fn transmit(&mut self, now: Instant) {
        let socket = &self.route.socket;
        self.unsent.take_if(|unsent| socket.send(&unsent.0, &unsent.1));
        if self.unsent.is_some() {
            return;
        }
        let segments = socket.port.socket(socket.slot).1.max_gso_segments().min(SEGMENTS);
        let packets = &mut *socket.packets.borrow_mut();
        for _ in 0..SENDS_PER_TURN {
            packets.clear();
            let Some(transmit) = self.connection.poll_transmit(now, segments, packets) else {
                return;
            };
            if !socket.send(&transmit, packets) {
                self.unsent = Some(Box::new((transmit, packets.clone())));
                return;
            }
        }
        self.route.wake();
    }

    fn announce(&mut self, event: Event) {
        let awaited = match event {
            Event::Connected => {
                self.is_connected = true;
                self.route.socket.metrics.quic.events.count(QuicEvent::Connection);
                return self.route.handshake_is_over();
            }
            Event::ConnectionLost { reason } => return self.lose(reason),
            Event::Stream(StreamEvent::Opened { dir }) => Awaited::Stream(dir),
            Event::Stream(StreamEvent::Readable { id }) => Awaited::Read(id),
            Event::Stream(
                StreamEvent::Writable { id }
                | StreamEvent::Stopped { id, .. }
                | StreamEvent::Finished { id },
            ) => Awaited::Write(id),
            _ => return,
        };
        if let Some(task) = self.waiting.remove(&awaited) {
            task.wake();
        }
    }

    /// Ends the connection with one of the application's error codes, unless it has ended.
    pub(crate) fn close(&mut self, code: u32, reason: &'static str) {
        if self.lost.is_none() {
            let now = Instant::now();
            self.connection.close(
                now,
                VarInt::from_u32(code),
                Bytes::from_static(reason.as_bytes()),
            );
            self.lose(ConnectionError::LocallyClosed);
            self.route.wake();
        }
    }

    fn lose(&mut self, reason: ConnectionError) {
        self.lost.get_or_insert(reason);
        self.waiting.drain().for_each(|(_, task)| task.wake());
    }
}

impl Drop for Transport {
    fn drop(&mut self) {
        // While a stack is unwound, the library may be in the middle of a change.
        if std::thread::panicking() {
            return;
        }
        // Otherwise the client would wait for its own timeout.
        self.close(NO_ERROR, "");
        self.unsent = None;
        self.transmit(Instant::now());
        let path = self.connection.stats().path;
        self.route.socket.metrics.quic.ended(path.sent_packets, path.lost_packets);
    }
}
