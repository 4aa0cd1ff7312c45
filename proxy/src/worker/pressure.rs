//! Decides when idle connections and slow handshakes must make room for other clients.

use std::convert::Infallible;
use std::os::fd::AsRawFd;
use std::rc::Rc;
use std::time::Duration;

use rustix::process::{Resource, getrlimit};
use tokio::net::TcpStream;
use tokio::time::sleep;

use super::Worker;
use crate::forward::eviction::Limit;
use crate::metrics::Shortage;
use crate::peers::handshake_timer::Pressure;

/// How long a failed `accept` counts. Every slow handshake checks the pressure in this time.
const DESCRIPTOR_SHORTAGE: Duration = Duration::from_secs(2);

/// The minimum time between two searches for idle connections, each of which visits all.
const EVICTION_INTERVAL: Duration = Duration::from_millis(50);

/// The resource that a new client has found scarce.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Scarce {
    Connections,
    Descriptors,
}

impl Worker {
    /// Asks all workers to close idle connections, if a new connection has left few others.
    pub(super) fn check_connections(&self) {
        let (available, limit) = self.shared.connections.available();
        if is_scarce(available, limit) {
            self.shared.scarcity.send_replace(Scarce::Connections);
        }
    }

    /// Repeats that check for a client that waits, because connections may become idle later.
    pub(super) async fn keep_checking_connections(&self) -> Infallible {
        loop {
            self.check_connections();
            sleep(EVICTION_INTERVAL).await;
        }
    }

    /// Makes that check for descriptors, before the connections to upstreams would fail.
    pub(super) fn check_descriptors(&self, accepted: &TcpStream) {
        // The kernel assigns the lowest free number, so all lower ones are in use.
        let in_use = usize::try_from(accepted.as_raw_fd()).unwrap_or_default() + 1;
        if is_scarce(self.max_descriptors.saturating_sub(in_use), self.max_descriptors) {
            self.shared.scarcity.send_replace(Scarce::Descriptors);
        }
    }

    /// Closes this worker's share of idle connections whenever a worker reports a scarcity.
    pub(super) async fn evict_idle_connections(self: Rc<Self>) {
        let mut scarcity = self.shared.scarcity.subscribe();
        while scarcity.changed().await.is_ok() {
            let scarce = *scarcity.borrow_and_update();
            let (available, limit) = self.shared.connections.available();
            let wanted = match scarce {
                Scarce::Connections => reserve(limit).saturating_sub(available),
                Scarce::Descriptors => reserve(limit.saturating_sub(available)),
            };
            let distance = if available == 0 { Limit::Reached } else { Limit::Near };
            let evicted = self.connections.evict(self.share(wanted), distance);
            self.shared.metrics.connections.evicted(evicted);
            sleep(EVICTION_INTERVAL).await;
        }
    }

    /// Returns the pressure on all handshakes.
    pub(super) fn pressure(&self) -> Pressure {
        let (available, limit) = self.shared.connections.available();
        if is_scarce(available, limit)
            || self.shared.metrics.shortages.is_recent(&Shortage::Descriptors, DESCRIPTOR_SHORTAGE)
        {
            Pressure::Shortage
        } else if self.shutdown.is_requested() {
            Pressure::Drain
        } else {
            Pressure::None
        }
    }

    /// Returns the pressure on a handshake that also counts toward a further `limit`.
    pub(super) fn pressure_with(&self, available: usize, limit: usize) -> Pressure {
        if is_scarce(available, limit) { Pressure::Shortage } else { self.pressure() }
    }
}

/// Returns the limit of open files. The process raises it before the workers start.
pub(super) fn max_descriptors() -> usize {
    let limit = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    usize::try_from(limit).unwrap_or(usize::MAX)
}

/// A shortage begins before the limit is reached, because some clients are refused at the limit.
fn is_scarce(available: usize, limit: usize) -> bool {
    available < reserve(limit)
}

fn reserve(limit: usize) -> usize {
    limit.div_ceil(10)
}
