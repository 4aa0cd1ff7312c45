//! The new process's side of the upgrade protocol.

use std::io::{self, IoSliceMut};
use std::mem::MaybeUninit;
use std::net::{TcpListener, UdpSocket};
use std::os::fd::OwnedFd;

use rustix::net::{RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, recvmsg};

use super::{CERTIFICATES, END, FILES, LISTENER, READY, SERVERS, memfd};
use crate::certs::retained::RetainedChain;
use crate::generation::Inventory;
use crate::upstream::SavedServers;

/// The previous process, connected through stdin.
pub(crate) struct Predecessor(());

impl Predecessor {
    /// Receives the previous process's listening sockets.
    pub(super) fn receive_listeners() -> io::Result<(Self, Vec<TcpListener>)> {
        let mut listeners = Vec::new();
        loop {
            match receive()? {
                (LISTENER, Some(socket)) => listeners.push(TcpListener::from(socket)),
                (END, None) => return Ok((Self(()), listeners)),
                _ => return Err(io::ErrorKind::InvalidData.into()),
            }
        }
    }

    /// Receives the certificates that the previous process serves instead of those on disk.
    pub(super) fn certificates(&self) -> io::Result<Vec<RetainedChain>> {
        match receive()? {
            (CERTIFICATES, Some(file)) => memfd::read(file),
            _ => Err(io::ErrorKind::InvalidData.into()),
        }
    }

    /// Receives the previous process's HTTP/3 sockets, each with the socket set that it serves.
    pub(super) fn udp_sockets(&self) -> io::Result<Vec<(u8, UdpSocket)>> {
        let mut sockets = Vec::new();
        loop {
            match receive()? {
                (socket_set, Some(socket)) => sockets.push((socket_set, socket.into())),
                (END, None) => return Ok(sockets),
                _ => return Err(io::ErrorKind::InvalidData.into()),
            }
        }
    }

    /// Receives the state of the upstream servers. An upgrade also works without it.
    pub(super) fn servers(&self) -> io::Result<SavedServers> {
        let (SERVERS, Some(file)) = receive()? else {
            return Err(io::ErrorKind::InvalidData.into());
        };
        Ok(memfd::read(file).unwrap_or_else(|error| {
            tracing::warn!(%error, "can't read the health of the upstreams: all start as up");
            SavedServers::default()
        }))
    }

    /// Receives the state of the previous process's files. `None` if it has an unknown format.
    pub(super) fn inventory(&self) -> io::Result<Option<Inventory>> {
        match receive()? {
            (FILES, Some(file)) => Ok(memfd::read(file).ok()),
            _ => Err(io::ErrorKind::InvalidData.into()),
        }
    }

    /// Notifies the previous process that this one is accepting connections.
    pub(crate) fn ready(self) -> io::Result<()> {
        rustix::io::write(io::stdin(), &[READY])?;
        Ok(())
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
