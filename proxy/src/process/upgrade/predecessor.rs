//! The new process's side of the upgrade protocol.

use std::io::{self, IoSliceMut};
use std::mem::MaybeUninit;
use std::net::{TcpListener, UdpSocket};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;

use rustix::net::{RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, recvmsg};

use super::{
    CERTIFICATES, END, FILES, Inherited, LISTENER, OLD_PROCESS, OldProcesses, READY, SERVERS, memfd,
};
use crate::generation::Inventory;
use crate::upstream::SavedServers;

/// The previous process, connected through stdin.
pub(crate) struct Predecessor {
    /// The state of its files.
    pub(crate) inventory: Inventory,
    /// The sockets to its own predecessors, from the oldest.
    older: Vec<UnixStream>,
}

impl Predecessor {
    /// Receives everything that the previous process sends.
    pub(super) fn receive_all() -> io::Result<Inherited> {
        let mut listeners = Vec::new();
        loop {
            match receive()? {
                (LISTENER, Some(socket)) => listeners.push(TcpListener::from(socket)),
                (END, None) => break,
                _ => return Err(io::ErrorKind::InvalidData.into()),
            }
        }
        let retained = memfd::read(receive_file(CERTIFICATES)?)?;
        let mut udp = Vec::new();
        loop {
            match receive()? {
                (socket_set, Some(socket)) => udp.push((socket_set, UdpSocket::from(socket))),
                (END, None) => break,
                _ => return Err(io::ErrorKind::InvalidData.into()),
            }
        }
        let servers = memfd::read(receive_file(SERVERS)?).unwrap_or_else(|error| {
            tracing::warn!(%error, "can't read the health of the upstreams: all start as up");
            SavedServers::default()
        });
        let predecessor =
            Some(Self { inventory: memfd::read(receive_file(FILES)?)?, older: Vec::new() });
        Ok(Inherited { listeners, udp, retained, servers, predecessor })
    }

    pub(super) fn receive_old_processes(&mut self) -> io::Result<()> {
        loop {
            match receive()? {
                (OLD_PROCESS, Some(socket)) => self.older.push(socket.into()),
                (END, None) => return Ok(()),
                _ => return Err(io::ErrorKind::InvalidData.into()),
            }
        }
    }

    /// Notifies the previous process that this one is accepting connections, and adds it to `old`.
    pub(crate) fn ready(mut self, old: &OldProcesses) -> io::Result<()> {
        self.older.push(io::stdin().as_fd().try_clone_to_owned()?.into());
        rustix::io::write(io::stdin(), &[READY])?;
        old.adopt(self.older);
        Ok(())
    }
}

/// Receives the file that is sent with the byte `expected`.
fn receive_file(expected: u8) -> io::Result<OwnedFd> {
    match receive()? {
        (byte, Some(file)) if byte == expected => Ok(file),
        _ => Err(io::ErrorKind::InvalidData.into()),
    }
}

/// Receives one byte and the file descriptor sent with it, if any.
fn receive() -> io::Result<(u8, Option<OwnedFd>)> {
    let mut byte = [0];
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    let received = recvmsg(
        io::stdin(),
        &mut [IoSliceMut::new(&mut byte)],
        &mut control,
        RecvFlags::CMSG_CLOEXEC,
    )?;
    if received.bytes == 0 {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    let descriptor = control.drain().find_map(|message| match message {
        RecvAncillaryMessage::ScmRights(mut descriptors) => descriptors.next(),
        _ => None,
    });
    Ok((byte[0], descriptor))
}
