//! A UDP relay for one client that drops, duplicates and reorders datagrams.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use tokio::net::UdpSocket;

pub(crate) struct Relay {
    pub(crate) address: SocketAddr,
    lost: Arc<AtomicU64>,
}

impl Relay {
    /// Runs until its runtime ends.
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
