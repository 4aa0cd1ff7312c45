//! Listening sockets.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::path::Path;
use std::time::Duration;

use rustix::fs::{Access, access};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpSocket, TcpStream, UnixListener};
use tokio::time::timeout;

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

/// Checks that a gateway could listen on `address`, or that one does. Changes nothing.
pub(crate) async fn check_address(address: &Address) -> Result<(), ListenError> {
    let result = match address {
        Address::Unix(path) => check_socket_path(path),
        Address::Tcp(socket) => match Listener::open(address) {
            Err(error) if error.kind() == io::ErrorKind::AddrInUse => {
                let probe = timeout(Duration::from_secs(5), is_gateway(*socket)).await;
                if matches!(probe, Ok(Ok(true))) { Ok(()) } else { Err(error) }
            }
            other => other.map(drop),
        },
    };
    result.map_err(|source| ListenError { address: address.clone(), source })
}

fn check_socket_path(path: &Path) -> io::Result<()> {
    std::os::unix::net::SocketAddr::from_pathname(path)?;
    if path.symlink_metadata().is_ok_and(|metadata| !metadata.file_type().is_socket()) {
        return Err(io::Error::other("a file that is not a socket is in the way"));
    }
    Ok(access(path.with_file_name("."), Access::WRITE_OK | Access::EXEC_OK)?)
}

/// Whether the server at this address has a health endpoint, as a gateway does.
async fn is_gateway(address: std::net::SocketAddr) -> io::Result<bool> {
    let mut stream = TcpStream::connect(address).await?;
    stream.write_all(b"GET /healthz HTTP/1.0\r\n\r\n").await?;
    let mut status = [0; 12];
    stream.read_exact(&mut status).await?;
    Ok(matches!(&status, b"HTTP/1.0 200" | b"HTTP/1.0 503"))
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
