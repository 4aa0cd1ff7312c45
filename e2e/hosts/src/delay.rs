//! Distance between hosts: a relay of TCP that holds all bytes back. Not every kernel has netem.

use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, Shutdown, TcpListener, TcpStream};
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use crate::host::Host;

/// Most reads that are under way in one direction of a connection.
const UNDER_WAY: usize = 256;

/// Passes connections to a port of the host on to that port of its loopback interface, until this
/// process ends. Those from other hosts take `round_trip` longer for each answer.
pub(crate) fn relay(host: &Host, port: u16, round_trip: Duration) {
    let own = host.address();
    thread::scope(|scope| {
        scope.spawn(|| {
            // New threads inherit the network.
            host.enter_network();
            let listener = TcpListener::bind((own, port)).expect("a port of a new host");
            thread::spawn(move || {
                while let Ok((client, from)) = listener.accept() {
                    let delay = if from.ip() == own { Duration::ZERO } else { round_trip / 2 };
                    let _client_sees_the_end = connect(&client, port, delay);
                }
            });
        });
    });
}

fn connect(client: &TcpStream, port: u16, delay: Duration) -> io::Result<()> {
    let server = TcpStream::connect((Ipv4Addr::LOCALHOST, port))?;
    for (from, to) in [(client, &server), (&server, client)] {
        to.set_nodelay(true)?;
        carry(from.try_clone()?, to.try_clone()?, delay);
    }
    Ok(())
}

fn carry(mut from: TcpStream, mut to: TcpStream, delay: Duration) {
    let (sender, under_way) = mpsc::sync_channel(UNDER_WAY);
    thread::spawn(move || {
        let mut buffer = vec![0; 64 * 1024];
        while let Ok(length @ 1..) = from.read(&mut buffer)
            && sender.send((Instant::now() + delay, buffer[..length].to_vec())).is_ok()
        {}
    });
    thread::spawn(move || {
        let _ended = under_way.iter().try_for_each(|(due, bytes): (Instant, Vec<u8>)| {
            thread::sleep(due.saturating_duration_since(Instant::now()));
            to.write_all(&bytes)
        });
        let _closed_already = to.shutdown(Shutdown::Both);
    });
}
