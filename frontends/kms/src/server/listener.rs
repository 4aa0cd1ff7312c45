//! Listening sockets.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;

use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpSocket, UnixListener};

use crate::config::Address;

pub(super) struct Listener {
    socket: Socket,
    address: Address,
}

enum Socket {
    Unix(UnixListener),
    Tcp(TcpListener),
}

impl Listener {
    pub(super) fn bind(address: &Address) -> Result<Self, ListenError> {
        Self::open(address).map_err(|source| ListenError { address: address.clone(), source })
    }

    fn open(address: &Address) -> io::Result<Self> {
        match address {
            Address::Unix(path) => {
                keycore_service::remove_stale_socket(path).map_err(io::Error::other)?;
                let socket = Socket::Unix(UnixListener::bind(path)?);
                fs::set_permissions(path, Permissions::from_mode(0o660))?;
                Ok(Self { socket, address: address.clone() })
            }
            Address::Tcp(requested) => {
                let socket =
                    if requested.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
                socket.set_reuseaddr(true)?;
                // Accepted connections inherit `TCP_NODELAY`.
                socket.set_nodelay(true)?;
                socket.bind(*requested)?;
                let address = Address::Tcp(socket.local_addr()?);
                Ok(Self { socket: Socket::Tcp(socket.listen(4096)?), address })
            }
        }
    }

    /// Returns the bound address, with the actual port if port 0 was configured.
    pub(super) fn address(&self) -> &Address {
        &self.address
    }

    pub(super) async fn accept(&self) -> io::Result<Box<dyn Stream>> {
        Ok(match &self.socket {
            Socket::Unix(socket) => Box::new(socket.accept().await?.0),
            Socket::Tcp(socket) => Box::new(socket.accept().await?.0),
        })
    }
}

pub(super) trait Stream: AsyncRead + AsyncWrite + Unpin {}

impl<T: AsyncRead + AsyncWrite + Unpin> Stream for T {}

#[derive(Debug, thiserror::Error)]
#[error(
    "can't listen on {address}: {source}; the address must be free, and a socket's directory must \
     exist and be writable"
)]
pub(crate) struct ListenError {
    address: Address,
    source: io::Error,
}
