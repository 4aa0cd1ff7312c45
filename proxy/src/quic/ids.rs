//! The proxy's connection ids, by which the kernel finds a connection's socket wherever the client
//! sends from.
//!
//! An id begins with a word that is [`MARK`] plus the number of the socket. Eight random bytes
//! follow, so an observer can't tell which ids belong to one connection.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use libc::sock_filter;
use quinn_proto::{ConnectionId, ConnectionIdGenerator};

/// Tells these ids from the random ones that clients begin with. It must stay the same in all
/// versions, which share their sockets during an upgrade.
const MARK: u32 = 0x6873_0000;

const LENGTH: usize = 12;

/// The longest id that a packet of version 1 may have (RFC 9000, section 17.2).
const LONGEST: usize = 20;

/// The first bit of a packet with a long header, and where the receiver's id is in each form.
const LONG_HEADER: u8 = 0x80;
const IN_LONG_HEADER: usize = 6;
const IN_SHORT_HEADER: usize = 1;

/// Makes the ids of one connection, and keeps them until they are taken.
#[derive(Clone)]
pub(super) struct Issuer {
    socket: u16,
    issued: Arc<Mutex<Vec<ConnectionId>>>,
}

impl Issuer {
    pub(super) fn new(socket: u16) -> Self {
        Self { socket, issued: Arc::default() }
    }

    /// The ids that were made since the last call.
    pub(super) fn take(&self) -> Vec<ConnectionId> {
        std::mem::take(&mut self.issued.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

impl ConnectionIdGenerator for Issuer {
    fn generate_cid(&mut self) -> ConnectionId {
        let mut id = [0; LENGTH];
        let (word, random) = id.split_at_mut(4);
        word.copy_from_slice(&(MARK + u32::from(self.socket)).to_be_bytes());
        // AWS-LC ends the process rather than fail here.
        let _ = aws_lc_rs::rand::fill(random);
        let id = ConnectionId::new(&id);
        self.issued.lock().unwrap_or_else(PoisonError::into_inner).push(id);
        id
    }

    fn cid_len(&self) -> usize {
        LENGTH
    }

    fn cid_lifetime(&self) -> Option<Duration> {
        None
    }
}

/// The id that a datagram is for.
pub(super) fn receiver(datagram: &[u8]) -> Option<&[u8]> {
    if has_long_header(datagram) {
        let (length, rest) = datagram.get(IN_LONG_HEADER - 1..)?.split_first()?;
        rest.get(..usize::from(*length))
    } else {
        datagram.get(IN_SHORT_HEADER..)?.get(..LENGTH)
    }
}

/// The id as the library has it; `None` if it is too long for this version of QUIC.
pub(super) fn of_version_1(id: &[u8]) -> Option<ConnectionId> {
    (id.len() <= LONGEST).then(|| ConnectionId::new(id))
}

/// Whether the datagram is one of a handshake, or of another version of QUIC.
pub(super) fn has_long_header(datagram: &[u8]) -> bool {
    datagram.first().is_some_and(|first| first & LONG_HEADER != 0)
}

/// Whether the id is one of those of this socket.
pub(super) fn is_of(id: &[u8], socket: u16) -> bool {
    id.starts_with(&(MARK + u32::from(socket)).to_be_bytes())
}

/// A program of classic BPF (`socket(7)`, `SO_ATTACH_REUSEPORT_CBPF`) that chooses one of `all`
/// sockets for a datagram. A client without an id of the proxy gets one of `count` from `first` on.
pub(super) fn steering(all: u16, first: u16, count: u16) -> [sock_filter; 11] {
    use libc::{
        BPF_A, BPF_ABS, BPF_ADD, BPF_ALU, BPF_B, BPF_JA, BPF_JGE, BPF_JMP, BPF_JSET, BPF_LD,
        BPF_MOD, BPF_RET, BPF_SUB, BPF_W,
    };
    let jump = |code: u32, k, jt, jf| sock_filter { code: code as u16, jt, jf, k };
    let step = |code, k| jump(code, k, 0, 0);
    [
        step(BPF_LD | BPF_B | BPF_ABS, 0),
        jump(BPF_JMP | BPF_JSET, LONG_HEADER.into(), 0, 2),
        step(BPF_LD | BPF_W | BPF_ABS, IN_LONG_HEADER as u32),
        step(BPF_JMP | BPF_JA, 1),
        step(BPF_LD | BPF_W | BPF_ABS, IN_SHORT_HEADER as u32),
        step(BPF_ALU | BPF_SUB, MARK),
        jump(BPF_JMP | BPF_JGE, all.into(), 1, 0),
        step(BPF_RET | BPF_A, 0),
        step(BPF_ALU | BPF_MOD, count.into()),
        step(BPF_ALU | BPF_ADD, first.into()),
        step(BPF_RET | BPF_A, 0),
    ]
}
