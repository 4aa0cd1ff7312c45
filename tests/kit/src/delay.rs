//! A TCP relay that adds latency between hosts. Not every kernel has netem.

use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, Shutdown, TcpListener, TcpStream};
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use crate::host::Host;

/// Maximum number of chunks queued in one direction of a connection.
const MAX_QUEUED_CHUNKS: usize = 256;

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
        forward(from.try_clone()?, to.try_clone()?, delay);
    }
    Ok(())
}

fn forward(mut from: TcpStream, mut to: TcpStream, delay: Duration) {
    let (sender, queue) = mpsc::sync_channel(MAX_QUEUED_CHUNKS);
    thread::spawn(move || {
        let mut buffer = vec![0; 64 * 1024];
        while let Ok(length @ 1..) = from.read(&mut buffer)
            && sender.send((Instant::now() + delay, buffer[..length].to_vec())).is_ok()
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
