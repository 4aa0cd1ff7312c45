//! UDP relays for one client that simulate a lossy or a slow link.

use std::io::ErrorKind;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use hsm_e2e::address;
use tokio::net::UdpSocket;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until};

/// How many datagrams a slow link queues in each direction.
const QUEUE_LEN: usize = 32;

pub(crate) struct Relay {
    pub(crate) address: SocketAddr,
    lost: Arc<AtomicU64>,
}

impl Relay {
    /// Drops, duplicates and reorders datagrams, until its runtime ends.
    pub(crate) async fn to(server: SocketAddr) -> Self {
        let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let relay = Self { address: socket.local_addr().unwrap(), lost: Arc::default() };
        let lost = Arc::clone(&relay.lost);
        tokio::spawn(async move {
            let mut buffer = vec![0; 1 << 16];
            let mut client = server;
            let mut delayed = None;
            // The first datagram of each side is among those that are lost.
            let mut counts = [0_u64; 2];
            while let Ok((length, from)) = socket.recv_from(&mut buffer).await {
                let to = if from == server { client } else { server };
                client = if from == server { client } else { from };
                let datagram = &buffer[..length];
                let count = &mut counts[usize::from(to == server)];
                *count += 1;
                match *count % 23 {
                    1 => drop(lost.fetch_add(1, Relaxed)),
                    4 | 15 if delayed.is_none() => delayed = Some((datagram.to_vec(), to)),
                    position => {
                        let duplicate = (position == 9).then(|| (datagram.to_vec(), to));
                        let _ = socket.send_to(datagram, to).await;
                        for (datagram, to) in delayed.take().into_iter().chain(duplicate) {
                            let _ = socket.send_to(&datagram, to).await;
                        }
                    }
                }
            }
        });
        relay
    }

    pub(crate) fn lost(&self) -> u64 {
        self.lost.load(Relaxed)
    }
}

/// Relays at most `bytes_per_second` in each direction, until its runtime ends. Returns the
/// address for the client.
pub(crate) async fn slow_link(server: SocketAddr, bytes_per_second: u32) -> SocketAddr {
    // The TCP port is reserved too, so that a browser can't fall back to another test's server.
    let (address, socket) = loop {
        let [address] = address::free();
        match UdpSocket::bind(address).await {
            Err(error) if error.kind() == ErrorKind::AddrInUse => {}
            bound => break (address, Arc::new(bound.unwrap())),
        }
    };
    let [uplink, downlink] = [(); 2].map(|()| {
        let (queue, mut queued) = mpsc::channel::<(Vec<u8>, SocketAddr)>(QUEUE_LEN);
        let socket = Arc::clone(&socket);
        tokio::spawn(async move {
            let mut due = Instant::now();
            while let Some((datagram, to)) = queued.recv().await {
                // Catching up a little makes up for the resolution of the timer.
                due = due.max(Instant::now() - Duration::from_millis(20))
                    + Duration::from_secs(datagram.len() as u64) / bytes_per_second;
                sleep_until(due).await;
                let _ = socket.send_to(&datagram, to).await;
            }
        });
        queue
    });
    tokio::spawn(async move {
        let mut buffer = vec![0; 1 << 16];
        let mut client = server;
        while let Ok((length, from)) = socket.recv_from(&mut buffer).await {
            let (queue, to) = if from == server { (&downlink, client) } else { (&uplink, server) };
            client = if from == server { client } else { from };
            let _ = queue.try_send((buffer[..length].to_vec(), to));
        }
    });
    address
}
