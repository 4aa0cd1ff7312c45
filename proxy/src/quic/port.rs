//! The UDP sockets of one address.
//!
//! Unlike TCP, UDP has no accepted sockets that can stay with the old process during an upgrade. So
//! an address has [`SOCKET_SETS`] sets of sockets, each with one socket per worker. A process
//! serves one socket set, and its successor the next. The kernel indexes the sockets of an address
//! in bind order, and reindexes them if one is closed, so every process keeps all of them open.

use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::sync::Mutex;

use keycore_sync::lock;
use nix::sys::socket::{setsockopt, sockopt};
use quinn_udp::UdpSocketState;
use socket2::{Domain, Protocol, SockRef, Socket, Type};

use super::ids;

/// How many processes can have connections at a time: one that serves, and three that drain.
pub(crate) const SOCKET_SETS: u8 = 4;

/// The requested size of a socket's send and receive buffers. The kernel caps it at
/// `net.core.wmem_max` and `rmem_max`.
pub(crate) const SOCKET_BUFFER_SIZE: usize = 4 << 20;

/// The sockets of an address, and the socket set that this process serves.
pub(crate) struct Port {
    address: SocketAddr,
    sockets: Vec<UdpSocket>,
    socket_set: u8,
    /// quinn's state for each socket of the set.
    states: Vec<UdpSocketState>,
    /// A duplicate of each socket of the set, for its worker's runtime. They are made in advance,
    /// so that a lack of descriptors fails the reload instead of the worker.
    duplicates: Vec<Mutex<Option<UdpSocket>>>,
}

impl Port {
    /// Binds the sockets for `workers` workers. They receive clients immediately.
    ///
    /// # Errors
    ///
    /// As [`Self::probe`]; and those of `setsockopt(2)` if the kernel can't steer datagrams.
    pub(crate) fn bind(address: SocketAddr, workers: usize) -> io::Result<Self> {
        // With `SO_REUSEPORT` the kernel would let these sockets join those of another proxy.
        Self::probe(address)?;
        let bound = (0..workers * usize::from(SOCKET_SETS)).map(|_| {
            let socket = socket(address)?;
            socket.set_reuse_port(true)?;
            socket.bind(&address.into())?;
            Ok(socket.into())
        });
        let port = Self::from_sockets(address, bound.collect::<io::Result<_>>()?, 0)?;
        port.steer()?;
        Ok(port)
    }

    /// Checks whether an address is free.
    ///
    /// # Errors
    ///
    /// Those of `bind(2)`.
    pub(crate) fn probe(address: SocketAddr) -> io::Result<()> {
        socket(address)?.bind(&address.into())
    }

    /// Takes over the sockets of the previous process, which must be in their original order, and
    /// selects the next socket set. It receives new clients after [`Self::steer`].
    pub(crate) fn inherit(
        address: SocketAddr,
        sockets: Vec<UdpSocket>,
        previous_socket_set: u8,
    ) -> io::Result<Self> {
        if sockets.is_empty() || !sockets.len().is_multiple_of(SOCKET_SETS.into()) {
            return Err(io::ErrorKind::InvalidData.into());
        }
        Self::from_sockets(address, sockets, previous_socket_set.wrapping_add(1) % SOCKET_SETS)
    }

    fn from_sockets(
        address: SocketAddr,
        sockets: Vec<UdpSocket>,
        socket_set: u8,
    ) -> io::Result<Self> {
        let mut port =
            Self { address, sockets, socket_set, states: Vec::new(), duplicates: Vec::new() };
        for slot in 0..port.slots() {
            let socket = &port.sockets[usize::from(port.socket_index(slot))];
            port.duplicates.push(Mutex::new(Some(socket.try_clone()?)));
            port.states.push(UdpSocketState::new(socket.into())?);
            SockRef::from(socket).set_recv_buffer_size(SOCKET_BUFFER_SIZE)?;
            SockRef::from(socket).set_send_buffer_size(SOCKET_BUFFER_SIZE)?;
        }
        Ok(port)
    }

    /// Steers new clients to this process. Existing connections stay with their process.
    pub(crate) fn steer(&self) -> io::Result<()> {
        let total = self.sockets.len() as u16;
        let mut program = ids::steering_program(total, self.socket_index(0), self.slots() as u16);
        let program = libc::sock_fprog { len: program.len() as u16, filter: program.as_mut_ptr() };
        Ok(setsockopt(&self.sockets[0], sockopt::AttachReusePortCbpf, &program)?)
    }

    pub(crate) fn address(&self) -> SocketAddr {
        self.address
    }

    /// The number of sockets per socket set, which is the worker count of the process that bound
    /// them.
    pub(crate) fn slots(&self) -> usize {
        self.sockets.len() / usize::from(SOCKET_SETS)
    }

    /// Returns all sockets, and the number of the set of them that this process uses.
    pub(crate) fn sockets_for_upgrade(&self) -> (&[UdpSocket], u8) {
        (&self.sockets, self.socket_set)
    }

    /// The kernel's index of a socket of this set.
    pub(super) fn socket_index(&self, slot: usize) -> u16 {
        (usize::from(self.socket_set) * self.slots() + slot) as u16
    }

    /// Returns a duplicate of a socket of this set. The first call for a slot can't fail.
    pub(super) fn duplicate(&self, slot: usize) -> io::Result<UdpSocket> {
        let prepared = lock(&self.duplicates[slot]).take();
        prepared.map_or_else(|| self.socket(slot).0.try_clone(), Ok)
    }

    pub(super) fn socket(&self, slot: usize) -> (&UdpSocket, &UdpSocketState) {
        (&self.sockets[usize::from(self.socket_index(slot))], &self.states[slot])
    }
}

fn socket(address: SocketAddr) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(address), Type::DGRAM, Some(Protocol::UDP))?;
    if address.is_ipv6() {
        socket.set_only_v6(true)?;
    }
    Ok(socket)
}

#[cfg(test)]
mod tests {
    use quinn_proto::ConnectionIdGenerator;

    use super::*;

    /// Sends a datagram for `id` from a new port, and returns the number of the socket that has it.
    fn arrives_at(port: &Port, id: &[u8], is_long: bool) -> usize {
        let head: &[u8] = if is_long { &[0xc0, 0, 0, 0, 1, id.len() as u8] } else { &[0x40] };
        let sender = UdpSocket::bind("127.0.0.1:0").unwrap();
        sender.send_to(&[head, id, &[0; 20]].concat(), port.address).unwrap();
        let poll_fd = |socket| rustix::event::PollFd::new(socket, rustix::event::PollFlags::IN);
        let mut poll_fds: Vec<_> = port.sockets.iter().map(poll_fd).collect();
        let limit = rustix::event::Timespec { tv_sec: 20, tv_nsec: 0 };
        assert_eq!(rustix::event::poll(&mut poll_fds, Some(&limit)).unwrap(), 1);
        let index = poll_fds.iter().position(|poll_fd| !poll_fd.revents().is_empty()).unwrap();
        port.sockets[index].recv(&mut [0; 64]).unwrap();
        index
    }

    #[test]
    fn connections_stay_with_their_socket_and_new_clients_go_to_the_newest_socket_set() {
        let [address] = hsm_hosts::address::free();
        let mut port = Port::bind(address, 3).unwrap();
        assert_eq!(Port::bind(address, 3).err().unwrap().kind(), io::ErrorKind::AddrInUse);
        for socket_set in [0, 1, 2, 3, 0] {
            for socket in 0..12 {
                let id = ids::IdGenerator::new(socket).generate_cid();
                assert!(ids::belongs_to(&id, socket));
                assert_eq!(arrives_at(&port, &id, false), usize::from(socket));
                assert_eq!(arrives_at(&port, &id, true), usize::from(socket));
            }
            let mut chosen: Vec<_> =
                (0..9).map(|byte| arrives_at(&port, &[0, 0, 0, byte, 1, 2, 3, 4], true)).collect();
            chosen.sort_unstable();
            chosen.dedup();
            assert_eq!(chosen, [3 * socket_set, 3 * socket_set + 1, 3 * socket_set + 2]);
            let (sockets, socket_set) = port.sockets_for_upgrade();
            let copies = sockets.iter().map(|socket| socket.try_clone().unwrap()).collect();
            port = Port::inherit(address, copies, socket_set).unwrap();
            port.steer().unwrap();
        }
    }
}
