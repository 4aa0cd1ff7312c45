//! Exchanges reports about clients with the other proxies of `limits.share-with`, by UDP. No client
//! ever waits for that.

use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::num::NonZeroUsize;
use std::sync::Arc;
use std::time::Duration;

use lru::LruCache;
use rustls::server::ProducesTickets;
use socket2::{Domain, Socket, Type};
use tokio::net::UdpSocket;
use tokio::sync::watch;
use tokio::time::{MissedTickBehavior, interval, sleep};

use crate::generation::Generation;
use crate::metrics::{Metrics, SharedLimitMessage};
use crate::peers::clients::REPORT_LEN;
use crate::unix_time;

/// How often the others are told.
const ROUND: Duration = Duration::from_millis(100);

/// With this many reports a datagram has less than 1,200 bytes, which every network carries whole.
const REPORTS: usize = 50;

/// The kernel's buffer for bursts, as far as `net.core.rmem_max` allows.
const BUFFER: usize = 4 << 20;

/// How far a message's time may be from this machine's, in seconds.
const SKEW: u64 = 30;

/// How many processes are remembered, so that nobody can repeat their messages.
const SENDERS: NonZeroUsize = NonZeroUsize::new(1024).unwrap();

/// The pause after the socket has failed.
const RETRY: Duration = Duration::from_secs(10);

/// Shares limits while the configuration asks for it. Never ends.
pub(super) async fn follow(
    mut generations: watch::Receiver<Arc<Generation>>,
    sealer: Arc<dyn ProducesTickets>,
    metrics: Arc<Metrics>,
) -> Infallible {
    let (mut messages, current) = (Messages::new(sealer), generations.clone());
    loop {
        let listen = generations.borrow_and_update().limits.share_listen;
        let sharing = async {
            let Some(address) = listen else { return std::future::pending().await };
            let Err(error) = share(address, &mut messages, &current, &metrics).await;
            tracing::error!(%address, %error, "limits are not shared: check limits.share-listen");
            sleep(RETRY).await;
        };
        let moved = async {
            if generations.wait_for(|next| next.limits.share_listen != listen).await.is_err() {
                std::future::pending::<()>().await;
            }
        };
        tokio::select! {
            () = sharing => {}
            () = moved => {}
        }
    }
}

async fn share(
    address: SocketAddr,
    messages: &mut Messages,
    current: &watch::Receiver<Arc<Generation>>,
    metrics: &Metrics,
) -> io::Result<Infallible> {
    let (socket, counted) = (bind(address)?, &metrics.shared_limits.messages);
    let (mut rounds, mut round, mut buffer) = (interval(ROUND), 0_usize, [0; 1500]);
    rounds.set_missed_tick_behavior(MissedTickBehavior::Delay);
    // What was counted before is too old to be held against anybody now.
    current.borrow().clients.reports(round);
    loop {
        tokio::select! {
            biased;
            _ = rounds.tick() => {
                round = round.wrapping_add(1);
                let generation = Arc::clone(&current.borrow());
                for reports in generation.clients.reports(round).chunks(REPORTS * REPORT_LEN) {
                    let Some(message) = messages.seal(reports, unix_time::now()) else { continue };
                    for other in generation.limits.share_with.iter().filter(|to| **to != address) {
                        counted.count(match socket.try_send_to(&message, *other) {
                            Ok(_) => SharedLimitMessage::Sent,
                            Err(_) => SharedLimitMessage::Unsent,
                        });
                    }
                }
            }
            got = socket.recv(&mut buffer) => {
                match messages.open(&buffer[..got?], unix_time::now()) {
                    Some((sender, _)) if sender == messages.own => {}
                    Some((sender, reports)) => {
                        let generation = current.borrow();
                        generation.clients.apply_reports(sender, &reports, &generation.limits);
                        counted.count(SharedLimitMessage::Received);
                    }
                    None => counted.count(SharedLimitMessage::Rejected),
                }
            }
        }
    }
}

fn bind(address: SocketAddr) -> io::Result<UdpSocket> {
    let socket = Socket::new(Domain::for_address(address), Type::DGRAM, None)?;
    // During an upgrade two processes have the address.
    socket.set_reuse_port(true)?;
    socket.set_recv_buffer_size(BUFFER)?;
    socket.set_send_buffer_size(BUFFER)?;
    socket.set_nonblocking(true)?;
    socket.bind(&address.into())?;
    UdpSocket::from_std(socket.into())
}

/// Encrypts and opens messages: the sender's id, its count of messages, the time, and reports.
struct Messages {
    sealer: Arc<dyn ProducesTickets>,
    own: u64,
    sent: u64,
    /// The count in each sender's newest message.
    newest: LruCache<u64, u64>,
}

impl Messages {
    fn new(sealer: Arc<dyn ProducesTickets>) -> Self {
        let mut own = [0; 8];
        // AWS-LC ends the process rather than fail here.
        let _ = aws_lc_rs::rand::fill(&mut own);
        Self { sealer, own: u64::from_be_bytes(own), sent: 0, newest: LruCache::new(SENDERS) }
    }

    fn seal(&mut self, reports: &[u8], now: u64) -> Option<Vec<u8>> {
        self.sent += 1;
        let head = [self.own, self.sent, now].map(u64::to_be_bytes).concat();
        self.sealer.encrypt(&[&head, reports].concat())
    }

    /// Returns the sender and its reports, unless the message is forged, old or repeated.
    fn open(&mut self, message: &[u8], now: u64) -> Option<(u64, Vec<u8>)> {
        let plain = self.sealer.decrypt(message)?;
        let (head, reports) = plain.split_first_chunk::<24>()?;
        let head: [[u8; 8]; 3] = head.as_chunks().0.try_into().ok()?;
        let [sender, count, time] = head.map(u64::from_be_bytes);
        let newest = self.newest.get_or_insert_mut(sender, || 0);
        (time.abs_diff(now) <= SKEW && count > *newest).then(|| {
            *newest = count;
            (sender, reports.to_vec())
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tls::TicketKeys;

    #[test]
    fn only_fresh_messages_of_the_pool_are_opened_and_each_once() {
        let (pool, strangers) = (TicketKeys::new().unwrap(), TicketKeys::new().unwrap());
        let [mut one, mut other, mut stranger] =
            [&pool, &pool, &strangers].map(|keys| Messages::new(keys.for_shared_limits()));
        let full = one.seal(&[7; REPORTS * REPORT_LEN], 1000).unwrap();
        assert!(full.len() <= 1200 && !full.windows(8).any(|part| part == [7; 8]));
        assert_eq!(other.open(&full, 1000 + SKEW + 1), None);
        assert_eq!(other.open(&full[..full.len() - 1], 1000), None);
        assert_eq!(other.open(&full, 1000), Some((one.own, vec![7; REPORTS * REPORT_LEN])));
        assert_eq!(other.open(&full, 1000), None);
        assert_eq!(other.open(&stranger.seal(b"", 1000).unwrap(), 1000), None);
    }
}
