//! A worker's UDP socket, and the way from there to each connection.

use std::cell::{Cell, RefCell};
use std::collections::{HashMap, VecDeque};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use bytes::BytesMut;
use quinn_proto::{ConnectionId, EcnCodepoint, Transmit};

use super::ids::Issuer;
use super::port::Port;
use crate::metrics::{Metrics, QuicEvent};

/// How many datagrams may wait for a connection. During its handshake it may wait for a signature,
/// and its client may not exist. Afterwards it takes all that one read brings. More are dropped,
/// and QUIC sends their content again.
const WAITING_IN_HANDSHAKE: usize = 16;
const WAITING: usize = 2048;

/// How many of its ids lead to a connection: the newest. A client has eight at most.
const IDS: usize = 32;

/// A datagram that has arrived.
pub(super) struct Datagram {
    pub(super) remote: SocketAddr,
    pub(super) local: Option<IpAddr>,
    pub(super) ecn: Option<EcnCodepoint>,
    pub(super) bytes: BytesMut,
}

/// What the connections of one socket share.
pub(super) struct Socket {
    pub(super) port: Arc<Port>,
    pub(super) slot: usize,
    pub(super) metrics: Arc<Metrics>,
    inboxes: RefCell<HashMap<ConnectionId, Rc<Inbox>>>,
    /// Where packets are put together. It is never held while a handshake is suspended.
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

    /// Gives a datagram to the connection with this id. Returns it if there is none.
    pub(super) fn deliver(&self, id: &ConnectionId, datagram: Datagram) -> Option<Datagram> {
        let inboxes = self.inboxes.borrow();
        let Some(inbox) = inboxes.get(id) else { return Some(datagram) };
        let mut waiting = inbox.datagrams.borrow_mut();
        if waiting.len() < inbox.room.get() {
            waiting.push_back(datagram);
        } else {
            self.metrics.quic.events.count(QuicEvent::Dropped);
        }
        inbox.wake();
        None
    }

    /// Sends the first bytes of `packets`. Returns false if the kernel has no room for them now.
    /// After another error they count as lost on the way.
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

/// Where a connection's datagrams wait for it.
struct Inbox {
    datagrams: RefCell<VecDeque<Datagram>>,
    room: Cell<usize>,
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

/// A connection's place at its socket. Datagrams for its ids reach it until this is dropped.
pub(super) struct Route {
    pub(super) socket: Rc<Socket>,
    inbox: Rc<Inbox>,
    /// The id that the client began with. Late copies of its first packets begin nothing anew.
    first: ConnectionId,
    issuer: Issuer,
    ids: VecDeque<ConnectionId>,
}

impl Route {
    pub(super) fn new(socket: &Rc<Socket>, first: ConnectionId, issuer: Issuer) -> Self {
        let inbox = Rc::new(Inbox {
            datagrams: RefCell::default(),
            room: Cell::new(WAITING_IN_HANDSHAKE),
            has_work: Cell::new(false),
            task: Cell::new(None),
        });
        socket.inboxes.borrow_mut().insert(first, Rc::clone(&inbox));
        Self { socket: Rc::clone(socket), inbox, first, issuer, ids: VecDeque::new() }
    }

    pub(super) fn handshake_is_over(&self) {
        self.inbox.room.set(WAITING);
    }

    /// Lets the ids that were made since the last call lead here.
    pub(super) fn add_new_ids(&mut self) {
        for id in self.issuer.take() {
            let mut inboxes = self.socket.inboxes.borrow_mut();
            inboxes.insert(id, Rc::clone(&self.inbox));
            self.ids.push_back(id);
            if self.ids.len() > IDS
                && let Some(oldest) = self.ids.pop_front()
            {
                inboxes.remove(&oldest);
            }
        }
    }

    pub(super) fn next_datagram(&self) -> Option<Datagram> {
        let mut datagrams = self.inbox.datagrams.borrow_mut();
        let next = datagrams.pop_front();
        if next.is_none() {
            datagrams.shrink_to(WAITING_IN_HANDSHAKE);
        }
        next
    }

    /// Has the connection's task look whether there is something to send.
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

impl Drop for Route {
    fn drop(&mut self) {
        let mut inboxes = self.socket.inboxes.borrow_mut();
        for id in self.ids.iter().chain([&self.first]) {
            inboxes.remove(id);
        }
    }
}
