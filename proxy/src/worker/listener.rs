//! Opens the listening sockets, and distributes connections among the workers.

use std::io;
use std::net::{SocketAddr, TcpListener};

use socket2::{Domain, Protocol, SockRef, Socket, Type};
use tokio::io::Interest;
use tokio::net::TcpStream;

use crate::pace::limit_unsent;

/// How many connections the kernel completes before the proxy accepts them, except during an
/// [overload](super::backlog).
pub(crate) const BACKLOG: u32 = 4096;

/// Opens a listening socket for each worker on the same address. The kernel distributes connections
/// among them (`SO_REUSEPORT`, see `socket(7)`). The sockets are non-blocking.
///
/// An IPv6 address accepts only IPv6, whatever the system's default is. With port 0, all sockets
/// get the same free port.
///
/// # Errors
///
/// Those of `bind(2)` and `listen(2)`. `AddrInUse` is also returned if another process of this user
/// listens there with `SO_REUSEPORT`, such as a second proxy: the kernel would distribute the
/// clients among both.
pub(crate) fn bind(address: SocketAddr, workers: usize) -> io::Result<Vec<TcpListener>> {
    if address.port() != 0 {
        socket(address)?.bind(&address.into())?;
    }
    bind_shared(address, workers)
}

/// Like [`bind`], but also succeeds beside the sockets that this process has on the address.
pub(crate) fn bind_shared(address: SocketAddr, workers: usize) -> io::Result<Vec<TcpListener>> {
    let first = bind_one(address)?;
    let address = first.local_addr()?;
    let mut listeners = vec![first];
    for _ in 1..workers {
        listeners.push(bind_one(address)?);
    }
    Ok(listeners)
}

/// Opens one listening socket on an IPv6 address that also accepts IPv4.
pub(crate) fn bind_dual_stack(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = socket(address)?;
    socket.set_only_v6(false)?;
    listen(socket, address)
}

/// Checks whether an address is free to listen on. During the check nobody can connect, and a proxy
/// can start there.
///
/// # Errors
///
/// Like [`bind`].
pub(crate) fn probe(address: SocketAddr) -> io::Result<()> {
    socket(address)?.bind(&address.into())
}

/// Extends existing listening sockets of the same address to at least one for each worker. Without
/// any, returns none.
///
/// If the sockets share their port (`SO_REUSEPORT`), like those of another proxy, new ones are
/// opened for the same port. Otherwise, as with a service manager, they are duplicated, and the
/// workers share one queue.
///
/// # Errors
///
/// Those of `bind(2)`, `listen(2)` and `dup(2)`.
pub(crate) fn share(
    mut listeners: Vec<TcpListener>,
    workers: usize,
) -> io::Result<Vec<TcpListener>> {
    let Some(first) = listeners.first() else { return Ok(listeners) };
    let address = first.local_addr()?;
    let shares_port = SockRef::from(first).reuse_port()?;
    listeners.iter().try_for_each(|listener| configure(&SockRef::from(listener)))?;
    let existing = listeners.len();
    for index in existing..workers {
        let listener = if shares_port {
            bind_one(address)?
        } else {
            listeners[index % existing].try_clone()?
        };
        listeners.push(listener);
    }
    Ok(listeners)
}

fn bind_one(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = socket(address)?;
    socket.set_reuse_port(true)?;
    listen(socket, address)
}

fn listen(socket: Socket, address: SocketAddr) -> io::Result<TcpListener> {
    socket.set_nonblocking(true)?;
    configure(&socket)?;
    socket.bind(&address.into())?;
    socket.listen(BACKLOG.cast_signed())?;
    Ok(socket.into())
}

/// Sets the options that accepted connections inherit from the listening socket. With
/// `TCP_NODELAY`, small writes are sent immediately. Setting it for each connection would need
/// another system call.
fn configure(listener: &Socket) -> io::Result<()> {
    limit_unsent(listener);
    listener.set_tcp_nodelay(true)
}

/// Changes the length of a socket's queue, which is given for one worker. Connections that are
/// already in it stay.
pub(super) fn set_backlog(listener: &tokio::net::TcpListener, length: u32, workers: usize) {
    let socket = SockRef::from(listener);
    let length = if socket.reuse_port().unwrap_or(false) {
        length as usize
    } else if length < BACKLOG {
        // The socket is from a service manager, and all workers share it.
        length as usize * workers
    } else {
        // The kernel's maximum is no less than what the service manager has asked for.
        usize::MAX
    };
    if let Err(error) = socket.listen(length.try_into().unwrap_or(i32::MAX)) {
        tracing::warn!(%error, "can't change the backlog of a listening socket");
    }
}

/// Returns how many connections wait in a socket's queue for one worker.
pub(super) fn queued(listener: &tokio::net::TcpListener, workers: usize) -> u32 {
    let queued = tcp_send_queue::accept_queue_length(listener).unwrap_or_default();
    let is_shared = !SockRef::from(listener).reuse_port().unwrap_or(false);
    if is_shared { queued / workers.max(1) as u32 } else { queued }
}

/// Returns the proxy's address on all connections of this socket. `None` if it can differ: the
/// socket listens on all addresses, or accepts connections to any address (`IP_TRANSPARENT`).
pub(crate) fn fixed_local_addr(listener: &tokio::net::TcpListener) -> Option<SocketAddr> {
    let address = listener.local_addr().ok()?;
    let is_transparent = SockRef::from(listener).ip_transparent_v4().unwrap_or(true);
    (!address.ip().is_unspecified() && !is_transparent).then_some(address)
}

/// Accepts a connection, which becomes readable once the client has sent something.
///
/// tokio assumes that a new connection is readable. For a client that has sent nothing yet, that
/// would cost a failed read and the buffers of a handshake. In exchange, bytes that have already
/// arrived wait for the runtime's next poll.
///
/// The runtime must have a single thread. Another one could receive the socket's first event before
/// its readiness is cleared here, and that event would be lost.
pub(super) async fn accept(
    listener: &tokio::net::TcpListener,
) -> io::Result<(TcpStream, SocketAddr)> {
    let (stream, remote) = listener.accept().await?;
    let _cleared =
        stream.try_io::<()>(Interest::READABLE, || Err(io::ErrorKind::WouldBlock.into()));
    Ok((stream, remote))
}

/// Accepts a connection that is already waiting, even if the runtime does not know of it yet.
pub(super) fn try_accept(
    listener: &tokio::net::TcpListener,
) -> io::Result<(TcpStream, SocketAddr)> {
    let (socket, remote) = SockRef::from(listener).accept()?;
    socket.set_nonblocking(true)?;
    Ok((TcpStream::from_std(socket.into())?, remote.as_socket().ok_or(io::ErrorKind::InvalidData)?))
}

fn socket(address: SocketAddr) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, Some(Protocol::TCP))?;
    if address.is_ipv6() {
        socket.set_only_v6(true)?;
    }
    socket.set_reuse_address(true)?;
    Ok(socket)
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::task::{Context, Waker};

    use super::*;

    #[test]
    fn workers_share_one_free_port() {
        for address in ["127.0.0.1:0", "[::1]:0"] {
            let Ok(listeners) = bind(address.parse().unwrap(), 3) else {
                assert!(address.starts_with('['), "only IPv6 may be missing");
                continue;
            };
            let ports: Vec<_> = listeners.iter().map(|l| l.local_addr().unwrap().port()).collect();
            assert_eq!(ports.len(), 3);
            assert!(ports[0] != 0 && ports.iter().all(|&port| port == ports[0]));
        }
    }

    #[tokio::test]
    async fn the_kernel_reports_the_connections_that_wait() {
        let listener = bind_one("127.0.0.1:0".parse().unwrap()).unwrap();
        let listener = tokio::net::TcpListener::from_std(listener).unwrap();
        let address = listener.local_addr().unwrap();
        let _clients = [(); 3].map(|()| std::net::TcpStream::connect(address).unwrap());
        hsm_hosts::wait::eventually("three are queued", || queued(&listener, 2) == 3);
        accept(&listener).await.unwrap();
        assert_eq!(queued(&listener, 2), 2);
    }

    #[test]
    fn existing_listeners_are_extended_to_all_workers() {
        let address = "127.0.0.1:0".parse().unwrap();
        let inherited = share(bind(address, 2).unwrap(), 3).unwrap();
        let activated = share(vec![TcpListener::bind(address).unwrap()], 3).unwrap();
        for listeners in [inherited, activated] {
            let first = listeners[0].local_addr().unwrap();
            assert_eq!(listeners.len(), 3);
            assert!(listeners.iter().all(|listener| listener.local_addr().unwrap() == first));
        }
        assert_eq!(
            share(bind(address, 3).unwrap(), 2).unwrap().len(),
            3,
            "extra listeners stay open, because clients may be queued on them"
        );
        assert!(share(Vec::new(), 2).unwrap().is_empty());
    }

    #[tokio::test]
    async fn the_local_address_is_fixed_unless_unspecified() {
        let listening = |address: &str| {
            bind(address.parse().unwrap(), 1).map(|mut listeners| {
                tokio::net::TcpListener::from_std(listeners.remove(0)).unwrap()
            })
        };
        let loopback = listening("127.0.0.1:0").unwrap();
        assert_eq!(fixed_local_addr(&loopback), loopback.local_addr().ok());
        assert!(fixed_local_addr(&listening("0.0.0.0:0").unwrap()).is_none());
        if let Ok(loopback) = listening("[::1]:0") {
            assert_eq!(fixed_local_addr(&loopback), loopback.local_addr().ok());
        }
    }

    #[tokio::test]
    async fn a_new_connection_is_readable_only_if_it_has_data() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let connect = || std::net::TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let mut late_client = connect();
        let (late, _) = accept(&listener).await.unwrap();
        let mut early_client = connect();
        early_client.write_all(b"hello").unwrap();
        let (early, _) = accept(&listener).await.unwrap();

        early.readable().await.unwrap();
        assert!(late.poll_read_ready(&mut Context::from_waker(Waker::noop())).is_pending());
        late_client.write_all(b"hello").unwrap();
        late.readable().await.unwrap();
    }

    #[test]
    fn accepted_connections_have_nodelay() {
        let address = "127.0.0.1:0".parse().unwrap();
        let ours = bind(address, 1).unwrap();
        let activated = share(vec![TcpListener::bind(address).unwrap()], 2).unwrap();
        for listener in ours.iter().chain(&activated) {
            let _client = std::net::TcpStream::connect(listener.local_addr().unwrap()).unwrap();
            listener.set_nonblocking(false).unwrap();
            assert!(listener.accept().unwrap().0.nodelay().unwrap());
        }
    }

    #[test]
    fn a_port_is_not_shared_with_another_proxy() {
        let listeners = bind("127.0.0.1:0".parse().unwrap(), 2).unwrap();
        let address = listeners[0].local_addr().unwrap();
        assert_eq!(bind(address, 2).unwrap_err().kind(), io::ErrorKind::AddrInUse);
        // Connections of the last proxy that are open, or were just closed, don't block the port.
        let _open = std::net::TcpStream::connect(address).unwrap();
        drop(listeners);
        bind(address, 2).unwrap();
    }
}
