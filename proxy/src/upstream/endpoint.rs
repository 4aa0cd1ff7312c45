//! One address of an upstream server.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use aws_lc_rs::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};

use super::error_rate::ErrorRate;
use super::health::{Health, HealthPolicy, SavedHealth};
use crate::throttle::ReasonThrottle;

/// An address of a server, with its own health. All workers share it.
pub(super) struct Endpoint {
    /// `None` for a Unix socket.
    pub(super) address: Option<SocketAddr>,
    /// Identifies the address in hashes and cookies. It is the same in every process.
    pub(super) hash: u64,
    pub(super) health: Health,
    pub(super) error_rate: ErrorRate,
    /// Rate-limits log messages about failed requests.
    pub(super) log_throttle: ReasonThrottle,
    is_reachable: AtomicBool,
    is_standby: AtomicBool,
    is_gone: AtomicBool,
}

/// The state of an [`Endpoint`]. Other versions of the program read it in an upgrade.
#[derive(Serialize, Deserialize)]
pub(super) struct SavedEndpoint {
    pub(super) address: Option<SocketAddr>,
    health: SavedHealth,
    pub(super) is_reachable: bool,
    is_standby: bool,
}

/// The order of preference among servers and addresses. Only the best rank gets requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Rank {
    Up,
    Ejected,
    Standby,
}

impl Endpoint {
    pub(super) fn new(address: Option<SocketAddr>, hash: u64, policy: HealthPolicy) -> Self {
        Self {
            address,
            hash,
            health: Health::new(policy),
            error_rate: ErrorRate::default(),
            log_throttle: ReasonThrottle::new(),
            is_reachable: AtomicBool::new(false),
            is_standby: AtomicBool::new(false),
            is_gone: AtomicBool::new(false),
        }
    }

    pub(super) fn save(&self) -> SavedEndpoint {
        SavedEndpoint {
            address: self.address,
            health: self.health.save(),
            is_reachable: self.is_reachable(),
            is_standby: self.is_standby(),
        }
    }

    /// See [`Health::restore`].
    pub(super) fn restore(&self, saved: &SavedEndpoint, is_checked: bool) {
        self.health.restore(&saved.health, is_checked);
        self.is_reachable.store(saved.is_reachable, Relaxed);
        self.is_standby.store(saved.is_standby, Relaxed);
    }

    /// Returns the rank, or `None` if the address fails its health check.
    pub(super) fn rank(&self) -> Option<Rank> {
        if self.health.is_down() {
            None
        } else if self.is_standby() {
            Some(Rank::Standby)
        } else if self.health.is_up() {
            Some(Rank::Up)
        } else {
            Some(Rank::Ejected)
        }
    }

    pub(super) fn is_ipv6(&self) -> bool {
        self.address.is_some_and(|address| address.is_ipv6())
    }

    /// Whether the last completed attempt to connect succeeded.
    pub(super) fn is_reachable(&self) -> bool {
        self.is_reachable.load(Relaxed)
    }

    /// Whether the server seems to use only the name's other address family. That is routine, as
    /// with `localhost`, so the address is not reported as failing.
    pub(super) fn is_standby(&self) -> bool {
        self.is_standby.load(Relaxed)
    }

    /// Whether the server no longer has this address.
    pub(super) fn is_gone(&self) -> bool {
        self.is_gone.load(Relaxed)
    }

    pub(super) fn mark_reachable(&self) {
        // Usually there is nothing to write, and the cache line remains shared.
        if !self.is_reachable() || self.is_standby() {
            self.is_reachable.store(true, Relaxed);
            self.is_standby.store(false, Relaxed);
        }
    }

    pub(super) fn mark_unreachable(&self, is_standby: bool) {
        self.is_reachable.store(false, Relaxed);
        self.is_standby.store(is_standby, Relaxed);
    }

    pub(super) fn mark_gone(&self) {
        self.is_gone.store(true, Relaxed);
    }
}

/// The first eight bytes of the SHA-256. Unlike the hashes of the standard library, it is the same
/// in every process and version.
pub(super) fn hash(bytes: &[u8]) -> u64 {
    let digest = digest(&SHA256, bytes);
    digest.as_ref().iter().take(8).fold(0, |hash, &byte| (hash << 8) | u64::from(byte))
}
