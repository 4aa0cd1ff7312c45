//! Exchanges client usage reports over UDP with the proxies in `limits.share-with`. This runs in
//! the background and never delays a client.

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

/// The interval between reports.
const REPORT_INTERVAL: Duration = Duration::from_millis(100);

/// Reports per datagram. This keeps it under 1,200 bytes, which avoids fragmentation.
const MAX_REPORTS: usize = 50;

/// Socket buffer size, to absorb bursts. The kernel caps it at `net.core.rmem_max`.
const SOCKET_BUFFER_SIZE: usize = 4 << 20;

/// Maximum difference between a message's timestamp and the local clock, in seconds.
const MAX_CLOCK_SKEW: u64 = 30;

/// Maximum number of senders tracked for replay protection.
const MAX_SENDERS: NonZeroUsize = NonZeroUsize::new(1024).unwrap();

/// Delay before rebinding after a socket error.
const REBIND_DELAY: Duration = Duration::from_secs(10);

/// Shares limits whenever the current configuration enables it. Never returns.
pub(super) async fn run(
    mut generations: watch::Receiver<Arc<Generation>>,
    sealer: Arc<dyn ProducesTickets>,
    metrics: Arc<Metrics>,
) -> Infallible {
    let mut messages = MessageCodec::new(sealer);
    let current = generations.clone();
    loop {
        let listen = generations.borrow_and_update().limits.share_listen;
        let sharing = async {
            let Some(address) = listen else { return std::future::pending().await };
            let Err(error) = share(address, &mut messages, &current, &metrics).await;
            tracing::error!(%address, %error, "limits are not shared: check limits.share-listen");
            sleep(REBIND_DELAY).await;
        };
        let address_changed = async {
            if generations.wait_for(|next| next.limits.share_listen != listen).await.is_err() {
                std::future::pending::<()>().await;
            }
        };
        tokio::select! {
            () = sharing => {}
            () = address_changed => {}
        }
    }
}

async fn share(
    address: SocketAddr,
    messages: &mut MessageCodec,
    current: &watch::Receiver<Arc<Generation>>,
    metrics: &Metrics,
) -> io::Result<Infallible> {
    let socket = bind(address)?;
    let counters = &metrics.shared_limits.messages;
    let mut rounds = interval(REPORT_INTERVAL);
    let mut round = 0_usize;
    let mut buffer = [0; 1500];
    rounds.set_missed_tick_behavior(MissedTickBehavior::Delay);
    // Discard usage collected before sharing started, which is stale.
    current.borrow().clients.reports(round);
    loop {
        tokio::select! {
            biased;
            _ = rounds.tick() => {
                round = round.wrapping_add(1);
                let generation = Arc::clone(&current.borrow());
                for reports in generation.clients.reports(round).chunks(MAX_REPORTS * REPORT_LEN) {
                    let Some(message) = messages.seal(reports, unix_time::now()) else { continue };
                    for other in generation.limits.share_with.iter().filter(|to| **to != address) {
                        counters.count(match socket.try_send_to(&message, *other) {
                            Ok(_) => SharedLimitMessage::Sent,
                            Err(_) => SharedLimitMessage::Unsent,
                        });
                    }
                }
            }
            received = socket.recv(&mut buffer) => {
                match messages.open(&buffer[..received?], unix_time::now()) {
                    Some((sender, _)) if sender == messages.id => {}
                    Some((sender, reports)) => {
                        let generation = current.borrow();
                        generation.clients.apply_reports(sender, &reports, &generation.limits);
                        counters.count(SharedLimitMessage::Received);
                    }
                    None => counters.count(SharedLimitMessage::Rejected),
                }
            }
        }
    }
}

fn bind(address: SocketAddr) -> io::Result<UdpSocket> {
    let socket = Socket::new(Domain::for_address(address), Type::DGRAM, None)?;
    // During an upgrade, two processes bind this address.
    socket.set_reuse_port(true)?;
    socket.set_recv_buffer_size(SOCKET_BUFFER_SIZE)?;
    socket.set_send_buffer_size(SOCKET_BUFFER_SIZE)?;
    socket.set_nonblocking(true)?;
    socket.bind(&address.into())?;
    UdpSocket::from_std(socket.into())
}

/// Encrypts and decrypts messages. Each holds the sender's ID, a sequence number, a timestamp and
/// the reports.
struct MessageCodec {
    sealer: Arc<dyn ProducesTickets>,
    id: u64,
    sent: u64,
    /// The highest sequence number seen from each sender.
    newest: LruCache<u64, u64>,
}

impl MessageCodec {
    fn new(sealer: Arc<dyn ProducesTickets>) -> Self {
        let mut id = [0; 8];
        // AWS-LC aborts rather than returning an error here.
        let _ = aws_lc_rs::rand::fill(&mut id);
        Self { sealer, id: u64::from_be_bytes(id), sent: 0, newest: LruCache::new(MAX_SENDERS) }
    }

    fn seal(&mut self, reports: &[u8], now: u64) -> Option<Vec<u8>> {
        self.sent += 1;
        let head = [self.id, self.sent, now].map(u64::to_be_bytes).concat();
        self.sealer.encrypt(&[&head, reports].concat())
    }

    /// Returns the sender and its reports, unless the message is forged, stale or replayed.
    fn open(&mut self, message: &[u8], now: u64) -> Option<(u64, Vec<u8>)> {
        let plain = self.sealer.decrypt(message)?;
        let (head, reports) = plain.split_first_chunk::<24>()?;
        let head: [[u8; 8]; 3] = head.as_chunks().0.try_into().ok()?;
        let [sender, count, time] = head.map(u64::from_be_bytes);
        let newest = self.newest.get_or_insert_mut(sender, || 0);
        (time.abs_diff(now) <= MAX_CLOCK_SKEW && count > *newest).then(|| {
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
    fn stale_foreign_and_replayed_messages_are_rejected() {
        let keys = TicketKeys::new().unwrap();
        let other_keys = TicketKeys::new().unwrap();
        let [mut one, mut other, mut outsider] =
            [&keys, &keys, &other_keys].map(|keys| MessageCodec::new(keys.for_shared_limits()));
        let full = one.seal(&[7; MAX_REPORTS * REPORT_LEN], 1000).unwrap();
        assert!(full.len() <= 1200 && !full.windows(8).any(|part| part == [7; 8]));
        assert_eq!(other.open(&full, 1000 + MAX_CLOCK_SKEW + 1), None);
        assert_eq!(other.open(&full[..full.len() - 1], 1000), None);
        assert_eq!(other.open(&full, 1000), Some((one.id, vec![7; MAX_REPORTS * REPORT_LEN])));
        assert_eq!(other.open(&full, 1000), None);
        assert_eq!(other.open(&outsider.seal(b"", 1000).unwrap(), 1000), None);
    }
}
