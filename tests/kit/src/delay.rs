//! Relays that add latency between hosts, or to a Unix socket. Not every kernel has netem.

use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, Shutdown, TcpListener, TcpStream};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use socket2::Socket;

use crate::host::Host;

/// Maximum number of chunks queued in one direction of a connection.
const MAX_QUEUED_CHUNKS: usize = 256;

/// A relay between Unix sockets that delays the server's replies. It runs until this process exits.
#[derive(Clone, Debug)]
pub struct DelayRelay {
    micros: Arc<AtomicU64>,
}

impl DelayRelay {
    /// Forwards connections from `listen` to `server`, at first without a delay.
    ///
    /// # Errors
    ///
    /// If `listen` can't be bound.
    pub fn start(listen: &Path, server: &Path) -> io::Result<Self> {
        let listener = UnixListener::bind(listen)?;
        let server = server.to_owned();
        let relay = Self { micros: Arc::default() };
        let handle = relay.clone();
        thread::spawn(move || {
            while let Ok((client, _)) = listener.accept() {
                let _ = relay.connect(client, &server);
            }
        });
        Ok(handle)
    }

    /// Sets the delay of further replies, also on open connections.
    pub fn set_delay(&self, delay: Duration) {
        self.micros.store(delay.as_micros() as u64, Relaxed);
    }

    fn connect(&self, client: UnixStream, server: &Path) -> io::Result<()> {
        let server = UnixStream::connect(server)?;
        let micros = Arc::clone(&self.micros);
        forward(client.try_clone()?.into(), server.try_clone()?.into(), || Duration::ZERO);
        forward(server.into(), client.into(), move || Duration::from_micros(micros.load(Relaxed)));
        Ok(())
    }
}

/// Forwards connections from a port of the host to the same port on its loopback interface, until
/// this process exits. Adds `round_trip` of latency to connections from other hosts.
pub(crate) fn relay(host: &Host, port: u16, round_trip: Duration) {
    let host_address = host.address();
    thread::scope(|scope| {
        scope.spawn(|| {
            // New threads inherit the network namespace.
            host.enter_network();
            let listener = TcpListener::bind((host_address, port)).expect("a port of a new host");
            thread::spawn(move || {
                while let Ok((client, from)) = listener.accept() {
                    let delay =
                        if from.ip() == host_address { Duration::ZERO } else { round_trip / 2 };
                    let _ = connect(&client, port, delay);
                }
            });
        });
    });
}

fn connect(client: &TcpStream, port: u16, delay: Duration) -> io::Result<()> {
    let server = TcpStream::connect((Ipv4Addr::LOCALHOST, port))?;
    for (from, to) in [(client, &server), (&server, client)] {
        to.set_nodelay(true)?;
        forward(from.try_clone()?.into(), to.try_clone()?.into(), move || delay);
    }
    Ok(())
}

fn forward(mut from: Socket, mut to: Socket, delay: impl Fn() -> Duration + Send + 'static) {
    let (sender, queue) = mpsc::sync_channel(MAX_QUEUED_CHUNKS);
    thread::spawn(move || {
        let mut buffer = vec![0; 64 * 1024];
        while let Ok(length @ 1..) = from.read(&mut buffer)
            && sender.send((Instant::now() + delay(), buffer[..length].to_vec())).is_ok()
        {}
    });
    thread::spawn(move || {
        let _ = queue.iter().try_for_each(|(due, bytes): (Instant, Vec<u8>)| {
            thread::sleep(due.saturating_duration_since(Instant::now()));
            to.write_all(&bytes)
        });
        let _ = to.shutdown(Shutdown::Both);
    });
}
