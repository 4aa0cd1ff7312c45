//! Reserves loopback ports, and waits until a program listens.

use std::io;
use std::net::{SocketAddr, TcpStream};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use socket2::{Domain, Socket, Type};

use crate::wait;

/// A generous timeout for operations that take milliseconds on an idle machine.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Reserves a loopback address, for a program that can't report a port that it chose itself.
///
/// The TCP port stays reserved until this process exits, so tests that run in parallel never get
/// the same one, not even while a server restarts. The reservation is a socket that is bound with
/// `SO_REUSEADDR` and does not listen. Linux then gives the port to no `bind` to port 0 and to no
/// outgoing connection, but lets a server with `SO_REUSEADDR` listen on it. The UDP port with the
/// same number is not reserved.
pub fn reserve() -> io::Result<SocketAddr> {
    static RESERVED: Mutex<Vec<Socket>> = Mutex::new(Vec::new());
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None)?;
    socket.bind(&SocketAddr::from(([127, 0, 0, 1], 0)).into())?;
    // Set after binding. Otherwise the kernel may choose a port that is already reserved.
    socket.set_reuse_address(true)?;
    let address = socket.local_addr()?.as_socket().ok_or(io::ErrorKind::AddrNotAvailable)?;
    RESERVED.lock().unwrap_or_else(PoisonError::into_inner).push(socket);
    Ok(address)
}

/// Returns `COUNT` addresses from [`reserve`].
///
/// # Panics
///
/// If no port is free.
pub fn free<const COUNT: usize>() -> [SocketAddr; COUNT] {
    [(); COUNT].map(|()| reserve().expect("a free port"))
}

/// Waits until the program called `name` accepts connections on a port.
///
/// # Panics
///
/// If that takes more than a minute.
#[track_caller]
pub fn await_port(name: &str, address: SocketAddr) {
    wait::until(&format!("{name} listens"), TIMEOUT, || TcpStream::connect(address).ok());
}

/// Waits until the program called `name` accepts connections on a Unix socket.
///
/// # Panics
///
/// If that takes more than a minute.
#[track_caller]
pub fn await_socket(name: &str, path: &Path) {
    wait::until(&format!("{name} listens"), TIMEOUT, || UnixStream::connect(path).ok());
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn a_port_stays_reserved_across_server_restarts() {
        let [address] = free();
        for _restart in 0..2 {
            assert!(TcpStream::connect(address).is_err());
            let server = TcpListener::bind(address).unwrap();
            TcpStream::connect(address).unwrap();
            drop(server);
        }
        // The kernel picks ports at random among some 14,000. Without the reservation, this many
        // attempts would almost surely hit one of the 100.
        let reserved = free::<100>();
        for _ in 0..2000 {
            let other = TcpListener::bind("127.0.0.1:0").unwrap();
            assert!(!reserved.contains(&other.local_addr().unwrap()));
        }
    }
}
