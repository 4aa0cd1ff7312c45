//! A worker's UDP socket, and the routing of its datagrams to connections.

use std::cell::{Cell, RefCell};
use std::collections::{HashMap, VecDeque};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use bytes::BytesMut;
use quinn_proto::{ConnectionId, EcnCodepoint, Transmit};

use super::ids::IdGenerator;
use super::port::Port;
use super::presence::Presence;
use crate::metrics::{Metrics, QuicEvent};

/// How many datagrams may be queued for a connection. The limit is low during the handshake, which
/// may be waiting for a signature for a spoofed client. Afterwards it fits a whole read batch.
/// Excess datagrams are dropped, and QUIC retransmits their content.
const MAX_QUEUED_IN_HANDSHAKE: usize = 16;
const MAX_QUEUED: usize = 2048;

/// How many ids are routed to a connection. A client holds at most eight. The others are retired,
/// and stay for a while so that late packets don't cause stateless resets.
const MAX_IDS: usize = 32;

/// A datagram that has arrived.
pub(super) struct Datagram {
    pub(super) remote: SocketAddr,
    pub(super) local: Option<IpAddr>,
    pub(super) ecn: Option<EcnCodepoint>,
    pub(super) bytes: BytesMut,
}

/// State shared by the connections of one socket.
pub(super) struct Socket {
    pub(super) port: Arc<Port>,
    pub(super) slot: usize,
    pub(super) metrics: Arc<Metrics>,
    inboxes: RefCell<HashMap<ConnectionId, Rc<Inbox>>>,
    /// Scratch buffer for outgoing packets. It is never borrowed while a handshake is suspended.
    pub(super) packets: RefCell<Vec<u8>>,
}

impl Socket {
    pub(super) fn new(port: Arc<Port>, slot: usize, metrics: Arc<Metrics>) -> Rc<Self> {
        Rc::new(Self {
            port,
            slot,
            metrics,
            inboxes: RefCell::default(),
            packets: RefCell::default(),
        })
    }

    pub(super) fn has_connections(&self) -> bool {
        !self.inboxes.borrow().is_empty()
    }

    /// Delivers a datagram to the connection with this id. Returns the datagram if there is none.
    pub(super) fn deliver(&self, id: &ConnectionId, datagram: Datagram) -> Option<Datagram> {
        let inboxes = self.inboxes.borrow();
        let Some(inbox) = inboxes.get(id) else { return Some(datagram) };
        if inbox.capacity.get() == MAX_QUEUED_IN_HANDSHAKE {
            inbox.presence.on_datagram();
        }
        let mut waiting = inbox.datagrams.borrow_mut();
        if waiting.len() < inbox.capacity.get() {
            waiting.push_back(datagram);
        } else {
            self.metrics.quic.events.count(QuicEvent::Dropped);
        }
        inbox.wake();
        None
    }

    /// Sends the first `transmit.size` bytes of `packets`. Returns false if the socket would block.
    /// Other errors are treated as packet loss.
    pub(super) fn send(&self, transmit: &Transmit, packets: &[u8]) -> bool {
        let (socket, state) = self.port.socket(self.slot);
        let transmit = quinn_udp::Transmit {
            destination: transmit.destination,
            ecn: transmit.ecn.and_then(|ecn| quinn_udp::EcnCodepoint::from_bits(ecn as u8)),
            contents: &packets[..transmit.size],
            segment_size: transmit.segment_size,
            src_ip: transmit.src_ip,
        };
        let sent = state.try_send(socket.into(), &transmit);
        !sent.is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock)
    }
}

/// A connection's queue of received datagrams.
struct Inbox {
    datagrams: RefCell<VecDeque<Datagram>>,
    capacity: Cell<usize>,
    presence: Presence,
    has_work: Cell<bool>,
    task: Cell<Option<Waker>>,
}

impl Inbox {
    fn wake(&self) {
        self.has_work.set(true);
        if let Some(task) = self.task.take() {
            task.wake();
        }
    }
}

/// A connection's registration with its socket. Datagrams for its ids reach it until this is
/// dropped.
pub(super) struct Registration {
    pub(super) socket: Rc<Socket>,
    inbox: Rc<Inbox>,
    /// The client's initial id. It stays registered, so that late copies of the first packets don't
    /// start a new connection.
    initial_id: Option<ConnectionId>,
    generator: IdGenerator,
    ids: VecDeque<ConnectionId>,
}

impl Registration {
    pub(super) fn new(
        socket: &Rc<Socket>,
        initial_id: ConnectionId,
        generator: IdGenerator,
    ) -> Self {
        let inbox = Rc::new(Inbox {
            datagrams: RefCell::default(),
            capacity: Cell::new(MAX_QUEUED_IN_HANDSHAKE),
            presence: Presence::new(),
            has_work: Cell::new(false),
            task: Cell::new(None),
        });
        socket.inboxes.borrow_mut().insert(initial_id, Rc::clone(&inbox));
        let initial_id = Some(initial_id);
        Self { socket: Rc::clone(socket), inbox, initial_id, generator, ids: VecDeque::new() }
    }

    /// Moves the ids to a new registration, which absorbs their datagrams.
    pub(super) fn take_ids(&mut self) -> Self {
        self.inbox.capacity.set(MAX_QUEUED_IN_HANDSHAKE);
        Self {
            socket: Rc::clone(&self.socket),
            inbox: Rc::clone(&self.inbox),
            initial_id: self.initial_id.take(),
            generator: self.generator.clone(),
            ids: std::mem::take(&mut self.ids),
        }
    }

    pub(super) fn presence(&self) -> Presence {
        self.inbox.presence.clone()
    }

    pub(super) fn on_connected(&self) {
        self.inbox.capacity.set(MAX_QUEUED);
    }

    /// Registers the ids generated since the last call. Above [`MAX_IDS`], each replaces the oldest
    /// retired one.
    pub(super) fn add_new_ids(&mut self, mut is_retired: impl FnMut(&ConnectionId) -> bool) {
        for id in self.generator.take() {
            let mut inboxes = self.socket.inboxes.borrow_mut();
            inboxes.insert(id, Rc::clone(&self.inbox));
            self.ids.push_back(id);
            if self.ids.len() > MAX_IDS
                && let Some(index) = self.ids.iter().position(&mut is_retired)
                && let Some(oldest) = self.ids.remove(index)
            {
                inboxes.remove(&oldest);
            }
        }
    }

    pub(super) fn next_datagram(&self) -> Option<Datagram> {
        let mut datagrams = self.inbox.datagrams.borrow_mut();
        let next = datagrams.pop_front();
        if next.is_none() {
            datagrams.shrink_to(MAX_QUEUED_IN_HANDSHAKE);
        }
        next
    }

    /// Wakes the connection's task, so that it checks for data to send.
    pub(super) fn wake(&self) {
        self.inbox.wake();
    }

    /// Ready if a datagram has arrived or [`Self::wake`] was called since the last time.
    pub(super) fn poll_work(&self, cx: &Context<'_>) -> Poll<()> {
        if self.inbox.has_work.take() {
            return Poll::Ready(());
        }
        self.inbox.task.set(Some(cx.waker().clone()));
        Poll::Pending
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        let mut inboxes = self.socket.inboxes.borrow_mut();
        for id in self.ids.iter().chain(&self.initial_id) {
            inboxes.remove(id);
        }
    }
}
