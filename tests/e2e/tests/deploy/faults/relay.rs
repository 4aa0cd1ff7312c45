//! A TCP and UDP relay in front of a real peer, which can fail in its place.

use std::io::{ErrorKind, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::sync::{Arc, Condvar, Mutex};
use std::thread;
use std::time::Duration;

use super::rows::Fault;

pub(super) const GARBAGE: &[u8] = b"\x93\xffgarbage \x00\x01 of no format\r\n\r\n\xfe\n";

/// Its threads run until the cell's process exits.
pub(super) struct Relay {
    from: SocketAddr,
    to: SocketAddr,
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    fault: Option<Fault>,
    /// A second handle of the listener and of each connection, to close them.
    listener: Option<TcpListener>,
    streams: Vec<TcpStream>,
}

impl Relay {
    pub(super) fn start(from: SocketAddr, to: SocketAddr) -> Arc<Self> {
        let relay = Arc::new(Self { from, to, state: Mutex::default(), changed: Condvar::new() });
        relay.set(None);
        let socket = UdpSocket::bind(from).unwrap();
        let shared = Arc::clone(&relay);
        thread::spawn(move || shared.relay_datagrams(&socket));
        relay
    }

    /// Starts or ends a fault. Open connections break, unless the peer only hangs.
    pub(super) fn set(self: &Arc<Self>, fault: Option<Fault>) {
        let mut state = self.state.lock().unwrap();
        state.fault = fault;
        self.changed.notify_all();
        if fault.is_some_and(|fault| fault != Fault::Hanging) {
            state.streams.drain(..).for_each(|stream| drop(stream.shutdown(Shutdown::Both)));
        }
        if fault == Some(Fault::Missing) {
            let listener = state.listener.take().unwrap();
            rustix::net::shutdown(listener, rustix::net::Shutdown::Both).unwrap();
        } else if state.listener.is_none() {
            let listener = TcpListener::bind(self.from).unwrap();
            state.listener = Some(listener.try_clone().unwrap());
            let relay = Arc::clone(self);
            thread::spawn(move || {
                for client in listener.incoming().map_while(Result::ok) {
                    let relay = Arc::clone(&relay);
                    thread::spawn(move || relay.relay_stream(&client));
                }
            });
        }
    }

    /// Returns the current fault, after waiting for as long as the peer hangs.
    fn fault(&self) -> Option<Fault> {
        let hangs = |state: &mut State| state.fault == Some(Fault::Hanging);
        self.changed.wait_while(self.state.lock().unwrap(), hangs).unwrap().fault
    }

    fn relay_stream(&self, client: &TcpStream) {
        let Ok(server) = TcpStream::connect(self.to) else { return };
        self.state.lock().unwrap().streams.push(client.try_clone().unwrap());
        thread::scope(|scope| {
            scope.spawn(|| self.copy(client, &server, false));
            self.copy(&server, client, true);
        });
    }

    fn copy(&self, mut from: &TcpStream, mut to: &TcpStream, is_response: bool) {
        let mut buffer = [0; 16384];
        let _ = to.set_nodelay(true);
        while let Ok(length @ 1..) = from.read(&mut buffer) {
            let fault = self.fault().filter(|_| is_response);
            if to.write_all(damaged(&buffer[..length], fault)).is_err() || fault.is_some() {
                break;
            }
        }
        let _ = to.shutdown(Shutdown::Both);
    }

    fn relay_datagrams(&self, socket: &UdpSocket) {
        let mut buffer = [0; 4096];
        loop {
            let (length, client) = match socket.recv_from(&mut buffer) {
                Ok(received) => received,
                Err(error) if error.kind() == ErrorKind::Interrupted => continue,
                Err(error) => panic!("{error}"),
            };
            let fault = self.state.lock().unwrap().fault;
            if matches!(fault, Some(Fault::Missing | Fault::Hanging)) {
                continue;
            }
            let server = UdpSocket::bind("127.0.0.1:0").unwrap();
            server.set_read_timeout(Some(Duration::from_secs(2))).unwrap();
            server.connect(self.to).unwrap();
            let reply = server.send(&buffer[..length]).and_then(|_| server.recv(&mut buffer));
            let _ = socket.send_to(damaged(&buffer[..reply.unwrap_or(length)], fault), client);
        }
    }
}

/// Returns `data` as a fault leaves it.
pub(super) fn damaged(data: &[u8], fault: Option<Fault>) -> &[u8] {
    match fault {
        None => data,
        Some(Fault::Truncated) => &data[..data.len() / 2],
        Some(Fault::Garbage) => GARBAGE,
        Some(_) => &[],
    }
}
