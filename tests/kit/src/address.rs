//! Reserves loopback ports, and waits until a program listens.

use std::hash::{BuildHasher, RandomState};
use std::io;
use std::net::{SocketAddr, TcpStream, UdpSocket};
use std::ops::Range;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use socket2::{Domain, Socket, Type};

use crate::wait;

/// A generous timeout for operations that take milliseconds on an idle machine.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Ports below Linux's ephemeral range. No `bind` to port 0 and no outgoing connection gets them.
const PORTS: Range<u16> = 20_000..30_000;

/// Reserves a loopback address, for a program that can't report a port that it chose itself.
///
/// The port stays reserved for TCP and UDP until this process exits, so tests that run in parallel
/// never get the same one, not even while a server restarts. The reservation is a bound TCP socket
/// that does not listen. A server with `SO_REUSEADDR` can still listen on its port.
pub fn reserve() -> io::Result<SocketAddr> {
    // A random start avoids the ports to which clients of an earlier test may still connect.
    let start = RandomState::new().hash_one(0) as usize % PORTS.len();
    reserve_first(PORTS.skip(start).chain(PORTS))
}

fn reserve_first(ports: impl Iterator<Item = u16>) -> io::Result<SocketAddr> {
    static RESERVED: Mutex<Vec<Socket>> = Mutex::new(Vec::new());
    for port in ports {
        let address = SocketAddr::from(([127, 0, 0, 1], port));
        let socket = Socket::new(Domain::IPV4, Type::STREAM, None)?;
        match socket.bind(&address.into()).and_then(|()| UdpSocket::bind(address).map(drop)) {
            Err(error) if error.kind() == io::ErrorKind::AddrInUse => continue,
            bound => bound?,
        }
        // Set after binding, which must fail if the port is already reserved.
        socket.set_reuse_address(true)?;
        RESERVED.lock().unwrap_or_else(PoisonError::into_inner).push(socket);
        return Ok(address);
    }
    Err(io::ErrorKind::AddrInUse.into())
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

    #[test]
    fn ports_that_are_reserved_or_used_for_udp_are_skipped() {
        let udp = UdpSocket::bind("127.0.0.1:0").unwrap();
        let taken = [reserve().unwrap().port(), udp.local_addr().unwrap().port()];
        assert!(!taken.contains(&reserve_first(taken.into_iter().chain(PORTS)).unwrap().port()));
    }
}
